//! A test that searches for everything that a program with a valid password can learn, by asking the module's own rules
//! (`#[cfg(test)]`).
//!
//! The rules look only at the keys that they are given, and a copy keeps the old handle. So what a program can reach
//! only grows, and the search ends when nothing new follows. It needs no limit on the number of calls. `keys` has the
//! keys and calls, `facts` what follows from what, `faults` what mechanisms reveal, `story` the calls that lead to a
//! lost key.
//!
//! The search takes a key's uses as they are. About cryptography it only knows that a cipher hides what it wraps, and
//! that signing reveals the MAC. For everything about a mechanism, it asks the table or calls the mechanism. To add a
//! kind of key: `kinds`. To add a way to derive: `Way` and its calls in `keys`.
//!
//! The coarse grid turns uses on in groups: 2 s of processor time without optimisation. The fine one has each use
//! alone, each pair, one use of each group, and whole groups: 45 s. More uses at once can add nothing as long as each
//! rule asks only whether a key has, or gets, any use of a group.
//!
//! The search leaves out what can let nothing in:
//!
//! * KEMs. Their keys neither wrap nor derive, and a test fails if that changes.
//! * Users who share a key may do less with it than its owner. A test calls each derivation and fails if one copies its base key.
//! * CKA_WRAP_TEMPLATE only refuses keys that would otherwise leave.
//! * Other lists in CKA_ALLOWED_MECHANISMS than none, and HKDF alone. A list never changes, and the rules ask only whether it has a
//!   mechanism that reveals what is derived.
//! * Other lengths of derived keys than one that breaks each rule about lengths.

mod answers;
mod facts;
mod faults;
mod keys;
mod kinds;
mod login;
mod page;
mod places;
mod story;

use super::rule::{LEFT_OUT, Rule};
use facts::{Search, Trusted};
use keys::Shapes;
use kinds::Grid;
use strongroom_model::config::{Allowed, Switch};
use strongroom_model::mechanism::{self, Mechanism};

/// The length in bits of keys that the attacker can find by trying: none, or all of 128 bits.
const POWERS: [u64; 2] = [0, 128];

/// Searches until a key is lost or nothing new follows. Also answers the shortest way to a lost key.
fn search(shapes: Shapes, power: u64, trusted: Trusted) -> (Search, Option<String>) {
    let mut search = Search::new(shapes, power, trusted);
    loop {
        let more = search.round();
        let lost = search.lost();
        if !lost.is_empty() || !more {
            let story = story::shortest(&search, &lost);
            return (search, story);
        }
    }
}

fn keeps_all(grid: Grid, powers: &[u64]) {
    let mut shapes = Shapes::new(Allowed::default(), grid);
    for power in powers {
        let (search, story) = search(shapes, *power, Trusted::Wraps);
        if let Some(story) = story {
            panic!("a program with a good password learns a key:\n{story}");
        }
        for (step, times) in search.successes() {
            assert!(times > 0, "no key could {step}: the search is blind there");
        }
        shapes = search.shapes;
    }
}

/// The shortest way to a key that must stay secret, if there is one.
fn attack(mut shapes: Shapes) -> (Shapes, Option<String>) {
    let mut story = login::around(shapes.allowed);
    for power in POWERS {
        if story.is_none() {
            let (search, found) = search(shapes, power, Trusted::Wraps);
            (shapes, story) = (search.shapes, found);
        }
    }
    (shapes, story)
}

#[test]
fn nobody_learns_a_key() {
    keeps_all(Grid::Coarse, &[0]);
    assert_eq!(login::around(Allowed::default()), None, "a private key is used without a login");
}

#[test]
#[ignore = "45 s without optimisation: ci/test"]
fn nobody_learns_a_key_by_any_single_use() {
    keeps_all(Grid::Fine, &POWERS);
}

/// All but two: weak RSA keys and triple DES are attacked by computations outside, which the search does not do.
#[test]
#[ignore = "15 s without optimisation: ci/test"]
fn each_switch_lets_in_an_attack() {
    for switch in Switch::ALL {
        let outside = matches!(switch, Switch::WeakRsaKeys | Switch::TripleDes);
        let story = attack(Shapes::new(Allowed::default().and(*switch), Grid::Coarse)).1;
        assert_eq!(story.is_none(), outside, "{}: {story:?}", switch.name());
    }
}

/// As if a new mechanism's row forgot which switch it needs.
#[test]
#[ignore = "2 s without optimisation: ci/test"]
fn a_row_that_forgets_its_needs_lets_in_an_attack() {
    let mut shapes = Shapes::new(Allowed::default(), Grid::Coarse);
    let needs = |row: &&Mechanism| [row.needs, row.wrap_needs, row.unwrap_needs].iter().any(Option::is_some);
    let rows = mechanism::all().filter(needs).filter(|row| row.needs != Some(Switch::TripleDes));
    for row in rows {
        let forgetful = Mechanism { needs: None, wrap_needs: None, unwrap_needs: None, ..*row };
        let forgetful: &Mechanism = Box::leak(Box::new(forgetful));
        shapes.rows = mechanism::all().map(|one| if one.id == row.id { forgetful } else { one }).collect();
        let (search, story) = search(shapes, 0, Trusted::Wraps);
        let names_it = story.as_ref().is_some_and(|story| story.contains(row.name));
        assert!(names_it, "{} needs nothing, or the search is blind: {story:?}", row.name);
        shapes = search.shapes;
    }
}

#[test]
#[ignore = "10 s without optimisation: ci/test"]
fn the_page_says_what_each_rule_is_for() {
    let shapes = Shapes::new(Allowed::default(), Grid::Coarse);
    let (search, open) = search(shapes, 0, Trusted::WrapsAndUnwraps);
    let mut shapes = search.shapes;
    let mut attacks = vec![];
    for rule in Rule::ALL {
        let story;
        LEFT_OUT.set(Some(*rule));
        (shapes, story) = attack(shapes);
        LEFT_OUT.set(None);
        attacks.push((*rule, story));
    }
    let open = open.expect("an officer answers for what unwraps");
    crate::token::policy::page::check_file("docs/reference/rules.txt", |_| page::rules(&attacks, &open));
}
