//! Tests that an export is a consistent snapshot, blocks no writer, and leaves no residue of data deleted meanwhile.

use super::*;

/// Returns the token's files that contain these bytes.
fn files_containing(config: &SlotConfig, bytes: &[u8]) -> Vec<String> {
    let directory = std::fs::read_dir(config.path.parent().unwrap()).unwrap();
    let files = directory.map(|entry| entry.unwrap().path());
    let holds = |path: &std::path::PathBuf| {
        std::fs::read(path).unwrap().windows(bytes.len()).any(|window| window == bytes)
    };
    files.filter(holds).map(|path| path.display().to_string()).collect()
}

#[test]
fn export_is_a_snapshot_and_concurrent_deletions_are_purged_afterwards() {
    let (_directory, config, store) = create_test_store();
    let other = Store::open(&config).unwrap();
    for id in 1..=40 {
        put_text_record(&store, id, 1, &format!("text of {id} ").repeat(100)).unwrap();
    }
    let record = store.load(RecordKind::Object, Id([7; 16])).unwrap().unwrap();
    let deleted = record.body[16..48].to_vec();
    assert!(!files_containing(&config, &deleted).is_empty());
    let mut seen = Vec::new();
    other
        .export(&mut |row| {
            let ExportedRow::Record(row) = row else { return Ok(()) };
            seen.push(row.record.header.id.0[0]);
            // The export must not block other writers: a deletion and a write made during it succeed immediately.
            if seen.len() == 2 {
                let config = config.clone();
                let write_concurrently = move || {
                    let store = Store::open(&config).unwrap();
                    store.write(|change| change.remove(RecordKind::Object, Id([7; 16]))).unwrap();
                    put_text_record(&store, 50, 1, "made meanwhile").unwrap();
                };
                // Use another thread, because this one holds the export's locks.
                std::thread::spawn(write_concurrently).join().unwrap();
            }
            Ok(())
        })
        .unwrap();
    assert_eq!(seen, (1..=40).collect::<Vec<_>>());
    assert!(!files_containing(&config, &deleted).is_empty(), "the reader kept it in SQLite's log");
    other.purge_wal();
    assert_eq!(files_containing(&config, &deleted), Vec::<String>::new());
    assert_eq!(store.load(RecordKind::Object, Id([7; 16])).unwrap().map(|record| record.header), None);
    assert!(store.verify().unwrap().faults.is_empty());
}
