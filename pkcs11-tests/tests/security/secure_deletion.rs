//! Tests secure deletion. After a key is deleted, neither its bytes nor their ciphertext remain in the token file, the
//! WAL or the WAL index, even while other processes have the file open.
//!
//! Child processes (`role_user`) use the keys. The test process only reads the raw files, which a process that has the
//! token open must not do.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::keys::{bytes, no, number, yes};
use pkcs11_tests::role::{self, Role};
use pkcs11_tests::{Module, RW, SO_PIN, call, cheap_config, create_crypto_user};
use rusqlite::Connection;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::ptr::null_mut;
use std::time::Duration;

const ALICE_PIN: &str = "alice:alice-9876";

/// Child process, logged in as alice: creates keys with known values, reads them and destroys them.
#[test]
#[ignore = "a role of the tests below"]
fn role_user() {
    let module = Module::load();
    assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
    let session = module.session(RW).expect("session");
    module.login(session, CKU_USER, ALICE_PIN.as_bytes()).expect("alice");
    let named = |label: &str| module.find(session, &[bytes(CKA_LABEL, label.as_bytes())]).expect("find");
    role::serve_requests(|word, label| match word {
        "make" => {
            let key = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET)];
            let open = [no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE), yes(CKA_TOKEN)];
            let own = [
                bytes(CKA_LABEL, label.as_bytes()),
                bytes(CKA_ID, &key_id(label)),
                bytes(CKA_VALUE, &key_value(label)),
            ];
            module.create(session, &[&key[..], &open, &own].concat()).expect("key").to_string()
        }
        "read" => {
            let found = named(label);
            let read = found.first().map(|key| module.attribute(session, *key, CKA_VALUE));
            read.map_or("gone".to_owned(), |read| (read == Ok(key_value(label))).to_string())
        }
        "destroy" => module.destroy(session, named(label)[0]).err().unwrap_or(CKR_OK).to_string(),
        other => panic!("{other}"),
    });
}

/// Returns a key value computed from the label, distinctive enough not to occur in the files by chance.
fn key_value(label: &str) -> Vec<u8> {
    label.bytes().cycle().take(640).enumerate().map(|(at, byte)| byte ^ (at * 7 % 251) as u8).collect()
}

fn key_id(label: &str) -> Vec<u8> {
    key_value(label).iter().rev().take(20).map(|byte| byte ^ 0x55).collect()
}

/// Creates a token with the user alice, and returns the path of its file.
fn create_token(config: &Path) -> PathBuf {
    cli::command(config, &["cluster", "activate", "--label", "test"])
        .officer_password(SO_PIN)
        .expect_success();
    create_crypto_user(config, "alice", b"alice-9876");
    config.with_file_name("token.db")
}

fn run_cli(config: &Path, arguments: &[&str]) -> Output {
    cli::command(config, arguments).env("STRONGROOM_PIN", ALICE_PIN).run()
}

fn read_database_files(file: &Path) -> Vec<u8> {
    let mut all = Vec::new();
    for suffix in ["", "-wal", "-shm"] {
        let mut path = file.to_owned().into_os_string();
        path.push(suffix);
        all.extend(std::fs::read(path).unwrap_or_default());
    }
    all
}

/// The byte strings that objects leave in the token's files, each with a description. They include encrypted records,
/// wrapped per-object keys, search index entries and plaintext key values.
struct OnDiskTraces(Vec<(&'static str, Vec<u8>)>);

const MIN_TRACE_MATCH_LENGTH: usize = 16;

impl OnDiskTraces {
    /// Collects the stored byte strings of all objects whose IDs are not in `before`. Skips search index entries that
    /// older objects share, such as the one for the object class.
    fn of_new_objects(file: &Path, before: &ObjectIds, labels: &[&str]) -> OnDiskTraces {
        let connection = Connection::open(file).expect("the file");
        let mut traces = Vec::new();
        for object in object_ids(file).iter().filter(|object| !before.contains(object)) {
            for (name, query) in [
                ("body", "SELECT body FROM records WHERE id = ?"),
                ("element", "SELECT element FROM records WHERE id = ?"),
                ("data key", "SELECT wrapped FROM keys WHERE object = ?"),
                ("term", "SELECT term FROM terms WHERE object = ?"),
            ] {
                traces
                    .extend(query_column(&connection, query, object).into_iter().map(|bytes| (name, bytes)));
            }
        }
        for object in before {
            let common = query_column(&connection, "SELECT term FROM terms WHERE object = ?", object);
            traces.retain(|(_, bytes)| !common.contains(bytes));
        }
        assert!(traces.len() >= 5 * labels.len(), "{} traces of {} keys", traces.len(), labels.len());
        for label in labels {
            traces.extend([("value", key_value(label)), ("id", key_id(label))]);
        }
        OnDiskTraces(traces)
    }

    /// Scans the token's files for the collected byte strings, and returns the kinds that are still present.
    fn remaining(&self, file: &Path) -> Vec<&str> {
        let mut wanted = HashMap::new();
        for (name, piece) in &self.0 {
            wanted.extend(piece.windows(MIN_TRACE_MATCH_LENGTH).map(|window| (window, *name)));
        }
        let heap = read_database_files(file);
        let mut found: Vec<_> =
            heap.windows(MIN_TRACE_MATCH_LENGTH).filter_map(|window| wanted.get(window).copied()).collect();
        found.sort_unstable();
        found.dedup();
        found
    }
}

fn query_column(connection: &Connection, query: &str, object: &[u8]) -> Vec<Vec<u8>> {
    let mut statement = connection.prepare(query).expect("query");
    let rows = statement.query_map([object], |row| row.get(0)).expect("rows");
    rows.map(|row| row.expect("bytes")).collect()
}

type ObjectIds = Vec<Vec<u8>>;

/// Returns the IDs of all objects in the token file. Skips the ownerless records that store a key's usage restrictions;
/// those deliberately outlive the key and contain none of its data.
fn object_ids(file: &Path) -> ObjectIds {
    let connection = Connection::open(file).expect("the file");
    let query = "SELECT id FROM records WHERE kind = 3 AND owner != x'ffffffffffffffffffffffffffffffff'";
    let mut statement = connection.prepare(query).expect("query");
    let rows = statement.query_map([], |row| row.get(0)).expect("rows");
    rows.map(|row| row.expect("id")).collect()
}

/// The kinds of stored data that the token's files should contain before a key is deleted: ciphertexts and search index
/// entries, but no plaintext key value.
const ENCRYPTED_TRACES: [&str; 4] = ["body", "data key", "element", "term"];

#[test]
fn deleted_key_leaves_no_trace_on_disk() {
    let (_directory, config) = cheap_config();
    let file = create_token(&config);
    let (mut owner, mut other) = (Role::start(&config, "role_user"), Role::start(&config, "role_user"));
    for label in ["stays-1", "stays-2", "stays-3"] {
        owner.request(&format!("make {label}"));
    }
    let before = object_ids(&file);
    let labels = ["by-module", "by-other", "by-command", "renewed"];
    for label in labels {
        owner.request(&format!("make {label}"));
        assert_eq!(other.request(&format!("read {label}")), "true", "another process has it open");
    }
    // Rotation re-encrypts the key, so its earlier ciphertext must be erased too.
    let all = OnDiskTraces::of_new_objects(&file, &before, &labels);
    assert_eq!(all.remaining(&file), ENCRYPTED_TRACES);
    let rotated = run_cli(&config, &["key", "rotate", "renewed"]);
    assert!(rotated.status.success(), "{}", String::from_utf8_lossy(&rotated.stderr));
    let again = OnDiskTraces::of_new_objects(&file, &before, &labels);
    assert_eq!(owner.request_number("destroy by-module"), CKR_OK);
    assert_eq!(other.request_number("destroy by-other"), CKR_OK);
    let refused = run_cli(&config, &["key", "delete", "by-command"]);
    assert!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("--yes"));
    for label in ["by-command", "renewed"] {
        let deleted = run_cli(&config, &["key", "delete", label, "--yes"]);
        assert!(deleted.status.success(), "{}", String::from_utf8_lossy(&deleted.stderr));
    }
    assert_eq!((all.remaining(&file), again.remaining(&file)), (vec![], vec![]));
    for label in labels {
        assert_eq!(
            (owner.request(&format!("read {label}")), other.request(&format!("read {label}"))),
            ("gone".into(), "gone".into())
        );
    }
    assert_eq!(owner.request("read stays-2"), "true");
    owner.finish();
    other.finish();
    assert_eq!((all.remaining(&file), again.remaining(&file)), (vec![], vec![]));
    assert!(run_cli(&config, &["verify"]).status.success());
}

/// An open read transaction keeps a deleted key's pages in the files. After it ends, the traces are erased as soon as
/// the deleting process next accesses the file, or exits.
#[test]
fn open_reader_only_delays_erasure() {
    let (_directory, config) = cheap_config();
    let file = create_token(&config);
    let mut owner = Role::start(&config, "role_user");
    let before = object_ids(&file);
    owner.request("make by-module");
    let traces = OnDiskTraces::of_new_objects(&file, &before, &["by-module"]);
    let reader = Connection::open(&file).expect("the file");
    let begin = || {
        reader.execute_batch("BEGIN; SELECT count(*) FROM records;").expect("a reader");
    };
    begin();
    assert_eq!(owner.request_number("destroy by-module"), CKR_OK);
    assert_eq!(traces.remaining(&file), ENCRYPTED_TRACES, "the open reader should delay the erasure");
    reader.execute_batch("COMMIT").expect("end the read transaction");
    // The module waits at least 50 ms before it retries the erasure.
    std::thread::sleep(Duration::from_millis(100));
    assert_eq!(owner.request("read by-module"), "gone");
    assert_eq!(traces.remaining(&file), [""; 0]);
    owner.request("make by-command");
    let traces = OnDiskTraces::of_new_objects(&file, &before, &["by-command"]);
    // A CLI command waits up to a second for SQLite readers before it exits. Hold a read transaction for 300 ms, so
    // that the command can still erase the key.
    begin();
    let deleting = std::thread::spawn({
        let config = config.clone();
        move || run_cli(&config, &["key", "delete", "by-command", "--yes"])
    });
    while !deleting.is_finished() && object_ids(&file).len() > before.len() {
        std::thread::sleep(Duration::from_millis(5));
    }
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(traces.remaining(&file), ENCRYPTED_TRACES);
    reader.execute_batch("COMMIT").expect("end the read transaction");
    let deleted = deleting.join().expect("the command");
    assert!(deleted.status.success(), "{}", String::from_utf8_lossy(&deleted.stderr));
    assert_eq!(traces.remaining(&file), [""; 0]);
    owner.finish();
}
