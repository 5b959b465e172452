//! Tests of how restrictions are merged and applied.

use super::*;
use proptest::prelude::*;

const VERSIONS: [RawId; 3] = [[1; 16], [2; 16], [3; 16]];
const BOB: RawId = [9; 16];

fn author(host: u8) -> StatementAuthor {
    StatementAuthor { host: [host; 16], now: 0 }
}

fn suspended(value: bool) -> Template {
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
    restrictions.apply(&mut key, VERSIONS[number - 1]);
    key
}

fn is_suspended(restrictions: &Restrictions, number: usize) -> bool {
    key(restrictions, number).flag(CKA_STRONGROOM_SUSPENDED)
}

fn merged(one: &Restrictions, other: &Restrictions) -> Restrictions {
    let (mut forward, mut backward) = (one.clone(), other.clone());
    forward.merge(other);
    backward.merge(one);
    assert_eq!(forward, backward);
    forward
}

#[test]
fn unseen_restriction_cannot_be_lifted() {
    let (mut host_a, mut host_b) = (Restrictions::default(), Restrictions::default());
    host_a.change(author(1), &suspended(true), None);
    host_b.change(author(2), &suspended(true), None);
    host_b.change(author(2), &suspended(false), None);
    let mut both = merged(&host_a, &host_b);
    assert!(is_suspended(&both, 1) && is_suspended(&both, 2));
    both.change(author(2), &suspended(false), None);
    assert!(!is_suspended(&merged(&both, &host_a), 1), "who knew of it lifts it");
    // A redundant suspension on one host survives a concurrent resume on another.
    let (mut resumed, mut again) = (host_a.clone(), host_a.clone());
    resumed.change(author(1), &suspended(false), None);
    again.change(author(3), &suspended(true), None);
    assert!(is_suspended(&merged(&resumed, &again), 1));
}

#[test]
fn stricter_date_wins_a_conflict() {
    let (mut host_a, mut host_b) = (Restrictions::default(), Restrictions::default());
    let days = |from: &[u8; 8], until| {
        vec![(CKA_START_DATE, Value::Date(Some(*from))), (CKA_END_DATE, Value::Date(until))]
    };
    host_a.change(author(1), &days(b"20300101", Some(*b"20310101")), None);
    host_b.change(author(2), &days(b"20290101", None), None);
    let key = key(&merged(&host_a, &host_b), 1);
    assert_eq!(key.get(CKA_START_DATE), Some(&Value::Date(Some(*b"20300101"))));
    assert_eq!(key.get(CKA_END_DATE), Some(&Value::Date(Some(*b"20310101"))));
}

#[test]
fn restrictions_apply_to_one_version_or_all() {
    let mut restrictions = Restrictions::default();
    restrictions.change(author(1), &suspended(true), Some(VERSIONS[0]));
    assert!(is_suspended(&restrictions, 1) && !is_suspended(&restrictions, 2));
    restrictions.change(author(1), &suspended(true), None);
    restrictions.change(author(1), &suspended(false), Some(VERSIONS[0]));
    assert!(
        !is_suspended(&restrictions, 1) && is_suspended(&restrictions, 2) && is_suspended(&restrictions, 3)
    );
    restrictions.inherit_exceptions(author(1), VERSIONS[0], VERSIONS[2]);
    assert!(
        !is_suspended(&restrictions, 1) && is_suspended(&restrictions, 2) && !is_suspended(&restrictions, 3)
    );
    restrictions.change(author(1), &suspended(false), None);
    assert!((1..=3).all(|number| !is_suspended(&restrictions, number)));
}

#[test]
fn revoked_share_survives_a_merge() {
    let (mut host_a, mut host_b) = (Restrictions::default(), Restrictions::default());
    host_b.share(author(2), BOB, true, None);
    assert_eq!(host_b, Restrictions::default());
    host_a.share(author(1), BOB, false, None);
    let mut both = merged(&host_a, &host_b);
    assert!(VERSIONS.iter().all(|version| both.is_share_revoked(BOB, *version)));
    both.share(author(2), BOB, true, Some(VERSIONS[0]));
    assert!(!both.is_share_revoked(BOB, VERSIONS[0]) && both.is_share_revoked(BOB, VERSIONS[1]));
}

#[test]
fn concurrent_rotations_leave_one_active_version() {
    let (mut host_a, mut host_b) = (Restrictions::default(), Restrictions::default());
    host_a.rotate_immediately(author(1), ActiveVersion { number: 2, id: VERSIONS[1] }, true);
    host_b.finish_rotation(author(2), ActiveVersion { number: 2, id: VERSIONS[2] });
    let both = merged(&host_a, &host_b);
    let states = [(1, 0), (2, 1), (2, 2)].map(|(number, version): (u64, usize)| {
        let mut object = key(&Restrictions::default(), 1);
        object.set(CKA_STRONGROOM_VERSION, Value::Ulong(number));
        both.apply(&mut object, VERSIONS[version]);
        (version::is_retired(&object), object.flag(CKA_ENCRYPT))
    });
    assert_eq!(states, [(true, false), (true, false), (false, true)]);
}

proptest! {
    #[test]
    fn merges_converge_and_encoding_round_trips(
        steps in proptest::collection::vec((0..3usize, 0..4usize, 0..3usize, any::<bool>()), 0..40),
    ) {
        let mut hosts = vec![Restrictions::default(); 3];
        for (host, action, version, value) in steps {
            let one = VERSIONS[version];
            let by = author(host as u8);
            match action {
                0 => hosts[host].change(by, &suspended(value), None),
                1 => hosts[host].change(by, &suspended(value), Some(one)),
                2 => hosts[host].share(by, BOB, value, Some(one).filter(|_| version > 0)),
                _ => {
                    let other = hosts[version].clone();
                    hosts[host].merge(&other);
                }
            }
        }
        let all = merged(&merged(&hosts[0], &hosts[1]), &hosts[2]);
        prop_assert_eq!(&merged(&hosts[0], &merged(&hosts[2], &hosts[1])), &all);
        prop_assert_eq!(&merged(&all, &hosts[1]), &all);
        let bytes = all.encode();
        prop_assert_eq!(Restrictions::decode(&bytes), Some(all));
        for end in 0..bytes.len() {
            let _ = Restrictions::decode(&bytes[..end]);
        }
    }
}
