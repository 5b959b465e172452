//! Tests that officers can, or cannot, reset a user's password after a restore.

use super::*;
use crate::records::user::ReadUsers;
use strongroom_model::config::ResetPolicy;

fn create_quorum_fixture() -> BackupFixture {
    BackupFixture::from_token_fixture(TokenFixture::with_policy(
        ResetPolicy::Quorum { threshold: 2 },
        &["carol"],
    ))
}

fn log_in_second_officer(token: &Token) -> Arc<Login> {
    token.log_in(Role::Officer, Some("carol"), b"pw-carol").unwrap()
}

#[test]
fn quorum_can_reset_password_of_user_restored_with_force() {
    let fixture = create_quorum_fixture();
    let token = fixture.token_fixture.open_token();
    insert_object(&token, read_write_access(&log_in_user(&token, "alice")), make_aes_key("hers", true))
        .unwrap();
    let file = fixture.back_up(&token);
    fixture.restore(&token, &file, RestoreScope::User("alice"), true).unwrap();
    log_in_user(&token, "alice");
    let (admin, carol) = (log_in_officer(&token), log_in_second_officer(&token));
    token.request_reset(read_write_access(&admin), "alice").unwrap();
    token.approve_reset(read_write_access(&carol), "alice", None).unwrap();
    token.reset_password(read_write_access(&admin), "alice", b"forgot-the-old", false).unwrap();
    let alice = token.log_in(Role::User, Some("alice"), b"forgot-the-old").unwrap();
    assert_eq!(count_by_label(&token, &alice, "hers"), 1);
    assert_intact(&token);
}

#[test]
fn pending_reset_request_is_not_restored() {
    let fixture = create_quorum_fixture();
    let token = fixture.token_fixture.open_token();
    let (admin, carol) = (log_in_officer(&token), log_in_second_officer(&token));
    token.request_reset(read_write_access(&admin), "alice").unwrap();
    token.approve_reset(read_write_access(&carol), "alice", None).unwrap();
    let file = fixture.back_up(&token);
    token.cancel_reset(read_write_access(&carol), "alice").unwrap();
    let refuses = |token: &Token| {
        let admin = log_in_officer(token);
        assert_eq!(token.pending_resets(read_write_access(&admin)).unwrap().len(), 0);
        let refused = token.reset_password(read_write_access(&admin), "alice", b"by one alone", false).err();
        assert_eq!(refused, Some(Error::ActionProhibited));
        assert_intact(token);
    };
    for what in [RestoreScope::Whole, RestoreScope::User("alice")] {
        fixture.restore(&token, &file, what, true).unwrap();
        refuses(&token);
        let (_directory, config) = create_empty_host();
        let new_token = Token::new(config);
        fixture.restore(&new_token, &file, what, false).unwrap();
        refuses(&new_token);
    }
}

/// Deleting an officer rotates the escrow key with which officers reset passwords. A user restored from an older backup
/// can still be reset, because the restoring officer has the old escrow key.
#[test]
fn restore_by_officer_with_old_reset_key_allows_resets() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    token
        .create_user(read_write_access(&log_in_officer(&token)), "carol", Role::Officer, b"pw-carol")
        .unwrap();
    let file = fixture.back_up(&token);
    let carol = log_in_second_officer(&token);
    let carol =
        token.set_pin(read_write_access(&carol), b"pw-carol", b"pw-carol").unwrap().expect("new keys");
    token.delete_user(read_write_access(&carol), "so", true).unwrap();
    token.delete_user(read_write_access(&carol), "alice", true).unwrap();
    let restored = restore_alice(&fixture, &token, &carol, &file).unwrap();
    assert!(!restored.details.without_reset);
    token.reset_password(read_write_access(&carol), "alice", b"forgot-the-old", false).unwrap();
    token.log_in(Role::User, Some("alice"), b"forgot-the-old").unwrap();
}

fn restore_alice(
    fixture: &BackupFixture,
    token: &Token,
    officer: &Arc<Login>,
    file: &Path,
) -> Result<RestoreOutcome> {
    let alice = RestoreScope::User("alice");
    token.restore_backup(
        read_write_access(officer),
        file,
        &fixture.secrets,
        alice,
        RestoreOptions::default(),
        &mut ignore_progress(),
    )
}

#[test]
fn user_with_unknown_reset_key_cannot_be_reset_until_password_change() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let first = log_in_user(&token, "alice");
    token.set_pin(read_write_access(&first), b"pw-alice", b"pw-alice").unwrap().expect("new keys");
    let file = fixture.back_up(&token);
    token.create_user(read_write_access(&log_in_officer(&token)), "dave", Role::Officer, b"pw-dave").unwrap();
    let dave = token.log_in(Role::Officer, Some("dave"), b"pw-dave").unwrap();
    token.delete_user(read_write_access(&dave), "so", true).unwrap();
    // Carol becomes the only officer. She is created after the escrow key for password resets was rotated, so she never
    // had the old key.
    token.create_user(read_write_access(&dave), "carol", Role::Officer, b"pw-carol").unwrap();
    let carol = log_in_second_officer(&token);
    token.delete_user(read_write_access(&carol), "dave", true).unwrap();
    token.delete_user(read_write_access(&carol), "alice", true).unwrap();
    assert!(restore_alice(&fixture, &token, &carol, &file).unwrap().details.without_reset);
    let alice = log_in_user(&token, "alice");
    let record = token.store().unwrap().user(alice.user).unwrap().unwrap();
    assert_eq!(record.escrowed_keys, b"", "who left may have kept what opens them");
    let refused = token.reset_password(read_write_access(&carol), "alice", b"forgot-the-old", false).err();
    assert_eq!(refused, Some(Error::ActionProhibited));
    token.set_pin(read_write_access(&alice), b"pw-alice", b"her-next-one").unwrap();
    token.reset_password(read_write_access(&carol), "alice", b"forgot-the-old", false).unwrap();
    token.log_in(Role::User, Some("alice"), b"forgot-the-old").unwrap();
    assert_intact(&token);
}
