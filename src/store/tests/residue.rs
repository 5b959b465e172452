//! Tests that deleted record bodies, data keys and index terms leave no trace in any of the token's files, even after
//! SQLite has split or merged their pages. Also tests that all unused space is zeroed.

use super::unused::find_nonzero_unused_bytes;
use super::*;
use strongroom_base::seeded_rng::SeededRng;
use strongroom_crypto::random;

/// Returns the concatenated bytes of the database, the WAL and the WAL index.
fn read_all_token_files(config: &SlotConfig) -> Vec<u8> {
    read_token_files(config, &["", "-wal", "-shm"])
}

fn read_token_files(config: &SlotConfig, suffixes: &[&str]) -> Vec<u8> {
    let mut all = Vec::new();
    for suffix in suffixes {
        let mut path = config.path.clone().into_os_string();
        path.push(suffix);
        all.extend(std::fs::read(path).unwrap_or_default());
    }
    all
}

/// Searches `heap` for any 16-byte piece of each named fragment, and returns the names of the fragments that it finds.
fn fragments_found_in<'a>(heap: &[u8], fragments: &'a [(String, Vec<u8>)]) -> Vec<&'a str> {
    use std::collections::HashMap;
    const WINDOW_LENGTH: usize = 16;
    let mut wanted = HashMap::new();
    for (name, piece) in fragments {
        wanted.extend(piece.windows(WINDOW_LENGTH).map(|window| (window, &**name)));
    }
    let mut found: Vec<_> =
        heap.windows(WINDOW_LENGTH).filter_map(|window| wanted.get(window).copied()).collect();
    found.dedup();
    found
}

/// Returns the bytes that the token file stores for these records (body, HMAC, wrapped keys and search terms), each
/// with a descriptive name.
fn stored_fragments(config: &SlotConfig, ids: &[u8]) -> Vec<(String, Vec<u8>)> {
    let connection = open_raw_connection(config);
    let mut stored_fragments = Vec::new();
    for id in ids {
        for (name, query) in [
            ("body", "SELECT body FROM records WHERE id = ?"),
            ("element", "SELECT element FROM records WHERE id = ?"),
            ("data key", "SELECT wrapped FROM keys WHERE object = ?"),
            ("term", "SELECT term FROM terms WHERE object = ?"),
        ] {
            let mut statement = connection.prepare(query).unwrap();
            let rows = statement.query_map([[*id; 16]], |row| row.get(0)).unwrap();
            stored_fragments.extend(rows.map(|row| (format!("{name} of {id}"), row.unwrap())));
        }
    }
    stored_fragments
}

fn random_bytes(length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    random::fill(&mut bytes).unwrap();
    bytes
}

fn put_random_record(store: &Store, id: u8, version: u64, length: usize) {
    store
        .write(|change| {
            let terms: Vec<IndexTerm> = (0..6).map(|kind| (kind, random_bytes(20))).collect();
            change.put(
                build_object_header(id, version, Id::NONE),
                BodyKey::Seal,
                &random_bytes(length),
                &terms,
            )?;
            change.put_key(Id([id; 16]), Id([9; 16]), &random_bytes(60))
        })
        .unwrap();
}

fn remove_object(store: &Store, id: u8) {
    store.write(|change| change.remove(RecordKind::Object, Id([id; 16]))).unwrap();
}

#[test]
fn deleted_records_of_all_sizes_leave_no_residue() {
    let (_directory, config, store) = create_test_store();
    let other = Store::open(&config).unwrap();
    // Create small records that share pages, and large records that need overflow pages.
    let ids: Vec<u8> = (1..=120).collect();
    for id in &ids {
        let length = [150, 700, 1_900, 9_000][usize::from(*id) % 4] + usize::from(*id);
        put_random_record(&store, *id, 1, length);
    }
    // Update some records in between, so that pages are split and merged.
    let (stay, go): (Vec<u8>, Vec<u8>) = ids.iter().partition(|id| **id % 5 == 0);
    let mut gone = stored_fragments(&config, &go);
    for id in go.iter().filter(|id| **id % 3 == 0) {
        put_random_record(&store, *id, 2, 1_000);
    }
    gone.extend(stored_fragments(&config, &go));
    let kept = stored_fragments(&config, &stay);
    assert!(gone.len() > 9 * go.len() - 1, "{}", gone.len());
    assert!(
        !fragments_found_in(&read_all_token_files(&config), &gone).is_empty(),
        "the search finds what is there"
    );
    let mut order = go.clone();
    order.sort_by_key(|id| id.wrapping_mul(97));
    let connection = open_raw_connection(&config);
    for id in &order {
        let _ = other.load(RecordKind::Object, Id([*id; 16])).unwrap();
        let samples_to_delete = record_samples(&connection, RecordKind::Object, Id([*id; 16]));
        remove_object(&store, *id);
        assert_eq!(find_residue(&config, &samples_to_delete), vec![]);
    }
    assert_eq!(fragments_found_in(&read_all_token_files(&config), &gone), [""; 0]);
    assert!(!fragments_found_in(&read_all_token_files(&config), &kept).is_empty());
    assert!(store.verify().unwrap().faults.is_empty());
}

#[test]
fn wal_residue_is_purged_once_readers_finish() {
    let (_directory, config, store) = create_test_store();
    put_random_record(&store, 1, 1, 300);
    put_random_record(&store, 2, 1, 300);
    let gone = stored_fragments(&config, &[1]);
    let reader = open_raw_connection(&config);
    let reading = reader.unchecked_transaction().unwrap();
    let count: i64 = reading.query_row("SELECT count(*) FROM records", [], |row| row.get(0)).unwrap();
    assert_eq!(count, 2);
    remove_object(&store, 1);
    assert!(
        !fragments_found_in(&read_all_token_files(&config), &gone).is_empty(),
        "the reader still needs it"
    );
    store.purge_deleted_data(Duration::ZERO);
    assert!(!fragments_found_in(&read_all_token_files(&config), &gone).is_empty());
    drop(reading);
    store.purge_deleted_data(Duration::ZERO);
    assert_eq!(fragments_found_in(&read_all_token_files(&config), &gone), [""; 0]);
    // Simulate a process killed before it could purge the WAL: the next writer does it.
    let gone = stored_fragments(&config, &[2]);
    let reading = reader.unchecked_transaction().unwrap();
    let _: i64 = reading.query_row("SELECT count(*) FROM records", [], |row| row.get(0)).unwrap();
    remove_object(&store, 2);
    drop(reading);
    assert!(!fragments_found_in(&read_all_token_files(&config), &gone).is_empty());
    put_random_record(&Store::open(&config).unwrap(), 3, 1, 10);
    assert_eq!(fragments_found_in(&read_all_token_files(&config), &gone), [""; 0]);
}

fn random_id(rng: &mut SeededRng) -> Id {
    Id(std::array::from_fn(|_| rng.next_below(256) as u8))
}

/// Returns labelled 16-byte samples of a record's stored bytes, to search for in the files after the record is deleted.
fn record_samples(
    connection: &rusqlite::Connection,
    kind: RecordKind,
    id: Id,
) -> Vec<(&'static str, Vec<u8>)> {
    let mut samples = Vec::new();
    for (name, query) in [
        ("body", "SELECT body FROM records WHERE kind = ?2 AND id = ?1"),
        ("element", "SELECT element FROM records WHERE kind = ?2 AND id = ?1"),
        ("data key", "SELECT wrapped FROM keys WHERE object = ?1 AND ?2"),
        ("term", "SELECT term FROM terms WHERE object = ?1 AND ?2"),
    ] {
        let mut statement = connection.prepare_cached(query).unwrap();
        let rows = statement.query_map(params![id.0, kind as u8], |row| row.get::<_, Vec<u8>>(0)).unwrap();
        for bytes in rows.map(|row| row.unwrap()) {
            let step = (bytes.len() / 2).max(16);
            samples.extend(bytes.windows(16).step_by(step).map(|piece| (name, piece.to_vec())));
        }
    }
    samples
}

/// Returns the label and page number of each sample of deleted data that is still present in the token's files.
fn find_residue(config: &SlotConfig, samples: &[(&'static str, Vec<u8>)]) -> Vec<(&'static str, usize)> {
    find_residue_in(config, &["", "-wal", "-shm"], samples)
}

fn find_residue_in(
    config: &SlotConfig,
    suffixes: &[&str],
    samples: &[(&'static str, Vec<u8>)],
) -> Vec<(&'static str, usize)> {
    let heap = read_token_files(config, suffixes);
    let find = |(name, piece): &(&'static str, Vec<u8>)| {
        memchr::memmem::find(&heap, piece).map(|at| (*name, at / 4096 + 1))
    };
    samples.iter().filter_map(find).collect()
}

/// Writes a record, or its next version, with random size and content.
fn put_random_sized_record(store: &Store, rng: &mut SeededRng, (kind, id, version): (RecordKind, Id, u64)) {
    let length = match rng.next_below(120) {
        0 => 70_000 + rng.next_below(30_000),
        1..=4 => 4_000 + rng.next_below(9_000),
        5..=19 => 1_000 + rng.next_below(2_000),
        _ => 60 + rng.next_below(500),
    };
    store
        .write(|change| {
            let header = RecordHeader { kind, id, version, ..build_object_header(0, 0, Id::NONE) };
            let terms: Vec<IndexTerm> =
                (0..1 + rng.next_below(7) as u64).map(|kind| (kind, random_bytes(20))).collect();
            change.put(header, BodyKey::Seal, &random_bytes(length), &terms)?;
            for _ in 0..if kind == RecordKind::Object { 1 + rng.next_below(3) } else { 0 } {
                change.put_key(id, random_id(rng), &random_bytes(60))?;
            }
            Ok(())
        })
        .unwrap();
}

#[test]
#[ignore = "18 s without optimisation: ci/test slow-unit"]
fn no_residue_after_each_of_many_deletions() {
    // Use tmpfs, because thousands of syncs are slow on a disk and are not what this test checks.
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    let config = SlotConfig::for_test(directory.path());
    let store = Store::create(&config, |_| Ok(())).unwrap();
    let stores = [store, Store::open(&config).unwrap()];
    let connection = open_raw_connection(&config);
    let (mut rng, mut live, mut gone, mut removals) = (SeededRng(4), Vec::new(), Vec::new(), 0);
    while removals < 2_000 {
        // Alternate between writing through two stores and through one. With two stores, each write invalidates the
        // other store's page cache.
        let store = &stores[if removals % 400 < 100 { rng.next_below(2) } else { 0 }];
        // The file grows and shrinks, so that pages are split and joined.
        let grows = live.len() < 20 || (live.len() < 100 && (removals / 100) % 2 == 0);
        match rng.next_below(10) {
            0 if !live.is_empty() => {
                let at = rng.next_below(live.len());
                let (kind, id, version): (RecordKind, Id, u64) = live[at];
                live[at].2 = version + 1;
                put_random_sized_record(store, &mut rng, (kind, id, version + 1));
            }
            step if step < if grows { 7 } else { 3 } => {
                let kind = if rng.next_below(4) == 0 { RecordKind::User } else { RecordKind::Object };
                live.push((kind, random_id(&mut rng), 1));
                put_random_sized_record(store, &mut rng, live[live.len() - 1]);
            }
            _ if live.is_empty() => {}
            _ => {
                let (kind, id, _) = live.swap_remove(rng.next_below(live.len()));
                let samples_to_delete = record_samples(&connection, kind, id);
                assert!(samples_to_delete.len() >= 3);
                // Check that no previously deleted data was written back to the WAL from a connection's page cache.
                assert_eq!(find_residue_in(&config, &["-wal"], &gone), vec![], "removal {removals}");
                store.write(|change| change.remove(kind, id)).unwrap();
                removals += 1;
                assert_eq!(find_residue(&config, &samples_to_delete), vec![], "removal {removals}");
                gone.extend(samples_to_delete);
                gone.drain(..gone.len().saturating_sub(200));
                if removals % 4 == 0 {
                    assert_eq!(
                        find_nonzero_unused_bytes(&config, &connection),
                        [""; 0],
                        "removal {removals}"
                    );
                }
            }
        }
    }
    assert!(stores[0].verify().unwrap().faults.is_empty());
}

#[test]
fn replaced_data_key_leaves_no_residue() {
    let (_directory, config, store) = create_test_store();
    let connection = open_raw_connection(&config);
    let (mut rng, object) = (SeededRng(5), Id([200; 16]));
    let (owner, grantee) = (Id([1; 16]), Id([2; 16]));
    let write = |version: u64, change: &mut WriteTransaction<'_>| {
        let (header, terms) =
            (RecordHeader { id: object, ..build_object_header(0, version, owner) }, [(1, random_bytes(20))]);
        change.put(header, BodyKey::Seal, &random_bytes(600), &terms)?;
        change.put_key(object, owner, &random_bytes(60))
    };
    for _ in 0..60 {
        let other = random_id(&mut rng);
        put_random_sized_record(&store, &mut rng, (RecordKind::Object, other, 1));
    }
    for round in 0..40 {
        let version = 2 * round + 1;
        // In even rounds, the object is shared and the second user's wrapped key is then removed. In odd rounds, only
        // the owner's wrapped key is replaced.
        let shared = round % 2 == 0;
        let first = store.write(|change| {
            write(version, change)?;
            if shared { change.put_key(object, grantee, &random_bytes(80)) } else { Ok(()) }
        });
        let old = record_samples(&connection, RecordKind::Object, object);
        let second = store.write(|change| {
            write(version + 1, change)?;
            if shared { change.remove_key(object, grantee) } else { Ok(()) }
        });
        assert_eq!((first, second), (Ok(()), Ok(())));
        assert_eq!(find_residue(&config, &old), vec![], "round {round}");
        let other = random_id(&mut rng);
        put_random_sized_record(&store, &mut rng, (RecordKind::Object, other, 1));
    }
    assert_eq!(find_nonzero_unused_bytes(&config, &connection), [""; 0]);
}

#[test]
fn sqlite_temp_files_are_never_created() {
    let (_directory, config, _store) = create_test_store();
    let connection = Connector::open(&config).unwrap().0.writer().unwrap();
    let large_temp_table_sql = "CREATE TEMP TABLE much (bytes BLOB); INSERT INTO much VALUES (randomblob(20000000)); DROP TABLE much;";
    connection.execute_batch(large_temp_table_sql).unwrap();
    connection.execute_batch("PRAGMA temp_store = FILE").unwrap();
    let refused = connection.execute_batch(large_temp_table_sql).unwrap_err();
    assert_eq!(refused.sqlite_error_code(), Some(rusqlite::ErrorCode::CannotOpen), "{refused}");
}
