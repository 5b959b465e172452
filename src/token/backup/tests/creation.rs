//! Tests of backup creation: authorisation, the record of the last backup, leftover temporary files, and the recipient limit.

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
fn staged_backup_is_released_only_to_a_current_officer() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let admin = log_in_officer(&token);
    token.create_user(read_write_access(&admin), "carol", Role::Officer, b"pw-carol").unwrap();
    let carol = token.log_in(Role::Officer, Some("carol"), b"pw-carol").unwrap();
    let recipients = [Recipient::Recovery(fixture.public)];
    let stage = |access| {
        token.stage_backup(
            access,
            &recipients,
            crate::backup::Completeness::Required,
            SystemTime::now(),
            &mut ignore_progress(),
        )
    };
    assert_eq!(stage(ANONYMOUS_ACCESS).err(), Some(Error::UserNotLoggedIn));
    let staged = stage(read_write_access(&carol)).unwrap();
    token.delete_user(read_write_access(&admin), "carol", true).unwrap();
    assert_eq!(token.release_backup(read_write_access(&carol), staged).err(), Some(Error::UserNotLoggedIn));
}

#[test]
fn confirmation_moves_the_last_backup_neither_back_nor_into_the_future() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let admin = log_in_officer(&token);
    let confirm = |made, now| {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(now);
        token.confirm_backup_on_client(read_write_access(&admin), made, now).unwrap();
        token.last_client_backup().unwrap().unwrap().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs()
    };
    assert_eq!(token.last_client_backup(), Ok(None));
    assert_eq!([confirm(100, 200), confirm(50, 200), confirm(u64::MAX, 300)], [100, 100, 300]);
    assert_eq!(confirm(20, 30), 20, "after the clock was set back");
}

#[test]
fn verification_does_not_block_other_readers() {
    let fixture = BackupFixture::new();
    let token = Arc::new(fixture.token_fixture.open_token());
    let mut reads = Vec::new();
    let report = token.verify(&mut |_, _| {
        let (token, (sender, receiver)) = (Arc::clone(&token), std::sync::mpsc::channel());
        std::thread::spawn(move || sender.send(token.last_client_backup()));
        reads.push(receiver.recv_timeout(Duration::from_secs(30)));
    });
    assert!(report.unwrap().faults.is_empty());
    assert!(!reads.is_empty() && reads.iter().all(|read| *read == Ok(Ok(None))), "{reads:?}");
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
