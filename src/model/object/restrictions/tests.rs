//! Tests of how restrictions are merged and applied.

mod search;

use super::*;
use proptest::prelude::*;

const VERSION_IDS: [RawId; 3] = [[1; 16], [2; 16], [3; 16]];
const BOB_USER_ID: RawId = [9; 16];

fn author(host: u8) -> StatementAuthor {
    StatementAuthor { host: [host; 16], now: 0 }
}

fn suspension_template(value: bool) -> Template {
    vec![(CKA_STRONGROOM_SUSPENDED, Value::Bool(value))]
}

/// Returns version `number` of a key with these restrictions applied.
fn key(restrictions: &Restrictions, number: usize) -> Object {
    let mut key = Object::new(vec![
        (CKA_CLASS, Value::Ulong(CKO_SECRET_KEY)),
        (CKA_KEY_TYPE, Value::Ulong(CKK_AES)),
        (CKA_STRONGROOM_VERSION, Value::Ulong(number as u64)),
        (CKA_LABEL, Value::Bytes(b"k".to_vec())),
        (CKA_ENCRYPT, Value::Bool(true)),
        (CKA_EXTRACTABLE, Value::Bool(true)),
    ]);
    restrictions.apply(&mut key, VERSION_IDS[number - 1]);
    key
}

fn is_suspended(restrictions: &Restrictions, number: usize) -> bool {
    key(restrictions, number).flag(CKA_STRONGROOM_SUSPENDED)
}

fn merge_and_assert_commutative(one: &Restrictions, other: &Restrictions) -> Restrictions {
    let (mut forward, mut backward) = (one.clone(), other.clone());
    forward.merge(other);
    backward.merge(one);
    assert_eq!(forward, backward);
    forward
}

#[test]
fn concurrent_suspension_wins_over_resume() {
    let (mut host_a, mut host_b) = (Restrictions::default(), Restrictions::default());
    host_a.record_changes(author(1), &suspension_template(true), None);
    host_b.record_changes(author(2), &suspension_template(true), None);
    host_b.record_changes(author(2), &suspension_template(false), None);
    let mut both = merge_and_assert_commutative(&host_a, &host_b);
    assert!(is_suspended(&both, 1) && is_suspended(&both, 2));
    both.record_changes(author(2), &suspension_template(false), None);
    assert!(!is_suspended(&merge_and_assert_commutative(&both, &host_a), 1), "who knew of it lifts it");
    // Suspending an already suspended key on one host wins over a concurrent resume on another host.
    let (mut resumed, mut again) = (host_a.clone(), host_a.clone());
    resumed.record_changes(author(1), &suspension_template(false), None);
    again.record_changes(author(3), &suspension_template(true), None);
    assert!(is_suspended(&merge_and_assert_commutative(&resumed, &again), 1));
}

#[test]
fn reverted_host_loses_neither_forgotten_nor_new_restrictions() {
    // Its clock may have been reverted too.
    for now in [1, 5, 9] {
        let (mut forgotten, mut reverted) = (Restrictions::default(), Restrictions::default());
        forgotten.record_changes(StatementAuthor { now: 5, ..author(1) }, &suspension_template(true), None);
        reverted.record_sharing(StatementAuthor { now, ..author(1) }, BOB_USER_ID, false, None);
        reverted.record_changes(StatementAuthor { now, ..author(1) }, &suspension_template(false), None);
        let both = merge_and_assert_commutative(&forgotten, &reverted);
        assert!(is_suspended(&both, 1) && both.is_share_revoked(BOB_USER_ID, VERSION_IDS[0]), "{now}");
    }
}

#[test]
fn repeated_changes_do_not_grow_the_record() {
    let mut record = Restrictions::default();
    let lengths = [true, false, true, false].map(|value| {
        record.record_changes(author(1), &suspension_template(value), None);
        record.encode().unwrap().len()
    });
    assert_eq!(lengths[1], lengths[3]);
}

#[test]
fn stricter_date_wins_a_conflict() {
    let (mut host_a, mut host_b) = (Restrictions::default(), Restrictions::default());
    let days = |from: &[u8; 8], until| {
        vec![(CKA_START_DATE, Value::Date(Some(*from))), (CKA_END_DATE, Value::Date(until))]
    };
    host_a.record_changes(author(1), &days(b"20300101", Some(*b"20310101")), None);
    host_b.record_changes(author(2), &days(b"20290101", None), None);
    let key = key(&merge_and_assert_commutative(&host_a, &host_b), 1);
    assert_eq!(key.get(CKA_START_DATE), Some(&Value::Date(Some(*b"20300101"))));
    assert_eq!(key.get(CKA_END_DATE), Some(&Value::Date(Some(*b"20310101"))));
}

#[test]
fn restrictions_apply_to_one_version_or_all() {
    let mut restrictions = Restrictions::default();
    restrictions.record_changes(author(1), &suspension_template(true), Some(VERSION_IDS[0]));
    assert!(is_suspended(&restrictions, 1) && !is_suspended(&restrictions, 2));
    restrictions.record_changes(author(1), &suspension_template(true), None);
    restrictions.record_changes(author(1), &suspension_template(false), Some(VERSION_IDS[0]));
    assert!(
        !is_suspended(&restrictions, 1) && is_suspended(&restrictions, 2) && is_suspended(&restrictions, 3)
    );
    restrictions.inherit(author(1), VERSION_IDS[0], VERSION_IDS[2]);
    assert!(
        !is_suspended(&restrictions, 1) && is_suspended(&restrictions, 2) && !is_suspended(&restrictions, 3)
    );
    restrictions.record_changes(author(1), &suspension_template(false), None);
    assert!((1..=3).all(|number| !is_suspended(&restrictions, number)));
}

#[test]
fn revoked_share_survives_a_merge() {
    let (mut host_a, mut host_b) = (Restrictions::default(), Restrictions::default());
    host_b.record_sharing(author(2), BOB_USER_ID, true, None);
    assert_eq!(host_b, Restrictions::default());
    host_a.record_sharing(author(1), BOB_USER_ID, false, None);
    let mut both = merge_and_assert_commutative(&host_a, &host_b);
    assert!(VERSION_IDS.iter().all(|version| both.is_share_revoked(BOB_USER_ID, *version)));
    both.record_sharing(author(2), BOB_USER_ID, true, Some(VERSION_IDS[0]));
    assert!(
        !both.is_share_revoked(BOB_USER_ID, VERSION_IDS[0])
            && both.is_share_revoked(BOB_USER_ID, VERSION_IDS[1])
    );
}

#[test]
fn concurrent_rotations_leave_one_active_version() {
    let (mut host_a, mut host_b) = (Restrictions::default(), Restrictions::default());
    host_a.rotate_immediately(author(1), ActiveVersion { number: 2, id: VERSION_IDS[1] }, true);
    host_b.finish_rotation(author(2), ActiveVersion { number: 2, id: VERSION_IDS[2] });
    let both = merge_and_assert_commutative(&host_a, &host_b);
    let states = [(1, 0), (2, 1), (2, 2)].map(|(number, version): (u64, usize)| {
        let mut object = key(&Restrictions::default(), 1);
        object.set(CKA_STRONGROOM_VERSION, Value::Ulong(number));
        both.apply(&mut object, VERSION_IDS[version]);
        (version::is_retired(&object), object.flag(CKA_ENCRYPT))
    });
    assert_eq!(states, [(true, false), (true, false), (false, true)]);
}

#[test]
fn version_that_was_retired_as_stolen_stays_stopped_if_a_routine_rotation_wins() {
    let mut stolen = Restrictions::default();
    stolen.rotate_immediately(author(1), ActiveVersion { number: 2, id: VERSION_IDS[1] }, true);
    let can_encrypt = |restrictions: &Restrictions| {
        let mut old = version::retire_with_grace_period(&key(&Restrictions::default(), 1), *b"29990101");
        restrictions.apply(&mut old, VERSION_IDS[0]);
        old.flag(CKA_ENCRYPT)
    };
    // The routine rotation wins by its greater ID, and then by its higher number.
    for number in [2, 3] {
        let mut routine = Restrictions::default();
        routine.finish_rotation(author(2), ActiveVersion { number, id: VERSION_IDS[2] });
        assert!(can_encrypt(&routine));
        let mut both = merge_and_assert_commutative(&stolen, &routine);
        assert_eq!(both.active_version_id(), Some(VERSION_IDS[2]));
        assert!(!can_encrypt(&both), "{number}");
        both.finish_rotation(author(2), ActiveVersion { number: 4, id: [4; 16] });
        assert!(!can_encrypt(&both), "{number}, after another rotation");
    }
}

proptest! {
    #[test]
    fn undoing_relaxations_leaves_the_stricter_state_of_each_version(
        steps in proptest::collection::vec((0..2usize, 0..4usize, 0..4usize, 0..3usize), 0..30),
    ) {
        let dates = [Some(*b"20300101"), Some(*b"20310101"), None];
        let mut hosts = [Restrictions::default(), Restrictions::default()];
        for (host, action, version, value) in steps {
            let (by, version) = (author(host as u8), VERSION_IDS.get(version).copied());
            match action {
                0 => hosts[host].record_changes(by, &suspension_template(value == 0), version),
                1 => hosts[host].record_changes(by, &vec![(CKA_END_DATE, Value::Date(dates[value]))], version),
                2 => hosts[host].record_sharing(by, BOB_USER_ID, value == 0, version),
                _ => hosts[host] = merge_and_assert_commutative(&hosts[0], &hosts[1]),
            }
        }
        let [before, backup] = hosts;
        let merged = merge_and_assert_commutative(&before, &backup);
        let mut after = before.clone();
        after.absorb(author(0), &backup, VERSION_IDS[0], MergeAuthority::MayNotLift);
        prop_assert_eq!(&merge_and_assert_commutative(&after, &backup), &after);
        for (number, id) in (1..).zip(VERSION_IDS) {
            let states = [&before, &merged, &after];
            let [old, new, kept] = states.map(|state| is_suspended(state, number));
            prop_assert_eq!(kept, old || new);
            let [old, new, kept] = states.map(|state| state.is_share_revoked(BOB_USER_ID, id));
            prop_assert_eq!(kept, old || new);
            let [old, new, kept] = states.map(|state| match key(state, number).get(CKA_END_DATE) {
                Some(Value::Date(Some(date))) => *date,
                _ => *b"99991231",
            });
            prop_assert_eq!(kept, old.min(new));
        }
    }

    #[test]
    fn merges_converge_and_encoding_round_trips(
        steps in proptest::collection::vec((0..3usize, 0..4usize, 0..3usize, any::<bool>()), 0..40),
    ) {
        let mut hosts = vec![Restrictions::default(); 3];
        for (host, action, version, value) in steps {
            let one = VERSION_IDS[version];
            let by = author(host as u8);
            match action {
                0 => hosts[host].record_changes(by, &suspension_template(value), None),
                1 => hosts[host].record_changes(by, &suspension_template(value), Some(one)),
                2 => hosts[host].record_sharing(by, BOB_USER_ID, value, (version > 0).then_some(one)),
                _ => {
                    let other = hosts[version].clone();
                    hosts[host].merge(&other);
                }
            }
        }
        let all = merge_and_assert_commutative(&merge_and_assert_commutative(&hosts[0], &hosts[1]), &hosts[2]);
        prop_assert_eq!(&merge_and_assert_commutative(&hosts[0], &merge_and_assert_commutative(&hosts[2], &hosts[1])), &all);
        prop_assert_eq!(&merge_and_assert_commutative(&all, &hosts[1]), &all);
        let bytes = all.encode().unwrap();
        prop_assert_eq!(Restrictions::decode(&bytes), Some(all));
        for end in 0..bytes.len() {
            let _ = Restrictions::decode(&bytes[..end]);
        }
    }
}

#[test]
fn record_lifts_only_what_the_owner_could_lift_alone() {
    let (suspended, audited, ends) = (CKA_STRONGROOM_SUSPENDED, CKA_STRONGROOM_AUDIT_USE, CKA_END_DATE);
    let limits = [
        (suspended, Value::Bool(true)),
        (audited, Value::Bool(true)),
        (ends, Value::Date(Some(*b"20200101"))),
    ];
    let lifts =
        vec![(suspended, Value::Bool(false)), (audited, Value::Bool(false)), (ends, Value::Date(None))];
    let mut record = Restrictions::default();
    record.record_changes(author(1), &lifts, None);
    let remaining = |flag: (AttributeType, bool), change: &dyn Fn(&mut Object)| {
        let mut key = Object::new([&limits[..], &[(flag.0, Value::Bool(flag.1))]].concat());
        change(&mut key);
        limits
            .iter()
            .filter(|(kind, value)| key.get(*kind) == Some(value))
            .map(|(kind, _)| *kind)
            .collect::<Vec<_>>()
    };
    let by_record = |key: &mut Object| record.apply(key, VERSION_IDS[0]);
    assert_eq!(remaining((CKA_MODIFIABLE, true), &by_record), [0; 0]);
    assert_eq!(remaining((CKA_MODIFIABLE, false), &by_record), [audited, ends]);
    assert_eq!(
        remaining((crate::object::attribute::CKA_STRONGROOM_CLOSED, true), &by_record),
        [suspended, audited, ends]
    );
    let by_other_version = |key: &mut Object| apply_restriction_changes(&lifts, key);
    assert_eq!(remaining((CKA_MODIFIABLE, false), &by_other_version), [audited, ends]);
}

#[test]
fn only_the_newest_versions_are_listed_and_an_activation_is_final() {
    let (mut record, writer) = (Restrictions::default(), StatementAuthor { host: [1; 16], now: 1 });
    let version =
        |number: u8, was_activated| ListedVersion { number: number.into(), id: [number; 16], was_activated };
    for number in (2..=40).chain(2..=40) {
        [false, true, false]
            .into_iter()
            .for_each(|state| record.list_version(writer, version(number, state)));
    }
    let record = Restrictions::decode(&record.encode().unwrap()).unwrap();
    assert!(record.listed_versions().eq((9..=40).map(|number| version(number, true))));
    assert!(!record.changed_since(&Restrictions::default()));
}

#[test]
fn every_attribute_that_an_owner_can_change_is_a_restriction_or_harmless() {
    use crate::object::attribute::{CKA_NSS_DB, KNOWN_ATTRIBUTES, USAGES};
    use crate::object::rules::{AttributeRules, MAY_BE_SET_TO_EMPTY, MODIFIABLE, OFFICER_ONLY};
    // These name or describe a key. No right depends on them.
    const HARMLESS: [AttributeType; 5] = [CKA_LABEL, CKA_ID, CKA_SUBJECT, CKA_NSS_DB, CKA_CHECK_VALUE];
    let tables = [CKO_PRIVATE_KEY, CKO_SECRET_KEY].into_iter().flat_map(|class| {
        (0..0x100).filter_map(move |key_type| AttributeRules::new(class, Some(key_type)).ok())
    });
    let changeable: BTreeSet<_> = tables
        .flat_map(|table| table.iter())
        .filter(|rule| rule.has(MODIFIABLE | MAY_BE_SET_TO_EMPTY) && !rule.has(OFFICER_ONLY))
        .map(|rule| rule.kind)
        .collect();
    assert!(RESTRICTION_RULES.iter().all(|rule| changeable.contains(&rule.kind)));
    for (kind, name, _) in KNOWN_ATTRIBUTES.iter().filter(|(kind, ..)| changeable.contains(kind)) {
        assert!(is_restriction(*kind) || USAGES.contains(kind) || HARMLESS.contains(kind), "{name}");
    }
}

#[test]
fn a_restriction_of_an_early_release_arrives_alone_without_denying_its_authors_other_statements() {
    let mut source = Restrictions::default();
    source.finish_rotation(author(1), ActiveVersion { number: 2, id: VERSION_IDS[1] });
    source.record_changes(author(1), &suspension_template(true), None);
    for statement in &mut source.statements {
        statement.author = [1; 16];
        statement.number = if statement.subject.kind == CKA_STRONGROOM_SUSPENDED { 2 } else { 1 };
    }
    source.version_vector = [([1; 16], 2)].into();
    let mut clone = Restrictions::default();
    clone.absorb(author(2), &source, VERSION_IDS[0], MergeAuthority::MayOnlyRestrict);
    assert!(is_suspended(&clone, 1) && clone.active().is_none());
    assert_eq!(merge_and_assert_commutative(&clone, &source).active(), source.active());
}
