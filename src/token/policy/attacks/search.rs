//! An exhaustive search for API attacks, run as a test (`#[cfg(test)]`). It computes everything that an attacker with a
//! valid password can learn, using the product's real key-protection rules.
//!
//! The rules depend only on the keys passed to them, and copying a key keeps the old handle. The attacker's knowledge
//! therefore only grows, and the search runs to a fixed point with no bound on the number of calls. `keys` models keys
//! and calls, `facts` the deductions, `leaks` what mechanisms reveal, and `trace` prints the calls of an attack.
//! `parents` adds the keys of `key create --for`, and checks what `key info` says.
//!
//! It covers usages and copies. It treats ciphers as black boxes, and ignores what `flows.rs` refuses besides.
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
//! * CKA_WRAP_TEMPLATE outside `parents`. It only rejects keys that could otherwise be wrapped.
//! * CKA_ALLOWED_MECHANISMS lists other than none and HKDF alone. A list never changes, and the rules only test whether
//!   it includes a mechanism that reveals derived values.
//! * Derived key lengths other than one that violates each length rule.

mod facts;
mod keys;
mod kinds;
mod leaks;
mod login;
mod memo;
mod page;
mod parents;
mod shape_set;
mod trace;

use super::rule::{DISABLED_RULE, Rule};
use facts::{AttackSearch, TrustedKeyUsage};
use keys::AttributeSetTable;
use kinds::SearchGranularity;
use strongroom_model::config::{AllowSwitch, AllowedSwitches};
use strongroom_model::mechanism::{self, Mechanism};

/// The two attacker strengths that are searched: no brute force at all, and brute force of keys of up to 128 bits.
const BRUTE_FORCE_BITS: [u64; 2] = [0, 128];

/// Searches until a key is compromised or a fixed point is reached. Also returns the shortest attack, if any.
fn run_attack_search(
    shapes: AttributeSetTable,
    brute_force_bits: u64,
    trusted: TrustedKeyUsage,
) -> (AttackSearch, Option<String>) {
    let mut search_state = AttackSearch::new(shapes, brute_force_bits, trusted);
    loop {
        let more = search_state.run_round();
        let compromised = search_state.compromised_values();
        if !compromised.is_empty() || !more {
            let attack_trace = trace::render_shortest_attack(&search_state, &compromised);
            return (search_state, attack_trace);
        }
    }
}

fn assert_no_attack(grid: SearchGranularity, attacker_strengths: &[u64]) {
    let mut shapes = AttributeSetTable::new(AllowedSwitches::default(), grid);
    for brute_force_bits in attacker_strengths {
        let (search, attack_trace) = run_attack_search(shapes, *brute_force_bits, TrustedKeyUsage::Wraps);
        if let Some(attack_trace) = attack_trace {
            panic!("a program with a good password learns a key:\n{attack_trace}");
        }
        for (step, times) in search.step_counts() {
            assert!(times > 0, "no key could {step}: the search is blind there");
        }
        shapes = search.shapes;
    }
}

/// Returns the shortest attack on a key that must stay secret, if there is one.
fn find_attack(mut shapes: AttributeSetTable) -> (AttributeSetTable, Option<String>) {
    let mut attack_trace = login::find_login_bypass(shapes.allowed);
    for brute_force_bits in BRUTE_FORCE_BITS {
        if attack_trace.is_none() {
            let (search, found) = run_attack_search(shapes, brute_force_bits, TrustedKeyUsage::Wraps);
            (shapes, attack_trace) = (search.shapes, found);
        }
    }
    (shapes, attack_trace)
}

#[test]
fn default_rules_leak_no_key() {
    assert_no_attack(SearchGranularity::Coarse, &[0]);
    assert_eq!(
        login::find_login_bypass(AllowedSwitches::default()),
        None,
        "a private key is used without a login"
    );
}

#[test]
#[ignore = "45 s without optimisation: ci/test slow-unit"]
fn default_rules_leak_no_key_with_individual_usages() {
    assert_no_attack(SearchGranularity::Fine, &BRUTE_FORCE_BITS);
}

/// Checks that the search finds an attack for each `[slot.allow]` switch. The switches for weak RSA keys and triple DES
/// are exempt, because those keys are broken by offline computation, which the search does not model. The attacks under
/// `keys_as_data` and `short_derived_keys` need a cipher's mathematics; the tests of roles and of pieces find those.
#[test]
#[ignore = "15 s without optimisation: ci/test slow-unit"]
fn each_switch_enables_an_attack() {
    for switch in AllowSwitch::ALL {
        let outside = matches!(
            switch,
            AllowSwitch::WeakRsaKeys
                | AllowSwitch::TripleDes
                | AllowSwitch::KeysAsData
                | AllowSwitch::ShortDerivedKeys
        );
        let attack_trace = find_attack(AttributeSetTable::new(
            AllowedSwitches::default().with_switch(*switch),
            SearchGranularity::Coarse,
        ))
        .1;
        assert_eq!(attack_trace.is_none(), outside, "{}: {attack_trace:?}", switch.name());
    }
}

/// Simulates the mistake of adding a mechanism to the table without the `[slot.allow]` switch that should guard it.
#[test]
#[ignore = "2 s without optimisation: ci/test slow-unit"]
fn mechanism_without_its_switch_enables_an_attack() {
    let mut shapes = AttributeSetTable::new(AllowedSwitches::default(), SearchGranularity::Coarse);
    let needs = |row: &&Mechanism| [row.needs, row.wrap_needs, row.unwrap_needs].iter().any(Option::is_some);
    let rows = mechanism::all().filter(needs).filter(|row| row.needs != Some(AllowSwitch::TripleDes));
    for row in rows {
        let ungated = Mechanism { needs: None, wrap_needs: None, unwrap_needs: None, ..*row };
        let ungated: &Mechanism = Box::leak(Box::new(ungated));
        shapes.rows = mechanism::all().map(|one| if one.id == row.id { ungated } else { one }).collect();
        let (search, attack_trace) = run_attack_search(shapes, 0, TrustedKeyUsage::Wraps);
        let names_it = attack_trace.as_ref().is_some_and(|attack_trace| attack_trace.contains(row.name));
        assert!(names_it, "{} needs nothing, or the search is blind: {attack_trace:?}", row.name);
        shapes = search.shapes;
    }
}

#[test]
#[ignore = "10 s without optimisation: ci/test slow-unit"]
fn rules_reference_matches_search_results() {
    let shapes = AttributeSetTable::new(AllowedSwitches::default(), SearchGranularity::Coarse);
    let (search, open) = run_attack_search(shapes, 0, TrustedKeyUsage::WrapsAndUnwraps);
    let mut shapes = search.shapes;
    let mut attacks = vec![];
    for rule in Rule::ALL {
        let attack_trace;
        DISABLED_RULE.set(Some(*rule));
        (shapes, attack_trace) = find_attack(shapes);
        DISABLED_RULE.set(None);
        attacks.push((*rule, attack_trace));
    }
    let open = open.expect("an officer answers for what unwraps");
    crate::policy::page::check_file("docs/specification/rules.txt", |_| {
        page::render_rules_page(&attacks, &open)
    });
}
