//! Tests of cluster observability: the agent's metrics and log, `cluster status` with `--check` and `--watch`,
//! record-by-record comparison with `cluster verify`, and the detection of a diverged host.

use crate::support::concurrent_writers::while_generating_keys;
use crate::support::shared::hosts;
use crate::support::{A, B, C, TestCluster};
use cryptoki_sys::{CKA_LABEL, CKR_OK};
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::keys::bytes;
use pkcs11_tests::metrics_endpoint::{not_ready_causes, scrape_checked_by_promtool};
use pkcs11_tests::wait::{poll_until_some, wait_until};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};

/// A child process whose output is captured line by line.
struct CapturedProcess {
    child: Child,
    lines: Arc<Mutex<Vec<String>>>,
    new: Receiver<()>,
}

impl CapturedProcess {
    /// Starts the command, and captures one of its output streams: standard error if `standard_error` is true, and
    /// otherwise standard output.
    fn start(mut command: Command, standard_error: bool) -> CapturedProcess {
        let mut child = match standard_error {
            true => command.stderr(Stdio::piped()).spawn(),
            false => command.stdout(Stdio::piped()).spawn(),
        }
        .expect("strongroom");
        let output: Box<dyn std::io::Read + Send> = match standard_error {
            true => Box::new(child.stderr.take().expect("stderr")),
            false => Box::new(child.stdout.take().expect("stdout")),
        };
        let lines = Arc::new(Mutex::new(Vec::new()));
        let (ring, new) = channel();
        let kept = Arc::clone(&lines);
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(|line| line.ok()) {
                kept.lock().expect("lines").push(line);
                let _ = ring.send(());
            }
        });
        CapturedProcess { child, lines, new }
    }

    fn text(&self) -> String {
        self.lines.lock().expect("lines").join("\n")
    }

    fn wait_for_output(&self, wanted: &str) {
        poll_until_some(wanted, || self.text().contains(wanted).then_some(()));
    }

    fn next_json_line(&self) -> Value {
        self.new.recv_timeout(super::WAIT_TIMEOUT).expect("a line");
        let line = self.lines.lock().expect("lines").remove(0);
        serde_json::from_str(&line).expect("JSON")
    }
}

impl Drop for CapturedProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("it said:\n{}", self.text());
        }
    }
}

/// Runs a command, and returns its exit code and its JSON.
fn run_json(hosts: &TestCluster, host: usize, words: &[&str]) -> (i32, Value) {
    let words = [words, &["--json"]].concat();
    let output = hosts.command(host, &words).run();
    let text = serde_json::from_slice(&output.stdout).expect("JSON");
    (output.status.code().expect("an exit code"), text)
}

fn find_member_row<'a>(status: &'a Value, name: &str) -> &'a Value {
    let rows = status["members"].as_array().expect("members");
    rows.iter().find(|row| row["name"] == name).expect("the member")
}

/// Returns the findings of `cluster verify`, except those about users, whose records may differ because every login
/// updates them.
fn findings(output: &Value) -> Vec<Value> {
    let all = output["shown"]["findings"].as_array().expect("findings");
    all.iter().filter(|one| one["kind"] != "user").cloned().collect()
}

/// Reads the metrics with the parser of Prometheus' own client, which accepts only valid OpenMetrics.
const METRICS_PARSER_SCRIPT: &str = r#"
import json, sys, urllib.error, urllib.request
from prometheus_client.openmetrics.parser import text_string_to_metric_families
url = sys.argv[1]
answer = urllib.request.urlopen(url + "/metrics")
assert answer.headers["Content-Type"].startswith("application/openmetrics-text; version=1.0.0"), answer.headers
families = list(text_string_to_metric_families(answer.read().decode()))
assert all(family.documentation for family in families)
def code(path, data=None):
    try:
        return urllib.request.urlopen(url + path, data).status
    except urllib.error.HTTPError as refused:
        return refused.code
assert (code("/"), code("/metrics", b"x")) == (404, 405)
print(json.dumps({
    " ".join([sample.name, *sample.labels.values()]): sample.value for family in families for sample in family.samples
}))
"#;

fn scrape_metrics(port: u16) -> Value {
    // Use Debian's Python, because the Prometheus client is installed as a Debian package.
    let mut python = Command::new("/usr/bin/python3");
    python.args(["-c", METRICS_PARSER_SCRIPT, &format!("http://127.0.0.1:{port}")]);
    let output = python.output().expect("python3");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "ci/install python3-prometheus-client: {text}");
    serde_json::from_slice(&output.stdout).expect("JSON")
}

#[test]
fn agent_reports_its_state_in_logs_and_metrics() {
    let hosts = &mut *hosts();
    hosts.stop_agent(B);
    let (code, output) = run_json(hosts, B, &["cluster", "status", "--check"]);
    let output = output["data"].as_str().expect("a line");
    assert!(
        code == 2 && output.starts_with("CRITICAL - replication is not running on this host"),
        "{code}: {output}"
    );
    let public = hosts.command(B, &["agent", "--metrics", "0.0.0.0:9464"]).output().expect("strongroom");
    assert_eq!(
        public.status.code(),
        Some(2),
        "a non-loopback metrics address should need an explicit option"
    );
    let port = TcpListener::bind("127.0.0.1:0").and_then(|port| port.local_addr()).expect("a port").port();
    let mut agent = hosts.command(B, &["agent", "--metrics", &format!("127.0.0.1:{port}")]);
    let manager = hosts.directory().join("manager");
    let notify_socket = UnixDatagram::bind(&manager).expect("a socket");
    notify_socket.set_read_timeout(Some(super::WAIT_TIMEOUT)).expect("a limit");
    agent.env("NOTIFY_SOCKET", manager);
    let agent = CapturedProcess::start(agent, true);
    let mut word = [0; 1024];
    let length = notify_socket.recv(&mut word).expect("the readiness notification");
    assert!(String::from_utf8_lossy(&word[..length]).contains("READY=1"));
    for line in
        ["connected to https://", "caught up: ", "a appeared, and is in sync", "c appeared, and is in sync"]
    {
        agent.wait_for_output(&format!("strongroom: cluster: {line}"));
    }
    hosts.generate_pair(hosts.user(A), "counted");
    hosts.generate_pair(hosts.user(B), "counted-too");
    let now = poll_until_some("all numbers are right", || {
        let now = scrape_metrics(port);
        let (_, status) = run_json(hosts, B, &["cluster", "status"]);
        let here = find_member_row(&status["data"], "b");
        let number = |name: &str| now[format!("strongroom_cluster_{name}")].as_f64();
        let right = number("records") == here["records"].as_f64()
            && number("applied_revision") == here["revision"].as_f64()
            && number("lag_revisions") == Some(0.0)
            && [number("peer_in_step a"), number("peer_in_step c")] == [Some(1.0); 2]
            && number("peer_compared_timestamp_seconds a") > Some(0.0)
            && number("taken_records_total") >= Some(2.0);
        right.then_some(now)
    });
    let number = |name: &str| now[format!("strongroom_cluster_{name}")].as_f64().expect(name);
    assert_eq!(
        (number("connected"), number("outbox_records"), number("disconnections_total")),
        (1.0, 0.0, 0.0)
    );
    for file in ["certificate", "ca"] {
        let left = number(&format!("certificate_expiry_timestamp_seconds {file}"))
            - number("last_contact_timestamp_seconds");
        assert_eq!((left / 86_400.0).round(), 2.0, "{file}");
    }
    assert!(number("sent_records_total") >= 2.0 && number("etcd_revision") >= number("applied_revision"));
    let clock = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("a clock");
    assert!((clock.as_secs_f64() - number("last_contact_timestamp_seconds")).abs() < 30.0);
    assert_eq!(number("peer_digest_differs c"), 0.0);
    for member in ["a", "b", "c"] {
        assert_eq!(number(&format!("member_info {member} {} 3", env!("CARGO_PKG_VERSION"))), 1.0);
    }
    assert_eq!(now[format!("strongroom_build_info {}", env!("CARGO_PKG_VERSION"))], 1.0, "{now}");
    let metrics = format!("127.0.0.1:{port}");
    poll_until_some("the agent is ready", || not_ready_causes(&metrics).is_empty().then_some(()));
    scrape_checked_by_promtool(&metrics);

    // While host B is partitioned, its agent must log the disconnection only once, however often it retries, and must
    // keep serving metrics.
    hosts.proxies[B].cut();
    agent.wait_for_output("cluster: disconnected from etcd after");
    wait_until("its metrics show the partition", || {
        scrape_metrics(port)["strongroom_cluster_connected"] == 0.0
    });
    let proxies = &hosts.proxies[B];
    let enough = proxies.refused_count() + 2 * proxies.ports.len();
    wait_until("it has tried each endpoint twice more", || proxies.refused_count() > enough);
    assert_eq!(agent.text().matches("disconnected from etcd").count(), 1, "{}", agent.text());
    hosts.proxies[B].heal();
    wait_until("it is back", || scrape_metrics(port)["strongroom_cluster_disconnections_total"] == 1.0);
    agent.wait_for_output(", after ");
    let (code, output) = run_json(hosts, A, &["cluster", "status", "--check"]);
    assert_eq!((code, &output["data"]["state"]), (0, &"ok".into()), "{output}");
    drop(agent);
    hosts.start_agent(B);
}

/// Checks that `cluster status` reports hosts whose login policy (here `max_failures`) differs from this host's.
#[test]
fn status_reports_hosts_with_different_settings() {
    let hosts = &*hosts();
    let text = std::fs::read_to_string(&hosts.config).expect("the configuration");
    let other = hosts.directory().join("other.toml");
    std::fs::write(&other, text.replace("id = 1\n", "id = 1\nmax_failures = 7\n"))
        .expect("write the second configuration");
    let mut status = cli::program();
    status.args(["cluster", "status", "--slot", "1", "--config"]).arg(other);
    let output = status.run().stdout;
    let output = String::from_utf8_lossy(&output);
    let line = |name: &str| {
        format!(
            "{name}: its rules (max_failures=5 min_pin_length=4) differ from this host's (max_failures=7 min_pin_length=4)\n"
        )
    };
    assert!(output.contains(&line("a")) && output.contains(&line("c")), "{output}");
}

#[test]
fn records_missing_from_etcd_are_reported_and_resent() {
    let hosts = &mut *hosts();
    let user = hosts.user(A);
    ["to-alter", "to-delete"].iter().for_each(|label| hosts.generate_pair(user, label));
    hosts.assert_all_converged();
    let (code, output) = run_json(hosts, A, &["cluster", "verify"]);
    assert_eq!((code, &output["data"]["findings"]), (0, &Value::Array(Vec::new())), "{output}");
    assert_eq!(
        output["data"]["records"],
        find_member_row(&run_json(hosts, A, &["cluster", "status"]).1["data"], "a")["records"]
    );
    // Stop all replication agents, so that nothing is repaired. Then alter one record in etcd, delete another, forge a
    // third, and create a key pair that only host C has.
    let locate_record = |label: &str| {
        let key = hosts.find(user, label)[0];
        (hosts.unique_id(key), format!("{}r/{}", hosts.etcd_prefix(), hosts.unique_id(key)))
    };
    let ((altered, place_1), (deleted, place_2)) = (locate_record("to-alter"), locate_record("to-delete"));
    let foreign = format!("{}r/foreign", hosts.etcd_prefix());
    let watch = hosts.command(C, &["cluster", "status", "--watch", "1", "--json"]);
    let watch = CapturedProcess::start(watch, false);
    assert_eq!(find_member_row(&watch.next_json_line(), "c")["state"], "in step");
    for host in [A, B, C] {
        hosts.stop_agent(host);
    }
    assert_eq!(
        find_member_row(&watch.next_json_line(), "c")["state"],
        "not kept in step",
        "--watch should print a line only when the state changes"
    );
    let mut value = hosts.etcd.get(&place_1);
    *value.last_mut().expect("bytes") ^= 1;
    hosts.etcd.put(&place_1, &value);
    hosts.etcd.etcdctl(&["del", &place_2]);
    hosts.etcd.put(&foreign, b"junk");
    let session_c = hosts.user(C);
    hosts.generate_pair(session_c, "on-c-alone");
    let (code, output) = run_json(hosts, C, &["cluster", "verify"]);
    assert_eq!(code, 1);
    let found = findings(&output);
    let about = |record: &str| found.iter().find(|one| one["record"] == record).expect("a finding");
    assert_eq!((found.len(), &about(&altered)["difference"]), (5, &"refused".into()), "{output}");
    assert_eq!(about(&deleted)["difference"], "missing in etcd");
    assert_eq!((&about(&foreign)["difference"], &about(&foreign)["kind"]), (&"refused".into(), &"".into()));
    let pending = found.iter().filter(|one| one["pending"] == true);
    assert_eq!(pending.count(), 2, "both keys of the pair should be pending in the outbox");
    assert!(
        output["shown"]["members"].as_array().expect("members").iter().all(|row| row["same_digest"] != false)
    );
    // When no agent is running, `cluster resync` itself reads all records from etcd, and sends those that are missing
    // there.
    let (code, output) = run_json(hosts, C, &["cluster", "resync"]);
    assert_eq!((code, &output["data"]["by_agent"]), (0, &false.into()), "{output}");
    assert!(output["data"]["sent"].as_u64() >= Some(4), "{output}");
    hosts.etcd.etcdctl(&["del", &foreign]);
    assert_eq!(run_json(hosts, C, &["cluster", "verify"]).0, 0);
    let (code, output) = run_json(hosts, A, &["cluster", "verify"]);
    let differences: Vec<Value> = findings(&output).iter().map(|one| one["difference"].clone()).collect();
    assert_eq!((code, differences), (1, vec!["missing here".into(); 2]), "{output}");
    [A, B, C].iter().for_each(|host| hosts.start_agent(*host));
    let (code, output) = run_json(hosts, A, &["cluster", "resync"]);
    assert_eq!((code, &output["data"]["by_agent"]), (0, &true.into()), "{output}");
    hosts.assert_all_converged();
    assert_eq!(run_json(hosts, A, &["cluster", "verify"]).0, 0);
}

/// Waits until B's agent reports that C differs, and has compared its digest with A's three times. A must be in sync
/// throughout. Meanwhile a key is renamed again and again, so that the comparisons need old versions of a record.
fn wait_until_b_finds_that_only_c_differs(hosts: &TestCluster) {
    let status = run_json(hosts, B, &["cluster", "status"]).1;
    let ids = ["a", "c"].map(|name| &find_member_row(&status["data"], name)["peer"]);
    let (session, mut times) = (hosts.user(A), BTreeSet::new());
    let key = hosts.find(session, "renamed-on-a")[0];
    poll_until_some("C differs", || {
        for label in ["renamed-briefly", "renamed-on-a"] {
            assert_eq!(hosts.set_attributes(session, key, &[bytes(CKA_LABEL, label.as_bytes())]), CKR_OK);
        }
        let peers = hosts.replicator_status(B)?["peers"].as_array()?.clone();
        let [a, c] = ids.map(|id| peers.iter().find(|peer| peer["peer"] == *id));
        assert_eq!(a?["standing"], "in-step");
        times.extend(a?["compared"].as_u64().filter(|time| *time > 0));
        (c?["standing"] == "differs" && times.len() >= 3).then_some(())
    });
}

/// Deletes a host's outbox (its queue of unsent changes), so that the host differs from the others although nothing is
/// pending. The difference must be reported, also while hosts keep writing, and `cluster resync` must repair it.
#[test]
fn divergence_is_detected_and_repaired() {
    let hosts = &mut *hosts();
    hosts.generate_pair(hosts.user(C), "of-c");
    hosts.generate_pair(hosts.user(A), "renamed-on-a");
    hosts.assert_all_converged();
    hosts.stop_agent(A);
    let agent = CapturedProcess::start(hosts.command(A, &["agent"]), true);
    agent.wait_for_output("c appeared, and is in sync");
    hosts.stop_agent(C);
    let session_c = hosts.user(C);
    let renamed =
        hosts.set_attributes(session_c, hosts.find(session_c, "of-c")[0], &[bytes(CKA_LABEL, b"never-sent")]);
    assert_eq!(renamed, CKR_OK);
    let (_, described) = run_json(hosts, C, &["status"]);
    let file = described["data"]["file"].as_str().expect("a file").to_owned();
    // Edit the token file in a subprocess. Opening and closing it in this process would release the POSIX locks that
    // the loaded module holds.
    let lose = "import sqlite3, sys\ndb = sqlite3.connect(sys.argv[1])\ndb.execute('DELETE FROM outbox')\ndb.commit()";
    let lost = Command::new("python3").args(["-c", lose, &file]).status().expect("python3");
    assert!(lost.success());
    while_generating_keys(hosts, "compared", &[C], |hosts, _| {
        hosts.start_agent(C);
        wait_until_b_finds_that_only_c_differs(hosts);
        agent.wait_for_output("c holds different records from this host");
        let (_, status) = run_json(hosts, B, &["cluster", "status"]);
        let [a, b, c] = ["a", "b", "c"].map(|name| find_member_row(&status["data"], name));
        assert!(a["in_sync"] == true && b["in_sync"] == true && c["state"] == "differs", "{status}");
    });
    poll_until_some("no change is in transit", || {
        let (_, status) = run_json(hosts, A, &["cluster", "status"]);
        let rows = ["a", "b", "c"].map(|name| find_member_row(&status["data"], name));
        let is_settled = |row: &&Value| row["pending"] == 0 && row["records"] == rows[0]["records"];
        (rows.iter().all(is_settled) && rows[1]["same_digest"] == true).then_some(())
    });
    let (code, output) = run_json(hosts, A, &["cluster", "status"]);
    let row = find_member_row(&output["data"], "c");
    assert_eq!((code, &row["state"], &row["pending"]), (0, &"differs".into(), &0.into()), "{output}");
    // `cluster status --check` also reports the divergence at once, and host C reports that it is the one that differs
    // from the others.
    let check = hosts.try_strongroom(A, &["cluster", "status", "--check"], "");
    let line = cli::combined_output(&check);
    assert!(line.contains("c differs") || line.contains("the digest of c differs"), "{line}");
    poll_until_some("C is named", || {
        let output = hosts.strongroom(C, &["cluster", "status"], "");
        output
            .contains("this host's digest differs from that of a and b, which agree with each other")
            .then_some(())
    });
    let (code, output) = run_json(hosts, C, &["cluster", "verify"]);
    let findings = findings(&output);
    assert!(code == 1 && findings.len() == 1, "{output}");
    assert_eq!((&findings[0]["difference"], &findings[0]["pending"]), (&"newer here".into(), &false.into()));
    let digests = output["shown"]["members"].as_array().expect("members");
    assert_eq!(digests.iter().filter(|row| row["same_digest"] == false).count(), 2, "{output}");
    assert_eq!(run_json(hosts, C, &["cluster", "resync"]).0, 0);
    agent.wait_for_output("c is in sync again");
    let session_b = hosts.user(B);
    poll_until_some("it was sent", || hosts.find(session_b, "never-sent").first().copied());
    assert_eq!(
        agent.text().matches("different records").count(),
        1,
        "only C should be reported, and only once"
    );
    drop(agent);
    hosts.start_agent(A);
    hosts.assert_all_converged();
}
