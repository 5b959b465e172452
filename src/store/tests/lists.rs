//! A bucket's list confines damage to one record. A list that is missing, stale or forged proves nothing.

use super::*;
use std::collections::BTreeSet;

const VICTIM: Id = Id([1; 16]);
/// It shares the victim's bucket.
const NEIGHBOUR: Id = Id([1, 1, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2]);
const DAMAGE_VICTIM: &str = "UPDATE records SET body = x'00' WHERE substr(id, 3, 1) = x'01'";
/// Adds a term and a wrapped key under the id of the victim.
const PLANT: &str = "PRAGMA foreign_keys = OFF; \
                         INSERT INTO terms VALUES (randomblob(16), x'01010101010101010101010101010101'); \
                         INSERT INTO keys VALUES (x'01010101010101010101010101010101', randomblob(16), x'00')";

fn put(store: &Store, id: Id, version: u64) -> Result<()> {
    let header = RecordHeader { id, ..build_object_header(0, version, Id::NONE) };
    store.write(|change| change.put(header, BodyKey::Seal, b"content", &[]))
}

/// Reads the versions of the victim and its neighbour as a new process does.
fn read_versions(config: &SlotConfig) -> [Result<Option<u64>>; 2] {
    let store = Store::open(config).unwrap();
    [VICTIM, NEIGHBOUR].map(|id| Ok(store.load_current(id)?.map(|record| record.header.version)))
}

/// Makes a store with version 2 of the victim and version 1 of its neighbour, and runs `statements` on it. The tables
/// `old_records` and `old_lists` have the state before the victim's second version.
fn create_and_tamper(statements: &str) -> (tempfile::TempDir, SlotConfig) {
    let (directory, config, store) = create_test_store();
    let file = open_raw_connection(&config);
    [VICTIM, NEIGHBOUR].into_iter().for_each(|id| put(&store, id, 1).unwrap());
    let copy =
        "CREATE TABLE old_records AS SELECT * FROM records; CREATE TABLE old_lists AS SELECT * FROM lists";
    file.execute_batch(copy).unwrap();
    put(&store, VICTIM, 2).unwrap();
    file.execute_batch(statements).expect(statements);
    (directory, config)
}

fn check_bucket(store: &Store) -> Vec<BucketFindings> {
    store.check_buckets(&BTreeSet::from([bucket_number_of(VICTIM)]), |_, _| Ok(()), &mut || {}).unwrap()
}

/// Threat model, "Tampering with the token file": nothing else
#[test]
fn damage_stops_one_record_and_its_neighbour_can_be_read_and_written() {
    for statements in [
        DAMAGE_VICTIM,
        "DELETE FROM records WHERE substr(id, 3, 1) = x'01'",
        "UPDATE records SET kind = 2 WHERE substr(id, 3, 1) = x'01'",
        "DELETE FROM records; INSERT INTO records SELECT * FROM old_records",
    ] {
        let (_directory, config) = create_and_tamper(statements);
        assert_eq!(read_versions(&config), [Err(Error::DeviceError), Ok(Some(1))], "{statements}");
        let store = Store::open(&config).unwrap();
        put(&store, NEIGHBOUR, 2).unwrap();
        assert_eq!(put(&store, VICTIM, 3), Err(Error::DeviceError), "{statements}");
        assert_eq!(read_versions(&config), [Err(Error::DeviceError), Ok(Some(2))], "{statements}");
        let damaged = &check_bucket(&store)[0].damaged;
        assert_eq!(
            Vec::from_iter(damaged.iter().map(|one| (one.header.id, one.header.version))),
            [(VICTIM, 2)]
        );
        assert!(store.known_damage().fails_calls());
    }
}

const WAYS_TO_LOSE_THE_LIST: [&str; 6] = [
    "DROP TABLE lists",
    "DELETE FROM lists",
    "DELETE FROM lists; INSERT INTO lists SELECT * FROM old_lists",
    "UPDATE lists SET list = substr(list, 98)",
    "UPDATE lists SET list = x'07'",
    // The older entries with the newer list's HMAC.
    "UPDATE lists SET list = CAST((SELECT substr(list, 1, 194) FROM old_lists) || substr(list, 195) AS BLOB)",
];

#[test]
fn a_lost_list_costs_nothing_and_is_rebuilt() {
    for statements in WAYS_TO_LOSE_THE_LIST {
        let (_directory, config) = create_and_tamper(statements);
        assert_eq!(read_versions(&config), [Ok(Some(2)), Ok(Some(1))], "{statements}");
        let store = Store::open(&config).unwrap();
        assert_eq!(store.list_buckets_without_list().unwrap().len(), 1, "{statements}");
        assert!(check_bucket(&store).is_empty());
        open_raw_connection(&config).execute_batch(DAMAGE_VICTIM).unwrap();
        assert_eq!(read_versions(&config), [Err(Error::DeviceError), Ok(Some(1))], "{statements}");
    }
}

#[test]
fn no_list_and_no_write_to_a_neighbour_makes_an_older_version_current() {
    const PUT_BACK: &str = "DELETE FROM records; INSERT INTO records SELECT * FROM old_records";
    // The older row claims the element of the newer one, so that the stored elements add up.
    const DISGUISE: &str = "UPDATE records SET (version, body) = \
                            (SELECT version, body FROM old_records AS old WHERE old.id = records.id)";
    for (lose_list, roll_back) in
        WAYS_TO_LOSE_THE_LIST.iter().flat_map(|way| [(way, PUT_BACK), (way, DISGUISE)])
    {
        let statements = format!("{lose_list}; {roll_back}");
        let (_directory, config) = create_and_tamper(&statements);
        let store = Store::open(&config).unwrap();
        assert_eq!(read_versions(&config)[0], Err(Error::DeviceError), "{statements}");
        let _ = put(&store, NEIGHBOUR, 2);
        assert!(!check_bucket(&store)[0].is_sound(), "{statements}");
        assert_eq!(read_versions(&config)[0], Err(Error::DeviceError), "{statements}");
    }
}

#[test]
fn without_a_list_a_record_with_another_element_is_refused() {
    let (_directory, config) =
        create_and_tamper("DROP TABLE lists; UPDATE records SET element = zeroblob(32)");
    assert_eq!(Store::open(&config).unwrap().load(RecordKind::Object, VICTIM), Err(Error::DeviceError));
}

#[test]
fn a_damaged_sum_or_element_is_reported_and_rebuilt_and_stops_no_record() {
    for statements in [
        "UPDATE records SET element = (SELECT element FROM old_records WHERE substr(id, 3, 1) = x'01')",
        "UPDATE records SET element = x''",
        "UPDATE digest SET sum = zeroblob(32)",
        "UPDATE digest SET bucket = bucket + 4096",
        "DELETE FROM digest",
    ] {
        let (_directory, config) = create_and_tamper(statements);
        assert_eq!(read_versions(&config), [Ok(Some(2)), Ok(Some(1))], "{statements}");
        let store = Store::open(&config).unwrap();
        assert_ne!(store.verify().unwrap().faults, [""; 0], "{statements}");
        assert!(check_bucket(&store).is_empty());
        assert_eq!(store.verify().unwrap().faults, [""; 0], "{statements}");
    }
}

/// Repairs the victim's bucket with a copy of the victim from before the `statements`, which must then be all that is left.
fn assert_repaired(statements: &str) {
    let (_directory, config) = create_and_tamper("");
    let copy = Store::open(&config).unwrap().full_record(VICTIM).unwrap().unwrap();
    open_raw_connection(&config).execute_batch(statements).expect(statements);
    let (store, copies) = (Store::open(&config).unwrap(), [copy]);
    let repair = store.write(|change| change.repair_bucket(bucket_number_of(VICTIM), &copies, |_| false));
    assert_eq!(repair.unwrap().repaired, [VICTIM], "{statements}");
    assert_eq!(store.full_record(VICTIM).unwrap().as_ref(), copies.first(), "{statements}");
    assert_eq!(store.verify().unwrap().faults, [""; 0], "{statements}");
}

/// Threat model, "Tampering with the token file": nothing else
#[test]
fn a_repair_keeps_nothing_of_the_damaged_record() {
    for change in [
        "DELETE FROM records",
        "UPDATE records SET body = x'00'",
        "UPDATE records SET id = x'01010101010101010101010101010100'",
        "UPDATE records SET kind = 2",
    ] {
        for lists in ["", "DROP TABLE lists"] {
            assert_repaired(&format!("{PLANT}; {change} WHERE substr(id, 3, 1) = x'01'; {lists}"));
        }
    }
    assert_repaired("UPDATE records SET kind = 2, bucket = 7 WHERE substr(id, 3, 1) = x'01'");
}

/// Threat model, "Tampering with the token file": nothing else
#[test]
fn rows_under_the_id_of_an_absent_record_are_not_adopted() {
    let (_directory, config) = create_and_tamper("");
    let store = Store::open(&config).unwrap();
    let copy = store.full_record(VICTIM).unwrap().unwrap();
    let writes: [&dyn Fn() -> Result<()>; 2] =
        [&|| store.write(|change| change.import_record(&copy)), &|| put(&store, VICTIM, 1)];
    for write in writes {
        store.write(|change| change.remove(RecordKind::Object, VICTIM)).unwrap();
        open_raw_connection(&config).execute_batch(PLANT).unwrap();
        write().unwrap();
        let written = store.full_record(VICTIM).unwrap().unwrap();
        assert_eq!((written.keys.len(), written.terms.len()), (0, 0));
    }
}

#[test]
fn a_tombstone_replaces_a_record_that_has_lost_its_row() {
    let (_directory, config) = create_and_tamper("");
    let mut tombstone = Store::open(&config).unwrap().full_record(VICTIM).unwrap().unwrap();
    let old = tombstone.record.header;
    tombstone.record.header =
        RecordHeader { kind: RecordKind::Gone, version: 3, flags: old.tombstone_flags(), ..old };
    let damage = format!("{PLANT}; DELETE FROM records WHERE substr(id, 3, 1) = x'01'");
    open_raw_connection(&config).execute_batch(&damage).unwrap();
    let (store, copies) = (Store::open(&config).unwrap(), [tombstone]);
    let repair = store.write(|change| change.repair_bucket(bucket_number_of(VICTIM), &copies, |_| false));
    assert_eq!(repair.unwrap().repaired, [VICTIM]);
    assert_eq!(read_versions(&config), [Ok(None), Ok(Some(1))]);
}

#[test]
fn a_blocked_change_ends_a_running_programs_trust_in_its_bucket() {
    let (_directory, config) = create_and_tamper("DELETE FROM lists");
    let running = Store::open(&config).unwrap();
    let position = running.changes_since(0).unwrap().upto;
    assert!(running.load_current(NEIGHBOUR).is_ok());
    open_raw_connection(&config).execute_batch(DAMAGE_VICTIM).unwrap();
    Store::open(&config).unwrap().write(|change| change.invalidate_cached_record(NEIGHBOUR)).unwrap();
    running.changes_since(position).unwrap();
    assert_eq!(running.load_current(NEIGHBOUR), Err(Error::DeviceError));
}
