//! Tests of removing a host from a cluster and rotating the cluster keys, which starts a new epoch. The tests simulate
//! the network by passing records between the members.

use super::members::{drain_outbox, found_test_cluster};
use super::*;
use crate::PendingJoin;
use crate::cluster::epochs::{EpochImportResult, import_epoch_secrets};
use strongroom_store::{BodyKey, RecordKind, RecordRow, ReencryptCursor, WriteTransaction};

/// Joins a new host to the cluster, and copies all records to it.
pub(super) fn join_new_host(first: &Token, name: &str) -> (tempfile::TempDir, Token) {
    let officer = first.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let pending_join = PendingJoin::new(name).unwrap();
    let welcome = first.approve_join(read_write_access(&officer), &pending_join.request).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let config = SlotConfig::for_test(directory.path());
    pending_join.decrypt_approval(&welcome.sealed).unwrap().create_token(&config).unwrap();
    let token = Token::new(config);
    deliver_records(&token, &load_all_records(first));
    (directory, token)
}

fn load_all_records(token: &Token) -> Vec<RecordRow> {
    let store = token.store().unwrap();
    let ids = store.all_ids().unwrap();
    store.write(|change| ids.iter().map(|id| Ok(change.full_record(*id)?.unwrap())).collect()).unwrap()
}

fn write_as_cluster_member<T>(token: &Token, f: impl FnOnce(&mut WriteTransaction<'_>) -> Result<T>) -> T {
    let store = token.store().unwrap();
    let member = store.member_id().unwrap().unwrap();
    let result = token.write_replicated_changes(&store, member, f).unwrap();
    store.refresh().unwrap();
    result
}

pub(super) fn deliver_records(token: &Token, rows: &[RecordRow]) {
    write_as_cluster_member(token, |change| rows.iter().try_for_each(|row| change.apply_remote(row)));
}

fn reencrypt_and_drop_old_epochs(token: &Token) -> Vec<u32> {
    let mut mark = ReencryptCursor::default();
    while let Some(next) = write_as_cluster_member(token, |change| change.reencrypt_batch(mark, 3)) {
        mark = next;
    }
    write_as_cluster_member(token, |change| change.drop_old_epochs())
}

#[test]
fn removed_member_cannot_decrypt_after_cluster_key_rotation() {
    let fixture = TokenFixture::new();
    let one = found_test_cluster(&fixture);
    let ((_two_folder, two), (_out_folder, out)) = (join_new_host(&one, "two"), join_new_host(&one, "out"));
    let officer = one.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let alice = one.log_in(Role::User, None, b"alice:pw-alice").unwrap();
    drain_outbox(&one);
    let (own, other) = (one.member_id().unwrap().unwrap(), out.member_id().unwrap().unwrap());
    assert_eq!(one.remove_member(read_write_access(&alice), other), Err(Error::UserNotLoggedIn));
    assert_eq!(one.remove_member(ANONYMOUS_ACCESS, other), Err(Error::UserNotLoggedIn));
    assert_eq!(one.remove_member(read_write_access(&officer), own), Err(Error::ActionProhibited));
    assert_eq!(one.remove_member(read_write_access(&officer), Id([1; 16])), Err(Error::ArgumentsBad));
    one.remove_member(read_write_access(&officer), other).unwrap();
    one.remove_member(read_write_access(&officer), other).unwrap();
    assert_eq!(one.members().unwrap().len(), 2);
    let new = one.propose_epoch(read_write_access(&officer)).unwrap();
    assert_eq!(new.number, 2);
    one.store_epoch(read_write_access(&officer), &one.store().unwrap(), &new).unwrap();
    let sent = drain_outbox(&one);
    assert!(
        sent.iter().any(|row| row.record.header.kind == RecordKind::Gone && row.record.header.id == other)
    );
    // The remaining member obtains the new cluster secret. The removed member does not, and detects that it was
    // removed.
    for token in [&two, &out] {
        deliver_records(token, &sent);
        deliver_records(token, std::slice::from_ref(&new.row));
    }
    assert_eq!(
        write_as_cluster_member(&two, import_epoch_secrets),
        EpochImportResult { new: Some(2), missing: None }
    );
    assert_eq!(write_as_cluster_member(&two, import_epoch_secrets), EpochImportResult::default(), "once");
    assert_eq!(
        write_as_cluster_member(&out, import_epoch_secrets),
        EpochImportResult { new: None, missing: Some(2) }
    );
    assert_eq!((two.was_removed_from_cluster(), out.was_removed_from_cluster()), (Ok(false), Ok(true)));
    // The removed host may receive later writes, but cannot decrypt them.
    let handle = insert_object(&one, read_write_access(&alice), make_aes_key("after", true)).unwrap();
    let object_rows = drain_outbox(&one);
    let alice = one.set_pin(read_write_access(&alice), b"pw-alice", b"alice-new").unwrap().unwrap_or(alice);
    let changed = drain_outbox(&one);
    let store = out.store().unwrap();
    for row in changed.iter().filter(|row| row.record.header.kind == RecordKind::User) {
        assert_eq!(row.record.header.epoch, 2);
        assert!(store.decrypt_body(&row.record, BodyKey::Seal).is_err());
    }
    let decrypt_with_old_epoch = |purpose| {
        store.decrypt_from_member(
            purpose,
            Some(1),
            b"key",
            &one.store().unwrap().encrypt_for_members(purpose, Some(2), b"key", b"x").unwrap(),
        )
    };
    assert!(decrypt_with_old_epoch("strongroom cluster").is_none());
    deliver_records(&two, &object_rows);
    deliver_records(&two, &changed);
    // Each member re-encrypts its records under the new cluster key independently, and then deletes the old key.
    assert_eq!(
        (reencrypt_and_drop_old_epochs(&one), reencrypt_and_drop_old_epochs(&two)),
        (vec![1], vec![1])
    );
    assert_eq!(one.epoch_and_stale_record_count(), Ok((2, 0)));
    assert_eq!(
        one.store().unwrap().digest_summary().unwrap(),
        two.store().unwrap().digest_summary().unwrap()
    );
    let there = two.log_in(Role::User, None, b"alice:alice-new").unwrap();
    assert_eq!(two.find(read_write_access(&there), &label_template("after")).unwrap().len(), 1);
    for token in [&one, &two] {
        assert_eq!(token.verify(&mut |_, _| {}).unwrap().faults, Vec::<String>::new());
    }
    one.destroy(read_write_access(&alice), handle).unwrap();
    // A host that joins after the rotation receives only the current cluster key (epoch 2).
    let (_folder, three) = join_new_host(&one, "three");
    assert_eq!(three.store().unwrap().ring().epochs.keys().collect::<Vec<_>>(), [&2]);
    assert_eq!(write_as_cluster_member(&three, import_epoch_secrets), EpochImportResult::default());
    // The removed host still serves the data that it had before its removal.
    out.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    assert!(!out.users().unwrap().is_empty());
}
