//! An exhaustive search for API attacks, run as a test (`#[cfg(test)]`). It computes everything that an attacker with a
//! valid password can learn, using the product's real key-protection rules.
//!
//! The rules depend only on the keys passed to them, and copying a key keeps the old handle. The attacker's knowledge
//! therefore only grows, and the search runs to a fixed point with no bound on the number of calls. `keys` models keys
//! and calls, `facts` the deductions, `leaks` what mechanisms reveal, and `trace` prints the calls of an attack.
//!
//! Usage flags are taken at face value. The only cryptographic assumptions are that a cipher hides what it wraps, and
//! that signing reveals the MAC. Everything about a mechanism comes from the mechanism table or from calling it. To add
//! a kind of key, see `kinds`. To add a kind of derivation, see `Derivation` and its calls in `keys`.
//!
//! The coarse grid enables usages in groups, and takes 2 s of CPU time unoptimised. The fine grid tries each usage
//! alone, each pair, one usage from each group, and whole groups, and takes 45 s. Larger combinations add nothing as
//! long as each rule only tests whether a key has or gains any usage of a group.
//!
//! The search omits what cannot enable an attack:
//!
//! * KEMs. Their keys neither wrap nor derive, and a test fails if that changes.
//! * Shared keys, with which grantees may do less than the owner. A test calls each derivation and fails if one copies
//!   its base key without counting as a copy.
//! * CKA_WRAP_TEMPLATE, which only rejects keys that could otherwise be wrapped.
//! * CKA_ALLOWED_MECHANISMS lists other than none and HKDF alone. A list never changes, and the rules only test whether
//!   it includes a mechanism that reveals derived values.
//! * Derived key lengths other than one that violates each length rule.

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

/// The key sizes in bits that the attacker is assumed to brute-force: none, or up to 128.
const POWERS: [u64; 2] = [0, 128];

/// Searches until a key is compromised or a fixed point is reached. Also returns the shortest attack, if any.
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

/// Returns the shortest attack on a key that must stay secret, if there is one.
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

/// Two switches are exempt: weak RSA keys and triple DES are broken by offline computation, which the search does not
/// model.
#[test]
#[ignore = "15 s without optimisation: ci/test"]
fn each_switch_lets_in_an_attack() {
    for switch in Switch::ALL {
        let outside = matches!(switch, Switch::WeakRsaKeys | Switch::TripleDes);
        let story = attack(Shapes::new(Allowed::default().and(*switch), Grid::Coarse)).1;
        assert_eq!(story.is_none(), outside, "{}: {story:?}", switch.name());
    }
}

/// Simulates a new mechanism whose table row omits the switch that it requires.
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
