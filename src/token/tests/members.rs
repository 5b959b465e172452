//! Tests of cluster membership: joining, the queue of unreplicated changes (outbox), and writes that wait for a
//! majority. The tests simulate the other members.

use super::*;
use crate::{JoinRequest, PendingJoin};
use strongroom_model::config::{Address, ClusterConfig};
use strongroom_store::sync_lock::{ReplicationStatus, SyncLock};
use strongroom_store::{RecordKind, RecordRow, WriteTransaction};

fn quorum_config(fixture: &TokenFixture) -> SlotConfig {
    let cluster = ClusterConfig::for_test();
    SlotConfig { cluster: Some(cluster), ..fixture.config.clone() }
}

pub(crate) fn found_test_cluster(fixture: &TokenFixture) -> Token {
    let token = fixture.open_token();
    let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    token.create_cluster(read_write_access(&officer), "one").unwrap();
    assert_eq!(token.create_cluster(read_write_access(&officer), "one"), Err(Error::ActionProhibited));
    token
}

/// Returns all records that are queued for replication, and marks them as replicated.
pub(crate) fn drain_outbox(token: &Token) -> Vec<RecordRow> {
    let store = token.store().unwrap();
    let sent = store.list_unreplicated_records(1000, |_| true).unwrap();
    let as_member = (&*store, store.member_id().unwrap().unwrap());
    token
        .write_replicated_changes(as_member.0, as_member.1, |change| {
            sent.iter().try_for_each(|whole| change.mark_replicated(whole))
        })
        .unwrap();
    sent
}

#[test]
fn deleted_officer_cannot_found_cluster_or_approve_join() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let leave = |name: &str| {
        token.create_user(read_write_access(&officer), name, Role::Officer, b"pw-gone").unwrap();
        let gone = token.log_in(Role::Officer, Some(name), b"pw-gone").unwrap();
        fixture.open_token().delete_user(read_write_access(&officer), name, false).unwrap();
        gone
    };
    let gone = leave("before");
    assert_eq!(token.create_cluster(read_write_access(&gone), "one"), Err(Error::UserNotLoggedIn));
    let gone = leave("after");
    token.create_cluster(read_write_access(&officer), "one").unwrap();
    let request = PendingJoin::new("two").unwrap().request;
    assert_eq!(token.approve_join(read_write_access(&gone), &request).err(), Some(Error::UserNotLoggedIn));
    assert_eq!(token.members().unwrap().len(), 1);
}

#[test]
fn invitation_admits_one_host_under_one_name() {
    use crate::cluster::invitations::InvitationRefusal::{Used, WrongName};
    let fixture = TokenFixture::new();
    let token = found_test_cluster(&fixture);
    let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let (inviter, lifetime) = (Address::tls("one:9466").unwrap(), std::time::Duration::from_secs(600));
    let line = token.invite_member(read_write_access(&officer), inviter, "two", lifetime).unwrap();
    let redeem = |request: &JoinRequest| token.redeem_invitation(&line.id(), request).unwrap();
    let [invited, other] = ["two", "three"].map(|name| PendingJoin::new(name).unwrap());
    assert_eq!(redeem(&other.request), Err(WrongName));

    // No secret can be encrypted for this key. The failure must neither add a member nor spend the invitation.
    let mut unusable = invited.request.encode();
    unusable[33..65].fill(0);
    let unusable = JoinRequest::decode(&unusable).unwrap();
    assert_eq!(token.redeem_invitation(&line.id(), &unusable), Err(Error::PublicKeyInvalid));
    assert_eq!(token.members().unwrap().len(), 1);

    for _ in 0..2 {
        assert!(invited.decrypt_approval(&redeem(&invited.request).unwrap()).unwrap().is_member());
    }
    // The member's public signing key must not get the secrets encrypted for another key.
    let mut mixed = invited.request.encode();
    mixed[33..65].copy_from_slice(&other.request.member.encryption_key);
    assert_eq!(redeem(&JoinRequest::decode(&mixed).unwrap()), Err(Used));
    assert_eq!(token.members().unwrap().len(), 2);
}

#[test]
fn host_joins_with_officer_approval_and_confirmation_code() {
    let (fixture, other) = (TokenFixture::new(), TokenFixture::new());
    let (token, foreign) = (found_test_cluster(&fixture), found_test_cluster(&other));
    let pending_join = PendingJoin::new("two").unwrap();
    let request = JoinRequest::decode(&pending_join.request.encode()).unwrap();
    assert_eq!(request, pending_join.request);
    let alice = token.log_in(Role::User, None, b"alice:pw-alice").unwrap();
    assert!(token.approve_join(read_write_access(&alice), &request).is_err());
    assert!(token.approve_join(ANONYMOUS_ACCESS, &request).is_err());
    let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let welcome = token.approve_join(read_write_access(&officer), &request).unwrap();
    let secrets = token.store().unwrap().ring().encode();
    assert!(!welcome.sealed.windows(8).any(|part| secrets.windows(8).any(|secret| part == secret)));
    // The encrypted join approval cannot be decrypted by another host, or after tampering.
    assert!(PendingJoin::new("two").unwrap().decrypt_approval(&welcome.sealed).is_err());
    let mut altered = welcome.sealed.clone();
    altered[40] ^= 1;
    assert!(pending_join.decrypt_approval(&altered).is_err());
    // A join approval from an unrelated token does decrypt, but yields a different confirmation code.
    let his = foreign.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let his = foreign.approve_join(read_write_access(&his), &request).unwrap();
    assert_ne!(
        pending_join.decrypt_approval(&his.sealed).unwrap().confirmation_code(),
        welcome.confirmation_code
    );
    let joined = pending_join.decrypt_approval(&welcome.sealed).unwrap();
    assert_eq!(joined.confirmation_code(), welcome.confirmation_code);
    let directory = tempfile::tempdir().unwrap();
    let config = SlotConfig::for_test(directory.path());
    joined.create_token(&config).unwrap();
    assert_eq!(
        pending_join.decrypt_approval(&welcome.sealed).unwrap().create_token(&config),
        Err(Error::ActionProhibited)
    );
    let two = Token::new(config);
    let names: Vec<String> = two.members().unwrap().into_iter().map(|member| member.name).collect();
    assert!(names.len() == 2 && names.contains(&"two".to_owned()), "{names:?}");
    assert_eq!(two.member_id().unwrap(), Some(request.member.id));
    assert_eq!(two.host_identity().unwrap().map(|host| host.id), Some(request.member.id));
    assert_eq!(two.store().unwrap().count_unreplicated().unwrap(), 0);
    // The second member receives the first member's records byte for byte, and can decrypt them.
    let store = two.store().unwrap();
    let pass_on = || {
        let sent = drain_outbox(&token);
        let adopt =
            |change: &mut WriteTransaction<'_>| sent.iter().try_for_each(|whole| change.apply_remote(whole));
        two.write_replicated_changes(&store, request.member.id, adopt).unwrap();
    };
    pass_on();
    token.rename(read_write_access(&officer), "renamed").unwrap();
    assert_eq!(token.rename(read_write_access(&alice), "hers"), Err(Error::UserNotLoggedIn));
    pass_on();
    assert_eq!(two.info().unwrap().label, "renamed");
    assert_eq!(store.digest_summary().unwrap(), token.store().unwrap().digest_summary().unwrap());
    two.log_in(Role::User, None, b"alice:pw-alice").unwrap();
    assert_eq!(two.verify(&mut |_, _| {}).unwrap().faults, Vec::<String>::new());
}

#[test]
fn outbox_tracks_unreplicated_records() {
    let fixture = TokenFixture::new();
    let token = found_test_cluster(&fixture);
    let store = token.store().unwrap();
    assert_eq!(
        store.count_unreplicated().unwrap(),
        store.digest_summary().unwrap().1,
        "all that was there before"
    );
    drain_outbox(&token);
    let alice = token.log_in(Role::User, None, b"alice:pw-alice").unwrap();
    let handle = insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    let sent = drain_outbox(&token);
    let made = sent.iter().find(|whole| whole.record.header.kind == RecordKind::Object).unwrap();
    assert_eq!(Some(made.record.header.author), store.member_id().unwrap());
    // A record that changed while it was being sent must be sent again.
    token.modify(read_write_access(&alice), handle, label_template("new")).unwrap();
    let old = store.list_unreplicated_records(10, |_| true).unwrap();
    token.modify(read_write_access(&alice), handle, label_template("newer")).unwrap();
    let as_member = (&*store, store.member_id().unwrap().unwrap());
    token
        .write_replicated_changes(as_member.0, as_member.1, |change| change.mark_replicated(&old[0]))
        .unwrap();
    assert_eq!(store.count_unreplicated().unwrap(), 1);
    // Destroying an object replicates a tombstone that has no wrapped keys or search terms.
    token.destroy(read_write_access(&alice), handle).unwrap();
    let gone = drain_outbox(&token).pop().unwrap();
    assert_eq!((gone.record.header.kind, gone.record.header.id), (RecordKind::Gone, made.record.header.id));
    assert!(gone.keys.is_empty() && gone.terms.is_empty());
    assert!(store.grantees(made.record.header.id).unwrap().is_empty());
    assert_eq!(token.verify(&mut |_, _| {}).unwrap().faults, Vec::<String>::new());
    // A reinitialised token is in no cluster, and rejects records meant for the old token.
    let reinitialised = fixture.open_token();
    reinitialised.initialize(OFFICER_PIN, "anew").unwrap();
    assert_eq!(
        (reinitialised.member_id().unwrap(), reinitialised.store().unwrap().count_unreplicated().unwrap()),
        (None, 0)
    );
    let late = token.write_replicated_changes(as_member.0, as_member.1, |change| change.apply_remote(made));
    assert_eq!(late, Err(Error::TokenNotRecognized));
}

#[test]
fn unreplicated_count_up_to_a_mark_excludes_later_writes() {
    let fixture = TokenFixture::new();
    let token = found_test_cluster(&fixture);
    let store = token.store().unwrap();
    drain_outbox(&token);
    let empty = store.outbox_mark().unwrap();
    let alice = token.log_in(Role::User, None, b"alice:pw-alice").unwrap();
    drain_outbox(&token);
    insert_object(&token, read_write_access(&alice), make_aes_key("first", true)).unwrap();
    let mark = store.outbox_mark().unwrap();
    assert_eq!(
        (store.count_unreplicated_up_to(empty).unwrap(), store.count_unreplicated_up_to(mark).unwrap()),
        (0, 1)
    );
    let first = store.list_unreplicated_records(10, |_| true).unwrap();
    insert_object(&token, read_write_access(&alice), make_aes_key("second", true)).unwrap();
    let as_member = (&*store, store.member_id().unwrap().unwrap());
    token
        .write_replicated_changes(as_member.0, as_member.1, |change| change.mark_replicated(&first[0]))
        .unwrap();
    assert_eq!((store.count_unreplicated_up_to(mark).unwrap(), store.count_unreplicated().unwrap()), (0, 1));
}

#[test]
fn quorum_write_reports_its_outcome() {
    let fixture = TokenFixture::new();
    found_test_cluster(&fixture);
    let token = Token::new(quorum_config(&fixture));
    let alice = token.log_in(Role::User, None, b"alice:pw-alice").unwrap();
    let count = || token.find(read_write_access(&alice), &Vec::new()).unwrap().len();
    let before = count();
    let make = |label: &str| insert_object(&token, read_write_access(&alice), make_aes_key(label, true));
    // A write that needs a majority fails and changes nothing if no replication process is running, or if that process
    // cannot reach etcd.
    assert_eq!(make("alone").err(), Some(Error::TokenWriteProtected));
    let sync_lock = SyncLock::try_acquire(token.path()).unwrap().unwrap();
    let partitioned =
        ReplicationStatus { last_error: "etcd cannot be reached".into(), ..ReplicationStatus::default() };
    sync_lock.publish_status(&partitioned).unwrap();
    assert_eq!(make("cut off").err(), Some(Error::TokenWriteProtected));
    assert_eq!(count(), before);
    // If the majority becomes unreachable after the write has begun, the change is stored locally and reported as
    // pending.
    sync_lock.publish_status(&ReplicationStatus { connected: true, ..ReplicationStatus::default() }).unwrap();
    assert_eq!(make("pending").err(), Some(Error::Pending));
    assert_eq!(count(), before + 1);
    // Simulates the replication process. It marks the queued change as replicated, or, if `overrules` is set, as having
    // lost a conflict.
    let agent = |overrules: bool| {
        let other = fixture.open_token();
        std::thread::spawn(move || {
            let store = other.store().unwrap();
            let as_member = (&*store, store.member_id().unwrap().unwrap());
            let end = std::time::Instant::now() + std::time::Duration::from_secs(30);
            while std::time::Instant::now() < end {
                let waiting = store.list_unreplicated_records(100, |_| true).unwrap();
                if waiting.iter().any(|whole| whole.record.header.kind == RecordKind::Object) {
                    let settled = |change: &mut strongroom_store::WriteTransaction<'_>| {
                        waiting.iter().try_for_each(|whole| match overrules {
                            true => change
                                .record_lost_conflict(whole.record.header.id, whole.record.header.version),
                            false => change.mark_replicated(whole),
                        })
                    };
                    return other.write_replicated_changes(as_member.0, as_member.1, settled).unwrap();
                }
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
            panic!("nothing to send");
        })
    };
    drain_outbox(&token);
    let with_long_timeout = |fixture: &TokenFixture| {
        let mut config = quorum_config(fixture);
        config.cluster.as_mut().unwrap().quorum_timeout_ms = 30_000;
        Token::new(config)
    };
    let token = with_long_timeout(&fixture);
    let alice = token.log_in(Role::User, None, b"alice:pw-alice").unwrap();
    drain_outbox(&token);
    let sends = agent(false);
    insert_object(&token, read_write_access(&alice), make_aes_key("sent", true)).unwrap();
    sends.join().unwrap();
    let overrules = agent(true);
    assert_eq!(
        insert_object(&token, read_write_access(&alice), make_aes_key("lost", true)).err(),
        Some(Error::FunctionFailed)
    );
    overrules.join().unwrap();
}

#[test]
fn restricting_a_key_or_locking_a_user_raises_conflict_precedence() {
    let fixture = TokenFixture::new();
    let token = found_test_cluster(&fixture);
    let alice = token.log_in(Role::User, None, b"alice:pw-alice").unwrap();
    let mut hers = make_aes_key("hers", true);
    hers.set(CKA_SENSITIVE, Value::Bool(false));
    let handle = insert_object(&token, read_write_access(&alice), hers).unwrap();
    let flags = |kind| {
        let found = drain_outbox(&token).into_iter().filter(|whole| whole.record.header.kind == kind);
        found.map(|whole| whole.record.header.flags).max().unwrap()
    };
    let loose = flags(RecordKind::Object);
    token.modify(read_write_access(&alice), handle, vec![(CKA_SENSITIVE, Value::Bool(true))]).unwrap();
    let sensitive = flags(RecordKind::Object);
    assert!(sensitive > loose && sensitive & 1 == 1, "{loose} {sensitive}");
    for guess in 0..fixture.config.max_failures {
        let _ = token.log_in(Role::User, None, format!("bob:wrong-{guess}").as_bytes());
    }
    let locked = flags(RecordKind::User);
    assert_eq!(locked % 2, 1);
    let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    drain_outbox(&token);
    token.unlock_user(read_write_access(&officer), "bob").unwrap();
    assert_eq!(flags(RecordKind::User), locked + 1);
}

#[test]
fn withdrawals_overtake_changes_and_those_overtake_a_resynchronisation() {
    let fixture = TokenFixture::new();
    let token = found_test_cluster(&fixture);
    let store = token.store().unwrap();
    let alice = token.log_in(Role::User, None, b"alice:pw-alice").unwrap();
    let insert = |label| insert_object(&token, read_write_access(&alice), make_aes_key(label, true)).unwrap();
    let doomed = insert("doomed");
    drain_outbox(&token);
    let all = store.all_ids().unwrap();
    let priority = strongroom_store::OutboxPriority::Bulk;
    store.write(|change| all.iter().try_for_each(|id| change.add_to_outbox(*id, priority))).unwrap();
    let mark = store.outbox_mark().unwrap();
    let (_, creation) = crate::write_tokens::collect_write_tokens(|| insert("new"));
    let ((), deletion) = crate::write_tokens::collect_write_tokens(|| {
        token.destroy(read_write_access(&alice), doomed).unwrap()
    });

    let next = store.list_unreplicated_records(3, |_| true).unwrap();
    assert_eq!(next[0].record.header.kind, RecordKind::Gone);
    assert_eq!(next[1].record.header.id, alice.user, "the new key needs its owner, whom etcd may lack");
    assert!(!all.contains(&next[2].record.header.id));
    assert_eq!(store.count_unreplicated_up_to(mark).unwrap(), all.len() as u64);
    assert!(deletion.ends_with(&creation), "a client that waits for the deletion must also get its new key");
}

#[test]
fn no_object_is_sent_before_the_user_keys_that_it_needs() {
    let fixture = TokenFixture::new();
    let token = found_test_cluster(&fixture);
    let store = token.store().unwrap();
    let alice = token.log_in(Role::User, None, b"alice:pw-alice").unwrap();
    drain_outbox(&token);
    insert_object(&token, read_write_access(&alice), make_aes_key("queued earlier", true)).unwrap();
    token.change_password(read_write_access(&alice), b"pw-alice", b"a new password", true).unwrap();
    let queue = store.list_unreplicated_records(100, |_| true).unwrap();
    let user = queue.iter().position(|row| row.record.header.id == alice.user).unwrap();
    let object = queue.iter().position(|row| !row.keys.is_empty()).unwrap();
    assert!(user < object);
    assert_eq!(queue.len() as u64, store.count_unreplicated().unwrap());
    assert_eq!(store.list_unreplicated_records(user + 1, |_| true).unwrap(), queue[..=user]);
}
