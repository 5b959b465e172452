//! A writer of the file changes a record, and makes the stored elements and sums add up again.

use super::*;
use crate::digest::DigestSum;

const VICTIM: Id = Id([1; 16]);
/// It shares the victim's bucket.
const NEIGHBOUR: Id = Id([1, 1, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2]);

fn put(change: &mut WriteTransaction<'_>, kind: RecordKind, id: Id, version: u64) -> Result<()> {
    let header = RecordHeader { kind, id, ..build_object_header(0, version, Id::NONE) };
    change.put(header, BodyKey::Seal, b"content", &[])
}

fn victim_version(records: &impl ReadRecords, kind: RecordKind) -> Result<Option<u64>> {
    let record =
        if kind == RecordKind::Object { records.load_current(VICTIM) } else { records.load(kind, VICTIM) };
    Ok(record?.map(|record| record.header.version))
}

/// Tampers with version 2 of the victim, or with its deletion. The table `old` has version 1.
fn assert_detected(name: &str, deleted: bool, tamper: impl Fn(&Connection)) {
    for kind in RecordKind::ALL {
        let (_directory, config, running) = create_test_store();
        let file = open_raw_connection(&config);
        running.write(|change| put(change, kind, VICTIM, 1)).unwrap();
        file.execute_batch("CREATE TABLE old AS SELECT * FROM records").unwrap();
        running
            .write(|change| if deleted { change.remove(kind, VICTIM) } else { put(change, kind, VICTIM, 2) })
            .unwrap();
        let current = Ok((!deleted).then_some(2));
        assert_eq!(victim_version(&running, kind), current);
        assert_eq!(running.write(|change| victim_version(change, kind)), current);
        tamper(&file);
        for store in [running, Store::open(&config).unwrap()] {
            let results = [
                victim_version(&store, kind),
                store.write(|change| victim_version(change, kind)),
                store.write(|change| {
                    put(change, RecordKind::Object, NEIGHBOUR, 1)?;
                    victim_version(change, kind)
                }),
            ];
            assert_eq!(results, [const { Err(Error::DeviceError) }; 3], "{kind:?}: {name}");
            assert_ne!(store.verify().map(|report| report.faults), Ok(Vec::new()), "{kind:?}: {name}");
        }
    }
}

/// Threat model, "Tampering with the token file": nothing else
#[test]
fn record_cannot_be_hidden() {
    for statements in [
        "UPDATE records SET id = x'07070707070707070707070707070707'",
        "UPDATE records SET id = x'01010707070707070707070707070707'",
        "UPDATE records SET kind = kind % 6 + 1",
        "UPDATE records SET kind = 9",
        "DELETE FROM records; DELETE FROM digest",
        "DELETE FROM records; UPDATE digest SET bucket = bucket + 4096",
    ] {
        assert_detected(statements, false, |file| file.execute_batch(statements).unwrap());
    }
}

#[test]
fn older_version_cannot_be_put_back() {
    const PUT_BACK: &str = "DELETE FROM records; INSERT INTO records SELECT * FROM old";
    for deleted in [false, true] {
        assert_detected("with its sum", deleted, |file| {
            file.execute_batch(&format!("{PUT_BACK}; UPDATE digest SET sum = (SELECT element FROM old)"))
                .unwrap();
        });
        assert_detected("with a row that makes up the difference", deleted, |file| {
            let read = |query| file.query_row(query, [], |row| row.get::<_, DigestSum>(0)).unwrap();
            let difference = read("SELECT sum FROM digest").minus(read("SELECT element FROM old"));
            file.execute_batch(PUT_BACK).unwrap();
            let insert = "INSERT INTO records SELECT 3, x'01010707070707070707070707070707', \
                          version, epoch, author, owner, flags, bucket, ?, body FROM old";
            file.execute(insert, [difference.to_bytes()]).unwrap();
        });
    }
}

#[test]
fn uncommitted_and_failed_changes_to_a_neighbour_are_no_tampering() {
    let kind = RecordKind::User;
    let (_directory, config, first) = create_test_store();
    first.write(|change| put(change, kind, VICTIM, 1)).unwrap();
    let stores = [first, Store::open(&config).unwrap()];
    for (version, store) in (1..=3).zip(stores.iter().cycle()) {
        for outcome in [Err(Error::FunctionCanceled), Ok(())] {
            let result = store.write(|change| {
                match version {
                    3 => change.remove(kind, NEIGHBOUR)?,
                    _ => put(change, kind, NEIGHBOUR, version)?,
                }
                assert_eq!(victim_version(change, kind), Ok(Some(1)));
                change.write_state()?;
                assert_eq!(victim_version(change, kind), Ok(Some(1)));
                outcome.clone()
            });
            assert_eq!(result, outcome);
            assert_eq!(
                stores.each_ref().map(|store| victim_version(store, kind)),
                [const { Ok(Some(1)) }; 2]
            );
        }
    }
    assert!(stores[0].verify().unwrap().faults.is_empty());
}

#[test]
fn damaged_object_leaves_the_objects_in_its_bucket_readable() {
    let (_directory, config, store) = create_test_store();
    for id in [VICTIM, NEIGHBOUR] {
        store.write(|change| put(change, RecordKind::Object, id, 1)).unwrap();
    }
    open_raw_connection(&config).execute("UPDATE records SET body = x'00' WHERE id = ?", [VICTIM.0]).unwrap();
    assert_eq!(store.load(RecordKind::Object, VICTIM), Err(Error::DeviceError));
    assert!(store.load(RecordKind::Object, NEIGHBOUR).unwrap().is_some());
}

#[test]
fn added_index_cannot_turn_a_write_into_a_deletion() {
    let (_directory, config, store) = create_test_store();
    open_raw_connection(&config).execute_batch("CREATE UNIQUE INDEX added ON records (element)").unwrap();
    let written = store.write(|change| {
        [VICTIM, NEIGHBOUR].into_iter().try_for_each(|id| put(change, RecordKind::Object, id, 1))
    });
    assert_eq!(written, Err(Error::DeviceError));
}
