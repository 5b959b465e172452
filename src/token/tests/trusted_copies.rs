//! Tests that a stored copy of a trusted key loses the trust with its original.

use super::*;
use strongroom_model::mechanism::Key;

#[test]
fn a_stored_copy_loses_its_trust_with_its_original() {
    for is_private in [false, true] {
        let fixture = TokenFixture::new();
        let (token, elsewhere) = (fixture.open_token(), fixture.open_token());
        let officer = elsewhere.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
        let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
        let (access, officer) = (read_write_access(&alice), read_write_access(&officer));
        let mut key = make_wrapping_key("w");
        key.set(CKA_PRIVATE, Value::Bool(is_private));
        let original = insert_object(&token, access, key).unwrap();
        let id = token.resolve_handle(access, original).unwrap().0.unwrap().header.id;
        let trust = |is_trusted| match elsewhere.find(officer, &label_template("w")).unwrap()[..] {
            [visible] => elsewhere.modify(officer, visible, vec![(CKA_TRUSTED, Value::Bool(is_trusted))]),
            _ => elsewhere.set_key_trust(officer, id, is_trusted),
        };
        let copy_of = |key| {
            let (copy, _) = token.copy(access, key, vec![(CKA_PRIVATE, Value::Bool(true))]).unwrap();
            insert_object(&token, access, copy).unwrap()
        };
        trust(true).unwrap();
        let copy = copy_of(original);
        let keys = [original, copy, copy_of(copy)];
        let are_trusted = || keys.map(|key| token.object(access, key).unwrap().flag(CKA_TRUSTED));
        assert_eq!(are_trusted(), [true; 3]);
        trust(false).unwrap();
        assert_eq!(are_trusted(), [false; 3]);
        trust(true).unwrap();
        assert_eq!(are_trusted(), [true; 3]);
        token.destroy(access, original).unwrap();
        assert!(token.object(access, copy).unwrap().flag(CKA_TRUSTED), "a deletion withdraws nothing");
        assert!(token.set_key_trust(access, id, false).is_err(), "only an officer may");
        assert!(token.object(access, copy).unwrap().flag(CKA_TRUSTED));
        elsewhere.set_key_trust(officer, id, false).unwrap();
        assert!(!token.object(access, copy).unwrap().flag(CKA_TRUSTED));
    }
}

#[test]
fn trust_is_withdrawn_from_a_key_that_no_longer_wraps() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    let access = read_write_access(&alice);
    let key = insert_object(&token, access, make_wrapping_key("w")).unwrap();
    set_trust(&token, access, key, true);
    token.modify(access, key, vec![(CKA_WRAP, Value::Bool(false))]).unwrap();
    assert!(token.object(access, key).unwrap().flag(CKA_TRUSTED));
    set_trust(&token, access, key, false);
    assert!(!token.object(access, key).unwrap().flag(CKA_TRUSTED));
}

#[test]
fn a_trusted_copy_has_at_most_16_ancestors_and_loses_its_trust_with_any_of_them() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    let access = read_write_access(&alice);
    let mut chain = vec![insert_object(&token, access, make_wrapping_key("w")).unwrap()];
    set_trust(&token, access, chain[0], true);
    for parent in 0..16 {
        let (copy, _) = token.copy(access, chain[parent], Vec::new()).unwrap();
        chain.push(insert_object(&token, access, copy).unwrap());
    }
    assert!(token.copy(access, chain[16], Vec::new()).is_err());
    let is_trusted = |key: &Handle| token.object(access, *key).unwrap().flag(CKA_TRUSTED);
    let trusted_keys = || chain.iter().copied().filter(is_trusted).collect::<Vec<_>>();
    assert_eq!(trusted_keys(), &chain[..=16]);
    for ancestor in [15, 1] {
        set_trust(&token, access, chain[ancestor], false);
        assert_eq!(trusted_keys(), &chain[..ancestor]);
    }
}

#[test]
fn trust_is_withdrawn_from_copies_by_the_id_of_their_deleted_original() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let (access, officer) = (read_write_access(&alice), read_write_access(&officer));
    let original = insert_object(&token, access, make_wrapping_key("w")).unwrap();
    let id = token.resolve_handle(access, original).unwrap().0.unwrap().header.id;
    token.set_key_trust(officer, id, true).unwrap();
    let (copy, _) = token.copy(access, original, Vec::new()).unwrap();
    let copy = insert_object(&token, access, copy).unwrap();
    token.destroy(access, original).unwrap();
    assert!(token.object(access, copy).unwrap().flag(CKA_TRUSTED));
    token.set_key_trust(officer, id, false).unwrap();
    assert!(!token.object(access, copy).unwrap().flag(CKA_TRUSTED));
    assert!(token.set_key_trust(officer, id, true).is_err());
    assert!(token.set_key_trust(officer, alice.user, false).is_err(), "no key had this id");
}

#[test]
fn trust_is_withdrawn_from_an_unmodifiable_or_private_copy_of_a_public_key() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let (access, officer) = (read_write_access(&alice), read_write_access(&officer));
    let (original, _) = rotation::generate_key_pair(&token, &alice, "partner");
    token.modify(officer, original, vec![(CKA_TRUSTED, Value::Bool(true))]).unwrap();
    let copies = [(CKA_PRIVATE, true), (CKA_MODIFIABLE, false)].map(|(kind, flag)| {
        let (copy, _) = token.copy(access, original, vec![(kind, Value::Bool(flag))]).unwrap();
        insert_object(&token, access, copy).unwrap()
    });
    token.destroy(access, original).unwrap();
    let are_trusted = || copies.map(|key| token.object(access, key).unwrap().flag(CKA_TRUSTED));
    assert_eq!(are_trusted(), [true, true]);
    set_trust(&token, access, copies[0], false);
    assert_eq!(are_trusted(), [false, true]);
    token.modify(officer, copies[1], vec![(CKA_TRUSTED, Value::Bool(false))]).unwrap();
    assert_eq!(are_trusted(), [false, false]);
}

#[test]
fn a_weak_rsa_key_wraps_no_sensitive_key_even_if_trusted() {
    let mut secret = make_aes_key("secret", true);
    secret.set(CKA_SENSITIVE, Value::Bool(true));
    let secret = Key::new(secret);
    let check = |exponent: &[u8]| {
        let public = Key::new(Object::new(vec![
            (CKA_CLASS, Value::Ulong(CKO_PUBLIC_KEY)),
            (CKA_KEY_TYPE, Value::Ulong(CKK_RSA)),
            (CKA_MODULUS, Value::Bytes(vec![0xff; 2048])),
            (CKA_PUBLIC_EXPONENT, Value::Bytes(exponent.to_vec())),
            (CKA_WRAP, Value::Bool(true)),
            (CKA_TRUSTED, Value::Bool(true)),
        ]));
        crate::policy::attacks::check_wrap_allowed(Default::default(), &public, None, &secret)
    };
    assert_eq!([check(&[3]), check(&[1, 0, 1])], [Err(Error::KeyNotWrappable), Ok(())]);
}

/// Lets the officer grant or withdraw trust in a private key of `owner`.
fn set_trust(token: &Token, owner: Access<'_>, key: Handle, is_trusted: bool) {
    let id = token.resolve_handle(owner, key).unwrap().0.unwrap().header.id;
    let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    token.set_key_trust(read_write_access(&officer), id, is_trusted).unwrap();
}
