//! Replication tests on a cluster of three hosts and three etcd members, through the module and the `strongroom`
//! command. Each host is a slot of one configuration, with its own token file, agent and etcd connections. The tests
//! share one cluster (`support/shared.rs`), so each must use unique names and leave all hosts connected.

mod links;
mod observability;

use crate::support::shared::hosts;
use crate::support::{A, B, C};
use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::cloudhsm::CLOUDHSM_AES_GCM;
use pkcs11_tests::keys::{Attribute, bytes, number, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::wait::{WAIT_TIMEOUT, poll_until_some};
use pkcs11_tests::{RW, call};
use std::collections::HashSet;
use std::ptr::null_mut;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The vendor-defined `C_OpenSession` flag that makes writes return without waiting for etcd (local durability). From
/// `include/strongroom.h`.
const CKF_STRONGROOM_LOCAL: CK_FLAGS = 0x4000_0000;

#[test]
fn keys_generated_on_one_host_work_on_another() {
    let hosts = &*hosts();
    let user = hosts.user(A);
    let begun = Instant::now();
    hosts.generate_pair(user, "made-on-a");
    let made = begun.elapsed();
    let there = hosts.user(B);
    let key = poll_until_some("the key is on B", || hosts.find(there, "made-on-a").first().copied());
    println!("made in {made:?}, found on another host {:?} after the call began", begun.elapsed());
    assert_eq!(hosts.sign(there, key), CKR_OK);
    // Share the key with another user on host A. That user can then use it on host B.
    hosts.strongroom(A, &["user", "create", "bob", "--role", "CU"], "bob-9876");
    hosts.strongroom(A, &["key", "share", "made-on-a", "--with", "bob"], "");
    let bob = poll_until_some("bob can log in on B", || hosts.log_in(B, b"bob:bob-9876").ok());
    let key = poll_until_some("bob finds what is shared", || hosts.find(bob, "made-on-a").first().copied());
    assert_eq!(hosts.sign(bob, key), CKR_OK);
    hosts.strongroom(A, &["key", "unshare", "made-on-a", "--with", "bob"], "");
    poll_until_some("it is his no more", || hosts.find(bob, "made-on-a").is_empty().then_some(()));
    hosts.log_out(bob);
    // An attribute that is changed on B is seen on A.
    let user = hosts.user(B);
    let label = [bytes(CKA_LABEL, b"named-on-b")];
    let key = hosts.find(user, "made-on-a")[0];
    assert_eq!(hosts.set_attributes(user, key, &label), CKR_OK);
    let user = hosts.user(A);
    poll_until_some("the new name is on A", || hosts.find(user, "named-on-b").first().copied());
    assert!(hosts.find(user, "made-on-a").is_empty());
}

#[test]
fn objects_of_every_class_are_the_same_on_all_hosts() {
    let hosts = &*hosts();
    let certificate = [
        number(CKA_CERTIFICATE_TYPE, CKC_X_509),
        bytes(CKA_SUBJECT, b"\x30\x00"),
        bytes(CKA_VALUE, b"\x30\x00"),
    ];
    let trust = [bytes(CKA_ISSUER, b"\x30\x00"), bytes(CKA_SERIAL_NUMBER, b"\x02\x01\x01")];
    let secret = [number(CKA_KEY_TYPE, CKK_AES), bytes(CKA_VALUE, &[7; 32])];
    let all: [(CK_OBJECT_CLASS, &[Attribute], CK_ATTRIBUTE_TYPE); 4] = [
        (CKO_CERTIFICATE, &certificate, CKA_VALUE),
        (CKO_TRUST, &trust, CKA_ISSUER),
        (CKO_SECRET_KEY, &secret, CKA_CHECK_VALUE),
        (CKO_DATA, &[bytes(CKA_VALUE, b"text")], CKA_VALUE),
    ];
    let (here, there) = (hosts.user(A), hosts.user(B));
    for (class, own, shown) in all {
        let name = [number(CKA_CLASS, class), bytes(CKA_LABEL, b"of a class")];
        let made = hosts.create(here, &[&name[..], &[yes(CKA_TOKEN)], own].concat());
        let found =
            poll_until_some("it is on B", || hosts.module.find(there, &name).expect("find").first().copied());
        let read = |session, object| hosts.module.attribute(session, object, shown).expect("an attribute");
        assert_eq!(read(here, made), read(there, found), "{class:#x}");
    }
}

/// Checks that hosts A and B never generate the same GCM nonce when they encrypt with the same key.
#[test]
fn hosts_never_generate_the_same_nonce() {
    let hosts = &*hosts();
    let name = [number(CKA_CLASS, CKO_SECRET_KEY), bytes(CKA_LABEL, b"of both")];
    let secret = [number(CKA_KEY_TYPE, CKK_AES), bytes(CKA_VALUE, &[7; 32]), yes(CKA_TOKEN)];
    let (module, here, there) = (&hosts.module, hosts.user(A), hosts.user(B));
    let one = hosts.create(here, &[&name[..], &secret].concat());
    let other = poll_until_some("it is on B", || module.find(there, &name).expect("find").first().copied());
    const NONCES_PER_HOST: usize = 2_000;
    let mut nonces = HashSet::new();
    for (session, key) in [(here, one), (there, other)].into_iter().cycle().take(2 * NONCES_PER_HOST) {
        let (mut data, mut out, mut length, mut with) = ([1; 8], [0; 64], 64, mechanism(CLOUDHSM_AES_GCM));
        assert_eq!(call!(module, C_EncryptInit, session, &mut with, key), CKR_OK);
        let (data, target) = (data.as_mut_ptr(), out.as_mut_ptr());
        assert_eq!(call!(module, C_Encrypt, session, data, 8, target, &mut length), CKR_OK);
        nonces.insert(out[..12].to_vec());
    }
    assert_eq!(nonces.len(), 2 * NONCES_PER_HOST);
}

#[test]
fn users_passwords_and_locks_are_the_same_everywhere() {
    let hosts = &*hosts();
    hosts.strongroom(A, &["user", "create", "carol", "--role", "CU"], "carol-9876");
    poll_until_some("carol can log in on B", || hosts.log_in(B, b"carol:carol-9876").ok());
    let done = hosts.strongroom(B, &["user", "change-password", "carol", "--json"], "carol-new-1");
    assert!(done.contains("carol"), "{done}");
    poll_until_some("the new password is good on A", || hosts.log_in(A, b"carol:carol-new-1").ok());
    let old = hosts.log_in(A, b"carol:carol-9876");
    assert_eq!(old.err(), Some(CKR_PIN_INCORRECT));
    for guess in 0..4 {
        assert_eq!(hosts.log_in(A, format!("carol:wrong-{guess}").as_bytes()).err(), Some(CKR_PIN_INCORRECT));
    }
    poll_until_some("the lock is on B", || {
        (hosts.log_in(B, b"carol:carol-new-1").err() == Some(CKR_PIN_LOCKED)).then_some(())
    });
    hosts.strongroom(B, &["user", "unlock", "carol"], "");
    poll_until_some("its end is on A", || hosts.log_in(A, b"carol:carol-new-1").ok());
    hosts.strongroom(C, &["user", "delete", "carol"], "");
    poll_until_some("carol is nobody on A", || {
        (hosts.log_in(A, b"carol:carol-new-1").err() == Some(CKR_PIN_INCORRECT)).then_some(())
    });
}

#[test]
fn destroyed_key_stays_destroyed_after_partition_heals() {
    let hosts = &*hosts();
    let user = hosts.user(A);
    hosts.generate_pair(user, "doomed");
    let away = hosts.user(C);
    let key = poll_until_some("it is on C", || hosts.find(away, "doomed").first().copied());
    hosts.partition(C);
    let user = hosts.user(A);
    let mine = hosts.find(user, "doomed")[0];
    assert_eq!(hosts.destroy(user, mine), CKR_OK);
    let there = hosts.user(B);
    poll_until_some("B has it no more", || hosts.find(there, "doomed").is_empty().then_some(()));
    // C is partitioned and has not seen the deletion, so it can still use and even modify the key.
    let away = hosts.user(C);
    assert_eq!(hosts.sign(away, key), CKR_OK);
    for round in 0..3 {
        assert_eq!(
            hosts.set_attributes(away, key, &[bytes(CKA_ID, &[round])]),
            CKR_OK,
            "durability is local on C"
        );
    }
    hosts.heal(C);
    poll_until_some("C has it no more", || hosts.find(away, "doomed").is_empty().then_some(()));
    hosts.assert_all_converged();
    assert_eq!(hosts.sign(away, key), CKR_KEY_HANDLE_INVALID);
    let user = hosts.user(B);
    assert!(hosts.find(user, "doomed").is_empty());
    let log = hosts.strongroom(C, &["audit", "list", "--json"], "");
    assert!(log.contains("overruled"), "C's audit log should record that its change lost the conflict");
}

#[test]
fn partitioned_host_keeps_serving() {
    let hosts = &*hosts();
    let user = hosts.user(B);
    hosts.generate_pair(user, "before");
    let key = hosts.find(user, "before")[0];
    [B, C].iter().for_each(|host| hosts.partition(*host));
    assert_eq!(hosts.sign(user, key), CKR_OK, "signing should work during a partition");
    // A partitioned host with durability `quorum` rejects the write, which has no effect. With durability `local`, the
    // write succeeds and is replicated later.
    assert_eq!(hosts.try_generate_pair(user, "refused").err(), Some(CKR_TOKEN_WRITE_PROTECTED));
    assert!(hosts.find(user, "refused").is_empty());
    // A caller can request local durability, with a session flag or a command-line option.
    let (mut local, flags) = (0, RW | CKF_STRONGROOM_LOCAL);
    let opened = call!(hosts.module, C_OpenSession, B as CK_SLOT_ID, flags, null_mut(), None, &mut local);
    assert_eq!(opened, CKR_OK);
    hosts.generate_pair(local, "made-for-now");
    assert_eq!(call!(hosts.module, C_CloseSession, local), CKR_OK);
    hosts.run_expecting_failure(B, &["user", "create", "dora"]);
    let refusal = hosts.run_expecting_failure(B, &["key", "create", "refused"]);
    assert!(refusal.contains("What to do: In a cluster, try again"), "{refusal}");
    hosts.strongroom(B, &["user", "create", "dora", "--durability", "local"], "dora-9876");
    let session_c = hosts.user(C);
    // Count host C's unsent changes first, because there may already be one: the login above may have updated the
    // user's record.
    let pending = || hosts.status(C)["pending"].as_u64().expect("a number");
    let counted = pending();
    hosts.generate_pair(session_c, "made-alone");
    assert_eq!(pending(), counted + 2, "the private and the public key should be pending");
    let user = hosts.user(A);
    hosts.generate_pair(user, "made-meanwhile");
    [B, C].iter().for_each(|host| hosts.heal(*host));
    for host in [A, B, C] {
        let user = hosts.user(host);
        for label in ["made-alone", "made-meanwhile", "made-for-now"] {
            let key = poll_until_some(label, || hosts.find(user, label).first().copied());
            assert_eq!(hosts.sign(user, key), CKR_OK);
        }
    }
    hosts.assert_all_converged();
    assert!(hosts.strongroom(A, &["user", "list"], "").contains("dora"));
    hosts.strongroom(A, &["user", "delete", "dora"], "");
}

/// Threat model, "etcd and cluster members": controls etcd, or has its disks or a host's etcd certificate
/// Values in etcd are altered, replayed, moved, deleted and forged. Each is rejected, and members that have the correct
/// value write it again.
#[test]
fn tampered_etcd_values_are_rejected_and_repaired() {
    let hosts = &*hosts();
    let user = hosts.user(A);
    let record = |label: &str| {
        hosts.generate_pair(user, label);
        format!("{}r/{}", hosts.etcd_prefix(), hosts.unique_id(hosts.find(user, label)[0]))
    };
    let (one, other) = (record("sealed"), record("older"));
    let (genuine, old) = (hosts.etcd.get(&one), hosts.etcd.get(&other));
    assert!(!genuine.windows(6).any(|part| part == b"sealed"), "labels must be encrypted in etcd");
    let key = hosts.find(user, "older")[0];
    assert_eq!(hosts.set_attributes(user, key, &[bytes(CKA_LABEL, b"newer")]), CKR_OK);
    let newer = hosts.etcd.get(&other);
    let mut altered = genuine.clone();
    *altered.last_mut().expect("bytes") ^= 1;
    let refused = hosts.status(A)["refused"].as_u64().expect("number");
    hosts.etcd.put(&one, &altered);
    poll_until_some("A refuses it", || (hosts.status(A)["refused"].as_u64() > Some(refused)).then_some(()));
    let output = hosts.status(A)["last_error"].to_string();
    assert!(output.contains("was refused: the value cannot be decrypted: it was altered"), "{output}");
    let right = || (hosts.etcd.get(&one) != altered).then_some(());
    poll_until_some("the right one is back", right);
    // Also overwrite the etcd entry with another record's value, replay an older value, delete an entry, and add junk
    // entries.
    hosts.etcd.put(&one, &newer);
    poll_until_some("the right one is back", || (hosts.etcd.get(&one) != newer).then_some(()));
    hosts.etcd.put(&other, &old);
    poll_until_some("the newer one is back", || (hosts.etcd.get(&other) != old).then_some(()));
    hosts.etcd.etcdctl(&["del", &one]);
    poll_until_some("it is back", || hosts.etcd.keys(&one).first().cloned());
    let invented = [
        ("r/00000000-0000-0000-0000-000000000001", &genuine[..]),
        ("r/no-name", b"junk"),
        ("m/00000000-0000-0000-0000-000000000002", &genuine),
    ];
    let invented = invented.map(|(name, value)| (format!("{}{name}", hosts.etcd_prefix()), value));
    invented.iter().for_each(|(name, value)| hosts.etcd.put(name, value));
    hosts.etcd.put("strongroom/join/junk", b"junk");
    for host in [A, B, C] {
        let user = hosts.user(host);
        for label in ["newer", "sealed"] {
            let key = poll_until_some("all serve on", || hosts.find(user, label).first().copied());
            assert_eq!(hosts.sign(user, key), CKR_OK);
        }
    }
    hosts.assert_all_converged();
    // The hosts have no genuine value for the forged etcd keys, so they do not overwrite them. The test must delete
    // them itself.
    invented.iter().for_each(|(name, _)| drop(hosts.etcd.etcdctl(&["del", name])));
}

#[test]
fn cluster_survives_killed_etcd_members_and_agents() {
    let hosts = &mut *hosts();
    for member in 0..3 {
        hosts.etcd.kill_member(member);
        let label = format!("without-{member}");
        let user = hosts.user(A);
        poll_until_some("a majority is left", || hosts.try_generate_pair(user, &label).ok());
        hosts.etcd.start_member(member);
        let there = hosts.user(B);
        poll_until_some("it is on B", || hosts.find(there, &label).first().copied());
    }
    hosts.kill_agent(B);
    let user = hosts.user(B);
    hosts.generate_pair(user, "no-agent");
    let user = hosts.user(A);
    poll_until_some("the caller took it there", || hosts.find(user, "no-agent").first().copied());
    hosts.generate_pair(user, "while-b-slept");
    hosts.start_agent(B);
    let there = hosts.user(B);
    let key = poll_until_some("B has read on", || hosts.find(there, "while-b-slept").first().copied());
    assert_eq!(hosts.sign(there, key), CKR_OK);
    assert!(hosts.stop_agent(B) < WAIT_TIMEOUT, "the agent took too long to stop");
    hosts.start_agent(B);
    hosts.assert_all_converged();
}

/// All hosts generate, modify, use and destroy keys concurrently, while each in turn is partitioned. Afterwards all
/// acknowledged keys exist, destroyed keys do not, and the hosts have converged.
#[test]
fn acknowledged_writes_survive_concurrency_and_partitions() {
    let hosts = &*hosts();
    let stop = AtomicBool::new(false);
    let (made, destroyed) = (Mutex::new(Vec::new()), Mutex::new(Vec::new()));
    let shared = ["common-0", "common-1", "common-2"];
    let user = hosts.user(A);
    shared.iter().for_each(|label| hosts.generate_pair(user, label));
    let run_workload = &|host: usize| {
        let user = hosts.user(host);
        for round in 0..10_000 {
            if stop.load(Ordering::Relaxed) {
                return;
            }
            let label = format!("storm-{host}-{round}");
            for key in hosts.find(user, shared[round % 3]) {
                hosts.set_attributes(user, key, &[bytes(CKA_ID, label.as_bytes())]);
                assert_eq!(hosts.sign(user, key), CKR_OK, "{label}");
            }
            if hosts.try_generate_pair(user, &label).is_err() {
                continue;
            }
            if round % 3 < 2 {
                made.lock().expect("list").push(label);
            } else if hosts.destroy(user, hosts.find(user, &label)[0]) == CKR_OK {
                destroyed.lock().expect("list").push(label);
            }
        }
    };
    /// Stops the threads even if an assertion fails, because the scope waits for them.
    struct StopOnDrop<'a>(&'a AtomicBool);
    impl Drop for StopOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    std::thread::scope(|scope| {
        let end = StopOnDrop(&stop);
        let workers = [A, B, C].map(|host| scope.spawn(move || run_workload(host)));
        for host in [C, B, A] {
            hosts.proxies[host].cut();
            std::thread::sleep(Duration::from_millis(700));
            hosts.heal(host);
        }
        drop(end);
        workers.into_iter().for_each(|worker| worker.join().expect("a host"));
    });
    hosts.assert_all_converged();
    let (made, destroyed) = (made.into_inner().expect("list"), destroyed.into_inner().expect("list"));
    println!("a storm: {} keys made and confirmed, {} destroyed", made.len(), destroyed.len());
    assert!(made.len() > 10 && !destroyed.is_empty());
    let mut ids = Vec::new();
    for host in [A, B, C] {
        let user = hosts.user(host);
        let there = |label: &String| hosts.find(user, label).len();
        assert!(made.iter().all(|label| there(label) == 1), "{host}: an acknowledged key is lost");
        assert!(destroyed.iter().all(|label| there(label) == 0), "{host}: a destroyed key reappeared");
        ids.push(shared.map(|label| hosts.read_key_id(user, hosts.find(user, label)[0])));
    }
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
}

#[test]
fn cluster_commands_report_that_token_has_no_cluster() {
    let (directory, config) = pkcs11_tests::cheap_config();
    let strongroom = |words: &[&str]| {
        let mut command = cli::command(&config, words);
        command.officer_password(pkcs11_tests::SO_PIN);
        let output = command.run();
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    assert!(strongroom(&["cluster", "activate"]).0);
    for words in [&["agent"][..], &["cluster", "init"], &["cluster", "status"]] {
        let (done, printed) = strongroom(words);
        assert!(!done && printed.contains("No etcd is configured"), "{words:?}: {printed}");
    }
    let text = std::fs::read_to_string(&config).expect("configuration");
    let more = "[slot.cluster]\nendpoints = [\"https://127.0.0.1:1\"]\nca = \"ca\"\ncertificate = \"c\"\nkey = \"k\"\n";
    std::fs::write(&config, text + more).expect("configuration");
    for words in [&["agent"][..], &["cluster", "status"]] {
        let (done, printed) = strongroom(words);
        assert!(!done && printed.contains("member of a cluster"), "{words:?}: {printed}");
    }
    let mut monitor = cli::program();
    let output = monitor.args(["cluster", "status", "--check", "--config"]).arg(&config).run();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.code() == Some(3) && printed.starts_with("UNKNOWN - This token is not a member"),
        "{printed}"
    );
    let (done, printed) = strongroom(&["cluster", "join"]);
    assert!(!done && printed.contains("A token already exists"), "{printed}");
    drop(directory);
}
