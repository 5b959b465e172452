//! Tests that a restore gives a locked officer's old password back only if nobody else could log in.

use super::*;

#[test]
fn an_officer_who_was_locked_after_the_backup_stays_locked() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let officer = log_in_officer(&token);
    let access = read_write_access(&officer);
    token.create_user(access, "mal", Role::Officer, b"pw-mal").unwrap();
    let file = fixture.back_up(&token);
    token.lock_user(access, "mal").unwrap();
    token.reset_password(access, "mal", b"another-one", false).unwrap();
    let restored = fixture.restore(&token, &file, RestoreScope::Whole, true).unwrap();
    assert_eq!((restored.notices.locked, restored.notices.unlocked), (vec!["mal".to_owned()], Vec::new()));
    assert!(token.log_in(Role::Officer, Some("mal"), b"pw-mal").is_err());
}

#[test]
fn the_only_officer_who_could_log_in_is_named_and_not_locked() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let first = log_in_officer(&token);
    token.create_user(read_write_access(&first), "old", Role::Officer, b"pw-old").unwrap();
    let file = fixture.back_up(&token);
    let old = token.log_in(Role::Officer, Some("old"), b"pw-old").unwrap();
    token.lock_user(read_write_access(&old), &first.name).unwrap();
    token.reset_password(read_write_access(&old), &first.name, OFFICER_PIN, false).unwrap();
    token.lock_user(read_write_access(&log_in_officer(&token)), "old").unwrap();
    let restored = fixture.restore(&token, &file, RestoreScope::Whole, true).unwrap();
    assert_eq!(restored.notices.unlocked, [first.name.as_str()]);
    log_in_officer(&token);
}
