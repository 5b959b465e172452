//! Simulates a power failure on a cluster host, which loses the latest commits that its replication agent made without
//! fsync.
//!
//! SQLite's WAL holds the pages of each commit in order, and every durable commit syncs the WAL. After a power failure,
//! the WAL may end anywhere after the last sync: between two commits, or in the middle of a page.

use super::crashes::fault_injection_env;
use super::partitions::assert_keys_on_all_hosts;
use crate::support::{A, B, C, TestCluster};
use cryptoki_sys::*;
use pkcs11_tests::fault_proxy::Direction;
use pkcs11_tests::formats::previous_release;
use pkcs11_tests::steps::first_step_and_stride;
use pkcs11_tests::wait::poll_until_some;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Only every n-th possible truncation point of the WAL is tested.
const TRUNCATION_STRIDE: usize = 9;

/// Copies a token file with `cp`. Opening and closing the file in this process would release the POSIX locks that the
/// loaded module holds on it.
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
        let page =
            bytes.get(8..12).map_or(0, |size| u32::from_be_bytes(size.try_into().expect("four bytes")));
        Wal { bytes, frame: 24 + page as usize }
    }

    /// Returns the end offsets of the commits. A commit frame has a non-zero database size. Frames from before the last
    /// WAL reset have a different salt.
    fn commit_end_offsets(&self) -> Vec<usize> {
        let frames = self.bytes.get(32..).unwrap_or_default().chunks_exact(self.frame);
        let frames = frames.take_while(|frame| frame[8..16] == self.bytes[16..24]);
        let last = frames.enumerate().filter(|(_, frame)| frame[4..8] != [0; 4]);
        last.map(|(number, _)| 32 + (number + 1) * self.frame).collect()
    }
}

/// What happens on host C around a power failure.
struct Scenario {
    /// The prefix of the keys' labels.
    name: &'static str,
    /// The number of keys that a program on C generates. One leaves an empty WAL, and a long run leaves a filled one.
    own_keys: usize,
    /// The agent's program before the failure, and after it. `None` is the current build.
    agents: [Option<PathBuf>; 2],
}

pub fn check_power_failure(hosts: &mut TestCluster) {
    for (name, own_keys) in [("power", 1), ("power-run", 12)] {
        lose_power(hosts, Scenario { name, own_keys, agents: [None, None] });
    }
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn power_fails_in_turns_with_an_older_build() {
    let mut hosts = TestCluster::with_etcd_options(&[]);
    let older = || Some(previous_release().join("strongroom"));
    lose_power(&mut hosts, Scenario { name: "upgrade", own_keys: 1, agents: [older(), None] });
    lose_power(&mut hosts, Scenario { name: "upgrade-run", own_keys: 12, agents: [older(), None] });
    lose_power(&mut hosts, Scenario { name: "downgrade", own_keys: 12, agents: [None, older()] });
}

/// Simulates a power failure on host C after it has received and sent keys. C is restarted with its WAL truncated at
/// various points, and must catch up each time.
fn lose_power(hosts: &mut TestCluster, scenario: Scenario) {
    let Scenario { name, own_keys, agents: [agent_before, agent_after] } = scenario;
    let first_key = format!("{name}-0");
    hosts.assert_all_converged();
    hosts.stop_agent(C);
    // Closing the token resets the WAL.
    hosts.without_module(|| ());
    let steps = hosts.directory().join("power.steps");
    hosts.environments[C] = fault_injection_env(hosts, C, "count", 0);
    hosts.environments[C].push(("STEPS_LOG".into(), steps.to_str().expect("path").to_owned()));
    hosts.agent_programs[C] = agent_before;
    hosts.start_agent(C);
    let (token, users) = (hosts.file(C), [A, B, C].map(|host| hosts.user(host)));
    // Wait until the logins above have replicated. Each login updates the user's record, which causes an fsync on the
    // other hosts that would disturb this test.
    hosts.assert_all_converged();
    // Generating a key on host C is a commit with fsync, which also makes all earlier commits durable. C's replication
    // agent later marks the key as sent, in a commit without fsync.
    hosts.proxies[C].hold(Direction::Request);
    (1..own_keys).for_each(|n| hosts.generate_pair(users[C], &format!("{name}-own-{n}")));
    hosts.generate_pair(users[C], &format!("{name}-own"));
    let durable = Wal::read(&token).commit_end_offsets().last().copied().unwrap_or(0);
    let steps_before = std::fs::read_to_string(&steps).expect("steps").lines().count();
    hosts.proxies[C].heal();
    replicate_new_keys(hosts, name, users);
    hosts.kill_agent(C);
    hosts.environments[C].clear();
    hosts.agent_programs[C] = agent_after;
    let steps = std::fs::read_to_string(&steps).expect("steps");
    let since: Vec<&str> = steps.lines().skip(steps_before).collect();
    // SQLite syncs the header of a new WAL.
    let syncs = since.iter().filter(|step| step.starts_with("sync token.db")).count();
    assert!(syncs <= usize::from(durable == 0), "the agent should not have synced the token file: {since:?}");
    let (saved, log) = (hosts.directory().join("power.db"), Wal::read(&token));
    copy_in_subprocess(&token, &saved);
    let mut ends: Vec<usize> =
        std::iter::once(0).chain(log.commit_end_offsets()).filter(|end| *end >= durable).collect();
    assert!(ends.len() > 3 && ends[0] == durable, "{durable}: {ends:?}");
    ends = ends.iter().flat_map(|end| [*end, (end + log.frame / 2).min(log.bytes.len())]).collect();
    let restart_and_catch_up = |hosts: &mut TestCluster, end: usize| {
        hosts.without_module(|| {
            let _ = std::fs::remove_file(token.with_extension("db-shm"));
            copy_in_subprocess(&saved, &token);
            std::fs::write(wal_path(&token), &log.bytes[..end]).expect("the log");
        });
        restart_and_catch_up(hosts, name)
    };
    let (first, pace) = first_step_and_stride(TRUNCATION_STRIDE);
    let selected: Vec<usize> = std::iter::once(0).chain((first..ends.len()).step_by(pace)).collect();
    for at in &selected {
        let output = restart_and_catch_up(hosts, ends[*at]);
        assert!(output.contains("caught up") && !output.contains("starting a full resync"), "{output}");
        assert_keys_on_all_hosts(hosts, &[&first_key]);
        hosts.kill_agent(C);
    }
    println!("  the log ended at {selected:?} of {} places behind the last sync", ends.len());
    // Destroy a key on host A while host C is down. The key must stay destroyed on all hosts after C restarts from a
    // truncated WAL.
    let user = hosts.user(A);
    assert_eq!(hosts.destroy(user, hosts.find(user, &first_key)[0]), CKR_OK);
    restart_and_catch_up(hosts, ends[ends.len() - 2]);
    for host in [A, B, C] {
        assert!(hosts.find(hosts.user(host), &first_key).is_empty(), "{host}: the destroyed key reappeared");
    }
    hosts.agent_programs[C] = None;
}

/// Generates keys on host A. Waits until host C has received them, and has no unsent changes left.
fn replicate_new_keys(hosts: &TestCluster, name: &str, [by_a, by_b, by_c]: [CK_SESSION_HANDLE; 3]) {
    (0..3).for_each(|n| hosts.generate_pair(by_a, &format!("{name}-{n}")));
    poll_until_some("B has C's", || hosts.find(by_b, &format!("{name}-own")).first().copied());
    poll_until_some("C has A's", || hosts.find(by_c, &format!("{name}-2")).first().copied());
    poll_until_some("C notes that it was sent", || (hosts.status(C)["pending"] == 0).then_some(()));
}

/// Starts host C's replication agent, and waits until C has all acknowledged keys. Returns the agent's new log output.
fn restart_and_catch_up(hosts: &mut TestCluster, name: &str) -> String {
    let before = hosts.log(C).len();
    hosts.start_agent(C);
    hosts.assert_all_converged();
    let output = hosts.log(C)[before..].to_owned();
    let labels = ["own", "1", "2"].map(|key| format!("{name}-{key}"));
    assert_keys_on_all_hosts(hosts, &labels.each_ref().map(String::as_str));
    output
}
