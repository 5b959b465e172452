//! Checks that whatever a token has accepted can be backed up and restored.
//!
//! The backup is the scheduled one, which needs no login: an input may have locked the officer, or demanded approvals.

use crate::fixture::{PASSWORD, access, recreate_directory, scratch_directory, slot_config};
use std::sync::LazyLock;
use std::time::SystemTime;
use strongroom_model::backup::{BackupSecret, RecoveryKey, generate_recovery_key};
use strongroom_model::token::Role;
use strongroom_token::backup::{
    BackupSchedule, DEFAULT_KEEP_DAYS, RestoreOptions, RestoreScope, verify_backup_file,
};
use strongroom_token::{Access, Token};

static RECOVERY_KEY: LazyLock<(RecoveryKey, BackupSecret)> = LazyLock::new(|| {
    let (public, key_file) = generate_recovery_key().unwrap();
    (public, BackupSecret::from_key_file(&key_file).unwrap())
});

/// Prepares a token for [`assert_restorable`] in this process.
pub fn schedule_backups(token: &Token) {
    let (public, _) = &*RECOVERY_KEY;
    let schedule = BackupSchedule {
        every_hours: 24,
        keep_days: DEFAULT_KEEP_DAYS,
        folder: scratch_directory().join("backups"),
        recipients: vec![public.to_string()],
    };
    let officer = token.log_in(Role::Officer, None, PASSWORD).unwrap();
    token.set_backup_schedule(access(&officer), Some(&schedule)).unwrap();
}

/// Creates a backup, verifies it, and restores it into an empty token. Panics if a step fails or finds an unreadable record.
pub fn assert_restorable(token: &Token) {
    let (_, secret) = &*RECOVERY_KEY;
    let nobody = Access { login: None, write: true, session: 1 };
    let progress = &mut |_, _| {};
    let backup = token.back_up_as_scheduled(nobody, SystemTime::now(), progress).expect("a backup").path;
    let contents = verify_backup_file(&backup, secret, progress).expect("a valid backup");
    assert_eq!(contents.unreadable, []);

    let directory = scratch_directory().join("restored");
    recreate_directory(&directory);
    let restored = Token::new(slot_config(&directory));
    let outcome = restored
        .restore_backup(nobody, &backup, secret, RestoreScope::Whole, RestoreOptions::default(), progress)
        .expect("a backup that restores");
    assert_eq!(outcome.notices.unreadable, Vec::<String>::new());
    assert_eq!(restored.verify(progress).unwrap().faults, Vec::<String>::new());
    restored.close();
    std::fs::remove_file(backup).unwrap();
}
