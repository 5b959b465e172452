//! Tests of merging a backup into a running cluster: which records are restored and which are skipped.

mod clones;

use super::*;
use crate::PendingJoin;
use strongroom_store::merge::{MergeOutcome, resolve_conflict};
use strongroom_store::{ReadRecords, RecordKind, RecordRow};

fn create_cluster(token: &Token) {
    token.create_cluster(read_write_access(&log_in_officer(token)), "one").unwrap();
}

/// Adds a second member that is in sync with the first.
fn add_member(token: &Token, directory: &tempfile::TempDir) -> Token {
    let pending_join = PendingJoin::new("two").unwrap();
    let approval =
        token.approve_join(read_write_access(&log_in_officer(token)), &pending_join.request).unwrap();
    let config = SlotConfig::for_test(directory.path());
    pending_join.decrypt_approval(&approval.sealed).unwrap().create_token(&config).unwrap();
    let second = Token::new(config);
    replicate_outbox(token, &second);
    second
}

/// Copies one token's unreplicated changes to another token, applying the cluster's conflict resolution.
fn replicate_outbox(from: &Token, to: &Token) {
    let (source, target) = (from.store().unwrap(), to.store().unwrap());
    let rows = source.list_unreplicated_records(10_000, |_| true).unwrap();
    let (source, target) = [(&source, &source), (&target, &target)]
        .map(|(store, same)| (&**store, same.member_id().unwrap().unwrap()))
        .into();
    to.write_replicated_changes(target.0, target.1, |change| {
        rows.iter().try_for_each(|row| {
            match resolve_conflict(change.full_record(row.record.header.id)?.as_ref(), row) {
                MergeOutcome::TakeRemote => change.apply_remote(row),
                _ => Ok(()),
            }
        })
    })
    .unwrap();
    from.write_replicated_changes(source.0, source.1, |change| {
        rows.iter().try_for_each(|row| change.mark_replicated(row))
    })
    .unwrap();
}

fn restore_options_for(cluster: ClusterRestoreMode) -> RestoreOptions {
    RestoreOptions { cluster, ..RestoreOptions::default() }
}

impl BackupFixture {
    fn restore_with_options(
        &self,
        token: &Token,
        file: &Path,
        scope: RestoreScope<'_>,
        options_for: RestoreOptions,
    ) -> Result<RestoreOutcome> {
        let officer = token.path().exists().then(|| log_in_officer(token));
        let access = officer.as_ref().map_or(ANONYMOUS_ACCESS, read_write_access);
        token.restore_backup(access, file, &self.secrets, scope, options_for, &mut ignore_progress())
    }
}

fn load_record_row(token: &Token, id: Id) -> RecordRow {
    token.store().unwrap().full_record(id).unwrap().unwrap()
}

fn read_key_value(token: &Token, login: &Arc<Login>, label: &str) -> Vec<u8> {
    let found = token.find(read_write_access(login), &label_template(label)).unwrap()[0];
    token
        .object(read_write_access(login), found)
        .unwrap()
        .object()
        .material_for_test(cryptoki_sys::CKA_VALUE)
        .to_vec()
}

#[test]
fn merging_stale_backup_restores_no_destroyed_key_or_old_password() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let alice = log_in_user(&token, "alice");
    insert_object(&token, read_write_access(&alice), make_aes_key("early", true)).unwrap();
    let early = find_object_id(&token, &alice, "early");
    let before = fixture.back_up(&token);
    let destroy = |label: &str| {
        let found = token.find(read_write_access(&alice), &label_template(label)).unwrap()[0];
        token.destroy(read_write_access(&alice), found).unwrap();
    };
    // This key is destroyed before the cluster is founded, so it leaves no tombstone.
    destroy("early");
    create_cluster(&token);
    for label in ["doomed", "kept"] {
        insert_object(&token, read_write_access(&alice), make_aes_key(label, true)).unwrap();
    }
    let doomed = find_object_id(&token, &alice, "doomed");
    let file = fixture.back_up(&token);
    destroy("doomed");
    let admin = log_in_officer(&token);
    token.reset_password(read_write_access(&admin), "alice", b"changed-later", false).unwrap();
    token.delete_user(read_write_access(&admin), "bob", true).unwrap();
    let rows = |token: &Token| {
        let all = token.store().unwrap().all_ids().unwrap().into_iter().map(|id| load_record_row(token, id));
        let not_hers = all.filter(|row| row.record.header.id != admin.user);
        not_hers.map(|row| row.encode()).collect::<std::collections::BTreeSet<_>>()
    };
    let state = rows(&token);

    // Restoring into a cluster fails unless the options choose between merging and starting a new cluster, and the
    // caller is an officer.
    for scope in [RestoreScope::Whole, RestoreScope::User("bob"), RestoreScope::Key(doomed)] {
        let unspecified = fixture.restore_with_options(
            &token,
            &file,
            scope,
            RestoreOptions { force: true, ..RestoreOptions::default() },
        );
        assert_eq!(unspecified.err(), Some(Error::ActionProhibited), "{scope:?}");
        for login in [Some(&alice), None] {
            let access = Access { login, ..ANONYMOUS_ACCESS };
            let merge = restore_options_for(ClusterRestoreMode::Merge);
            let denied =
                token.restore_backup(access, &file, &fixture.secrets, scope, merge, &mut ignore_progress());
            assert_eq!(denied.err(), Some(Error::UserNotLoggedIn), "{scope:?}");
        }
    }
    let restored = fixture
        .restore_with_options(
            &token,
            &file,
            RestoreScope::Whole,
            restore_options_for(ClusterRestoreMode::Merge),
        )
        .unwrap();
    assert_eq!((restored.users, restored.objects, restored.skipped), (0, 0, 0));
    assert_eq!((restored.merged.destroyed, restored.merged.unknown), (2, 0), "doomed and bob");
    assert!(restored.merged.newer >= 1 && restored.merged.same >= 3, "{restored:?}");
    let restored = fixture
        .restore_with_options(
            &token,
            &before,
            RestoreScope::Whole,
            restore_options_for(ClusterRestoreMode::Merge),
        )
        .unwrap();
    assert_eq!((restored.objects, restored.merged.unknown), (0, 1), "early: {restored:?}");
    assert!(rows(&token) == state, "nothing was put in");
    let old = token.log_in(Role::User, Some("alice"), b"pw-alice");
    assert_eq!(old.err(), Some(Error::PinIncorrect));
    let alice = token.log_in(Role::User, Some("alice"), b"changed-later").unwrap();
    assert_eq!(["early", "doomed", "kept"].map(|label| count_by_label(&token, &alice, label)), [0, 0, 1]);

    // By default, merging a backup skips destroyed objects and records that no cluster member wrote. The officer can
    // ask for both explicitly.
    let all = RestoreOptions { include_unknown: true, ..restore_options_for(ClusterRestoreMode::Merge) };
    assert_eq!(fixture.restore_with_options(&token, &before, RestoreScope::Whole, all).unwrap().objects, 1);
    assert_eq!(read_key_value(&token, &alice, "early"), TEST_KEY_VALUE);
    assert_eq!(load_record_row(&token, early).record.header.restore_count(), 0);
    let gone = load_record_row(&token, doomed);
    fixture
        .restore_with_options(
            &token,
            &file,
            RestoreScope::Key(doomed),
            restore_options_for(ClusterRestoreMode::Merge),
        )
        .unwrap();
    assert_eq!(read_key_value(&token, &alice, "doomed"), TEST_KEY_VALUE);
    assert_eq!(resolve_conflict(Some(&gone), &load_record_row(&token, doomed)), MergeOutcome::TakeRemote);
    // Restoring a key that already exists fails, unless `force` is set to overwrite it.
    let present = fixture.restore_with_options(
        &token,
        &file,
        RestoreScope::Key(doomed),
        restore_options_for(ClusterRestoreMode::Merge),
    );
    assert_eq!(present.err(), Some(Error::ActionProhibited));
    let forced = RestoreOptions { force: true, ..restore_options_for(ClusterRestoreMode::Merge) };
    let present = load_record_row(&token, doomed);
    fixture.restore_with_options(&token, &file, RestoreScope::Key(doomed), forced).unwrap();
    assert_eq!(resolve_conflict(Some(&present), &load_record_row(&token, doomed)), MergeOutcome::TakeRemote);
    assert_intact(&token);
    // The restored object can be modified and destroyed like any other.
    let handle = token.find(read_write_access(&alice), &label_template("doomed")).unwrap()[0];
    token.modify(read_write_access(&alice), handle, label_template("renamed")).unwrap();
    assert_eq!(
        (count_by_label(&token, &alice, "doomed"), read_key_value(&token, &alice, "renamed").len()),
        (0, 32)
    );
    let restored_row = load_record_row(&token, doomed);
    token.destroy(read_write_access(&alice), handle).unwrap();
    assert_eq!(
        resolve_conflict(Some(&restored_row), &load_record_row(&token, doomed)),
        MergeOutcome::TakeRemote
    );
    assert_intact(&token);
}

#[test]
fn merge_recovers_unreplicated_records_of_lost_host() {
    let (fixture, directory) = (BackupFixture::new(), tempfile::tempdir().unwrap());
    let token = fixture.token_fixture.open_token();
    create_cluster(&token);
    let lost = add_member(&token, &directory);
    let alice = log_in_user(&lost, "alice");
    let made = insert_object(&lost, read_write_access(&alice), make_aes_key("only there", true)).unwrap();
    lost.share(read_write_access(&alice), made, &["bob"]).unwrap();
    lost.create_user(read_write_access(&log_in_officer(&lost)), "carol", Role::User, b"pw-carol").unwrap();
    let carol = log_in_user(&lost, "carol");
    insert_object(&lost, read_write_access(&carol), make_aes_key("carol's", true)).unwrap();
    let file = fixture.back_up(&lost);
    drop(lost);
    let restored = fixture
        .restore_with_options(
            &token,
            &file,
            RestoreScope::Whole,
            restore_options_for(ClusterRestoreMode::Merge),
        )
        .unwrap();
    assert_eq!((restored.users, restored.objects, restored.skipped), (1, 2, 0), "{restored:?}");
    let (alice, bob, carol) =
        (log_in_user(&token, "alice"), log_in_user(&token, "bob"), log_in_user(&token, "carol"));
    assert_eq!(read_key_value(&token, &alice, "only there"), TEST_KEY_VALUE);
    assert_eq!(read_key_value(&token, &bob, "only there"), TEST_KEY_VALUE);
    assert_eq!(read_key_value(&token, &carol, "carol's"), TEST_KEY_VALUE);
    assert_intact(&token);
    // The restored records are queued for replication. A second merge changes nothing.
    let ids: Vec<Id> = token
        .store()
        .unwrap()
        .list_unreplicated_records(1000, |_| true)
        .unwrap()
        .iter()
        .map(|row| row.record.header.id)
        .collect();
    assert!(ids.contains(&find_object_id(&token, &alice, "only there")));
    let again = fixture
        .restore_with_options(
            &token,
            &file,
            RestoreScope::Whole,
            restore_options_for(ClusterRestoreMode::Merge),
        )
        .unwrap();
    assert_eq!((again.users, again.objects), (0, 0));
    let admin = log_in_officer(&token);
    let mut details = Vec::new();
    token
        .read_audit_log(read_write_access(&admin), 1, |entry, _| {
            if entry.event == "restore" {
                details.push((entry.details["what"].clone(), entry.objects.len()));
            }
            true
        })
        .unwrap();
    // The first merge's audit entry lists three restored records: two objects and the user carol. The second merge
    // restores nothing.
    assert_eq!(details, [("merge".to_owned(), 3), ("merge".to_owned(), 0)]);
}

#[test]
fn merge_does_not_lift_restrictions() {
    use cryptoki_sys::*;
    use strongroom_model::object::Value;
    let (fixture, directory) = (BackupFixture::new(), tempfile::tempdir().unwrap());
    let token = fixture.token_fixture.open_token();
    create_cluster(&token);
    let (alice, admin) = (log_in_user(&token, "alice"), log_in_officer(&token));
    let handle = insert_object(&token, read_write_access(&alice), make_wrapping_key("wrapping")).unwrap();
    let id = find_object_id(&token, &alice, "wrapping");
    token.share(read_write_access(&alice), handle, &["bob"]).unwrap();
    token.set_key_trust(read_write_access(&admin), id, true).unwrap();
    let lost = add_member(&token, &directory);
    let hers = log_in_user(&lost, "alice");
    let there = lost.find(read_write_access(&hers), &label_template("wrapping")).unwrap()[0];
    for value in [b"a", b"b", b"c", b"d", b"e"] {
        lost.modify(read_write_access(&hers), there, vec![(CKA_ID, Value::Bytes(value.to_vec()))]).unwrap();
    }
    let file = fixture.back_up(&lost);
    token.set_key_trust(read_write_access(&admin), id, false).unwrap();
    token.unshare(read_write_access(&alice), handle, &["bob"]).unwrap();
    fixture
        .restore_with_options(
            &token,
            &file,
            RestoreScope::Whole,
            restore_options_for(ClusterRestoreMode::Merge),
        )
        .unwrap();
    let found = token.find(read_write_access(&alice), &label_template("wrapping")).unwrap()[0];
    let key = token.object(read_write_access(&alice), found).unwrap();
    assert_eq!((key.object().bytes(CKA_ID), key.object().flag(CKA_TRUSTED)), (&b"e"[..], false));
    let holders = token.store().unwrap().grantees(id).unwrap();
    assert_eq!(
        (holders, count_by_label(&token, &log_in_user(&token, "bob"), "wrapping")),
        (vec![alice.user], 0)
    );
}

#[test]
fn restored_user_replicates_to_every_host() {
    let (fixture, directory) = (BackupFixture::new(), tempfile::tempdir().unwrap());
    let token = fixture.token_fixture.open_token();
    create_cluster(&token);
    let (alice, bob) = (log_in_user(&token, "alice"), log_in_user(&token, "bob"));
    let hers = insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    token.share(read_write_access(&alice), hers, &["bob"]).unwrap();
    insert_object(&token, read_write_access(&bob), make_aes_key("his", true)).unwrap();
    let file = fixture.back_up(&token);
    let admin = log_in_officer(&token);
    token.delete_user(read_write_access(&admin), "bob", true).unwrap();
    let member = add_member(&token, &directory);
    let mode = restore_options_for(ClusterRestoreMode::Merge);
    let restored = fixture.restore_with_options(&token, &file, RestoreScope::User("bob"), mode).unwrap();
    assert_eq!((restored.users, restored.objects, restored.skipped), (1, 2, 0));
    replicate_outbox(&token, &member);
    assert_eq!(
        token.store().unwrap().digest_summary().unwrap(),
        member.store().unwrap().digest_summary().unwrap()
    );
    for host in [&token, &member] {
        let bob = log_in_user(host, "bob");
        assert_eq!(read_key_value(host, &bob, "his"), TEST_KEY_VALUE);
        assert_eq!(read_key_value(host, &bob, "hers"), TEST_KEY_VALUE, "what alice shares with him");
        assert_intact(host);
    }
    // An officer can reset the restored user's password, and that later change replicates instead of losing to the
    // restored record.
    member.reset_password(read_write_access(&log_in_officer(&member)), "bob", b"pw-later", false).unwrap();
    let bob = member.log_in(Role::User, Some("bob"), b"pw-later").unwrap();
    assert_eq!(read_key_value(&member, &bob, "his"), TEST_KEY_VALUE);
    replicate_outbox(&member, &token);
    token.log_in(Role::User, Some("bob"), b"pw-later").unwrap();
    assert!(token.log_in(Role::User, Some("bob"), b"pw-bob").is_err());
}

/// Rotates the cluster keys: starts a new key generation (epoch), re-encrypts all records under it, and deletes the old
/// secrets.
fn rotate_epoch(token: &Token) {
    let (store, secret) = (token.store().unwrap(), Secret::random(32).unwrap());
    let next = store.ring().current_epoch() + 1;
    store
        .write(|change| {
            change.add_epochs([(next, secret)])?;
            change.reencrypt_batch(Default::default(), 10_000)?;
            change.drop_old_epochs()
        })
        .unwrap();
    store.refresh().unwrap();
    assert_eq!(store.ring().epochs.len(), 1);
}

#[test]
fn restored_records_survive_later_cluster_key_rotation() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    create_cluster(&token);
    let alice = log_in_user(&token, "alice");
    for (label, private) in [("hers", true), ("open", false)] {
        insert_object(&token, read_write_access(&alice), make_aes_key(label, private)).unwrap();
    }
    let ids = ["hers", "open"].map(|label| find_object_id(&token, &alice, label));
    let file = fixture.back_up(&token);
    rotate_epoch(&token);
    let merge = fixture
        .restore_with_options(
            &token,
            &file,
            RestoreScope::Whole,
            restore_options_for(ClusterRestoreMode::Merge),
        )
        .unwrap();
    assert_eq!((merge.users, merge.objects, merge.merged.updated), (0, 0, 0), "{merge:?}");
    assert!(merge.merged.same >= 5, "sealed anew it is the same: {merge:?}");
    token.delete_user(read_write_access(&log_in_officer(&token)), "bob", true).unwrap();
    for (label, id) in ["hers", "open"].iter().zip(ids) {
        let found = token.find(read_write_access(&alice), &label_template(label)).unwrap()[0];
        token.destroy(read_write_access(&alice), found).unwrap();
        fixture
            .restore_with_options(
                &token,
                &file,
                RestoreScope::Key(id),
                restore_options_for(ClusterRestoreMode::Merge),
            )
            .unwrap();
    }
    fixture
        .restore_with_options(
            &token,
            &file,
            RestoreScope::User("bob"),
            restore_options_for(ClusterRestoreMode::Merge),
        )
        .unwrap();
    rotate_epoch(&token);
    let all = |token: &Token| {
        let alice = log_in_user(token, "alice");
        assert_eq!(
            [read_key_value(token, &alice, "hers"), read_key_value(token, &alice, "open")],
            [TEST_KEY_VALUE, TEST_KEY_VALUE]
        );
        log_in_user(token, "bob");
        assert_intact(token);
    };
    all(&token);
    // A clone (a separate cluster copied from this token) rotates its cluster keys independently. Objects created later
    // in the original can still be copied to it.
    let (_directory, config) = create_empty_host();
    let clone = Token::new(config);
    clone.create_as_clone_of(&token, "far").unwrap();
    rotate_epoch(&clone);
    rotate_epoch(&token);
    all(&clone);
    let alice = log_in_user(&token, "alice");
    let made = insert_object(&token, read_write_access(&alice), make_aes_key("later", false)).unwrap();
    let there = log_in_user(&clone, "alice");
    token.replicate(read_write_access(&alice), &[made], &clone, read_write_access(&there)).unwrap();
    assert_eq!(read_key_value(&clone, &there, "later"), TEST_KEY_VALUE);
    let again = token.replicate(read_write_access(&alice), &[made], &clone, read_write_access(&there));
    assert_eq!(again.unwrap().outcomes, [crate::ImportOutcome::Unchanged]);
    let (admin, clone_admin) = (log_in_officer(&token), log_in_officer(&clone));
    token.create_user(read_write_access(&admin), "carol", Role::User, b"pw-carol").unwrap();
    token
        .replicate_user(read_write_access(&admin), "carol", &clone, read_write_access(&clone_admin))
        .unwrap();
    log_in_user(&clone, "carol");
    assert_intact(&clone);
}

#[test]
fn merge_restores_keys_from_before_password_change() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let alice = log_in_user(&token, "alice");
    let early = insert_object(&token, read_write_access(&alice), make_aes_key("early", true)).unwrap();
    let file = fixture.back_up(&token);
    let alice =
        token.set_pin(read_write_access(&alice), b"pw-alice", b"pw-alice").unwrap().expect("new keys");
    token.destroy(read_write_access(&alice), early).unwrap();
    create_cluster(&token);
    let all = RestoreOptions { include_unknown: true, ..restore_options_for(ClusterRestoreMode::Merge) };
    let restored = fixture.restore_with_options(&token, &file, RestoreScope::Whole, all).unwrap();
    assert_eq!((restored.objects, restored.skipped), (1, 0), "{restored:?}");
    assert_eq!(read_key_value(&token, &log_in_user(&token, "alice"), "early"), TEST_KEY_VALUE);
    assert_intact(&token);
}

#[test]
fn merge_takes_a_lost_hosts_lock_despite_newer_passwords() {
    let (fixture, directory) = (BackupFixture::new(), tempfile::tempdir().unwrap());
    let token = fixture.token_fixture.open_token();
    create_cluster(&token);
    let lost = add_member(&token, &directory);
    lost.lock_user(read_write_access(&log_in_officer(&lost)), "bob").unwrap();
    let file = fixture.back_up(&lost);
    for _ in 0..2 {
        let bob = log_in_user(&token, "bob");
        token.change_password(read_write_access(&bob), b"pw-bob", b"pw-bob", true).unwrap();
    }
    let merge = || {
        let options = restore_options_for(ClusterRestoreMode::Merge);
        fixture.restore_with_options(&token, &file, RestoreScope::Whole, options).unwrap();
        token.log_in(Role::User, Some("bob"), b"pw-bob").map(drop)
    };
    assert_eq!(merge(), Err(Error::PinLocked));
    token.unlock_user(read_write_access(&log_in_officer(&token)), "bob").unwrap();
    assert_eq!(merge(), Ok(()), "the lock applies only once");
}
