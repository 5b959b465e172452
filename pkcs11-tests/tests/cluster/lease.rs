//! Tests what ends a host's lease early: the start of a service, and an agent's doubt about its etcd.

use crate::support::{A, B, TestCluster};
use pkcs11_tests::cli::{assert_contains, combined_output};
use pkcs11_tests::network::Host;
use pkcs11_tests::wait::wait_until;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use strongroom_model::config::Config;
use strongroom_replication::{AgentHooks, ReplicationMetrics};
use strongroom_store::sync_time::boot_clock;
use strongroom_token::Token;

const DOUBT: &str = "another host has a newer member list";

#[derive(Default)]
struct Agent {
    doubt: Mutex<Option<String>>,
    lacks_member_records: AtomicBool,
    metrics: Mutex<ReplicationMetrics>,
    stop: tokio::sync::Notify,
}

impl AgentHooks for Agent {
    fn on_state_change(&self, _connected: bool, _reason: &str) {}

    fn on_metrics(&self, now: &ReplicationMetrics) {
        *self.metrics.lock().expect("the metrics") = *now;
    }

    fn doubt(&self) -> Option<String> {
        self.doubt.lock().expect("the doubt").clone()
    }

    fn lacks_member_records(&self) -> bool {
        self.lacks_member_records.load(SeqCst)
    }

    async fn stopped(&self) {
        self.stop.notified().await;
    }
}

#[test]
fn host_is_stale_after_a_start_and_while_in_doubt() {
    let mut hosts = TestCluster::with_first_host(&[]);
    check_service_starts_stale(&hosts);
    hosts.kill_agent(A);
    check_doubt(&mut hosts);
}

fn check_service_starts_stale(hosts: &TestCluster) {
    let config = hosts.single_host_config(A, "background = false\n[service]\nmax_staleness = \"1h\"");
    hosts.signal_agent(A, libc::SIGSTOP);
    let service = Host::start(&config);
    let state = || service.run_serve_command(&["status"])["slots"][0]["state"].take();
    assert_eq!(state(), "stale", "neither fresh nor refusing");
    hosts.signal_agent(A, libc::SIGCONT);
    wait_until("the running agent renews the lease", || state() == "fresh");
}

fn check_doubt(hosts: &mut TestCluster) {
    let slot = Config::read(&hosts.config).expect("the configuration").slots.remove(A);
    let (token, agent) = (Token::new(slot.clone()), Arc::new(Agent::default()));
    let (hooks, cluster) = (Arc::clone(&agent), slot.cluster.clone().expect("a cluster"));
    let thread =
        std::thread::spawn(move || strongroom_replication::run(&Token::new(slot), &cluster, &*hooks, false));
    let metrics = || *agent.metrics.lock().expect("the metrics");
    let stale_label = || token.freshness().stale_reason.map(|reason| reason.label());
    wait_until("etcd has every record", || metrics().complete_in.is_some() && stale_label().is_none());

    *agent.doubt.lock().expect("the doubt") = Some(DOUBT.into());
    wait_until("the host is in doubt", || stale_label() == Some("in_doubt"));
    let (synced_at, last_contact) = (token.freshness().synced_at, metrics().last_contact);
    hosts.strongroom(A, &["key", "create", "with-a-quorum"], "");
    let check = hosts.try_strongroom(A, &["cluster", "status", "--check"], "");
    assert_contains(&combined_output(&check), &format!("CRITICAL - this host is stale: {DOUBT}"));
    assert_eq!(hosts.status(A)["in_sync"], false);
    let [passphrase, file] =
        ["passphrase", "stale.backup"].map(|name| hosts.directory().join(name).display().to_string());
    std::fs::write(&passphrase, "a passphrase for a backup").expect("the passphrase");
    let backup =
        hosts.try_strongroom(A, &["backup", "create", "--passphrase-file", &passphrase, "--out", &file], "");
    assert_contains(&combined_output(&backup), "its backup may lack changes");
    assert!(backup.status.success());
    assert_contains(&combined_output(&hosts.try_strongroom(A, &["doctor"], "")), DOUBT);
    wait_until("etcd has confirmed another read", || metrics().last_contact > last_contact);
    assert_eq!(token.freshness().synced_at, synced_at);

    agent.lacks_member_records.store(true, SeqCst);
    hosts.join(B, "b");
    hosts.start_agent(B);
    let count_signatures = || {
        let lists = token.directory().expect("the directory").lists;
        lists.iter().find(|signed| signed.list.number == 2).map(|signed| signed.signatures.len())
    };
    wait_until("the new member's signature has arrived", || count_signatures().is_some());
    for _ in 0..2 {
        let last_contact = metrics().last_contact;
        wait_until("etcd has confirmed another read", || metrics().last_contact > last_contact);
    }
    assert_eq!(count_signatures(), Some(1), "a host that lacks member records signs no list");
    agent.lacks_member_records.store(false, SeqCst);
    wait_until("the host has signed the list despite its doubt", || count_signatures() == Some(2));

    let ended = boot_clock();
    *agent.doubt.lock().expect("the doubt") = None;
    wait_until("the host is fresh", || stale_label().is_none());
    assert!(token.freshness().synced_at > Some(ended));

    hosts.proxies[A].cut();
    wait_until("the connection has ended", || metrics().complete_in.is_none());
    agent.stop.notify_one();
    thread.join().expect("the agent").expect("a clean stop");
}
