//! Tests with corrupt, truncated, extended, spliced and non-backup files, and with corrupt tokens.

use super::*;
use crate::records::marks::Mark;
use strongroom_base::error::{Code, Error};

fn assert_backup_is_rejected(fixture: &BackupFixture, bytes: &[u8], what: &str) -> Error {
    let file = fixture.directory.path().join("damaged");
    std::fs::write(&file, bytes).unwrap();
    let read = fixture.read(&file).err();
    let Some(error) = read else { panic!("{what}: it was read") };
    assert!(matches!(error.code(), Code::EncryptedDataInvalid | Code::ArgumentsBad), "{what}: {error}");
    let intact = BackupFile::open(&file).is_ok_and(BackupFile::is_intact);
    assert!(!intact, "{what}: it looks intact");
    error
}

#[test]
#[ignore = "12 s without optimisation: ci/test slow-unit"]
fn bit_flips_and_truncation_are_detected() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let alice = log_in_user(&token, "alice");
    // Make the backup span several chunks.
    for number in 0..300 {
        insert_object(&token, read_write_access(&alice), make_aes_key(&format!("key {number}"), true))
            .unwrap();
    }
    let file = fixture.back_up(&token);
    let bytes = std::fs::read(&file).unwrap();
    assert!(bytes.len() > 3 * 65_552, "{}", bytes.len());
    let header = 700;
    let edges = (0..bytes.len()).filter(|at| *at < header || at % 2999 == 0 || bytes.len() - at <= 50);
    for at in edges {
        let mut wrong = bytes.clone();
        wrong[at] ^= 1 << (at % 8);
        assert_backup_is_rejected(&fixture, &wrong, &format!("byte {at} of {}", bytes.len()));
        if at % 13 == 0 || at > header {
            assert_backup_is_rejected(&fixture, &bytes[..at], &format!("cut at {at}"));
        }
    }
    assert_backup_is_rejected(&fixture, &[&bytes[..], b"x"].concat(), "a byte more");
    assert!(fixture.read(&file).is_ok());
}

/// Reorders, drops and splices the encrypted chunks of a backup. Each crafted file gets a valid SHA-256 checksum, so
/// only the authenticated encryption can detect the change.
#[test]
fn reordered_or_spliced_chunks_are_rejected() {
    use strongroom_crypto::Hash;
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let alice = log_in_user(&token, "alice");
    for number in 0..300 {
        insert_object(&token, read_write_access(&alice), make_aes_key(&format!("key {number}"), true))
            .unwrap();
    }
    let one = std::fs::read(fixture.back_up(&token)).unwrap();
    let other = std::fs::read(fixture.back_up(&token)).unwrap();
    const ENCRYPTED_CHUNK_SIZE: usize = 65_552;
    let start = |bytes: &[u8]| 24 + u32::from_le_bytes(bytes[20..24].try_into().unwrap()) as usize;
    let body = |bytes: &[u8]| bytes[start(bytes)..bytes.len() - 32].to_vec();
    let append_checksum = |bytes: Vec<u8>| [&bytes[..], &Hash::Sha256.digest(&bytes)].concat();
    let head = one[..start(&one)].to_vec();
    let chunks: Vec<_> = body(&one).chunks(ENCRYPTED_CHUNK_SIZE).map(<[u8]>::to_vec).collect();
    let with = |chunks: &[Vec<u8>]| append_checksum([head.clone(), chunks.concat()].concat());
    let file = fixture.directory.path().join("crafted");
    let refused = |bytes: Vec<u8>, what: &str| {
        std::fs::write(&file, bytes).unwrap();
        assert!(BackupFile::open(&file).unwrap().is_intact(), "{what}");
        assert_eq!(fixture.read(&file).err(), Some(Error::EncryptedDataInvalid), "{what}");
    };
    std::fs::write(&file, with(&chunks)).unwrap();
    assert!(fixture.read(&file).is_ok(), "put together again it is the backup");
    let mut swapped = chunks.clone();
    swapped.swap(0, 1);
    refused(with(&swapped), "swapped");
    refused(with(&chunks[..chunks.len() - 1]), "the last chunk cut off");
    refused(with(&chunks[1..]), "the first chunk dropped");
    refused(with(&[&chunks[..], &chunks[1..2]].concat()), "a chunk twice");
    let foreign: Vec<_> = body(&other).chunks(ENCRYPTED_CHUNK_SIZE).map(<[u8]>::to_vec).collect();
    let mut spliced = chunks.clone();
    spliced[1] = foreign[1].clone();
    refused(with(&spliced), "a chunk of another backup");
    refused(append_checksum([head.clone(), body(&other)].concat()), "another backup's body");
    let text = String::from_utf8_lossy(&head).replace("\"label\":\"test\"", "\"label\":\"best\"");
    assert_eq!(text.len(), String::from_utf8_lossy(&head).len());
    let mut renamed = head.clone();
    let at = head.windows(8).position(|window| window == b":\"test\",").unwrap();
    renamed[at + 2] = b'b';
    refused(append_checksum([renamed, body(&one)].concat()), "another label");
}

#[test]
fn non_backup_files_are_distinguished_from_corrupt_backups() {
    let fixture = BackupFixture::new();
    for (text, error) in [
        (&b""[..], Error::ArgumentsBad),
        (b"SQLite format 3\0", Error::ArgumentsBad),
        (b"strongroom backup 4\nxxxxxxxxxxxxxx", Error::ArgumentsBad),
        (b"strongroom backup 1\n", Error::EncryptedDataInvalid),
        (b"strongroom backup 1\n\xff\xff\xff\xff{}", Error::EncryptedDataInvalid),
        (b"strongroom backup 1\n\x02\0\0\0{}0123456789012345678901234567890123", Error::EncryptedDataInvalid),
    ] {
        assert_eq!(
            assert_backup_is_rejected(&fixture, text, "foreign"),
            error,
            "{}",
            String::from_utf8_lossy(text)
        );
    }
    let nowhere = fixture.read(&fixture.directory.path().join("nowhere")).err();
    assert_eq!(nowhere, Some(Error::DeviceError));
}

#[test]
fn restoring_corrupt_backup_changes_nothing() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let alice = log_in_user(&token, "alice");
    for number in 0..150 {
        insert_object(&token, read_write_access(&alice), make_aes_key(&format!("key {number}"), true))
            .unwrap();
    }
    let file = fixture.back_up(&token);
    insert_object(&token, read_write_access(&alice), make_aes_key("later", true)).unwrap();
    let bytes = std::fs::read(&file).unwrap();
    for at in [100, 900, bytes.len() / 2, bytes.len() - 40, bytes.len() - 1] {
        let mut wrong = bytes.clone();
        wrong[at] ^= 0x40;
        let damaged = fixture.directory.path().join("damaged");
        std::fs::write(&damaged, wrong).unwrap();
        for what in [RestoreScope::Whole, RestoreScope::User("alice")] {
            assert!(fixture.restore(&token, &damaged, what, true).is_err(), "byte {at}");
            assert_eq!(count_by_label(&token, &alice, "later"), 1);
        }
        let (directory, config) = create_empty_host();
        let new_token = Token::new(config);
        assert!(fixture.restore(&new_token, &damaged, RestoreScope::Whole, true).is_err(), "byte {at}");
        let left = std::fs::read_dir(directory.path()).unwrap();
        let left: Vec<_> = left.map(|entry| entry.unwrap().file_name()).collect();
        assert!(left.iter().all(|name| name == "token.seal"), "{left:?}");
    }
    assert_intact(&token);
}

/// Restoring a backup repairs a token's damaged records, provided that an officer can still log in.
#[test]
fn restore_repairs_corrupt_token() {
    let (fixture, _) = BackupFixture::with_isolated_record(|fixture| {
        let token = fixture.token_fixture.open_token();
        let alice = log_in_user(&token, "alice");
        insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
        find_object_id(&token, &alice, "hers")
    });
    let file = fixture.back_up(&fixture.token_fixture.open_token());
    let raw = rusqlite::Connection::open(&fixture.token_fixture.config.path).unwrap();
    let mut repaired = 0;
    for damage in [
        "UPDATE records SET body = zeroblob(50) WHERE kind = 3",
        "DELETE FROM records WHERE kind = 3",
        "DELETE FROM digest WHERE bucket = (SELECT bucket FROM records WHERE kind = 3)",
    ] {
        raw.execute(damage, []).unwrap();
        let fresh = fixture.token_fixture.open_token();
        assert_ne!(fresh.verify(&mut |_, _| {}).map(|report| report.faults), Ok(Vec::new()), "{damage}");
        if fresh.log_in(Role::Officer, None, OFFICER_PIN).is_err() {
            // The damage prevents the officer from logging in, so the backup can only be restored into an empty
            // directory.
            let (_directory, config) = create_empty_host();
            fixture.restore(&Token::new(config), &file, RestoreScope::Whole, false).unwrap();
            continue;
        }
        fixture.restore(&fresh, &file, RestoreScope::Whole, true).unwrap();
        assert_intact(&fresh);
        assert_eq!(count_by_label(&fresh, &log_in_user(&fresh, "alice"), "hers"), 1, "{damage}");
        repaired += 1;
    }
    assert!(repaired > 0);
}

/// Backing up a corrupt token must fail. Otherwise the backup would look valid, but could not be restored.
#[test]
fn backup_of_corrupt_token_fails() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let alice = log_in_user(&token, "alice");
    insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    let officer = log_in_officer(&token);
    let raw = rusqlite::Connection::open(&fixture.token_fixture.config.path).unwrap();
    raw.execute("DELETE FROM terms WHERE object = (SELECT id FROM records WHERE kind = 3)", []).unwrap();
    let destination = BackupDestination::File(fixture.directory.path().join("x"));
    let recipients = [Recipient::Recovery(fixture.public)];
    let made = token.back_up(
        read_write_access(&officer),
        &destination,
        &recipients,
        SystemTime::now(),
        &mut ignore_progress(),
    );
    assert_eq!(made.err(), Some(Error::DeviceError));
    assert_eq!(std::fs::read_dir(fixture.directory.path()).unwrap().count(), 0);
}

/// Adds a damaged record to the bucket of the record `id`, removes the list that would confine the damage, and opens the
/// token again.
fn add_damaged_neighbour(fixture: &BackupFixture, id: Id) -> Token {
    let raw = rusqlite::Connection::open(&fixture.token_fixture.config.path).unwrap();
    let insert = "INSERT INTO records SELECT 3, ?, version, epoch, author, zeroblob(16), 0, bucket, \
                  zeroblob(32), x'' FROM records WHERE id = ?";
    let mut neighbour = id.0;
    neighbour[8] ^= 1;
    assert_eq!(raw.execute(insert, [neighbour, id.0]), Ok(1));
    raw.execute_batch("DROP TABLE lists").unwrap();
    fixture.token_fixture.open_token()
}

#[test]
fn restore_keeps_the_lock_of_a_user_beside_a_damaged_record() {
    let (fixture, alice) = BackupFixture::with_isolated_record(|fixture| {
        fixture.token_fixture.open_token().user("alice").unwrap().unwrap().id
    });
    let token = fixture.token_fixture.open_token();
    let file = fixture.back_up(&token);
    token.lock_user(read_write_access(&log_in_officer(&token)), "alice").unwrap();
    let damaged = add_damaged_neighbour(&fixture, alice);
    assert_eq!(damaged.user("alice").err(), Some(Error::DeviceError));
    let locked = crate::backup::revocations::list_locked_users(&*damaged.store().unwrap()).unwrap();
    assert_eq!(locked.iter().map(|user| &user.name).collect::<Vec<_>>(), ["alice"]);
    let outcome = fixture.restore(&damaged, &file, RestoreScope::Whole, true).unwrap();
    assert_eq!(outcome.notices.locked, ["alice"]);
    assert_intact(&damaged);
}

#[test]
fn invitation_beside_a_damaged_record_is_revoked_and_marked() {
    let (fixture, id) = BackupFixture::with_isolated_record(|fixture| {
        let token = fixture.token_fixture.open_token();
        token.invite_client(read_write_access(&log_in_officer(&token)), "web1", &[], None, &[1; 16]).unwrap();
        token.client_ids().unwrap()[0]
    });
    let damaged = add_damaged_neighbour(&fixture, id);
    let officer = log_in_officer(&damaged);
    let replaced = damaged.invite_client(read_write_access(&officer), "web1", &[], None, &[2; 16]);
    assert_eq!(replaced, Err(Error::DeviceError), "it may be an older version of a valid client");
    damaged.revoke_client(read_write_access(&officer), "web1").unwrap();
    assert_eq!(damaged.client_ids(), Ok(Vec::new()));
    assert_eq!(Mark::RevokedClient(id).is_on(&*damaged.store().unwrap()), Ok(true));
}
