//! Tests of what the command cannot show about a second factor: that it is enforced by encryption, and that a wrong one is
//! refused.

use super::*;
use crate::records::user::User;
use crate::records::user_keys::{KdfParams, UserKeys};
use strongroom_model::config::ResetPolicy;
use strongroom_model::second_factor::{Credential, FACTOR_LENGTH};

const PASSWORD: &[u8] = b"her-own";
const FACTOR: [u8; FACTOR_LENGTH] = [7; FACTOR_LENGTH];

fn with_factor(factor: &[u8; FACTOR_LENGTH]) -> strongroom_crypto::Secret {
    Credential { password: PASSWORD, factor: Some(factor) }.encode()
}

fn load_alice(token: &Token) -> User {
    token.store().unwrap().user_named("alice").unwrap().unwrap()
}

/// Gives alice a password of her own, and then a second factor. Returns her login from between the two.
fn enable(token: &Token) -> Arc<Login> {
    let login = token.set_pin(ANONYMOUS_ACCESS, b"alice:pw-alice", PASSWORD).unwrap().unwrap();
    insert_object(token, read_write_access(&login), make_aes_key("hers", true)).unwrap();
    let factor = NewSecondFactor { key: Fingerprint([1; 32]), secret: &FACTOR };
    token.set_second_factor(read_write_access(&login), PASSWORD, Some(factor)).unwrap();
    login
}

/// Threat model, "Two-person control": A password does not decrypt a user's keys without the second factor.
/// Threat model, "Two-person control": the password, even with the token file and the seal key
#[test]
fn file_and_password_decrypt_nothing_even_with_the_former_user_keys() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let former = enable(&token);
    let (store, alice) = (token.store().unwrap(), load_alice(&token));
    let opens = |params: KdfParams, credential: &[u8]| {
        params
            .derive_kek(credential, &store.pepper())
            .is_ok_and(|kek| UserKeys::can_unwrap(&kek, &alice.wrapped_keys))
    };
    assert!(opens(alice.kdf_params, &with_factor(&FACTOR)));
    // Somebody with the file can ignore the verifier.
    assert!(!opens(KdfParams { second_factor: None, ..alice.kdf_params }, PASSWORD));
    let [object] = store.objects_granted_to(former.user).unwrap()[..] else { panic!("one object") };
    assert!(!former.can_unwrap_data_key(object, &store.load_key(object, former.user).unwrap().unwrap()));
}

/// Threat model, "Two-person control": a password that a restore or a conflict brought back
#[test]
fn inherited_factor_is_only_a_rule_until_it_is_enabled_again() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let (store, mut restored) = (token.store().unwrap(), load_alice(&token));
    enable(&token);
    let present = load_alice(&token);
    (restored.header, restored.has_temporary_password) = (present.header, false);
    assert!(restored.require_second_factor_of(&present));
    token.write(&store, transaction::WriteDurability::OnDisk, |change| restored.save(change)).unwrap();
    let opens_offline = || {
        let alice = load_alice(&token);
        let kek =
            KdfParams { second_factor: None, ..alice.kdf_params }.derive_kek(b"pw-alice", &store.pepper());
        UserKeys::can_unwrap(&kek.unwrap(), &alice.wrapped_keys)
    };
    assert!(opens_offline());
    assert_eq!(token.log_in(Role::User, Some("alice"), b"pw-alice").err(), Some(Error::PinIncorrect));

    let credential = Credential { password: b"pw-alice", factor: Some(&FACTOR) }.encode();
    let login = token.log_in(Role::User, Some("alice"), &credential).unwrap();
    // The object was encrypted for keys that the restored record does not have.
    token
        .write(&store, transaction::WriteDurability::OnDisk, |change| {
            objects::sharing::remove_user_objects(change, login.user)
        })
        .unwrap();
    let factor = NewSecondFactor { key: Fingerprint([1; 32]), secret: &FACTOR };
    token.set_second_factor(read_write_access(&login), &credential, Some(factor)).unwrap();
    assert!(!opens_offline());
}

#[test]
fn wrong_factor_is_refused_and_not_counted_although_the_password_is_cached() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    enable(&token);
    let login = token.log_in(Role::User, Some("alice"), &with_factor(&FACTOR)).unwrap();
    for wrong in 10..20 {
        let credential = with_factor(&[wrong; FACTOR_LENGTH]);
        assert_eq!(token.log_in(Role::User, Some("alice"), &credential).err(), Some(Error::PinIncorrect));
    }
    assert_eq!(token.reauthenticate(&login, PASSWORD), Err(Error::PinIncorrect));
    assert_eq!(
        token.set_pin(read_write_access(&login), PASSWORD, b"without").err(),
        Some(Error::PinIncorrect)
    );
    assert_eq!(load_alice(&token).failures, 0);
}

#[test]
fn reset_by_a_quorum_removes_the_factor_and_keeps_the_objects() {
    let fixture = TokenFixture::with_policy(ResetPolicy::Quorum { threshold: 2 }, &["carol"]);
    let token = fixture.open_token();
    enable(&token);
    let (so, carol) = (
        token.log_in(Role::Officer, None, OFFICER_PIN).unwrap(),
        shareholders::log_in_named_officer(&token, "carol"),
    );
    assert_eq!(
        token.reset_password(read_write_access(&so), "alice", b"temporary", false),
        Err(Error::ActionProhibited)
    );
    token.request_reset(read_write_access(&so), "alice").unwrap();
    token.approve_reset(read_write_access(&carol), "alice", None).unwrap();
    token.reset_password(read_write_access(&so), "alice", b"temporary", false).unwrap();
    let (store, login) =
        (token.store().unwrap(), token.log_in(Role::User, Some("alice"), b"temporary").unwrap());
    let [object] = store.objects_granted_to(login.user).unwrap()[..] else { panic!("one object") };
    assert!(login.can_unwrap_data_key(object, &store.load_key(object, login.user).unwrap().unwrap()));
}

#[test]
fn new_password_must_not_end_like_a_second_factor() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let access = read_write_access(&officer);
    let password = with_factor(&FACTOR);
    assert_eq!(token.set_pin(ANONYMOUS_ACCESS, b"alice:pw-alice", &password).err(), Some(Error::PinInvalid));
    assert_eq!(token.reset_password(access, "alice", &password, false), Err(Error::PinInvalid));
    assert_eq!(token.create_user(access, "eve", Role::User, &password).err(), Some(Error::PinInvalid));
    token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
}
