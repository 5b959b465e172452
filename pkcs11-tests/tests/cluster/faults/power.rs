//! Simulates a power failure, which loses the most recent commits that an agent made without fsync.
//!
//! SQLite's WAL holds the pages of each commit in order, and every durable commit syncs it. After a power failure it
//! may end anywhere after the last sync: between two commits, or in the middle of a page.

use super::crashes::fault_injection_env;
use super::partitions::assert_keys_on_all_hosts;
use crate::support::{A, B, C, TestCluster};
use cryptoki_sys::*;
use pkcs11_tests::fault_proxy::Direction;
use pkcs11_tests::steps::first_step_and_stride;
use pkcs11_tests::wait::poll_until_some;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Only every n-th possible truncation point of the WAL is tested.
const TRUNCATION_STRIDE: usize = 9;

/// Copies a file in a subprocess, because closing it in this process would release the module's locks.
fn copy_in_subprocess(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg(from).arg(to).status().expect("cp").success());
}

fn wal_path(token: &Path) -> PathBuf {
    token.with_extension("db-wal")
}

/// SQLite's WAL: a 32-byte header, then frames of a 24-byte header and one page each.
struct Wal {
    bytes: Vec<u8>,
    frame: usize,
}

impl Wal {
    fn read(token: &Path) -> Wal {
        let bytes = std::fs::read(wal_path(token)).expect("a log");
        let page = u32::from_be_bytes(bytes[8..12].try_into().expect("four bytes"));
        Wal { bytes, frame: 24 + page as usize }
    }

    /// Returns the end offsets of the commits. A commit frame has a non-zero database size. Frames from before the last
    /// WAL reset have a different salt.
    fn commit_end_offsets(&self) -> Vec<usize> {
        let frames =
            self.bytes[32..].chunks_exact(self.frame).take_while(|frame| frame[8..16] == self.bytes[16..24]);
        let last = frames.enumerate().filter(|(_, frame)| frame[4..8] != [0; 4]);
        last.map(|(number, _)| 32 + (number + 1) * self.frame).collect()
    }
}

/// Simulates a power failure on host C after it has received and sent keys. C is restarted with its WAL truncated at
/// various points, and must catch up each time.
pub fn check_power_failure(hosts: &mut TestCluster) {
    hosts.assert_all_converged();
    hosts.stop_agent(C);
    // Closing the token resets the WAL.
    hosts.without_module(|| ());
    let steps = hosts.directory().join("power.steps");
    hosts.environments[C] = fault_injection_env(hosts, C, "count", 0);
    hosts.environments[C].push(("STEPS_LOG".into(), steps.to_str().expect("path").to_owned()));
    hosts.start_agent(C);
    let (token, users) = (hosts.file(C), [A, B, C].map(|host| hosts.user(host)));
    // Logins update the users' records, and replacing a record is a durable commit. So wait until these have
    // replicated.
    hosts.assert_all_converged();
    // Generating a key on C is a durable commit, which also syncs all earlier commits. The agent marks the key as sent
    // in a later, unsynced commit.
    hosts.proxies[C].hold(Direction::Request);
    hosts.generate_pair(users[C], "power-own");
    let durable = *Wal::read(&token).commit_end_offsets().last().expect("a commit");
    let steps_before = std::fs::read_to_string(&steps).expect("steps").lines().count();
    hosts.proxies[C].heal();
    replicate_new_keys(hosts, users);
    hosts.kill_agent(C);
    hosts.environments[C].clear();
    let steps = std::fs::read_to_string(&steps).expect("steps");
    let since: Vec<&str> = steps.lines().skip(steps_before).collect();
    let waited = since.iter().any(|step| step.starts_with("sync token.db"));
    assert!(!waited, "the agent should not have synced the token file: {since:?}");
    let (saved, log) = (hosts.directory().join("power.db"), Wal::read(&token));
    copy_in_subprocess(&token, &saved);
    let mut ends: Vec<usize> = log.commit_end_offsets().into_iter().filter(|end| *end >= durable).collect();
    assert!(ends.len() > 3 && ends[0] == durable, "{durable}: {ends:?}");
    ends = ends.iter().flat_map(|end| [*end, (end + log.frame / 2).min(log.bytes.len())]).collect();
    let restart_and_catch_up = |hosts: &mut TestCluster, end: usize| {
        hosts.without_module(|| {
            let _ = std::fs::remove_file(token.with_extension("db-shm"));
            copy_in_subprocess(&saved, &token);
            std::fs::write(wal_path(&token), &log.bytes[..end]).expect("the log");
        });
        restart_and_catch_up(hosts)
    };
    let (first, pace) = first_step_and_stride(TRUNCATION_STRIDE);
    let selected: Vec<usize> = std::iter::once(0).chain((first..ends.len()).step_by(pace)).collect();
    for at in &selected {
        let output = restart_and_catch_up(hosts, ends[*at]);
        assert!(output.contains("caught up") && !output.contains("starting a full resync"), "{output}");
        assert_keys_on_all_hosts(hosts, &["power-0"]);
        hosts.kill_agent(C);
    }
    println!("  the log ended at {selected:?} of {} places behind the last sync", ends.len());
    // A key that is destroyed meanwhile stays destroyed, even if C's file does not have it yet.
    let user = hosts.user(A);
    assert_eq!(hosts.destroy(user, hosts.find(user, "power-0")[0]), CKR_OK);
    restart_and_catch_up(hosts, ends[ends.len() - 2]);
    for host in [A, B, C] {
        assert!(hosts.find(hosts.user(host), "power-0").is_empty(), "{host}: the destroyed key reappeared");
    }
}

/// Generates keys on A, and waits until C's agent has stored them and marked its own key as sent.
fn replicate_new_keys(hosts: &TestCluster, [by_a, by_b, by_c]: [CK_SESSION_HANDLE; 3]) {
    (0..3).for_each(|n| hosts.generate_pair(by_a, &format!("power-{n}")));
    poll_until_some("B has C's", || hosts.find(by_b, "power-own").first().copied());
    poll_until_some("C has A's", || hosts.find(by_c, "power-2").first().copied());
    poll_until_some("C notes that it was sent", || (hosts.status(C)["pending"] == 0).then_some(()));
}

/// Starts C's agent, and waits until it has all acknowledged keys. Returns what it logged.
fn restart_and_catch_up(hosts: &mut TestCluster) -> String {
    let before = hosts.log(C).len();
    hosts.start_agent(C);
    hosts.assert_all_converged();
    let output = hosts.log(C)[before..].to_owned();
    assert_keys_on_all_hosts(hosts, &["power-own", "power-1", "power-2"]);
    output
}
