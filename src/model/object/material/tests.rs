//! Tests of what leaves the gate, and of what a session copy inherits.

use super::*;
use crate::mechanism::Key;
use crate::object::attribute::{self, CKA_STRONGROOM_SUSPENDED, KNOWN_ATTRIBUTES};
use crate::object::session_copy::refer_to_original;
use crate::object::template::{self, CallerRole, ObjectBuilder, Origin};
use crate::object::{Template, rules};

const HASH_KEY: &[u8] = b"hash key";

fn flags(flags: &[(AttributeType, bool)]) -> Template {
    flags.iter().map(|(kind, flag)| (*kind, Value::Bool(*flag))).collect()
}

/// Returns a readable AES token key, whose id is always the same.
fn token_key(value: u8) -> Object {
    let template = flags(&[(CKA_TOKEN, true), (CKA_SENSITIVE, false), (CKA_EXTRACTABLE, true)]);
    let builder = ObjectBuilder::new(
        Origin::Generated,
        Some(CKO_SECRET_KEY),
        Some(CKK_AES),
        template,
        CallerRole::User,
    );
    let mut key = builder.unwrap().complete([(CKA_VALUE, Value::Secret([value; 32][..].into()))]).unwrap();
    key.set_unique_id([1; 16]);
    key
}

fn session_copy_of(key: &Object) -> Object {
    let copy = template::copy(key, flags(&[(CKA_TOKEN, false)]), CallerRole::User).unwrap();
    copy.into_session_copy_of(refer_to_original(key, 5, HASH_KEY))
}

fn changed(key: &Object, changes: &[(AttributeType, bool)]) -> Object {
    let mut key = key.clone();
    flags(changes).into_iter().for_each(|(kind, value)| key.set(kind, value));
    key
}

#[test]
fn secret_values_are_not_among_the_attributes() {
    let key = token_key(7);
    let listed =
        Object::new(vec![(CKA_CLASS, Value::Ulong(CKO_SECRET_KEY)), (CKA_VALUE, Value::Bytes(vec![7; 32]))]);
    let decoded = Object::decode(&key.encode_with_material()).unwrap();
    assert_eq!(decoded, key);
    for mut key in [key, decoded, Key::new(listed).object().clone()] {
        assert_eq!(key.material_for_test(CKA_VALUE), [7; 32]);
        assert_eq!((key.get(CKA_VALUE), key.bytes(CKA_VALUE)), (None, &[][..]));
        assert!(key.attributes().iter().all(|(kind, _)| *kind != CKA_VALUE));
        assert!(!format!("{key:?}").contains("7, 7"));
        assert_eq!(key.take(CKA_VALUE), None);
        assert_eq!(key.encoded_length(), key.encode_with_material().len());
    }
}

#[test]
fn gate_encloses_exactly_what_the_rules_call_secret() {
    let mut secret_count = 0;
    for class in [CKO_DATA, CKO_CERTIFICATE, CKO_PUBLIC_KEY, CKO_PRIVATE_KEY, CKO_SECRET_KEY] {
        for key_type in 0..0x100 {
            for kind in rules::valid_attributes(class, Some(key_type)) {
                assert!(KNOWN_ATTRIBUTES.iter().any(|(known, ..)| *known == kind));
                let names = [(CKA_CLASS, Value::Ulong(class)), (CKA_KEY_TYPE, Value::Ulong(key_type))];
                let mut object = Object::new([&[(kind, Value::Bytes(vec![1]))], &names[..]].concat());
                object.enclose_material();
                assert_eq!(object.has_material(), rules::is_key_material(&object, kind), "{object:?}");
                secret_count += usize::from(object.has_material());
            }
        }
    }
    assert!(secret_count > 20, "{secret_count}");
}

#[test]
fn only_a_readable_key_is_revealed() {
    let key = token_key(7);
    assert_eq!(reveal(&key, CKA_VALUE), Ok(Some(Value::Secret([7; 32][..].into()))));
    for protection in [(CKA_SENSITIVE, true), (CKA_EXTRACTABLE, false)] {
        assert_eq!(reveal(&changed(&key, &[protection]), CKA_VALUE), Err(Error::AttributeSensitive));
    }
}

#[test]
fn session_copy_gets_material_only_from_the_key_it_was_made_from() {
    let (key, other) = (token_key(7), token_key(8));
    let copy = session_copy_of(&key);
    assert!(!copy.has_material());
    assert_eq!(reveal(&copy, CKA_VALUE), Err(Error::AttributeSensitive));
    assert_eq!(join_session_copy(&copy, &key, HASH_KEY).unwrap().material_for_test(CKA_VALUE), [7; 32]);
    assert_eq!(key.unique_id(), other.unique_id());
    assert_eq!(join_session_copy(&copy, &other, HASH_KEY), None);
    let mut retyped = key.clone();
    retyped.set(CKA_KEY_TYPE, Value::Ulong(CKK_GENERIC_SECRET));
    assert_eq!(join_session_copy(&copy, &retyped, HASH_KEY), None);
    assert_eq!(join_session_copy(&key, &key, HASH_KEY), None, "not a session copy");
}

#[test]
fn session_copy_is_never_less_restricted_than_its_original() {
    let key = changed(&token_key(7), &[(CKA_TRUSTED, true), (CKA_VERIFY, false)]);
    let copy = changed(&session_copy_of(&key), &[(CKA_VERIFY, true)]);
    for (kind, strict) in [
        (CKA_SENSITIVE, true),
        (CKA_EXTRACTABLE, false),
        (CKA_WRAP_WITH_TRUSTED, true),
        (CKA_COPYABLE, false),
        (CKA_STRONGROOM_SUSPENDED, true),
        (CKA_SIGN, false),
        (CKA_TRUSTED, false),
    ] {
        assert_eq!(join_session_copy(&copy, &key, HASH_KEY).unwrap().flag(kind), !strict);
        let joined = join_session_copy(&copy, &changed(&key, &[(kind, strict)]), HASH_KEY).unwrap();
        assert_eq!(joined.flag(kind), strict, "{:?}", attribute::name(kind));
        assert!(joined.flag(CKA_VERIFY), "the copy keeps a usage that it was given");
    }
}

#[test]
fn token_copy_of_a_session_copy_is_an_independent_key() {
    let key = token_key(7);
    let joined = join_session_copy(&session_copy_of(&key), &key, HASH_KEY).unwrap();
    let stored = template::copy(&joined, flags(&[(CKA_TOKEN, true)]), CallerRole::User).unwrap();
    assert!(stored.has_material() && stored.original().is_none());
}

/// Hosts of different builds restore each other's sealed copies. Python computed the hash from docs/specification/file-format.md.
#[test]
fn reference_to_an_original_has_the_documented_encoding() {
    let mut key = changed(&token_key(7), &attribute::USAGES.map(|usage| (usage, false)));
    key = changed(&key, &[(CKA_DECRYPT, true), (CKA_DERIVE, true), (CKA_TRUSTED, true)]);
    let encoded = refer_to_original(&key, 5, HASH_KEY).encode();
    let encoded = String::from_iter(encoded.iter().map(|byte| format!("{byte:02x}")));
    let fingerprint = "5420165d9f33e36ba3ff3f9276af13fc1b8521c1eb768087df9d5f9cc79dd8b1";
    assert_eq!(encoded, format!("0500000000000000{fingerprint}0209"));
}
