//! One etcd child process: its arguments, and its exit.

use super::output::{self, RateLimit};
use super::program::cannot_run;
use super::{Result, sandbox};
use crate::layout::{CLIENT_URL, EtcdLayout, etcd_name, peer_url};
use crate::report::Generation;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal};
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_model::Id;
use strongroom_replication::etcd_layout::QUOTA_BYTES;
use tokio::sync::oneshot;

/// How long etcd may take to exit after SIGTERM. It would wait several seconds for open watches, although all that it
/// has acknowledged is on the disk.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(1);

const FIXED_ARGUMENTS: [&str; 9] = [
    "--data-dir=data",
    "--logger=zap",
    "--log-level=warn",
    "--enable-grpc-gateway=false",
    // A host that returns from a partition does not force an election.
    "--pre-vote=true",
    // `plan` replaces these checks, which delay each change by 5 s, and refuse to add a learner while a voter is down.
    "--strict-reconfig-check=false",
    "--auto-compaction-mode=periodic",
    "--auto-compaction-retention=1h",
    // etcd keeps this many log entries in memory. Its default is ten times as many.
    "--snapshot-count=10000",
];

/// How etcd finds its cluster. With existing data, it reads the members from there.
pub(super) enum Bootstrap {
    Restart,
    Found(Generation),
    /// The hosts of all of etcd's members, including this one.
    Join(Vec<Id>),
}

fn arguments(own: Id, bootstrap: &Bootstrap) -> Vec<String> {
    let (hosts, state) = match bootstrap {
        // If the data has just vanished, `existing` makes etcd fail instead of founding a cluster.
        Bootstrap::Restart => (&[own][..], "existing"),
        Bootstrap::Found(_) => (&[own][..], "new"),
        Bootstrap::Join(hosts) => (&hosts[..], "existing"),
    };
    let members: Vec<_> =
        hosts.iter().map(|host| format!("{}={}", etcd_name(*host), peer_url(*host))).collect();
    let mut arguments = vec![
        format!("--name={}", etcd_name(own)),
        format!("--listen-peer-urls={}", peer_url(own)),
        format!("--initial-advertise-peer-urls={}", peer_url(own)),
        format!("--listen-client-urls={CLIENT_URL}"),
        format!("--advertise-client-urls={CLIENT_URL}"),
        format!("--initial-cluster={}", members.join(",")),
        format!("--initial-cluster-state={state}"),
        format!("--quota-backend-bytes={QUOTA_BYTES}"),
    ];
    if let Bootstrap::Found(Generation { number, nonce }) = bootstrap {
        // etcd derives its cluster ID from this.
        arguments.push(format!("--initial-cluster-token=strongroom-{number}-{nonce}"));
    }
    arguments.extend(FIXED_ARGUMENTS.map(String::from));
    arguments
}

/// Starts the etcd processes of one host.
pub(super) struct Launcher {
    pub(super) layout: EtcdLayout,
    pub(super) own: Id,
    pub(super) confine: bool,
    pub(super) log_limit: Arc<Mutex<RateLimit>>,
}

impl Launcher {
    /// Starts etcd. It is killed when the calling thread ends.
    pub(super) fn spawn(&self, program: &Path, bootstrap: &Bootstrap) -> Result<EtcdProcess> {
        self.layout.create_directories()?;
        // etcd 3.4 does not start while the sockets of a killed process exist.
        for socket in [self.layout.client_socket(), self.layout.peer_socket(self.own)] {
            let _ = std::fs::remove_file(socket);
        }
        let mut command = sandbox::command(program, Some(&self.layout.work()), self.confine)?;
        command.args(arguments(self.own, bootstrap)).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(|error| cannot_run(program, error))?;
        let (stderr, limit, (sender, diagnosis)) =
            (child.stderr.take(), self.log_limit.clone(), oneshot::channel());
        let process = EtcdProcess { child, diagnosis, started: Instant::now() };
        let follow = move || stderr.map(|stderr| sender.send(output::follow(stderr, &limit)));
        let reader = std::thread::Builder::new().name("etcd-log".into()).spawn(follow);
        reader.map(|_| process).map_err(|error| cannot_run(program, error))
    }
}

/// A running etcd. Dropping it kills the process.
pub(super) struct EtcdProcess {
    child: Child,
    /// Arrives when the process closes its standard error.
    diagnosis: oneshot::Receiver<Option<String>>,
    pub(super) started: Instant,
}

impl EtcdProcess {
    /// Returns `None` while the process runs, and then the reason for its exit and whether it failed by itself,
    /// rather than by a signal.
    pub(super) async fn check_exit(&mut self) -> Option<(String, bool)> {
        let status = self.child.try_wait().ok()??;
        let reason = self.wait_for_diagnosis().await.unwrap_or_else(|| status.to_string());
        Some((reason, status.code().is_some_and(|code| code != 0)))
    }

    pub(super) async fn terminate(mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            let _ = rustix::process::kill_process(Pid::from_child(&self.child), Signal::TERM);
            self.wait_for_diagnosis().await;
        }
    }

    async fn wait_for_diagnosis(&mut self) -> Option<String> {
        let diagnosis = tokio::time::timeout(TERMINATION_TIMEOUT, &mut self.diagnosis).await;
        diagnosis.ok().and_then(std::result::Result::ok).unwrap_or_default()
    }
}

impl Drop for EtcdProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
