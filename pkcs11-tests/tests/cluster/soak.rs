//! Cluster stress test: applications on three hosts generate, modify, use and destroy keys, while hosts, agents and
//! etcd members are partitioned, slowed, frozen and killed at random. `ci/soak` runs it for minutes. `SOAK_SECONDS`
//! sets the duration, and `SOAK_SEED` the random seed.

mod remote_clients;

use crate::support::{A, B, C, Pkcs11Client, TestCluster};
use cryptoki_sys::*;
use pkcs11_tests::fault_proxy::Direction;
use pkcs11_tests::keys::bytes;
use pkcs11_tests::seeded_rng::{SeededRng, env_setting};
use pkcs11_tests::wait::poll_until_some;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The keys whose creation or destruction was acknowledged to the applications.
#[derive(Default)]
struct Acknowledged {
    made: Mutex<Vec<String>>,
    destroyed: Mutex<Vec<String>>,
}

/// Runs one host's workload until `stop` is set. It generates key pairs and destroys every third one. It also modifies
/// and signs with three keys that all hosts use.
fn run_workload(
    programs: &Pkcs11Client,
    host: usize,
    user: CK_SESSION_HANDLE,
    acknowledged: &Acknowledged,
    stop: &AtomicBool,
) {
    for round in 0.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let label = format!("storm-{host}-{round}");
        for key in programs.find(user, &format!("common-{}", round % 3)) {
            programs.set_attributes(user, key, &[bytes(CKA_ID, label.as_bytes())]);
            assert_eq!(programs.sign(user, key), CKR_OK, "{label}");
        }
        if programs.try_generate_pair(user, &label).is_err() {
            std::thread::sleep(Duration::from_millis(20));
        } else if round % 3 < 2 {
            acknowledged.made.lock().expect("list").push(label);
        } else if programs.destroy(user, programs.find(user, &label)[0]) == CKR_OK {
            acknowledged.destroyed.lock().expect("list").push(label);
        }
    }
}

/// Injects one random fault, waits for a while, and repairs it. No other thread may start or stop replication agents or
/// etcd members meanwhile.
fn inject_random_fault(hosts: &mut TestCluster, rng: &mut SeededRng) {
    let (host, member) = (rng.next_below(3), rng.next_below(3));
    let fault_duration = Duration::from_millis(100 + rng.next_below(1500) as u64);
    match rng.next_below(8) {
        0 => hosts.proxies[host].cut(),
        1 => hosts.proxies[host].hold(Direction::Request),
        2 => hosts.proxies[host].hold(Direction::Response),
        3 => hosts.proxies[host].add_latency(Duration::from_millis(200)),
        4 => hosts.kill_agent(host),
        5 => hosts.etcd.kill_member(member),
        6 => hosts.etcd.freeze_member(member),
        _ => {
            let revision = hosts.etcd.revision();
            hosts.etcd.etcdctl(&["compaction", &revision.to_string()]);
        }
    }
    std::thread::sleep(fault_duration);
    hosts.proxies[host].heal();
    if hosts.is_agent_dead(host) {
        hosts.spawn_agent(host);
    }
    hosts.etcd.revive_member(member);
}

#[test]
fn a_storm() {
    let (seconds, seed) = (env_setting("SOAK_SECONDS", 10), env_setting("SOAK_SEED", 1));
    println!("SOAK_SEED={seed}");
    let mut hosts = TestCluster::new();
    let user = hosts.user(A);
    (0..3).for_each(|number| hosts.generate_pair(user, &format!("common-{number}")));
    hosts.assert_all_converged();
    let users = [A, B, C].map(|host| hosts.user(host));
    let (acknowledged, stop, end) =
        (Acknowledged::default(), AtomicBool::new(false), Instant::now() + Duration::from_secs(seconds));
    let mut rng = SeededRng(seed);
    let mut faults = 0;
    let programs = Pkcs11Client::load();
    std::thread::scope(|scope| {
        let (programs, acknowledged, stop) = (&programs, &acknowledged, &stop);
        let workers = [A, B, C]
            .map(|host| scope.spawn(move || run_workload(programs, host, users[host], acknowledged, stop)));
        while Instant::now() < end {
            inject_random_fault(&mut hosts, &mut rng);
            faults += 1;
            if workers.iter().any(std::thread::ScopedJoinHandle::is_finished) {
                break;
            }
        }
        stop.store(true, Ordering::Relaxed);
        workers.into_iter().for_each(|worker| worker.join().expect("a program"));
    });
    [A, B, C].iter().for_each(|host| hosts.wait_until_connected(*host));
    hosts.assert_all_converged();
    let (made, destroyed) =
        (acknowledged.made.into_inner().expect("list"), acknowledged.destroyed.into_inner().expect("list"));
    println!("{faults} faults; {} keys made and confirmed, {} destroyed", made.len(), destroyed.len());
    assert!(!made.is_empty() && !destroyed.is_empty());
    for host in [A, B, C] {
        let user = hosts.user(host);
        let count_keys = |label: &String| hosts.find(user, label).len();
        let lost: Vec<_> = made.iter().filter(|label| count_keys(label) != 1).collect();
        assert!(lost.is_empty(), "SOAK_SEED={seed}: acknowledged keys are lost on {host}: {lost:?}");
        let back: Vec<_> = destroyed.iter().filter(|label| count_keys(label) != 0).collect();
        assert!(back.is_empty(), "SOAK_SEED={seed}: destroyed keys reappeared on {host}: {back:?}");
        poll_until_some("it works on", || hosts.try_generate_pair(user, "after-the-storm").ok());
    }
}
