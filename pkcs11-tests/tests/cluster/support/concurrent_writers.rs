//! Runs writers in the background while a fault is injected into the cluster.

use crate::support::{C, Pkcs11Client, ThreeHosts};
use cryptoki_sys::*;
use pkcs11_tests::wait::poll_until_some;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The errors that key generation may return during an injected fault: the write is not yet confirmed by etcd, was
/// rejected, or lost a race with another writer.
const ALLOWED_ERRORS: [CK_RV; 3] = [CKR_PENDING, CKR_TOKEN_WRITE_PROTECTED, CKR_FUNCTION_FAILED];

/// Stops the writers on drop, even if the test fails.
pub(super) struct StopOnDrop<'a>(pub(super) &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}

/// The labels of the keys whose creation has been acknowledged so far.
pub struct AcknowledgedKeys<'a>(&'a Mutex<Vec<String>>);

impl AcknowledgedKeys<'_> {
    pub fn labels(&self) -> Vec<String> {
        self.0.lock().expect("list").clone()
    }

    /// Waits until each of these hosts has acknowledged a write that started after this call.
    pub fn wait_for_new_write(&self, on: &[usize]) {
        let of = |host: usize| {
            let begins = format!("-{host}-");
            self.0.lock().expect("list").iter().filter(|label| label.contains(&begins)).count()
        };
        let before: Vec<usize> = on.iter().map(|host| of(*host)).collect();
        // Wait for two new keys on each host, because the first key's write may have started before this function was
        // called.
        poll_until_some("keys are confirmed again", || {
            on.iter().zip(&before).all(|(host, before)| of(*host) > before + 1).then_some(())
        });
    }
}

/// Generates keys continuously on these hosts while `meanwhile` injects a fault. Then checks that the hosts converge
/// and that no acknowledged key is lost.
pub fn with_concurrent_writers<Cluster: ThreeHosts>(
    hosts: &mut Cluster,
    name: &str,
    on: &[usize],
    meanwhile: impl FnOnce(&mut Cluster, &AcknowledgedKeys<'_>),
) {
    let acknowledged = while_generating_keys(hosts, name, on, meanwhile);
    hosts.assert_recovered();
    let programs = Pkcs11Client::load();
    let session_c = hosts.user_session(C);
    println!("  {name}: {} keys were confirmed meanwhile", acknowledged.len());
    let lost: Vec<_> =
        acknowledged.iter().filter(|label| programs.find(session_c, label).len() != 1).collect();
    assert!(lost.is_empty(), "acknowledged keys were lost: {lost:?}");
}

/// Generates keys continuously on these hosts while `meanwhile` runs. Returns the labels of the acknowledged keys.
pub fn while_generating_keys<Cluster: ThreeHosts>(
    hosts: &mut Cluster,
    name: &str,
    on: &[usize],
    meanwhile: impl FnOnce(&mut Cluster, &AcknowledgedKeys<'_>),
) -> Vec<String> {
    let (stop, acknowledged) = (AtomicBool::new(false), Mutex::new(Vec::new()));
    let sessions: Vec<_> = on.iter().map(|host| (*host, hosts.user_session(*host))).collect();
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for (host, session) in sessions {
            let (stop, acknowledged) = (&stop, &acknowledged);
            scope.spawn(move || generate_keys_until_stopped(name, (host, session), stop, acknowledged));
        }
        meanwhile(hosts, &AcknowledgedKeys(&acknowledged));
    });
    acknowledged.into_inner().expect("list")
}

fn generate_keys_until_stopped(
    name: &str,
    (host, session): (usize, CK_SESSION_HANDLE),
    stop: &AtomicBool,
    acknowledged: &Mutex<Vec<String>>,
) {
    let programs = Pkcs11Client::load();
    for round in 0.. {
        if stop.load(Ordering::Acquire) {
            return;
        }
        let label = format!("{name}-{host}-{round}");
        match programs.try_generate_pair(session, &label) {
            Ok(()) => acknowledged.lock().expect("list").push(label),
            Err(code) => assert!(ALLOWED_ERRORS.contains(&code), "{label}: {code:#x}"),
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}
