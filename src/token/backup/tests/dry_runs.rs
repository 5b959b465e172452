//! Tests of `dry_run` beyond its report, which `withdrawals` compares with that of the restore on every path.

use super::site::Site;
use super::*;
use crate::rights::RightKind;

fn preview(fixture: &BackupFixture, token: &Token, file: &Path, force: bool) -> RestoreOutcome {
    let officer = token.path().exists().then(|| log_in_officer(token));
    let access = officer.as_ref().map_or(ANONYMOUS_ACCESS, read_write_access);
    let options = RestoreOptions { force, dry_run: true, ..RestoreOptions::default() };
    token
        .restore_backup(access, file, &fixture.secrets, RestoreScope::Whole, options, &mut ignore_progress())
        .unwrap()
}

#[test]
fn a_dry_run_needs_no_force_and_says_what_would_return_and_be_dropped() {
    let fixture = BackupFixture::new();
    let site = Site::with_key(&fixture, make_aes_key("k", true));
    let (token, officer) = (&site.token, log_in_officer(&site.token));
    let file = fixture.back_up(token);
    assert!(!preview(&fixture, token, &file, false).needs_force);
    insert_object(token, site.access(), make_aes_key("later", true)).unwrap();
    token.create_user(read_write_access(&officer), "carol", Role::User, b"pw-carol").unwrap();
    token.delete_user(read_write_access(&officer), "bob", false).unwrap();

    let outcome = preview(&fixture, token, &file, false);
    assert!(outcome.needs_force && !preview(&fixture, token, &file, true).needs_force);
    assert_eq!(outcome.notices.dropped, [find_object_id(token, &site.login, "later").to_string()]);
    assert_eq!(outcome.notices.dropped_users, ["carol"]);
    let [returned] = &outcome.notices.regained[..] else { panic!("{outcome:?}") };
    assert_eq!((returned.right, returned.user.as_deref()), (RightKind::User, Some("bob")));
    log_in_user(token, "carol");
    assert_intact(token);
}

#[test]
fn a_dry_run_on_a_new_host_creates_no_file() {
    let fixture = BackupFixture::new();
    let file = fixture.back_up(&Site::with_key(&fixture, make_aes_key("k", true)).token);
    let (directory, config) = create_empty_host();
    let token = Token::new(config);
    let outcome = preview(&fixture, &token, &file, false);
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    assert_eq!(fixture.restore(&token, &file, RestoreScope::Whole, false), Ok(outcome));
}

#[test]
fn a_dry_run_for_an_existing_user_or_key_needs_no_force() {
    let fixture = BackupFixture::new();
    let site = Site::with_key(&fixture, make_aes_key("k", true));
    let (file, officer) = (fixture.back_up(&site.token), log_in_officer(&site.token));
    for scope in
        [RestoreScope::User("alice"), RestoreScope::Key(find_object_id(&site.token, &site.login, "k"))]
    {
        let [plain, forced] = [false, true].map(|force| {
            let options = RestoreOptions { force, dry_run: true, ..RestoreOptions::default() };
            let access = read_write_access(&officer);
            site.token
                .restore_backup(access, &file, &fixture.secrets, scope, options, &mut ignore_progress())
                .unwrap()
        });
        assert_eq!(plain, RestoreOutcome { needs_force: true, ..forced });
    }
}
