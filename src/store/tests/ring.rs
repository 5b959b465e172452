//! Tests of cluster key rotation: starting a new epoch (generation of keys), re-encrypting records, and deleting the
//! old epoch's secret.

use super::*;
use crate::encryption::{self, StoreKeys};
use crate::export::{RecordRow, TokenIdentity};

fn add_epoch(store: &Store, number: u32) -> Secret {
    let secret = Secret::random(32).unwrap();
    store.write(|change| change.add_epochs([(number, secret.clone())])).unwrap();
    secret
}

/// Re-encrypts all records under the current cluster key, two at a time. Returns the number of batches.
fn reencrypt_all(store: &Store) -> usize {
    let (mut mark, mut steps) = (ReencryptCursor::default(), 0);
    while let Some(next) = store.write(|change| change.reencrypt_batch(mark, 2)).unwrap() {
        (mark, steps) = (next, steps + 1);
    }
    steps
}

fn load_row(store: &Store, id: u8) -> RecordRow {
    store.write(|change| change.full_record(Id([id; 16]))).unwrap().unwrap()
}

fn put_private_object(store: &Store, id: u8, key: &Secret) {
    store
        .write(|change| {
            change.put(build_object_header(id, 1, Id([8; 16])), BodyKey::Data(key), b"private", &[])
        })
        .unwrap();
}

#[test]
fn epoch_rotation_reencrypts_records_and_retires_old_secret() {
    let (_directory, config, store) = create_test_store();
    let (other, key) = (Store::open(&config).unwrap(), Secret::random(32).unwrap());
    for id in 1..=5 {
        put_text_record(&store, id, 1, "text").unwrap();
    }
    put_private_object(&store, 6, &key);
    let (old, before) = (store.ring().clone(), load_row(&store, 1));
    assert_eq!((old.current_epoch(), store.records_needing_reencryption()), (1, Ok(0)));
    assert_ne!(old.root, old.epochs[&1]);
    add_epoch(&store, 2);
    assert_eq!(store.records_needing_reencryption(), Ok(5));
    // A second `Store` on the same file writes with the new key generation (epoch) at once, and can still read records
    // of the old one.
    put_text_record(&other, 7, 1, "new").unwrap();
    assert_eq!(load_row(&store, 7).record.header.epoch, 2);
    assert_eq!(read_text(&other, 1).unwrap().as_deref(), Some("text"));
    assert_eq!(store.write(|change| change.drop_old_epochs()), Ok(vec![]), "not while records need it");
    // Simulate a process that is killed after re-encrypting one batch. The next process restarts the scan and finishes
    // the rest.
    store.write(|change| change.reencrypt_batch(ReencryptCursor::default(), 2)).unwrap();
    let again = Store::open(&config).unwrap();
    assert_eq!(
        (again.records_needing_reencryption(), reencrypt_all(&again), again.records_needing_reencryption()),
        (Ok(3), 2, Ok(0))
    );
    assert_eq!(again.write(|change| change.drop_old_epochs()), Ok(vec![1]));
    again.refresh().unwrap();
    for store in [&store, &other, &again, &Store::open(&config).unwrap()] {
        store.refresh().unwrap();
        assert_eq!(store.ring().epochs.keys().collect::<Vec<_>>(), [&2]);
        assert_eq!(read_text(store, 1).unwrap().as_deref(), Some("text"));
        let record = store.load(RecordKind::Object, Id([6; 16])).unwrap().unwrap();
        assert_eq!(&store.decrypt_body(&record, BodyKey::Data(&key)).unwrap()[..], b"private");
        assert_eq!(store.verify().unwrap().faults, Vec::<String>::new());
    }
    let after = load_row(&store, 1);
    assert_eq!(after.record.header, RecordHeader { epoch: 2, ..before.record.header });
    assert_eq!((&after.keys, &after.terms), (&before.keys, &before.terms));
    // A host with only the old secrets can neither decrypt the record nor forge one.
    let old_keys = StoreKeys::new(store.token_id(), Secret::random(32).unwrap(), old);
    assert!(encryption::decrypt_record(&old_keys, &after.record, BodyKey::Seal).is_err());
    let claimed = Record { header: RecordHeader { epoch: 1, ..after.record.header }, ..after.record.clone() };
    assert!(encryption::decrypt_record(&old_keys, &claimed, BodyKey::Seal).is_err());
    let header = RecordHeader { version: 9, ..before.record.header };
    let body = encryption::encrypt_record(&old_keys, &header, BodyKey::Seal, b"made up").unwrap();
    assert!(store.decrypt_body(&Record { header, body }, BodyKey::Seal).is_err());
}

#[test]
fn reencryption_is_deterministic_across_hosts() {
    let (_directory, _config, one) = create_test_store();
    put_text_record(&one, 1, 1, "text").unwrap();
    put_text_record(&one, 2, 1, "more").unwrap();
    let directory = tempfile::tempdir().unwrap();
    let config = SlotConfig::for_test(directory.path());
    let rows = [load_row(&one, 1), load_row(&one, 2)];
    let two = Store::create_replica(&config, one.token_id(), one.ring().clone(), |change| {
        rows.iter().try_for_each(|row| change.apply_remote(row))
    })
    .unwrap();
    let secret = add_epoch(&one, 2);
    two.write(|change| change.add_epochs([(2, secret.clone())])).unwrap();
    assert_eq!((reencrypt_all(&one), reencrypt_all(&two)), (1, 1));
    assert_eq!(one.digest_summary().unwrap(), two.digest_summary().unwrap());
    assert_ne!(load_row(&one, 1).record.body, rows[0].record.body);
    // The two replicas hold identical records, but each token file still has its own file key.
    assert!(one.keys.file != two.keys.file);
}

#[test]
fn tampered_or_missing_key_ring_is_rejected() {
    let (_directory, config, _store) = create_test_store();
    let row: Vec<u8> = open_raw_connection(&config)
        .query_row("SELECT value FROM meta WHERE name = 'ring'", [], |row| row.get(0))
        .unwrap();
    let altered = |row: &[u8]| {
        open_raw_connection(&config).execute("UPDATE meta SET value = ? WHERE name = 'ring'", [row]).unwrap()
    };
    for at in [0, 20, row.len() - 1] {
        let mut other = row.clone();
        other[at] ^= 1;
        altered(&other);
        assert_eq!(Store::open(&config).err(), Some(Error::DeviceError));
    }
    altered(&row);
    assert!(Store::open(&config).is_ok());
    open_raw_connection(&config).execute("DELETE FROM meta WHERE name = 'ring'", []).unwrap();
    assert_eq!(Store::open(&config).err(), Some(Error::DeviceError));
}

#[test]
fn key_ring_encoding_round_trips() {
    let mut ring = KeyRing::random().unwrap();
    ring.epochs.insert(7, Secret::random(32).unwrap());
    let bytes = ring.encode();
    assert!(KeyRing::decode(&bytes) == Some(ring.clone()));
    for short in [31, 32, bytes.len() - 1] {
        assert!(KeyRing::decode(&bytes[..short]).is_none(), "{short} bytes");
    }
    let identity = TokenIdentity { token: Id([1; 16]), ring, state: Vec::new() };
    assert_eq!(ExportVerifier::new(&identity).err(), Some(Error::DeviceError), "its state is none");
}
