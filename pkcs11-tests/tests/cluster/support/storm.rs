//! A stress test for any cluster: applications on three hosts generate, modify, use and destroy keys, while faults are
//! injected at random. `SOAK_SECONDS` sets the duration, and `SOAK_SEED` the random seed.

use super::concurrent_writers::StopOnDrop;
use super::{A, B, C, Pkcs11Client, ThreeHosts};
use cryptoki_sys::*;
use pkcs11_tests::keys::bytes;
use pkcs11_tests::managed::shows_convergence;
use pkcs11_tests::seeded_rng::{SeededRng, env_setting};
use pkcs11_tests::wait::{WAIT_TIMEOUT, poll_until_some, wait_at_most};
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

/// Runs the workload on all hosts for `SOAK_SECONDS`, and meanwhile calls `inject_random_fault` again and again. Then
/// checks that no acknowledged key is lost, and that no destroyed key has reappeared.
pub fn run_storm<Cluster: ThreeHosts>(
    hosts: &mut Cluster,
    inject_random_fault: impl Fn(&mut Cluster, &mut SeededRng),
) {
    let (seconds, seed) = (env_setting("SOAK_SECONDS", 10), env_setting("SOAK_SEED", 1));
    println!("SOAK_SEED={seed}");
    let programs = Pkcs11Client::load();
    let user = hosts.user_session(A);
    (0..3).for_each(|number| programs.generate_pair(user, &format!("common-{number}")));
    hosts.assert_recovered();
    let users = [A, B, C].map(|host| hosts.user_session(host));
    let (acknowledged, stop, end) =
        (Acknowledged::default(), AtomicBool::new(false), Instant::now() + Duration::from_secs(seconds));
    let mut rng = SeededRng(seed);
    let mut faults = 0;
    std::thread::scope(|scope| {
        let (programs, acknowledged, stop) = (&programs, &acknowledged, &stop);
        let stop_on_drop = StopOnDrop(stop);
        let workers = [A, B, C]
            .map(|host| scope.spawn(move || run_workload(programs, host, users[host], acknowledged, stop)));
        while Instant::now() < end {
            inject_random_fault(hosts, &mut rng);
            faults += 1;
            if workers.iter().any(std::thread::ScopedJoinHandle::is_finished) {
                break;
            }
        }
        drop(stop_on_drop);
        workers.into_iter().for_each(|worker| worker.join().expect("a program"));
    });
    // A host may have to read all records again and send a backlog. Both grow with the storm.
    let time_limit = 2 * WAIT_TIMEOUT + Duration::from_secs(seconds / 4);
    wait_at_most(time_limit, "all have caught up", || shows_convergence(&hosts.cluster_status(A), 3));
    println!("caught up {:?} after the storm", end.elapsed());
    hosts.assert_recovered();
    let (made, destroyed) =
        (acknowledged.made.into_inner().expect("list"), acknowledged.destroyed.into_inner().expect("list"));
    println!("{faults} faults; {} keys made and confirmed, {} destroyed", made.len(), destroyed.len());
    assert!(!made.is_empty() && !destroyed.is_empty());
    for host in [A, B, C] {
        let user = hosts.user_session(host);
        let count_keys = |label: &String| programs.find(user, label).len();
        let lost: Vec<_> = made.iter().filter(|label| count_keys(label) != 1).collect();
        assert!(lost.is_empty(), "SOAK_SEED={seed}: acknowledged keys are lost on {host}: {lost:?}");
        let back: Vec<_> = destroyed.iter().filter(|label| count_keys(label) != 0).collect();
        assert!(back.is_empty(), "SOAK_SEED={seed}: destroyed keys reappeared on {host}: {back:?}");
        poll_until_some("it works on", || programs.try_generate_pair(user, "after-the-storm").ok());
    }
}
