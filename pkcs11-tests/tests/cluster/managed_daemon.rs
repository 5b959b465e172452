//! Tests the service of a host with a managed etcd: its configuration, its files, its metrics, and graceful restarts.

use crate::support::served::generate_key_pair;
use cryptoki_sys::*;
use pkcs11_tests::cli::{assert_contains, run_for_json};
use pkcs11_tests::keys::sign;
use pkcs11_tests::managed::{ManagedHost, form_cluster, host_name, poll_slowly, wait_until_converged};
use pkcs11_tests::metrics_endpoint::{not_ready_causes, scrape_checked_by_promtool};
use pkcs11_tests::network::{address, load_client_module};
use pkcs11_tests::relay::Relay;
use pkcs11_tests::wait::{poll_until_some, wait_until};
use pkcs11_tests::{Module, RW};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// The pause between two calls of a client, which keeps the test cheap.
const CALL_INTERVAL: Duration = Duration::from_millis(20);

fn edit_config(host: &ManagedHost, edit: impl FnOnce(String) -> String) {
    let text = std::fs::read_to_string(&host.config).expect("read the configuration");
    std::fs::write(&host.config, edit(text)).expect("write the configuration");
}

/// Returns the metrics, or an empty page if the service does not serve them yet.
fn scrape(address: &str) -> String {
    let mut page = String::new();
    if let Ok(mut socket) = TcpStream::connect(address) {
        socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").expect("a request");
        socket.read_to_string(&mut page).expect("a response");
    }
    page
}

/// Waits until the metrics at `address` have these samples, whose names lack the prefix `strongroom_cluster_`.
#[track_caller]
fn wait_for_metrics(address: &str, samples: &[&str]) {
    poll_slowly(&format!("the metrics have {samples:?}"), || {
        let page = scrape(address);
        let has_all = samples.iter().all(|sample| page.contains(&format!("\nstrongroom_cluster_{sample}\n")));
        if has_all { Ok(()) } else { Err(page) }
    });
}

#[test]
fn bad_combinations_of_options_are_refused() {
    let host = ManagedHost::new("hsm-a");
    let external = "endpoints = ['https://127.0.0.1:1']\nca = 'a'\ncertificate = 'b'\nkey = 'c'";
    let managed = |option: &str| format!("managed = true\n{option}");
    for (options, command, expected) in [
        (
            managed("endpoints = ['https://127.0.0.1:1']"),
            "serve",
            "`endpoints` applies only to an external etcd",
        ),
        (managed("ca = 'a'"), "serve", "`ca` applies only"),
        (managed("certificate = 'a'"), "serve", "`certificate` applies only"),
        (managed("key = 'a'"), "serve", "`key` applies only"),
        (managed("user = 'a'"), "serve", "`user` applies only"),
        (managed("password_file = 'a'"), "serve", "`password_file` applies only"),
        (format!("{external}\netcd = 'etcd'"), "serve", "require `managed = true`"),
        (format!("{external}\nconfine_etcd = false"), "serve", "require `managed = true`"),
        (external.replace("ca = 'a'", ""), "serve", "requires the option `ca`"),
        ("managed = false".into(), "serve", "set `managed = true`, or `endpoints`"),
        (managed(""), "serve", "set `listen` in the [service] table"),
        (managed(""), "agent", "needs no agent"),
    ] {
        host.write_initial_config();
        edit_config(&host, |text| format!("{text}[slot.cluster]\n{options}\n"));
        assert_contains(&host.run_expecting_failure(&[command]), expected);
    }
    assert!(!host.directory().join("token.etcd").exists());
}

#[test]
fn token_path_may_be_longer_than_a_socket_address() {
    let (hosts, directory) = (["hsm-a", "hsm-b"].map(ManagedHost::new), "long".repeat(40));
    for host in &hosts {
        edit_config(host, |text| text.replace("token.db", &format!("{directory}/token.db")));
    }
    form_cluster(&hosts);
    let [voter, learner] = &hosts;
    learner.create_key("through-the-relay");
    voter.wait_for_key("through-the-relay");
    let etcd_directory = voter.directory().join(&directory).join("token.etcd");
    assert_eq!(etcd_directory.metadata().expect("etcd's directory").permissions().mode() & 0o777, 0o700);

    // A second service must leave the first one's etcd and sockets alone.
    let (etcd, socket) = (voter.etcd_process().expect("etcd"), voter.directory().join("second"));
    let second = ["serve", "--listen", &address(), "--socket", socket.to_str().expect("a path")];
    assert_contains(&voter.run_expecting_failure(&second), "is already replicating");
    voter.create_key("after-the-second");
    assert!(!etcd.has_exited());

    learner.stop();
    let refusal = learner.run_expecting_failure(&["key", "create", "without-a-service"]);
    assert_contains(&refusal, "serve`, is not running");
}

/// A remote client that signs in one thread and creates keys in another.
#[derive(Default)]
struct Workload {
    is_stopped: AtomicBool,
    signatures: AtomicUsize,
    keys: AtomicUsize,
    failures: Mutex<Vec<String>>,
}

impl Workload {
    fn repeat(&self, what: &str, count: &AtomicUsize, mut call: impl FnMut(usize) -> CK_RV) {
        while !self.is_stopped.load(Relaxed) {
            let (number, code) = (count.load(Relaxed), call(count.load(Relaxed)));
            if code != CKR_OK {
                self.failures.lock().expect("the failures").push(format!("{what} {number}: {code:#x}"));
            }
            count.fetch_add(1, Relaxed);
            std::thread::sleep(CALL_INTERVAL);
        }
    }

    fn run_during(&self, module: &Module, disturb: impl FnOnce() + Send) {
        let (session, other_session) = (module.user(), module.session(RW).expect("a session"));
        let key = generate_key_pair(module, session, "signer").expect("a key");
        let create = |number| generate_key_pair(module, other_session, &format!("key-{number}")).err();
        std::thread::scope(|scope| {
            scope.spawn(|| self.repeat("signature", &self.signatures, |_| sign(module, session, key)));
            scope.spawn(|| self.repeat("key", &self.keys, |number| create(number).unwrap_or(CKR_OK)));
            let disturbed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(disturb));
            self.is_stopped.store(true, Relaxed);
            disturbed.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        });
    }

    fn wait_for_progress(&self) {
        for count in [&self.signatures, &self.keys] {
            let before = count.load(Relaxed);
            wait_until("the client makes calls", || count.load(Relaxed) >= before + 3);
        }
    }
}

/// Enrols a client whose requests are mostly in transit, so that they cross the disconnection of a host that stops.
fn enroll_distant_client(hosts: &[ManagedHost; 3]) -> PathBuf {
    let relays = hosts.each_ref().map(|host| Relay::tcp(&host.address));
    relays.iter().for_each(|relay| relay.set_round_trip_time(Duration::from_millis(60)));
    let addresses = relays.map(|relay| relay.address).join(",");
    let line = hosts[0].run_for_json(&["serve", "enroll", "web1", "--hosts", &addresses]);
    let config = hosts[0].directory().join("web1/config.toml");
    run_for_json(&config, &["enroll", line["line"].as_str().expect("a line")]);
    let text = std::fs::read_to_string(&config).expect("read the configuration");
    std::fs::write(&config, text + "service_discovery = false\n").expect("write the configuration");
    config
}

#[test]
fn graceful_restarts_cost_a_client_no_failure_and_show_in_the_metrics() {
    let hosts: [ManagedHost; 3] = std::array::from_fn(|index| ManagedHost::new(&host_name(index)));
    let metrics = [address(), address(), address()];
    for (host, metrics) in hosts.iter().zip(&metrics) {
        edit_config(host, |text| text.replace("[service]\n", &format!("[service]\nmetrics = '{metrics}'\n")));
    }
    form_cluster(&hosts);
    let client = enroll_distant_client(&hosts);
    let wait_until_healthy = || {
        let samples =
            ["connected 1", "fresh 1", "etcd_voters 3", "etcd_live_voters 3", "tolerated_failures 1"];
        metrics.iter().for_each(|address| wait_for_metrics(address, &samples));
    };
    wait_until_healthy();
    assert_contains(&scrape_checked_by_promtool(&metrics[0]), "strongroom_service_availability");
    wait_until("all are ready", || metrics.iter().all(|address| not_ready_causes(address).is_empty()));
    wait_until_converged(&hosts.each_ref());

    let workload = Workload::default();
    let restart = |host: usize| {
        workload.wait_for_progress();
        hosts[host].stop();
        workload.wait_for_progress();
        wait_for_metrics(&metrics[(host + 1) % 3], &["etcd_live_voters 2", "tolerated_failures 0"]);
        hosts[host].start();
        wait_until_healthy();
    };
    workload.run_during(&load_client_module(&client), || {
        let leader = find_leader(&metrics);
        [1, 2, 0].into_iter().for_each(|offset| restart((leader + offset) % 3));
        restart(find_leader(&metrics));
    });
    assert_eq!(*workload.failures.lock().expect("the failures"), [""; 0]);

    wait_until_converged(&hosts.each_ref());
    let listed = hosts[1].run_for_json(&["key", "list"]);
    let is_private = |key: &&serde_json::Value| key["class"].to_string().contains("private");
    let private_keys = listed["keys"].as_array().expect("keys").iter().filter(is_private).count();
    assert_eq!(private_keys, workload.keys.load(Relaxed) + 1);

    let leader = find_leader(&metrics);
    check_lost_write_is_sent_again(&hosts[leader], &hosts[(leader + 1) % 3]);
}

fn find_leader(metrics: &[String]) -> usize {
    let is_leader = |address: &String| scrape(address).contains("\nstrongroom_cluster_etcd_leader 1\n");
    poll_until_some("a host leads", || metrics.iter().position(is_leader))
}

/// A handover loses a write only by chance. A frozen leader always loses it.
fn check_lost_write_is_sent_again(leader: &ManagedHost, follower: &ManagedHost) {
    let logged = follower.log().len();
    leader.etcd_process().expect("etcd").signal(libc::SIGSTOP);
    follower.create_key("during-an-election");
    let log = follower.log().split_off(logged);
    assert!(!log.contains("no response within"), "the write waited for a timeout:\n{log}");
}
