//! Tests of auditors in backups, and in each kind of restore.

use super::*;
use crate::tests::auditors::{AUDITOR, assert_hidden_from_older_releases, create_auditor};
use strongroom_store::RecordKind;

fn log_in_auditor(token: &Token) -> Result<()> {
    token.log_in(Role::Auditor, Some(AUDITOR), b"pw-audrey").map(drop)
}

#[test]
fn a_backup_counts_and_restores_an_auditor_as_an_account() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let id = create_auditor(&token);
    let file = fixture.back_up(&token);
    let counts = fixture.read(&file).unwrap().counts;
    assert_eq!((counts.officers, counts.users, counts.auditors, counts.objects()), (1, 3, 1, 0));
    assert_eq!(fixture.restore(&token, &file, RestoreScope::Key(id), true), Err(Error::ArgumentsBad));

    for (scope, users) in [(RestoreScope::Whole, 5), (RestoreScope::User(AUDITOR), 2)] {
        let (_directory, config) = create_empty_host();
        let new = Token::new(config);
        let restored = fixture.restore(&new, &file, scope, false).unwrap();
        assert_eq!((restored.users, restored.objects), (users, 0));
        log_in_auditor(&new).unwrap();
        assert_hidden_from_older_releases(&new, id);
        assert_intact(&new);
    }
}

#[test]
fn a_restore_keeps_an_auditor_locked() {
    for scope in [RestoreScope::Whole, RestoreScope::User(AUDITOR)] {
        let fixture = BackupFixture::new();
        let token = fixture.token_fixture.open_token();
        create_auditor(&token);
        let file = fixture.back_up(&token);
        token.lock_user(read_write_access(&log_in_officer(&token)), AUDITOR).unwrap();
        assert_eq!(fixture.restore(&token, &file, scope, true).unwrap().notices.locked, [AUDITOR]);
        assert_eq!(log_in_auditor(&token), Err(Error::PinLocked));
    }
}

#[test]
fn in_a_cluster_a_deleted_auditor_returns_only_by_name() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let officer = log_in_officer(&token);
    let access = read_write_access(&officer);
    token.create_cluster(access, "one").unwrap();
    let id = create_auditor(&token);
    let file = fixture.back_up(&token);
    let merge = |scope| {
        let options = RestoreOptions { cluster: ClusterRestoreMode::Merge, ..RestoreOptions::default() };
        token.restore_backup(access, &file, &fixture.secrets, scope, options, &mut ignore_progress()).unwrap()
    };
    token.delete_user(access, AUDITOR, false).unwrap();
    assert_eq!(merge(RestoreScope::Whole).merged.destroyed, 1);
    assert_eq!(log_in_auditor(&token), Err(Error::PinIncorrect));

    assert!(!merge(RestoreScope::User(AUDITOR)).details.without_reset);
    log_in_auditor(&token).unwrap();
    assert_hidden_from_older_releases(&token, id);
    assert_intact(&token);
}

#[test]
fn a_merge_brings_back_an_auditor_whom_the_cluster_has_lost() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let id = create_auditor(&token);
    let file = fixture.back_up(&token);
    token.store().unwrap().write(|change| change.remove(RecordKind::Object, id)).unwrap();
    let officer = log_in_officer(&token);
    let access = read_write_access(&officer);
    token.create_cluster(access, "one").unwrap();
    let options = RestoreOptions {
        cluster: ClusterRestoreMode::Merge,
        include_unknown: true,
        ..RestoreOptions::default()
    };
    let restored = token.restore_backup(
        access,
        &file,
        &fixture.secrets,
        RestoreScope::Whole,
        options,
        &mut ignore_progress(),
    );
    assert_eq!(restored.map(|restored| (restored.users, restored.objects)), Ok((1, 0)));
    log_in_auditor(&token).unwrap();
}
