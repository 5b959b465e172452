//! Tests of backup creation: authorisation, leftover temporary files, and the recipient limit.

use super::*;
use std::time::Duration;

#[test]
fn deleted_officer_cannot_create_or_prune_backups() {
    let fixture = BackupFixture::new();
    let (token, other) = (fixture.token_fixture.open_token(), fixture.token_fixture.open_token());
    let admin = log_in_officer(&token);
    token.create_user(read_write_access(&admin), "carol", Role::Officer, b"pw-carol").unwrap();
    let carol = other.log_in(Role::Officer, Some("carol"), b"pw-carol").unwrap();
    let file = fixture.back_up(&token);
    token.delete_user(read_write_access(&admin), "carol", true).unwrap();
    let destination = BackupDestination::File(fixture.directory.path().join("taken along"));
    let recipients = [Recipient::Passphrase(Secret::from(&b"many long words"[..]))];
    let made = other.back_up(
        read_write_access(&carol),
        &destination,
        &recipients,
        SystemTime::now(),
        &mut ignore_progress(),
    );
    assert_eq!(made.err(), Some(Error::UserNotLoggedIn));
    let later = SystemTime::now() + Duration::from_secs(400 * 24 * 60 * 60);
    let newer = fixture.back_up(&token);
    let gone = other.prune_backups(read_write_access(&carol), fixture.directory.path(), 7, later);
    assert_eq!(gone.err(), Some(Error::UserNotLoggedIn));
    let mut left: Vec<_> =
        std::fs::read_dir(fixture.directory.path()).unwrap().map(|entry| entry.unwrap().path()).collect();
    left.sort();
    assert_eq!(left, [file, newer]);
}

#[test]
fn leftover_temp_file_blocks_backup_until_stale() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let admin = log_in_officer(&token);
    let file = fixture.directory.path().join("b.bin");
    let temp_file = fixture.directory.path().join("b.bin.draft");
    std::fs::write(&temp_file, b"half").unwrap();
    let destination = BackupDestination::File(file.clone());
    let make = || {
        let recipients = [Recipient::Recovery(fixture.public)];
        token.back_up(
            read_write_access(&admin),
            &destination,
            &recipients,
            SystemTime::now(),
            &mut ignore_progress(),
        )
    };
    assert_eq!(make().err(), Some(Error::ArgumentsBad));
    let long_ago = SystemTime::now() - Duration::from_secs(3600);
    std::fs::File::options().write(true).open(&temp_file).unwrap().set_modified(long_ago).unwrap();
    make().unwrap();
    assert!(file.exists() && !temp_file.exists());
}

#[test]
fn recipient_limit_is_enforced_on_create_and_open() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let admin = log_in_officer(&token);
    let make = |count: usize| {
        let destination = BackupDestination::File(fixture.directory.path().join(count.to_string()));
        let recipients = vec![Recipient::Recovery(fixture.public); count];
        token.back_up(
            read_write_access(&admin),
            &destination,
            &recipients,
            SystemTime::now(),
            &mut ignore_progress(),
        )
    };
    let made = make(32).unwrap();
    fixture.read(&made.path).unwrap();
    assert_eq!(make(33).err(), Some(Error::ArgumentsBad));
    // A backup whose header lists too many recipients is rejected before any decryption is attempted.
    let mut header = made.header;
    header.recipients.push(header.recipients[0].clone());
    let forged = [&header.encode().unwrap()[..], &[0; 1000]].concat();
    std::fs::write(fixture.directory.path().join("forged"), forged).unwrap();
    let opened = BackupFile::open(&fixture.directory.path().join("forged"));
    assert_eq!(opened.err(), Some(Error::EncryptedDataInvalid));
}
