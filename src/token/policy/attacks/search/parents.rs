//! Runs the attack search on the parents that `key create --for` makes, and compares what it finds with what `key info` says.
//!
//! Part of a test (`#[cfg(test)]`).

use super::facts::{AttackSearch, Disclosure, ValueOrigin};
use super::keys::{AttributeSetTable, Derivation};
use super::kinds::{KeyKind, SearchGranularity};
use super::trace::render_shortest_attack;
use cryptoki_sys::*;
use strongroom_model::config::{AllowSwitch, AllowedSwitches};
use strongroom_model::exposure::{ChildProtection, Exposure, assess_key};
use strongroom_model::object::template::Origin;
use strongroom_model::object::{Template, Value};
use strongroom_model::parent::ChildUsage::{self, Derive, Encrypt, Sign, Wrap};
use strongroom_model::parent::ParentPurpose;

const LEVELS: [&[ChildUsage]; 7] = [
    &[Encrypt],
    &[Sign],
    &[Wrap],
    &[Derive, Encrypt],
    &[Derive, Sign],
    &[Derive, Wrap],
    &[Derive, Derive, Sign],
];

/// A parent to generate, and how many levels of keys are below it.
struct SearchedParent {
    kind: KeyKind,
    attributes: Template,
    levels: usize,
}

fn attributes_for(purpose: ParentPurpose, kind: KeyKind, children: &[ChildUsage]) -> Template {
    purpose.attributes(kind.class_and_type().1, children).expect("a parent").secret
}

/// Returns every parent that the command makes, except those for ML-KEM and X25519, which the search does not model.
fn list_parents() -> Vec<SearchedParent> {
    let parent = |purpose, kind, children: &[ChildUsage]| SearchedParent {
        kind,
        attributes: attributes_for(purpose, kind, children),
        levels: children.len(),
    };
    let mut parents = vec![
        parent(ParentPurpose::Unwrap, KeyKind::Rsa, &[]),
        parent(ParentPurpose::Unwrap, KeyKind::Ec, &[]),
        parent(ParentPurpose::Wrap, KeyKind::Aes256, &[]),
    ];
    for children in LEVELS {
        let roots = [KeyKind::Aes256, KeyKind::Generic, KeyKind::LongGeneric];
        parents.extend(roots.map(|kind| parent(ParentPurpose::Derive, kind, children)));
        parents.push(parent(ParentPurpose::Agree, KeyKind::Ec, children));
    }
    parents
}

fn flags(kinds: &[u64]) -> Template {
    kinds.iter().map(|kind| (*kind, Value::Bool(true))).collect()
}

/// A search that has run to its fixed point, whatever it has found on the way.
struct FinishedSearch {
    search: AttackSearch,
    /// The value index of each parent.
    parents: Vec<usize>,
}

impl FinishedSearch {
    /// `add_trusted_keys` decides what the officer has trusted.
    fn run(parents: &[SearchedParent], add_trusted_keys: impl FnOnce(&mut AttackSearch)) -> FinishedSearch {
        let shapes = AttributeSetTable::new(AllowedSwitches::default(), SearchGranularity::Coarse);
        let mut values = Vec::new();
        let mut search = AttackSearch::with_keys(shapes.for_constrained_parents(), 0, |search| {
            add_trusted_keys(search);
            for SearchedParent { kind, attributes, .. } in parents {
                let shape = search.shapes.create_shape(*kind, Origin::Generated, attributes.clone());
                values.push(search.add_generated_key(*kind, shape.expect("the token makes this parent")));
            }
        });
        for (parent, value) in parents.iter().zip(&values) {
            if parent.kind == KeyKind::Ec {
                // This secret is agreed with an honest peer.
                search.add_derived_value(*value, Derivation::Agree);
            }
            add_lower_levels(&mut search, *value, parent.levels);
        }
        while search.run_round() {}
        FinishedSearch { search, parents: values }
    }

    /// Returns each key that the attacker could make from `parent`, or that a partner has wrapped for it, with its level.
    fn descendants(&self, parent: usize) -> Vec<(usize, usize)> {
        let (search, mut found) = (&self.search, Vec::new());
        let derived = (0..search.secrets.len()).filter(
            |value| matches!(search.secrets[*value].source, ValueOrigin::Derived(base, _) if base == parent),
        );
        let sent = search.partner_keys.iter().filter(|(under, _)| *under == parent).map(|(_, sent)| *sent);
        let is_made = |child: &usize| !search.secrets[*child].handles.is_empty();
        for child in derived.filter(is_made) {
            found.push((child, 1));
            found.extend(self.descendants(child).into_iter().map(|(value, level)| (value, level + 1)));
        }
        // An unwrapped key has no recipe of its own, so the promise ends with it.
        found.extend(sent.filter(is_made).map(|child| (child, 1)));
        found
    }

    fn find_attack_below(&self, parent: usize) -> Option<String> {
        let values = self.descendants(parent).into_iter().map(|(value, _)| value).chain([parent]);
        let disclosed: Vec<_> =
            values.filter(|value| self.search.secrets[*value].disclosure.is_some()).collect();
        render_shortest_attack(&self.search, &disclosed)
    }

    /// Returns what `key info` says about each handle that the attacker has to a value.
    fn assess_handles(&self, value: usize) -> impl Iterator<Item = (Exposure, String)> {
        let shapes = self.search.secrets[value].handles.iter().map(|shape| &self.search.shapes.all[shape]);
        shapes.map(|shape| (assess_key(&shape.key), shape.describe()))
    }
}

/// Adds the values on the second and further levels below `parent`. The search has added only the first.
fn add_lower_levels(search: &mut AttackSearch, parent: usize, levels: usize) {
    if levels < 2 {
        return;
    }
    for (_, child) in search.secrets[parent].derived_values.clone() {
        if search.secrets[child].source == ValueOrigin::Own {
            continue;
        }
        for derivation in [Derivation::Expand, Derivation::Cipher, Derivation::Extract] {
            if search.secrets[child].derived_values.iter().all(|(known, _)| *known != derivation) {
                search.add_derived_value(child, derivation);
            }
        }
        add_lower_levels(search, child, levels - 1);
    }
}

/// The worst that officers can do: they trust a key that the attacker knows, and one that unwraps without a template.
fn add_worst_trusted_keys(search: &mut AttackSearch) {
    let known = search.add_trusted_key(flags(&[CKA_WRAP]));
    search.mark_disclosed(known, Disclosure::BruteForce);
    search.add_trusted_key(flags(&[CKA_WRAP, CKA_UNWRAP]));
}

#[test]
fn the_commands_parents_protect_every_level_whatever_is_trusted() {
    let parents = list_parents();
    let finished = FinishedSearch::run(&parents, add_worst_trusted_keys);
    for (parent, value) in parents.iter().zip(&finished.parents) {
        if let Some(attack) = finished.find_attack_below(*value) {
            panic!("a program learns a key below a parent of the command:\n{attack}");
        }
        let (exposure, description) = finished.assess_handles(*value).next().expect("a handle");
        let deepest = finished.descendants(*value).into_iter().map(|(_, level)| level).max().unwrap_or(0);
        // The search models no partner for ECDH-AES.
        let expected = parent.levels.max(usize::from(parent.kind != KeyKind::Ec));
        assert_eq!(deepest, expected, "the search is blind below {description}");
        assert!(exposure.exits.is_empty(), "{description}");
    }
    assert_key_info_is_sound(&finished);
}

/// Checks what `key info` says about every handle in the search, including those of ordinary keys.
fn assert_key_info_is_sound(finished: &FinishedSearch) {
    let (mut disclosed, mut confined, mut protecting) = (0, 0, 0);
    for (value, secret) in finished.search.secrets.iter().enumerate() {
        // The test itself has disclosed one trusted key.
        if secret.disclosure == Some(Disclosure::BruteForce) {
            continue;
        }
        disclosed += usize::from(secret.disclosure.is_some() && finished.search.must_stay_secret(value));
        for (exposure, description) in finished.assess_handles(value) {
            confined += usize::from(exposure.exits.is_empty());
            assert!(
                secret.disclosure.is_none() || !exposure.exits.is_empty(),
                "{description} can leave, but has no exit"
            );
        }
        let ValueOrigin::Generated(shape) = secret.source else { continue };
        let shape = &finished.search.shapes.all[shape];
        if assess_key(&shape.key).children == Some(ChildProtection::Protected) {
            protecting += 1;
            assert_eq!(
                finished.find_attack_below(value),
                None,
                "{} does not protect its children",
                shape.describe()
            );
        }
    }
    assert!(disclosed > 0 && confined > 0 && protecting > 0, "{disclosed}, {confined}, {protecting}");
}

#[test]
#[ignore = "several searches: ci/test slow-unit"]
fn trusting_the_commands_wrapping_key_exposes_no_key_at_all() {
    let finished = FinishedSearch::run(&list_parents(), |search| {
        for children in [Sign, Encrypt] {
            search.add_trusted_key(attributes_for(ParentPurpose::Wrap, KeyKind::Aes256, &[children]));
        }
    });
    let search = &finished.search;
    assert_eq!(render_shortest_attack(search, &search.compromised_values()), None);
    let trusted = search.shapes.all.iter().filter(|shape| shape.has_flag(CKA_TRUSTED));
    assert!(
        trusted.clone().count() > 0
            && trusted.clone().all(|shape| assess_key(&shape.key).trust_risks.is_empty())
    );
}

/// Each of these keys lacks one part of what the command sets. That the search finds an attack shows that it is not blind.
#[test]
#[ignore = "several searches: ci/test slow-unit"]
fn each_constraint_of_a_parent_prevents_an_attack() {
    let without = |attributes: &Template, omitted| -> Template {
        attributes.iter().filter(|(kind, _)| *kind != omitted).cloned().collect()
    };
    let root = attributes_for(ParentPurpose::Derive, KeyKind::Generic, &[Derive, Encrypt]);
    let agreeing = attributes_for(ParentPurpose::Agree, KeyKind::Ec, &[Encrypt]);
    let unwrapping = attributes_for(ParentPurpose::Unwrap, KeyKind::Rsa, &[]);
    let weakened = [
        (KeyKind::Generic, without(&root, CKA_DERIVE_TEMPLATE), 2),
        (KeyKind::Ec, without(&agreeing, CKA_DERIVE_TEMPLATE), 1),
        (KeyKind::Rsa, without(&unwrapping, CKA_UNWRAP_TEMPLATE), 0),
    ]
    .map(|(kind, attributes, levels)| SearchedParent { kind, attributes, levels });
    let finished = FinishedSearch::run(&weakened, add_worst_trusted_keys);
    for (parent, value) in weakened.iter().zip(&finished.parents) {
        assert!(finished.find_attack_below(*value).is_some(), "{:?}", parent.kind);
    }

    let wrapping = attributes_for(ParentPurpose::Wrap, KeyKind::Aes256, &[]);
    for omitted in [CKA_WRAP_TEMPLATE, CKA_UNWRAP_TEMPLATE] {
        let mut trusted = 0;
        let finished =
            FinishedSearch::run(&[], |search| trusted = search.add_trusted_key(without(&wrapping, omitted)));
        assert!(!finished.search.compromised_values().is_empty(), "{omitted:#x}");
        assert!(finished.assess_handles(trusted).all(|(exposure, _)| !exposure.trust_risks.is_empty()));
    }
}

/// `docs/specification/key-rules.md` says so. The attack under `keys_as_data` needs a cipher's mathematics, which the search lacks.
#[test]
#[ignore = "a search for each switch: ci/test slow-unit"]
fn only_joined_keys_reveals_a_key_without_exits() {
    let two = |one, other| AllowedSwitches::default().with_switch(one).with_switch(other);
    let alone = AllowSwitch::ALL.iter().map(|switch| two(*switch, *switch));
    let oracle_tde = two(AllowSwitch::WrapAndDecrypt, AllowSwitch::Loosening)
        .with_switch(AllowSwitch::UnauthenticatedWrap);
    for allowed in alone.chain([oracle_tde]) {
        let shapes = AttributeSetTable::new(allowed, SearchGranularity::Coarse);
        let mut search = AttackSearch::with_keys(shapes, 0, |_| {});
        while search.run_round() {}
        let is_revealed = search.secrets.iter().filter(|secret| secret.disclosure.is_some()).any(|secret| {
            secret.handles.iter().any(|shape| assess_key(&search.shapes.all[shape].key).exits.is_empty())
        });
        assert_eq!(is_revealed, allowed.has(AllowSwitch::JoinedKeys), "{}", allowed.names());
    }
}
