//! Real nginx and Java on an enrolled client of [`VirtualMachines`]. They sign all the time, and are never restarted.
//! The script `clients/hosts/workload` runs them, and this module checks the outcomes that they log.

use super::virtual_machines::{CLIENT, VirtualMachines};
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::managed::poll_slowly;
use pkcs11_tests::{PIN, module_path};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const CONFIG_FILE: &str = "config.toml";
const OUTCOME_FILE: &str = "outcomes";
/// Four threads of Java, two workers of nginx, and its two TLS clients.
const SIGNER_COUNT: usize = 8;
/// The manual promises that a program which is making calls uses a new host within this time.
const DISCOVERY_BOUND: Duration = Duration::from_secs(5);

/// What an event means for a client. Signatures may fail only if no host stays up.
#[derive(Clone, Copy, PartialEq)]
pub enum ClientImpact {
    /// A host that the client knows stays up.
    HostStaysUp,
    /// The same, and the client must learn of a new address.
    NewAddress,
    AllHostsRestart,
    AllHostsMove,
}

pub struct Workload {
    script: Child,
    directory: tempfile::TempDir,
    /// How many bytes of the log belong to earlier events.
    checked_length: usize,
}

impl Workload {
    /// Enrols the client, creates its keys, and waits until both programs sign.
    pub fn start(cluster: &VirtualMachines) -> Workload {
        let directory = tempfile::tempdir().expect("a temporary directory");
        pass_line_to_client(cluster, directory.path(), &["serve", "enroll", "web1"], &["enroll"]);
        let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/clients/hosts/workload"));
        command.arg(module_path()).user_password(PIN).stdin(Stdio::piped()).stdout(Stdio::piped());
        command.env("STRONGROOM_CONFIG", directory.path().join(CONFIG_FILE));
        command.env("OUTCOME_LOG", directory.path().join(OUTCOME_FILE));
        let mut script = cluster.network.run_on(CLIENT, || command.spawn().expect("start the script"));
        let (mut reader, mut output) =
            (BufReader::new(script.stdout.as_mut().expect("stdout")), String::new());
        while !output.ends_with("\nstarted\n") {
            assert!(
                reader.read_line(&mut output).expect("text") > 0,
                "the programs did not start:\n{output}"
            );
        }
        let mut workload = Workload { script, directory, checked_length: 0 };
        workload.check_event(cluster, ClientImpact::HostStaysUp);
        workload
    }

    /// Waits until every thread and worker signs again. Then prints and checks the outcomes since the previous event.
    pub fn check_event(&mut self, cluster: &VirtualMachines, impact: ClientImpact) {
        if impact == ClientImpact::AllHostsMove {
            pass_line_to_client(
                cluster,
                self.directory.path(),
                &["serve", "host-key"],
                &["enroll", "--trust"],
            );
        }
        let since = Instant::now();
        self.wait_until_all_sign();
        let delay = since.elapsed();
        if impact == ClientImpact::NewAddress {
            // The next event may leave only that address.
            std::thread::sleep(DISCOVERY_BOUND);
        }
        let log = self.read_log();
        let outcomes = &log[std::mem::replace(&mut self.checked_length, log.len())..];
        println!("        all signed again after {delay:.1?}. {}", summarize(outcomes));
        let may_fail = matches!(impact, ClientImpact::AllHostsRestart | ClientImpact::AllHostsMove);
        assert!(may_fail || outcomes.lines().all(is_success), "signatures failed although a host stayed up");
        let is_wrong = outcomes.contains("is wrong") || outcomes.contains("BAD_SIGNATURE");
        assert!(!is_wrong, "a signature was wrong");
        let signers = count_lines(&log, is_success);
        assert_eq!(signers.len(), SIGNER_COUNT, "nginx has replaced a worker: {signers:?}");
    }

    /// Waits for two signatures by each, because the first may be from before this call.
    fn wait_until_all_sign(&self) {
        let start = self.read_log().len();
        poll_slowly("every thread and worker of nginx and Java signs", || {
            let outcomes = self.read_log().split_off(start);
            let counts = count_lines(&outcomes, is_success);
            let all_sign = counts.values().filter(|count| **count >= 2).count() >= SIGNER_COUNT;
            if all_sign { Ok(()) } else { Err(format!("only these did: {counts:?}")) }
        });
    }

    /// Returns the complete lines of the log.
    fn read_log(&self) -> String {
        let mut log = std::fs::read_to_string(self.directory.path().join(OUTCOME_FILE)).unwrap_or_default();
        log.truncate(log.rfind('\n').map_or(0, |index| index + 1));
        log
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        println!("In this history: {}", summarize(&self.read_log()));
        drop(self.script.stdin.take());
        let logs = self.script.stdout.take().and_then(|output| std::io::read_to_string(output).ok());
        let _ = self.script.wait();
        if std::thread::panicking() {
            eprintln!("--- the client's programs:\n{}", logs.unwrap_or_default());
        }
    }
}

/// Runs a command on a member, and appends the line that it prints to a command on the client.
fn pass_line_to_client(cluster: &VirtualMachines, directory: &Path, on_host: &[&str], on_client: &[&str]) {
    let output = cluster.hosts[cluster.members[0]].run_for_json(on_host);
    let arguments = [on_client, &[output["line"].as_str().expect("a line")]].concat();
    cluster.network.run_on(CLIENT, || cli::run_for_json(&directory.join(CONFIG_FILE), &arguments));
}

/// Counts each program's signatures and failures, and lists the failures.
fn summarize(outcomes: &str) -> String {
    let totals = [("nginx", "handshakes-"), ("Java", "java-")].map(|(program, prefix)| {
        let lines = outcomes.lines().filter(|line| line.starts_with(prefix));
        let (signed, failed): (Vec<_>, Vec<_>) = lines.partition(|line| is_success(line));
        format!("{program}: {} signatures, {} failed", signed.len(), failed.len())
    });
    let failures = count_lines(outcomes, |line| !is_success(line));
    failures.iter().fold(totals.join("; "), |text, (line, count)| format!("{text}\n{count:12} x {line}"))
}

fn count_lines(outcomes: &str, is_wanted: fn(&str) -> bool) -> BTreeMap<&str, usize> {
    let mut counts = BTreeMap::new();
    outcomes.lines().filter(|line| is_wanted(line)).for_each(|line| *counts.entry(line).or_default() += 1);
    counts
}

fn is_success(line: &str) -> bool {
    matches!(line.split_once(' '), Some((_, "ok")))
}
