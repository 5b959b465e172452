//! Tests that a restore locks a user whose second factor it would undo.

use super::*;
use crate::NewSecondFactor;
use strongroom_model::approval::Fingerprint;
use strongroom_model::second_factor::{Credential, FACTOR_LENGTH};

const PASSWORD: &[u8] = b"her-own";

/// Gives alice a second factor that consists of `byte`, and returns her new credential.
fn set_factor(token: &Token, credential: &[u8], byte: u8) -> Secret {
    let alice = token.log_in(Role::User, Some("alice"), credential).unwrap();
    let secret = [byte; FACTOR_LENGTH];
    let factor = NewSecondFactor { key: Fingerprint([byte; 32]), secret: &secret };
    token.set_second_factor(read_write_access(&alice), credential, Some(factor)).unwrap();
    Credential { password: PASSWORD, factor: Some(&secret) }.encode()
}

#[test]
fn restore_of_a_replaced_second_factor_locks_the_user() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    token.set_pin(ANONYMOUS_ACCESS, b"alice:pw-alice", PASSWORD).unwrap();
    let stolen = set_factor(&token, PASSWORD, 1);
    let file = fixture.back_up(&token);
    let restore = || fixture.restore(&token, &file, RestoreScope::Whole, true).unwrap().notices.locked;
    assert!(restore().is_empty());
    set_factor(&token, &stolen, 2);
    assert_eq!(restore(), ["alice"]);
    assert_eq!(token.log_in(Role::User, Some("alice"), &stolen).err(), Some(Error::PinLocked));
}

#[test]
fn deleted_user_is_restored_locked_from_before_their_second_factor() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    token.set_pin(ANONYMOUS_ACCESS, b"alice:pw-alice", PASSWORD).unwrap();
    let file = fixture.back_up(&token);
    set_factor(&token, PASSWORD, 1);
    token.delete_user(read_write_access(&log_in_officer(&token)), "alice", true).unwrap();
    let restored = fixture.restore(&token, &file, RestoreScope::User("alice"), false).unwrap();
    assert_eq!(restored.notices.locked, ["alice"]);
    assert_eq!(token.log_in(Role::User, Some("alice"), PASSWORD).err(), Some(Error::PinLocked));
}
