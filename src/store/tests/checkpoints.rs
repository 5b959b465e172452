//! Tests of a checkpoint that cannot be completed.

use super::*;

fn wal_length(config: &SlotConfig) -> u64 {
    reader::sidecar_path(&config.path, reader::WAL_SUFFIX).metadata().unwrap().len()
}

#[test]
fn reader_postpones_the_checkpoint_with_a_warning_and_fails_no_write() {
    let (_directory, config, store) = create_test_store();
    put_text_record(&store, 1, 1, "first").unwrap();
    assert_eq!(wal_length(&config), 0);
    let reader = open_raw_connection(&config);
    reader.execute_batch("BEGIN; SELECT count(*) FROM records").unwrap();
    put_text_record(&store, 2, 1, "second").unwrap();
    assert_ne!(wal_length(&config), 0);
    assert!(is_reported(&format!(
        "{}: the latest changes are safe in its -wal file, but cannot be written to the file itself yet (another \
         program is still reading an earlier state): copy only both files together",
        store.connector.resolved_path().display()
    )));
    reader.execute_batch("COMMIT").unwrap();
    store.purge_deleted_data(Duration::ZERO);
    assert_eq!(wal_length(&config), 0);
    assert_eq!(read_text(&store, 2), Ok(Some("second".into())));
}

/// SQLite syncs the WAL only for a commit that writes to it.
#[test]
fn syncing_the_wal_commits_a_frame() {
    let (_directory, config, store) = create_test_store();
    let connection = store.connector.writer().unwrap();
    connection::sync_wal(&connection).unwrap();
    assert_ne!(wal_length(&config), 0);
}

/// Nothing syncs or reads the WAL after such a commit, so whatever is still buffered would be lost with the process.
#[test]
fn a_commit_without_a_sync_is_whole_in_the_wal_file() {
    const WAL_HEADER_LENGTH: usize = 32;
    const FRAME_LENGTH: usize = 24 + 4096;
    let (_directory, config, store) = create_test_store();
    let writer = store.connector.writer().unwrap();
    connection::set_synchronous(&writer, false).unwrap();
    writer.execute_batch("CREATE TABLE large AS SELECT zeroblob(20000)").unwrap();
    let wal = std::fs::read(reader::sidecar_path(&config.path, reader::WAL_SUFFIX)).unwrap();
    let (frames, rest) = wal[WAL_HEADER_LENGTH..].as_chunks::<FRAME_LENGTH>();
    assert!(frames.len() > 5 && rest.is_empty(), "{} bytes", wal.len());
    let ends_commit = frames.last().unwrap()[4..8] != [0; 4];
    assert!(ends_commit);
}
