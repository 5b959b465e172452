//! Tests of conflict resolution when a user's keys and passwords change on partitioned hosts, case by case. Nothing may
//! be lost after the partition heals. (`convergence_tests` tests such changes in arbitrary order.)

use super::test_cluster::{TestCluster, access_for_login, build_aes_key, text};
use cryptoki_sys::CKA_LABEL;
use std::sync::Arc;
use strongroom_base::error::Error;
use strongroom_model::config::ResetPolicy;
use strongroom_model::token::Role;
use strongroom_store::{ReadRecords, RecordKind};
use strongroom_token::audit::{Event, PendingAuditEntry};
use strongroom_token::{Login, Token};

const QUORUM_RESET_POLICY: ResetPolicy = ResetPolicy::Quorum { threshold: 2 };
const ALL_RESET_POLICIES: [ResetPolicy; 3] = [ResetPolicy::Keeps, QUORUM_RESET_POLICY, ResetPolicy::Destroys];

fn log_in_user(token: &Token, name: &str, password: &str) -> Arc<Login> {
    token.log_in(Role::User, Some(name), password.as_bytes()).unwrap()
}

fn assert_login_rejected(token: &Token, name: &str, password: &str) {
    let login = token.log_in(Role::User, Some(name), password.as_bytes());
    assert_eq!(login.err(), Some(Error::PinIncorrect), "{password}");
}

fn create_key(token: &Token, login: &Arc<Login>, label: &str) {
    let made = build_aes_key("apart", label, true);
    token
        .insert_all(access_for_login(login), vec![made], &|| PendingAuditEntry::of(Event::Generate))
        .unwrap();
}

/// Replaces a user's temporary password with one that they choose. Returns the login with the new keys.
fn replace_temporary_password(token: &Token, name: &str, temporary: &str, password: &str) -> Arc<Login> {
    let login = log_in_user(token, name, temporary);
    token
        .set_pin(access_for_login(&login), temporary.as_bytes(), password.as_bytes())
        .unwrap()
        .expect("new keys")
}

/// Asserts that there is exactly one object for each label, and that it can be decrypted.
fn assert_decryptable(token: &Token, login: &Arc<Login>, labels: &[&str]) {
    for label in labels {
        let found = token.find(access_for_login(login), &text(CKA_LABEL, label)).unwrap();
        assert_eq!(found.len(), 1, "{label} of {}", login.name);
        assert_eq!(
            token
                .object(access_for_login(login), found[0])
                .unwrap()
                .object()
                .material_for_test(cryptoki_sys::CKA_VALUE),
            [7; 32],
            "{label}"
        );
    }
}

/// Counts the objects whose data keys can still be unwrapped with the user keys of `former`, a login from before a
/// password change.
fn count_decryptable_keys(token: &Token, former: &Login) -> usize {
    let store = token.store().unwrap();
    let headers = store.list(RecordKind::Object).unwrap();
    let wrapped = |id| store.load_key(id, former.user).unwrap();
    headers
        .iter()
        .filter(|header| wrapped(header.id).is_some_and(|key| former.can_unwrap_data_key(header.id, &key)))
        .count()
}

#[test]
fn objects_encrypted_for_previous_user_keys_stay_accessible() {
    for policy in ALL_RESET_POLICIES {
        let hosts = TestCluster::new(policy);
        let [host_a, host_b, host_c] = &hosts.tokens[..] else { panic!() };
        let temporary = log_in_user(host_a, "alice", "pw-0");
        create_key(host_a, &temporary, "old");
        hosts.replicate_all();
        replace_temporary_password(host_a, "alice", "pw-0", "hers");
        // The password change has not reached host B yet. On host B, alice still uses the earlier password, and bob
        // shares a key with her.
        let alice = log_in_user(host_b, "alice", "pw-0");
        create_key(host_b, &alice, "new");
        let old = host_b.find(access_for_login(&alice), &text(CKA_LABEL, "old")).unwrap()[0];
        for _ in 0..3 {
            host_b.modify(access_for_login(&alice), old, text(CKA_LABEL, "changed")).unwrap();
        }
        let bob = log_in_user(host_b, "bob", "pw-0");
        create_key(host_b, &bob, "his");
        let his = host_b.find(access_for_login(&bob), &text(CKA_LABEL, "his")).unwrap()[0];
        host_b.share(access_for_login(&bob), his, &["alice"]).unwrap();
        hosts.replicate_all();
        assert_eq!(
            count_decryptable_keys(host_c, &temporary),
            3,
            "{policy:?}: they were sealed for the given keys"
        );
        for token in &hosts.tokens {
            assert_login_rejected(token, "alice", "pw-0");
            assert_decryptable(token, &log_in_user(token, "alice", "hers"), &["new", "changed", "his"]);
        }
        hosts.replicate_all();
        for token in &hosts.tokens {
            assert_eq!(
                count_decryptable_keys(token, &temporary),
                0,
                "{policy:?}: who gave the password opens nothing of it any more"
            );
            assert_decryptable(token, &log_in_user(token, "alice", "hers"), &["new", "changed", "his"]);
            assert!(token.verify(&mut |_, _| {}).unwrap().faults.is_empty());
        }
    }
}

#[test]
fn user_chosen_password_wins_over_concurrent_reset() {
    for policy in [ResetPolicy::Keeps, ResetPolicy::Destroys] {
        let hosts = TestCluster::new(policy);
        let [host_a, host_b, host_c] = &hosts.tokens[..] else { panic!() };
        create_key(host_a, &log_in_user(host_a, "alice", "pw-0"), "old");
        hosts.replicate_all();
        let alice = replace_temporary_password(host_a, "alice", "pw-0", "hers");
        create_key(host_a, &alice, "here");
        let officer = hosts.log_in_officer(1);
        // Alice's own password change on host A also replaced her keys. It must win the conflict, no matter how often
        // an officer resets her password on host B.
        for _ in 0..3 {
            host_b.reset_password(access_for_login(&officer), "alice", b"reset", false).unwrap();
        }
        create_key(host_b, &log_in_user(host_b, "alice", "reset"), "there");
        hosts.replicate_all();
        for token in &hosts.tokens {
            assert_login_rejected(token, "alice", "reset");
            // Recover the objects that were created under the reset password, by entering that password. Only the first
            // host has anything to recover, so the result is ignored.
            let _ = token.link_keys_by_former_password(
                access_for_login(&log_in_user(token, "alice", "hers")),
                b"reset",
            );
            hosts.replicate_all();
            let alice = log_in_user(token, "alice", "hers");
            assert_decryptable(token, &alice, &["here", "there"]);
            // The object from before the password reset survives only under `ResetPolicy::Keeps` (key escrow).
            let old = token.find(access_for_login(&alice), &text(CKA_LABEL, "old")).unwrap();
            assert_eq!(old.len(), usize::from(policy == ResetPolicy::Keeps), "{policy:?}");
        }
        // A reset made after the partition has healed does replace the password that the user chose.
        host_c.reset_password(access_for_login(&hosts.log_in_officer(2)), "alice", b"again", false).unwrap();
        hosts.replicate_all();
        assert_login_rejected(host_a, "alice", "hers");
        let left = if policy == ResetPolicy::Keeps { &["old", "here", "there"][..] } else { &[] };
        assert_decryptable(host_a, &log_in_user(host_a, "alice", "again"), left);
    }
}

/// Alice sets a different password on each of two partitioned hosts. Returns the winning password, then the losing one.
fn set_conflicting_passwords(hosts: &TestCluster, passwords: [&'static str; 2]) -> [&'static str; 2] {
    for (token, password) in hosts.tokens.iter().zip(passwords) {
        let alice = replace_temporary_password(token, "alice", "pw-0", password);
        create_key(token, &alice, password);
    }
    hosts.replicate_all();
    let good =
        |password: &&str| hosts.tokens[2].log_in(Role::User, Some("alice"), password.as_bytes()).is_ok();
    let winner = passwords.iter().position(good).expect("one of them is good");
    [passwords[winner], passwords[1 - winner]]
}

#[test]
fn conflicting_password_changes_lose_no_key() {
    for policy in ALL_RESET_POLICIES {
        let hosts = TestCluster::new(policy);
        let [winner, other] = set_conflicting_passwords(&hosts, ["first", "second"]);
        // Each password protects a different set of user keys. Only alice can link the two sets, because that needs
        // both passwords.
        let host_c = &hosts.tokens[2];
        assert_login_rejected(host_c, "alice", other);
        host_c
            .link_keys_by_former_password(
                access_for_login(&log_in_user(host_c, "alice", winner)),
                other.as_bytes(),
            )
            .unwrap();
        hosts.replicate_all();
        for token in &hosts.tokens {
            assert_login_rejected(token, "alice", other);
            assert_decryptable(token, &log_in_user(token, "alice", winner), &["first", "second"]);
        }
    }
}

#[test]
fn same_password_set_on_two_hosts_decrypts_objects_from_both() {
    let hosts = TestCluster::new(ResetPolicy::Destroys);
    set_conflicting_passwords(&hosts, ["the same", "the same"]);
    for token in &hosts.tokens {
        let alice = log_in_user(token, "alice", "the same");
        let found = token.find(access_for_login(&alice), &text(CKA_LABEL, "the same")).unwrap();
        assert_eq!(found.len(), 2);
        for handle in found {
            assert_eq!(
                token
                    .object(access_for_login(&alice), handle)
                    .unwrap()
                    .object()
                    .material_for_test(cryptoki_sys::CKA_VALUE),
                [7; 32]
            );
        }
    }
}

#[test]
fn password_reset_gives_no_access_to_keys_orphaned_by_conflict() {
    let hosts = TestCluster::new(ResetPolicy::Destroys);
    let [winner, other] = set_conflicting_passwords(&hosts, ["first", "second"]);
    let officer = hosts.log_in_officer(0);
    hosts.tokens[0].reset_password(access_for_login(&officer), "alice", b"given", false).unwrap();
    hosts.replicate_all();
    for token in &hosts.tokens {
        for password in [other, winner] {
            assert_login_rejected(token, "alice", password);
        }
        let temporary = log_in_user(token, "alice", "given");
        assert!(temporary.has_no_earlier_keys());
    }
}

/// Rotates the reset key (the escrow key with which officers reset passwords), by creating and deleting an officer.
fn rotate_reset_key(hosts: &TestCluster, host: usize) {
    let (token, officer) = (&hosts.tokens[host], hosts.log_in_officer(host));
    token.create_user(access_for_login(&officer), "late", Role::Officer, b"pw-0").unwrap();
    token.delete_user(access_for_login(&officer), "late", false).unwrap();
}

#[test]
fn password_reset_works_after_writes_concurrent_with_reset_key_rotation() {
    for both in [false, true] {
        let hosts = TestCluster::new(ResetPolicy::Keeps);
        let [host_a, host_b, _] = &hosts.tokens[..] else { panic!() };
        create_key(host_a, &log_in_user(host_a, "alice", "pw-0"), "hers");
        hosts.replicate_all();
        rotate_reset_key(&hosts, 0);
        if both {
            rotate_reset_key(&hosts, 1);
        }
        // Each login updates a record, so these logins give host B the newer versions of the user and token records.
        for _ in 0..3 {
            assert_login_rejected(host_b, "alice", "wrong");
            log_in_user(host_b, "alice", "pw-0");
            assert!(host_b.log_in(Role::Officer, None, b"wrong").is_err());
            hosts.log_in_officer(1);
        }
        let bob = replace_temporary_password(host_b, "bob", "pw-0", "his-own");
        create_key(host_b, &bob, "his");
        hosts.replicate_all();
        // Bob's new keys are escrowed under the reset key from before the rotation. Officers must still be able to use
        // that key to reset his password.
        for (host, token) in hosts.tokens.iter().enumerate() {
            for (name, label) in [("alice", "hers"), ("bob", "his")] {
                let password = format!("reset-{host}");
                token
                    .reset_password(
                        access_for_login(&hosts.log_in_officer(host)),
                        name,
                        password.as_bytes(),
                        false,
                    )
                    .unwrap();
                assert_decryptable(token, &log_in_user(token, name, &password), &[label]);
            }
            hosts.replicate_all();
        }
    }
}

#[test]
fn data_keys_rewrapped_during_partition_stay_decryptable() {
    let hosts = TestCluster::new(ResetPolicy::Destroys);
    let [host_a, host_b, _] = &hosts.tokens[..] else { panic!() };
    host_a.create_user(access_for_login(&hosts.log_in_officer(0)), "carol", Role::User, b"pw-0").unwrap();
    let carol = log_in_user(host_a, "carol", "pw-0");
    create_key(host_a, &carol, "hers");
    let hers = host_a.find(access_for_login(&carol), &text(CKA_LABEL, "hers")).unwrap()[0];
    host_a.share(access_for_login(&carol), hers, &["alice", "bob"]).unwrap();
    hosts.replicate_all();
    let temporary = [log_in_user(host_a, "alice", "pw-0"), log_in_user(host_a, "bob", "pw-0")];
    // Each password change re-wraps the data key of carol's shared object, without incrementing the object's version.
    // Conflict resolution then keeps only one host's copy of that record.
    replace_temporary_password(host_a, "alice", "pw-0", "their-own");
    replace_temporary_password(host_b, "bob", "pw-0", "their-own");
    for _ in 0..2 {
        hosts.replicate_all();
        for token in &hosts.tokens {
            for name in ["alice", "bob"] {
                assert_decryptable(token, &log_in_user(token, name, "their-own"), &["hers"]);
            }
        }
    }
    hosts.replicate_all();
    for token in &hosts.tokens {
        assert!(temporary.iter().all(|temporary| count_decryptable_keys(token, temporary) == 0));
    }
}

#[test]
fn users_with_conflicting_names_are_distinguished_by_id() {
    let hosts = TestCluster::new(ResetPolicy::Keeps);
    for (host, token) in hosts.tokens[..2].iter().enumerate() {
        let password = format!("pw-{host}");
        token
            .create_user(
                access_for_login(&hosts.log_in_officer(host)),
                "dave",
                Role::User,
                password.as_bytes(),
            )
            .unwrap();
        create_key(token, &log_in_user(token, "dave", &password), &password);
    }
    hosts.replicate_all();
    let host_c = &hosts.tokens[2];
    let officer = hosts.log_in_officer(2);
    let namesakes: Vec<_> = host_c.users().unwrap().into_iter().filter(|user| user.name == "dave").collect();
    assert_eq!(namesakes.len(), 2);
    let hidden = namesakes.iter().map(|user| user.id).max().unwrap();
    assert_eq!(
        host_c.rename_user(access_for_login(&officer), &hidden.to_string(), "dave"),
        Err(Error::ArgumentsBad)
    );
    host_c.rename_user(access_for_login(&officer), &hidden.to_string(), "david").unwrap();
    hosts.replicate_all();
    for token in &hosts.tokens {
        let mut made = Vec::new();
        for name in ["dave", "david"] {
            let password = ["pw-0", "pw-1"]
                .into_iter()
                .find(|password| token.log_in(Role::User, Some(name), password.as_bytes()).is_ok());
            let password = password.expect("his password is what it was");
            assert_decryptable(token, &log_in_user(token, name, password), &[password]);
            made.push(password);
        }
        made.sort_unstable();
        assert_eq!(made, ["pw-0", "pw-1"]);
    }
    // An officer can also resolve the name conflict by deleting one of the two users by id.
    host_c.delete_user(access_for_login(&officer), &hidden.to_string(), true).unwrap();
    assert!(host_c.user("david").unwrap().is_none() && host_c.user("dave").unwrap().is_some());
}
