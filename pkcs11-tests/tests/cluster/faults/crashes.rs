//! Injects SIGKILL or a full disk at each file operation of a replicated write, both in the writing application and in
//! the replication agents.

use super::partitions::assert_keys_on_all_hosts;
use crate::support::{A, B, C, Pkcs11Client, TestCluster};
use cryptoki_sys::*;
use pkcs11_tests::fault_proxy::Direction;
use pkcs11_tests::keys::bytes;
use pkcs11_tests::role;
use pkcs11_tests::steps;
use pkcs11_tests::wait::poll_until_some;
use std::process::Stdio;
use std::time::Duration;

/// Returns the environment variables that preload the fault injection library `c/steps.c` for a host's token directory.
pub fn fault_injection_env(
    hosts: &TestCluster,
    host: usize,
    mode: &str,
    step: usize,
) -> Vec<(String, String)> {
    let library = hosts.directory().join("steps.so");
    let library =
        if library.exists() { library } else { steps::build_fault_injection_library(hosts.directory()) };
    let directory = hosts.file(host).parent().expect("the parent directory").to_owned();
    let full = hosts.directory().join("full").to_str().expect("path").to_owned();
    let mut environment = steps::environment(&library, &directory, mode, step);
    environment.push(("STEPS_WHILE".to_owned(), full));
    environment
}

/// Injects a fault (SIGKILL or a full disk) at each file operation of an application that generates a key. The key must
/// end up on every host or on none.
pub fn check_writer_crash_at_each_file_operation(hosts: &mut TestCluster) {
    let write = |mode: &str, step: usize, label: &str| {
        let mut role = role::command("writers::role_struck");
        role.env("STRONGROOM_CONFIG", &hosts.config).stdin(Stdio::null());
        let preload = fault_injection_env(hosts, A, mode, step);
        let preload = preload.into_iter().filter(|(name, _)| !["STEPS_MODE", "STEPS_AT"].contains(&&**name));
        role.envs(preload).env("MODE", mode).env("STEP", step.to_string()).env("LABEL", label);
        let output = role.output().expect("a process");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let line = text.lines().find_map(|line| line.split_once("result ")).map(|(_, rest)| rest.to_owned());
        let numbers = line.map(|line| line.split(' ').map(|word| word.parse().expect("a number")).collect());
        numbers.map(|numbers: Vec<usize>| (numbers[0] as CK_RV, numbers[1]))
    };
    let (code, count) = write("count", 0, "struck-count").expect("the writer's result");
    assert!(code == CKR_OK && count > 1, "{count} steps");
    let mut confirmed = vec!["struck-count".to_owned()];
    // `storage::crash_consistency` checks the local token file after each fault. This test checks what is replicated to
    // the other hosts.
    let faults: Vec<(usize, &str)> = (1..=count).flat_map(|step| [(step, "kill"), (step, "full")]).collect();
    for (step, mode) in faults.iter().copied() {
        let label = format!("struck-{mode}-{step}");
        if let Some((CKR_OK, _)) = write(mode, step, &label) {
            confirmed.push(label);
        }
    }
    hosts.assert_all_converged();
    let users = [A, C].map(|host| hosts.user(host));
    for (step, mode) in &faults {
        let label = format!("struck-{mode}-{step}");
        let found = users.map(|user| hosts.find(user, &label).len());
        assert!(found == [0, 0] || found == [1, 1], "{label}: {found:?}");
        assert!(found[0] == 1 || !confirmed.contains(&label), "{label} was acknowledged but is lost");
    }
    println!("  {count} steps");
}

/// Kills the replication agent twice: while its request to etcd is in flight, and while etcd's response is in flight.
/// The key must reach all hosts both times. `members::kill_etcd_member_at_each_message` kills etcd members instead.
pub fn check_agent_crash_during_etcd_request(hosts: &mut TestCluster) {
    let labels = ["request", "answer"];
    for (label, direction) in labels.into_iter().zip([Direction::Request, Direction::Response]) {
        let user = hosts.user(A);
        hosts.assert_all_converged();
        let records = |hosts: &TestCluster| hosts.etcd.keys(&hosts.etcd_prefix()).len();
        let (before, held) = (records(hosts), hosts.contents(A).len());
        match direction {
            Direction::Request => hosts.proxies[A].hold(direction),
            // The latency leaves enough time to hold back the response before it arrives.
            Direction::Response => hosts.proxies[A].add_latency(Duration::from_secs(1)),
        }
        let made = write_in_background(hosts, user, label, |hosts| {
            match direction {
                Direction::Request => {
                    poll_until_some("it is made here", || (hosts.contents(A).len() > held).then_some(()))
                }
                Direction::Response => {
                    poll_until_some("etcd has it", || (records(hosts) > before).then_some(()));
                    hosts.proxies[A].hold(direction);
                }
            }
            hosts.kill_agent(A);
            hosts.proxies[A].heal();
            hosts.start_agent(A);
        });
        assert!(matches!(made, Ok(()) | Err(CKR_PENDING)), "{label}: {made:x?}");
    }
    assert_keys_on_all_hosts(hosts, &labels);
}

/// Generates a key pair on host A in another thread, while `meanwhile` runs in this one. Returns the result of the
/// generation.
fn write_in_background(
    hosts: &mut TestCluster,
    user: CK_SESSION_HANDLE,
    label: &str,
    meanwhile: impl FnOnce(&mut TestCluster),
) -> pkcs11_tests::Result<()> {
    let (programs, own) = (Pkcs11Client::load(), label.to_owned());
    let writer = std::thread::spawn(move || programs.try_generate_pair(user, &own));
    meanwhile(hosts);
    writer.join().expect("the writer")
}

/// Kills host C's replication agent at each successive file operation while it receives and sends keys.
pub fn check_agent_crash_at_each_file_operation(hosts: &mut TestCluster) {
    hosts.stop_agent(C);
    let mut step = 1;
    let mut before = Vec::new();
    loop {
        // Before each run, give the agent work to do: a key to receive, a deletion to apply, and a key to send.
        let label = format!("agent-{step}");
        let (here, there) = (hosts.user(A), hosts.user(C));
        hosts.generate_pair(here, &format!("{label}-adopted"));
        hosts.generate_pair(there, &format!("{label}-sent"));
        if let Some(last) = before.last() {
            let old = hosts.find(here, &format!("agent-{last}-adopted"));
            assert_eq!(hosts.destroy(here, old[0]), CKR_OK);
        }
        hosts.environments[C] = fault_injection_env(hosts, C, "kill", step);
        hosts.spawn_agent(C);
        let survived = poll_until_some("it dies, or has done it all", || {
            if hosts.is_agent_dead(C) {
                return Some(false);
            }
            let there = hosts.user(B);
            let all = hosts.replicator_status(C).is_some_and(|output| output["connected"] == true)
                && !hosts.find(there, &format!("{label}-sent")).is_empty()
                && hosts.status(C)["pending"] == 0;
            all.then_some(true)
        });
        if survived {
            break;
        }
        before.push(step);
        step += 1;
    }
    hosts.environments[C].clear();
    hosts.kill_agent(C);
    hosts.start_agent(C);
    println!("  {step} steps");
    assert!(before.len() > 2, "{before:?}");
    hosts.assert_all_converged();
    let there = hosts.user(C);
    for before in before {
        assert!(hosts.find(there, &format!("agent-{before}-adopted")).is_empty());
        assert_eq!(hosts.find(there, &format!("agent-{before}-sent")).len(), 1);
    }
    assert_eq!(hosts.find(there, &format!("agent-{step}-adopted")).len(), 1);
}

/// Fills host C's disk while keys arrive from other hosts. C's replication agent must log the error, and continue once
/// there is space.
pub fn check_agent_recovers_from_full_disk(hosts: &mut TestCluster) {
    hosts.stop_agent(C);
    hosts.environments[C] = fault_injection_env(hosts, C, "while", 0);
    hosts.start_agent(C);
    let full = hosts.directory().join("full");
    std::fs::write(&full, "").expect("a file");
    let user = hosts.user(A);
    hosts.generate_pair(user, "no-room-on-c");
    let key = hosts.find(user, "constant")[0];
    assert_eq!(hosts.set_attributes(user, key, &[bytes(CKA_ID, b"no room")]), CKR_OK);
    poll_until_some("C's agent notices", || hosts.log(C).contains("the disk is full").then_some(()));
    assert!(!hosts.is_agent_dead(C));
    let there = hosts.user(C);
    assert!(hosts.find(there, "no-room-on-c").is_empty());
    std::fs::remove_file(&full).expect("room");
    let key = poll_until_some("there is room", || hosts.find(there, "no-room-on-c").first().copied());
    assert_eq!(hosts.sign(there, key), CKR_OK);
    hosts.environments[C].clear();
    hosts.stop_agent(C);
    hosts.start_agent(C);
}
