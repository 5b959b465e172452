//! Page-level rollback attacks: pages from an older copy of the file are spliced in, singly and in pairs. Any record
//! that is returned must be the latest version.

use super::*;

const PAGE_SIZE: usize = 4096;

fn repeat_text(text: &str) -> String {
    text.repeat(60)
}

/// Returns the file's bytes after a full checkpoint.
fn checkpoint_and_read_file(config: &SlotConfig, store: &Store) -> Vec<u8> {
    store.close_for_fork();
    open_raw_connection(config).query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())).unwrap();
    std::fs::read(&config.path).unwrap()
}

/// Writes `bytes` as a token file in a new temporary directory. Returns the directory, and a copy of `config` that
/// points to the new file.
fn write_token_file_copy(config: &SlotConfig, bytes: &[u8]) -> (tempfile::TempDir, SlotConfig) {
    let directory = tempfile::tempdir().unwrap();
    let mut copy = config.clone();
    copy.path = directory.path().join("token.db");
    std::fs::write(&copy.path, bytes).unwrap();
    (directory, copy)
}

/// The expected content of each record; `None` if it was deleted.
type ExpectedContents = Vec<(u8, Option<String>)>;

/// Asserts that every read either returns the expected content or fails, and that `verify` reports a fault if any read
/// failed. Returns whether tampering was detected.
fn assert_reads_are_correct_or_fail(config: &SlotConfig, expected: &ExpectedContents, what: &str) -> bool {
    let Ok(store) = Store::open(config) else { return true };
    let mut refused = false;
    for (id, wanted) in expected {
        match read_text(&store, *id) {
            Ok(read) => assert_eq!(&read, wanted, "record {id} after {what}"),
            Err(_) => refused = true,
        }
    }
    let ids = expected.iter().map(|(id, _)| Id([*id; 16])).collect();
    let _ = store.load_many(RecordKind::Object, ids, &mut |id, row| {
        if let Ok(Some((row, _))) = row {
            assert_eq!(
                store.load(RecordKind::Object, id),
                Ok(Some(row.record)),
                "{id} in a list after {what}"
            );
        }
        Ok(())
    });
    match store.verify() {
        Ok(report) => assert!(!refused || !report.faults.is_empty(), "verify saw nothing after {what}"),
        Err(_) => refused = true,
    }
    refused
}

#[test]
fn rolled_back_pages_never_yield_stale_records() {
    let (_directory, config, store) = create_test_store();
    for id in 1..=24 {
        put_text_record(&store, id, 1, &repeat_text(&format!("old text {id} "))).unwrap();
    }
    let older = checkpoint_and_read_file(&config, &store);
    let mut expected: ExpectedContents =
        (1..=25).map(|id| (id, Some(repeat_text(&format!("old text {id} "))))).collect();
    for id in [2, 9, 17] {
        let changed = repeat_text(&format!("new text {id} "));
        put_text_record(&store, id, 2, &changed).unwrap();
        expected[usize::from(id) - 1].1 = Some(changed);
    }
    store.write(|change| change.remove(RecordKind::Object, Id([5; 16]))).unwrap();
    expected[4].1 = None;
    put_text_record(&store, 25, 1, &repeat_text("old text 25 ")).unwrap();
    let newer = checkpoint_and_read_file(&config, &store);

    let common = older.len().min(newer.len()) / PAGE_SIZE;
    let differ: Vec<usize> = (0..common)
        .filter(|page| older[page * PAGE_SIZE..][..PAGE_SIZE] != newer[page * PAGE_SIZE..][..PAGE_SIZE])
        .collect();
    assert!(differ.len() > 5, "{differ:?}");
    let mut refused = 0;
    for (position, first) in differ.iter().enumerate() {
        for second in &differ[position..] {
            let mut mixed = newer.clone();
            for page in [first, second] {
                mixed[page * PAGE_SIZE..][..PAGE_SIZE]
                    .copy_from_slice(&older[page * PAGE_SIZE..][..PAGE_SIZE]);
            }
            let (_copy_directory, copy) = write_token_file_copy(&config, &mixed);
            let what = format!("pages {first} and {second}");
            refused += usize::from(assert_reads_are_correct_or_fail(&copy, &expected, &what));
        }
    }
    assert!(refused > differ.len(), "only {refused} of the mixed files were noticed");
}
