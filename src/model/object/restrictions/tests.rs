//! Tests of how restrictions are merged and applied.

use super::*;
use proptest::prelude::*;

const VERSIONS: [Name; 3] = [[1; 16], [2; 16], [3; 16]];
const BOB: Name = [9; 16];

fn speaker(host: u8) -> Speaker {
    Speaker { host: [host; 16], now: 0 }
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

fn joined(one: &Restrictions, other: &Restrictions) -> Restrictions {
    let (mut there, mut back) = (one.clone(), other.clone());
    there.join(other);
    back.join(one);
    assert_eq!(there, back);
    there
}

#[test]
fn nobody_lifts_what_they_did_not_know_of() {
    let (mut here, mut there) = (Restrictions::default(), Restrictions::default());
    here.change(speaker(1), &suspended(true), None);
    there.change(speaker(2), &suspended(true), None);
    there.change(speaker(2), &suspended(false), None);
    let mut both = joined(&here, &there);
    assert!(is_suspended(&both, 1) && is_suspended(&both, 2));
    both.change(speaker(2), &suspended(false), None);
    assert!(!is_suspended(&joined(&both, &here), 1), "who knew of it lifts it");
    // A redundant suspension on one host survives a concurrent resume on another.
    let (mut resumed, mut again) = (here.clone(), here.clone());
    resumed.change(speaker(1), &suspended(false), None);
    again.change(speaker(3), &suspended(true), None);
    assert!(is_suspended(&joined(&resumed, &again), 1));
}

#[test]
fn of_two_days_the_stricter_one_counts() {
    let (mut here, mut there) = (Restrictions::default(), Restrictions::default());
    let days = |from: &[u8; 8], until| {
        vec![(CKA_START_DATE, Value::Date(Some(*from))), (CKA_END_DATE, Value::Date(until))]
    };
    here.change(speaker(1), &days(b"20300101", Some(*b"20310101")), None);
    there.change(speaker(2), &days(b"20290101", None), None);
    let key = key(&joined(&here, &there), 1);
    assert_eq!(key.get(CKA_START_DATE), Some(&Value::Date(Some(*b"20300101"))));
    assert_eq!(key.get(CKA_END_DATE), Some(&Value::Date(Some(*b"20310101"))));
}

#[test]
fn one_version_is_meant_or_all() {
    let mut said = Restrictions::default();
    said.change(speaker(1), &suspended(true), Some(VERSIONS[0]));
    assert!(is_suspended(&said, 1) && !is_suspended(&said, 2));
    said.change(speaker(1), &suspended(true), None);
    said.change(speaker(1), &suspended(false), Some(VERSIONS[0]));
    assert!(!is_suspended(&said, 1) && is_suspended(&said, 2) && is_suspended(&said, 3));
    said.follow(speaker(1), VERSIONS[0], VERSIONS[2]);
    assert!(!is_suspended(&said, 1) && is_suspended(&said, 2) && !is_suspended(&said, 3));
    said.change(speaker(1), &suspended(false), None);
    assert!((1..=3).all(|number| !is_suspended(&said, number)));
}

#[test]
fn an_ended_share_stays_ended() {
    let (mut here, mut there) = (Restrictions::default(), Restrictions::default());
    there.share(speaker(2), BOB, true, None);
    assert_eq!(there, Restrictions::default());
    here.share(speaker(1), BOB, false, None);
    let mut both = joined(&here, &there);
    assert!(VERSIONS.iter().all(|version| both.is_ended(BOB, *version)));
    both.share(speaker(2), BOB, true, Some(VERSIONS[0]));
    assert!(!both.is_ended(BOB, VERSIONS[0]) && both.is_ended(BOB, VERSIONS[1]));
}

#[test]
fn of_two_rotations_one_is_in_place() {
    let (mut here, mut there) = (Restrictions::default(), Restrictions::default());
    here.replace_at_once(speaker(1), ActiveVersion { number: 2, id: VERSIONS[1] }, true);
    there.finish_rotation(speaker(2), ActiveVersion { number: 2, id: VERSIONS[2] });
    let both = joined(&here, &there);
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
    fn hosts_agree_in_the_end_and_bytes_come_back(
        steps in proptest::collection::vec((0..3usize, 0..4usize, 0..3usize, any::<bool>()), 0..40),
    ) {
        let mut hosts = vec![Restrictions::default(); 3];
        for (host, what, version, value) in steps {
            let one = VERSIONS[version];
            let by = speaker(host as u8);
            match what {
                0 => hosts[host].change(by, &suspended(value), None),
                1 => hosts[host].change(by, &suspended(value), Some(one)),
                2 => hosts[host].share(by, BOB, value, Some(one).filter(|_| version > 0)),
                _ => {
                    let other = hosts[version].clone();
                    hosts[host].join(&other);
                }
            }
        }
        let all = joined(&joined(&hosts[0], &hosts[1]), &hosts[2]);
        prop_assert_eq!(&joined(&hosts[0], &joined(&hosts[2], &hosts[1])), &all);
        prop_assert_eq!(&joined(&all, &hosts[1]), &all);
        let bytes = all.encode();
        prop_assert_eq!(Restrictions::decode(&bytes), Some(all));
        for end in 0..bytes.len() {
            let _ = Restrictions::decode(&bytes[..end]);
        }
    }
}
