//! Tests of dealing a key, and of what its shares open.

use super::*;
use crate::approval::ApproverSecret;
use crate::object::template::{CallerRole, ObjectBuilder, Origin};
use proptest::prelude::*;

const VALUE: [u8; 32] = [0x5a; 32];

fn people(count: u8) -> Vec<ApproverSecret> {
    (0..count).map(|seed| ApproverSecret::from_seed(Secret::from(&[seed; 32][..])).unwrap()).collect()
}

fn approvers(needs: usize, people: &[ApproverSecret]) -> Result<KeyApprovers> {
    KeyApprovers::new(needs, people.iter().map(|person| person.public().clone()).collect())
}

/// Builds and closes an AES key that encrypts, but does not decrypt.
fn closed_key(needs: usize, people: &[ApproverSecret]) -> Object {
    let approvers = approvers(needs, people).unwrap();
    let mut template = approvers.to_attributes();
    template.extend([
        (CKA_TOKEN, Value::Bool(true)),
        (CKA_DECRYPT, Value::Bool(false)),
        text(CKA_LABEL, "root"),
    ]);
    let builder = ObjectBuilder::new(
        Origin::Generated,
        Some(CKO_SECRET_KEY),
        Some(CKK_AES),
        template,
        CallerRole::User,
    );
    let open = builder.unwrap().complete([(CKA_VALUE, Value::Secret(VALUE[..].into()))]).unwrap();
    close(&open, approvers).unwrap()
}

fn shares(key: &Object, people: &[ApproverSecret]) -> Vec<Share> {
    people.iter().map(|person| Dealing::of(key).unwrap().decrypt_share(person).unwrap()).collect()
}

#[test]
fn exactly_the_sets_of_enough_approvers_open_a_key() {
    let people = people(4);
    let key = closed_key(3, &people);
    assert!(!key.has_material() && !key.encode().windows(8).any(|bytes| bytes == &VALUE[..8]));
    let all = shares(&key, &people);
    for set in 0..16u32 {
        let some: Vec<_> =
            (0..4).filter(|index| set >> index & 1 == 1).map(|index| all[index].clone()).collect();
        let value = reconstruct(&key, &some).ok().map(|open| open.material_for_test(CKA_VALUE).to_vec());
        assert_eq!(value, (some.len() >= 3).then(|| VALUE.to_vec()), "{set:04b}");
    }
    assert!(reconstruct(&key, &[all[0].clone(), all[0].clone(), all[1].clone()]).is_err());
}

#[test]
fn altered_attributes_give_an_open_key_no_new_use() {
    let people = people(2);
    let mut key = closed_key(2, &people);
    for kind in [CKA_DECRYPT, CKA_WRAP, CKA_DERIVE, CKA_EXTRACTABLE, CKA_COPYABLE] {
        key.set(kind, Value::Bool(true));
    }
    for kind in [CKA_SENSITIVE, CKA_STRONGROOM_CLOSED, CKA_SIGN] {
        key.set(kind, Value::Bool(false));
    }
    key.set(CKA_KEY_TYPE, Value::Ulong(CKK_GENERIC_SECRET));
    let open = reconstruct(&key, &shares(&key, &people)).unwrap();
    for kind in [CKA_DECRYPT, CKA_WRAP, CKA_DERIVE, CKA_EXTRACTABLE, CKA_COPYABLE, CKA_SIGN] {
        assert!(!open.flag(kind), "{}", attribute_label(kind));
    }
    assert!(open.flag(CKA_ENCRYPT) && open.flag(CKA_SENSITIVE) && open.is_closed());
    assert_eq!(open.key_type(), Some(CKK_AES));
}

/// Threat model, "Two-person control": An approver is shown which key their share belongs to.
/// Threat model, "Two-person control": root on a host that M approvers send their shares to
#[test]
fn a_share_cannot_be_passed_off_as_that_of_another_key() {
    let people = people(2);
    let (key, other) = (closed_key(2, &people), closed_key(2, &people));
    let mut disguised = Dealing::of(&key).unwrap();
    disguised.summary.label = "test".to_owned();
    assert_eq!(disguised.decrypt_share(&people[0]).err(), Some(Error::EncryptedDataInvalid));
    let (dealing, own) = (Dealing::of(&key).unwrap(), shares(&key, &people));
    assert!(dealing.check_share(people[0].public(), &own[0]).is_ok());
    assert!(dealing.check_share(people[0].public(), &own[1]).is_err());
    assert!(dealing.check_share(people[0].public(), &shares(&other, &people)[0]).is_err());
    assert!(reconstruct(&key, &shares(&other, &people)).is_err());
}

#[test]
fn earlier_shares_do_not_open_a_key_that_was_dealt_again() {
    let people = people(3);
    let key = closed_key(2, &people[..2]);
    let earlier = shares(&key, &people[..2]);
    let again = close(&reconstruct(&key, &earlier).unwrap(), approvers(2, &people[1..]).unwrap()).unwrap();
    assert_eq!(Dealing::of(&again).unwrap().generation, 1);
    assert_eq!(Dealing::of(&again).unwrap().decrypt_share(&people[0]).err(), Some(Error::ActionProhibited));
    assert!(reconstruct(&again, &earlier).is_err());
    assert_eq!(
        reconstruct(&again, &shares(&again, &people[1..])).unwrap().material_for_test(CKA_VALUE),
        VALUE
    );
}

#[test]
fn approvers_must_be_enough_and_different() {
    let people = people(MAX_APPROVERS as u8 + 1);
    for (needs, count) in [(0, 2), (1, 2), (3, 2), (2, MAX_APPROVERS + 1)] {
        assert_eq!(
            approvers(needs, &people[..count]),
            Err(Error::AttributeValueInvalid),
            "{needs} of {count}"
        );
    }
    assert!(approvers(MAX_APPROVERS, &people[..MAX_APPROVERS]).is_ok());
    assert!(KeyApprovers::new(2, vec![people[0].public().clone(); 2]).is_err());
}

#[test]
fn damaged_dealings_and_shares_are_rejected_or_stay_well_formed() {
    let people = people(2);
    let key = closed_key(2, &people);
    let (dealing, share) = (Dealing::of(&key).unwrap(), shares(&key, &people).remove(0));
    proptest!(|(at: prop::sample::Index, flip in 1..=255u8)| {
        let damage = |mut bytes: Vec<u8>| {
            let at = at.index(bytes.len());
            bytes[at] ^= flip;
            bytes
        };
        if let Ok(damaged) = Dealing::decode(&damage(dealing.encode())) {
            prop_assert_eq!(Dealing::decode(&damaged.encode()), Ok(damaged));
        }
        if let Ok(damaged) = Share::decode(&damage(share.encode().to_vec())) {
            let is_accepted = dealing.check_share(people[0].public(), &damaged).is_ok();
            prop_assert_eq!(is_accepted, damaged.encode() == share.encode());
        }
    });
}

#[test]
fn open_form_is_the_same_key_only_as_its_own_stored_form() {
    let people = people(2);
    let (key, other) = (closed_key(2, &people), closed_key(2, &people));
    let open = reconstruct(&key, &shares(&key, &people)).unwrap();
    assert_eq!(key.unique_id(), other.unique_id());
    assert!(is_same_closed_key(&open, &key) && open.is_same_key_as(&key));
    assert!(!is_same_closed_key(&open, &other) && !open.is_same_key_as(&other));
}
