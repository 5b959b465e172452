//! Tests of the store's guarantees: written records can be read back, and tampered ones are rejected.

use super::*;
use rusqlite::params;
use std::time::Duration;
use strongroom_base::error::Error;
use strongroom_model::config::{SealConfig, SlotConfig};

fn build_object_header(id: u8, version: u64, owner: Id) -> RecordHeader {
    RecordHeader {
        kind: RecordKind::Object,
        id: Id([id; 16]),
        version,
        epoch: 1,
        author: Id::NONE,
        owner,
        flags: 7,
    }
}

fn create_test_store() -> (tempfile::TempDir, SlotConfig, Store) {
    let directory = tempfile::tempdir().unwrap();
    let config = SlotConfig::for_test(directory.path());
    let store = Store::create(&config, |_| Ok(())).unwrap();
    (directory, config, store)
}

fn put_text_record(store: &Store, id: u8, version: u64, text: &str) -> Result<()> {
    store.write(|change| put_text_record_in_transaction(change, id, version, text))
}

fn put_text_record_in_transaction(
    change: &mut WriteTransaction<'_>,
    id: u8,
    version: u64,
    text: &str,
) -> Result<()> {
    let term = (3, text.as_bytes().to_vec());
    change.put(build_object_header(id, version, Id::NONE), BodyKey::Seal, text.as_bytes(), &[term])?;
    change.put_key(Id([id; 16]), Id([9; 16]), b"wrapped key")
}

mod checkpoints;
mod disguised_changes;
mod leftover_wal;
mod lists;
mod residue;
mod ring;
mod unused;

fn read_text(store: &Store, id: u8) -> Result<Option<String>> {
    let Some(record) = store.load(RecordKind::Object, Id([id; 16]))? else { return Ok(None) };
    Ok(Some(String::from_utf8(store.decrypt_body(&record, BodyKey::Seal)?.to_vec()).unwrap()))
}

fn open_raw_connection(config: &SlotConfig) -> rusqlite::Connection {
    rusqlite::Connection::open(&config.path).unwrap()
}

#[test]
fn data_version_changes_across_close_for_fork() {
    let (_directory, config, store) = create_test_store();
    let other = Store::open(&config).unwrap();
    for version in 1..4 {
        let before = other.data_version().unwrap();
        other.close_for_fork();
        put_text_record(&store, 1, version, "changed").unwrap();
        assert_ne!(other.data_version().unwrap(), before);
    }
}

#[test]
fn search_order_is_stable_after_local_and_remote_updates() {
    let (_directory, _config, store) = create_test_store();
    for id in [3, 1, 2] {
        put_text_record(&store, id, 1, "first").unwrap();
    }
    put_text_record(&store, 3, 2, "second").unwrap();
    let received = store.full_record(Id([1; 16])).unwrap().unwrap();
    store.write(|change| change.apply_remote(&received)).unwrap();
    assert_eq!(
        store.find_ids(RecordKind::Object, &[Id::NONE], &[]).unwrap(),
        [3, 1, 2].map(|id| Id([id; 16]))
    );
}

#[test]
fn writes_are_visible_to_other_stores() {
    let (_directory, config, store) = create_test_store();
    let other = Store::open(&config).unwrap();
    let before = other.data_version().unwrap();
    let start = other.changes_since(u64::MAX).unwrap().upto;
    put_text_record(&store, 1, 1, "first").unwrap();
    put_text_record(&store, 2, 1, "second").unwrap();
    assert_ne!(other.data_version().unwrap(), before);
    assert_eq!(other.changes_since(start).unwrap().records.len(), 2);
    assert_eq!(read_text(&other, 1).unwrap().as_deref(), Some("first"));
    put_text_record(&other, 1, 2, "changed").unwrap();
    assert_eq!(put_text_record(&store, 1, 2, "late"), Err(Error::FunctionFailed));
    assert_eq!(read_text(&store, 1).unwrap().as_deref(), Some("changed"));
    assert_eq!(store.find(RecordKind::Object, &[Id::NONE], &[(3, b"changed".to_vec())]).unwrap().len(), 1);
    assert!(store.find(RecordKind::Object, &[Id::NONE], &[(3, b"first".to_vec())]).unwrap().is_empty());
    assert!(store.find(RecordKind::Object, &[Id([5; 16])], &[]).unwrap().is_empty());
    assert_eq!(store.find(RecordKind::Object, &[Id::NONE], &[]).unwrap().len(), 2);
    store.write(|change| change.remove(RecordKind::Object, Id([1; 16]))).unwrap();
    assert_eq!(read_text(&other, 1).unwrap(), None);
    assert_eq!(other.load_key(Id([1; 16]), Id([9; 16])).unwrap(), None);
    assert_eq!(other.verify().unwrap().faults, Vec::<String>::new());
}

#[test]
fn create_rejects_leftover_wal() {
    let (_directory, config, store) = create_test_store();
    put_text_record(&store, 1, 1, "former").unwrap();
    let sidecar_path = |suffix: &str| std::path::PathBuf::from(format!("{}{suffix}", config.path.display()));
    // Capture a WAL like one left by a killed process.
    let former = open_raw_connection(&config);
    former.execute_batch("UPDATE records SET version = 7").unwrap();
    let log = std::fs::read(sidecar_path("-wal")).unwrap();
    assert!(!log.is_empty());
    drop((store, former));
    for suffix in ["-wal", "-journal"] {
        std::fs::remove_file(&config.path).unwrap();
        std::fs::write(sidecar_path(suffix), &log).unwrap();
        for empty in [false, true] {
            if empty {
                std::fs::write(&config.path, b"").unwrap();
            }
            assert_eq!(Store::create(&config, |_| Ok(())).err(), Some(Error::DeviceError), "{suffix}");
            assert_eq!(std::fs::read(sidecar_path(suffix)).unwrap(), log, "it stays as it is");
        }
        std::fs::remove_file(sidecar_path(suffix)).unwrap();
        let store = Store::create(&config, |_| Ok(())).unwrap();
        assert_eq!(read_text(&store, 1).unwrap(), None);
        assert_eq!(store.verify().unwrap().faults, Vec::<String>::new());
    }
}

#[test]
fn a_failed_write_changes_nothing() {
    let (_directory, _config, store) = create_test_store();
    put_text_record(&store, 1, 1, "kept").unwrap();
    let failed: Result<()> = store.write(|change| {
        change.put(build_object_header(1, 2, Id::NONE), BodyKey::Seal, b"gone", &[])?;
        change.remove(RecordKind::Object, Id([1; 16]))?;
        Err(Error::FunctionCanceled)
    });
    assert_eq!(failed, Err(Error::FunctionCanceled));
    assert_eq!(read_text(&store, 1).unwrap().as_deref(), Some("kept"));
    assert!(store.verify().unwrap().faults.is_empty());
}

/// Threat model, "Tampering with the token file": nothing else
#[test]
fn tampered_record_is_rejected_and_others_stay_readable() {
    let attacks = [
        "UPDATE records SET body = CAST(substr(body, 1, 20) || iif(substr(body, 21, 1) = x'00', x'01', x'00') \
         || substr(body, 22) AS BLOB) WHERE id = ?1",
        "UPDATE records SET flags = 6 WHERE id = ?1",
        "UPDATE records SET owner = x'05050505050505050505050505050505' WHERE id = ?1",
        "UPDATE records SET version = 9 WHERE id = ?1",
        "UPDATE records SET body = (SELECT body FROM records WHERE id <> ?1 AND kind = 3) WHERE id = ?1",
        "DELETE FROM records WHERE id = ?1",
        "DELETE FROM terms WHERE object = ?1",
        "DELETE FROM keys WHERE object = ?1",
        "UPDATE keys SET wrapped = x'00' WHERE object = ?1",
    ];
    for (attack, has_lists) in attacks.into_iter().flat_map(|attack| [(attack, true), (attack, false)]) {
        let (_directory, config, store) = create_test_store();
        put_text_record(&store, 1, 1, "victim").unwrap();
        put_text_record(&store, 2, 1, "bystander").unwrap();
        let changed = open_raw_connection(&config).execute(attack, [[1u8; 16]]).unwrap();
        assert!(changed > 0, "{attack}");
        if !has_lists {
            open_raw_connection(&config).execute_batch("DROP TABLE lists").unwrap();
        }
        let reopened = Store::open(&config).unwrap();
        assert_eq!(read_text(&reopened, 1), Err(Error::DeviceError), "{attack}");
        assert!(put_text_record(&reopened, 1, 2, "over it").is_err(), "{attack}");
        assert!(!reopened.verify().unwrap().faults.is_empty(), "{attack}");
        // A bulk read gives the same result for each record as a single read.
        let mut results = Vec::new();
        let many = reopened.load_many(RecordKind::Object, vec![Id([2; 16]), Id([1; 16])], &mut |id, row| {
            results.push((id.0[0], row.map(|row| row.is_some())));
            Ok(())
        });
        assert_eq!(many, Ok(()), "{attack}");
        assert_eq!(read_text(&reopened, 2).unwrap().as_deref(), Some("bystander"), "{attack}");
        assert_eq!(results, [(1, Err(Error::DeviceError)), (2, Ok(true))], "{attack}");
    }
}

#[test]
fn rollback_of_record_and_its_digest_is_detected() {
    let (_directory, config, store) = create_test_store();
    put_text_record(&store, 1, 1, "old").unwrap();
    let connection = open_raw_connection(&config);
    connection
        .execute_batch("CREATE TABLE r AS SELECT * FROM records; CREATE TABLE d AS SELECT * FROM digest;")
        .unwrap();
    connection.execute_batch("CREATE TABLE t AS SELECT * FROM terms;").unwrap();
    put_text_record(&store, 1, 2, "new").unwrap();
    connection
        .execute_batch(
            "DELETE FROM records; INSERT INTO records SELECT * FROM r; DELETE FROM digest; INSERT INTO digest \
             SELECT * FROM d; DELETE FROM terms; INSERT INTO terms SELECT * FROM t;",
        )
        .unwrap();
    for store in [store, Store::open(&config).unwrap()] {
        assert_eq!(read_text(&store, 1), Err(Error::DeviceError));
        assert!(!store.verify().unwrap().faults.is_empty());
    }
}

#[test]
fn flipped_byte_never_yields_a_corrupted_record() {
    let (_directory, config, store) = create_test_store();
    for id in 1..20 {
        put_text_record(&store, id, 1, &format!("text of record {id}")).unwrap();
    }
    store.close_for_fork();
    open_raw_connection(&config).query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())).unwrap();
    let clean = std::fs::read(&config.path).unwrap();
    let mut detected = 0;
    for offset in (0..clean.len()).step_by(211) {
        let mut bytes = clean.clone();
        bytes[offset] ^= 0x10;
        let directory = tempfile::tempdir().unwrap();
        let mut altered = config.clone();
        altered.path = directory.path().join("token.db");
        std::fs::write(&altered.path, &bytes).unwrap();
        let Ok(store) = Store::open(&altered) else {
            detected += 1;
            continue;
        };
        for id in 1..20 {
            match read_text(&store, id) {
                Ok(Some(read)) => assert_eq!(read, format!("text of record {id}"), "offset {offset}"),
                Ok(None) => panic!("record {id} vanished without an error, offset {offset}"),
                Err(_) => detected += 1,
            }
        }
    }
    assert!(detected > 20, "{detected}");
}

#[test]
fn token_files_contain_no_plaintext() {
    let (directory, _config, store) = create_test_store();
    put_text_record(&store, 1, 1, "a very visible text").unwrap();
    for entry in std::fs::read_dir(directory.path()).unwrap() {
        let bytes = std::fs::read(entry.unwrap().path()).unwrap();
        assert!(!bytes.windows(12).any(|window| window == b"very visible"));
    }
}

#[test]
fn deleted_record_is_erased_from_disk() {
    let (directory, config, store) = create_test_store();
    put_text_record(&store, 1, 1, "to be removed").unwrap();
    let body = store.load(RecordKind::Object, Id([1; 16])).unwrap().unwrap().body;
    let traces = || {
        let files = std::fs::read_dir(directory.path())
            .unwrap()
            .map(|entry| std::fs::read(entry.unwrap().path()).unwrap());
        files.filter(|bytes| bytes.windows(16).any(|window| window == &body[..16])).count()
    };
    assert!(traces() > 0);
    store.write(|change| change.remove(RecordKind::Object, Id([1; 16]))).unwrap();
    assert_eq!(traces(), 0, "{}", config.path.display());
}

#[test]
fn missing_or_wrong_seal_key_is_rejected() {
    let (directory, config, _store) = create_test_store();
    let key = directory.path().join("token.seal");
    let good = std::fs::read(&key).unwrap();
    let opens = || Store::open(&config).map(drop);
    std::fs::remove_file(&key).unwrap();
    assert_eq!(opens(), Err(Error::TokenNotRecognized));
    std::fs::write(&key, &good).unwrap();
    assert_eq!(opens(), Err(Error::TokenNotRecognized), "mode 644 is refused");
    let set =
        |mode| std::fs::set_permissions(&key, std::os::unix::fs::PermissionsExt::from_mode(mode)).unwrap();
    set(0o600);
    assert_eq!(opens(), Ok(()));
    let mut wrong = good.clone();
    let last = wrong.len() - 2;
    wrong[last] = if wrong[last] == b'0' { b'1' } else { b'0' };
    std::fs::write(&key, wrong).unwrap();
    assert_eq!(opens(), Err(Error::TokenNotRecognized));
    std::fs::write(&key, b"short").unwrap();
    assert_eq!(opens(), Err(Error::TokenNotRecognized));
}

#[test]
fn token_can_be_sealed_with_passphrase() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = SlotConfig::for_test(directory.path());
    let file = directory.path().join("passphrase");
    config.seal = SealConfig::Passphrase(strongroom_model::config::PassphraseSource::File(file.clone()));
    std::fs::write(&file, "correct horse\n").unwrap();
    let store = Store::create(&config, |_| Ok(())).unwrap();
    put_text_record(&store, 1, 1, "sealed").unwrap();
    assert_eq!(read_text(&Store::open(&config).unwrap(), 1).unwrap().as_deref(), Some("sealed"));
    std::fs::write(&file, "wrong horse\n").unwrap();
    assert_eq!(Store::open(&config).err(), Some(Error::TokenNotRecognized));
}

#[test]
fn reinitialisation_deletes_all_records() {
    let (_directory, config, store) = create_test_store();
    put_text_record(&store, 1, 1, "old").unwrap();
    let reopened = Store::create(&config, |change| {
        change.put(build_object_header(2, 1, Id::NONE), BodyKey::Seal, b"new", &[])
    })
    .unwrap();
    assert_ne!(reopened.token_id(), store.token_id());
    assert_eq!(read_text(&reopened, 1).unwrap(), None);
    assert_eq!(read_text(&reopened, 2).unwrap().as_deref(), Some("new"));
    assert!(read_text(&store, 2).is_err(), "the old seal key opens nothing of the new token");
    assert!(reopened.verify().unwrap().faults.is_empty());
}

#[test]
fn non_token_files_are_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let config = SlotConfig::for_test(directory.path());
    assert!(!Store::exists(&config));
    std::fs::write(&config.path, b"this is no database, but it is long enough to be looked at as one ......")
        .unwrap();
    assert_eq!(Store::open(&config).err(), Some(Error::TokenNotRecognized));
    std::fs::remove_file(&config.path).unwrap();
    open_raw_connection(&config).execute_batch("CREATE TABLE x (y)").unwrap();
    assert_eq!(Store::open(&config).err(), Some(Error::TokenNotRecognized));
}

#[test]
fn a_full_disk_loses_nothing() {
    let (_directory, _config, store) = create_test_store();
    put_text_record(&store, 1, 1, "kept").unwrap();
    store.write(|_| Ok(())).unwrap();
    {
        let writer = store.writer.lock();
        let connection = &writer.as_ref().unwrap().connection;
        let pages: i64 = connection.query_row("PRAGMA page_count", [], |row| row.get(0)).unwrap();
        connection.query_row(&format!("PRAGMA max_page_count = {pages}"), [], |_| Ok(())).unwrap();
    }
    let long = "x".repeat(100_000);
    assert_eq!(put_text_record(&store, 2, 1, &long), Err(Error::DeviceMemory));
    assert_eq!(read_text(&store, 1).unwrap().as_deref(), Some("kept"));
    assert_eq!(read_text(&store, 2).unwrap(), None);
    assert!(store.verify().unwrap().faults.is_empty());
}

/// Nothing is written to the WAL before the commit, however large the transaction. Otherwise parts of a rolled-back
/// transaction could later overwrite other writers' data.
#[test]
fn large_rolled_back_transaction_leaves_wal_unchanged() {
    let (_directory, config, store) = create_test_store();
    put_text_record(&store, 1, 1, "kept").unwrap();
    let log = || std::fs::read(config.path.with_file_name("token.db-wal")).unwrap();
    let before = log();
    let long = "x".repeat(100_000);
    let undone = store.write(|change| {
        for id in 2..102 {
            change.put(build_object_header(id, 1, Id::NONE), BodyKey::Seal, long.as_bytes(), &[])?;
        }
        Err::<(), _>(Error::FunctionFailed)
    });
    assert_eq!((undone, log() == before), (Err(Error::FunctionFailed), true));
}

#[test]
fn concurrent_writers_lose_no_records() {
    let (_directory, config, store) = create_test_store();
    std::thread::scope(|scope| {
        for thread in 0..4u8 {
            let config = &config;
            scope.spawn(move || {
                let store = Store::open(config).unwrap();
                for round in 0..20u8 {
                    put_text_record(&store, 1 + thread * 20 + round, 1, "text").unwrap();
                }
            });
        }
    });
    assert_eq!(store.list(RecordKind::Object).unwrap().len(), 80);
    assert!(store.verify().unwrap().faults.is_empty());
}

mod pages;
mod rows;
mod seals;
mod writing;

#[test]
fn stale_temp_files_are_removed() {
    let directory = tempfile::tempdir().unwrap();
    let path_of = |name: &str| directory.path().join(name);
    let stale =
        ["token.draft-1-0", "token.draft-1-0-wal", "token.draft-1-0-shm", "token.draft-77-12-journal"];
    let others =
        ["token.draft-1", "token.draft-1-0-notes", "token.draft-x-0", "token2.draft-1-0", "token.db-wal"];
    let hour_ago = std::time::SystemTime::now() - std::time::Duration::from_secs(3600);
    for name in stale.iter().chain(&others) {
        std::fs::File::create(path_of(name)).unwrap().set_modified(hour_ago).unwrap();
    }
    std::fs::write(path_of("token.draft-2-0"), "somebody is making it now").unwrap();
    let _ = super::temp_file::temp_path_for(&path_of("token.db"));
    assert!(stale.iter().all(|name| !path_of(name).exists()));
    assert!(others.iter().chain(&["token.draft-2-0"]).all(|name| path_of(name).exists()));
}

#[test]
fn consecutive_record_ids_share_a_prefix() {
    let ids: Vec<Id> = (0..320).map(|_| Id::random_clustered().unwrap()).collect();
    let starts: std::collections::BTreeSet<_> = ids.iter().map(|id| [id.0[0], id.0[1]]).collect();
    // The accepted number of distinct ID prefixes is wide, because other tests in this process generate IDs at the same
    // time.
    assert!((10..=80).contains(&starts.len()), "{}", starts.len());
    let rest: std::collections::BTreeSet<_> = ids.iter().map(|id| id.0[2..].to_vec()).collect();
    assert_eq!(rest.len(), ids.len());
}
