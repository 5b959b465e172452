//! The control request on the Unix socket, by which `strongroom host status` reads the service's state, and
//! `strongroom host drain` changes it. Only root and the service's account may send it.
//!
//! The request is [`CONTROL_REQUEST_BYTE`] and a [`ControlCommand`]. The response is a [`ServiceState`] as JSON.
//! An orderly stop drains by the same rules.

use crate::Server;
use crate::host_state::{ServingState, availability_name};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::time::{Duration, Instant};
use strongroom_base::error::Error;
use strongroom_client::transport::stream::Stream;
use strongroom_store::sync_time::boot_clock;
use strongroom_token::audit::AuditProcess;

pub const CONTROL_REQUEST_BYTE: u8 = 0xfd;

/// The `log` target of lines that the report of an administrative request would only repeat.
pub const SERVICE_LOG_ONLY: &str = "strongroom::service";

/// How long an orderly stop waits for running operations at most.
const STOP_DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
/// An orderly stop does not wait for a program that has made no call for this long. It may never finish its operation.
const ABANDONED_OPERATION_AGE: Duration = Duration::from_secs(5);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a stopping service declines requests before it disconnects programs that were active. They leave in this time.
/// Otherwise a request could cross the disconnection, and its client could not tell whether it was executed.
const STOP_NOTICE_PERIOD: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ControlCommand {
    Show = b's',
    Drain = b'd',
    UndoDrain = b'u',
}

impl ControlCommand {
    fn from_byte(byte: u8) -> Option<ControlCommand> {
        let all = [ControlCommand::Show, ControlCommand::Drain, ControlCommand::UndoDrain];
        all.into_iter().find(|command| *command as u8 == byte)
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct ServiceState {
    pub draining: bool,
    pub slots: Vec<SlotState>,
    /// The programs that a drain is waiting for. Empty if there is no drain.
    pub running: Vec<RunningWork>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub openings: Vec<KeyOpening>,
}

/// A closed key that is open for one client or account.
#[derive(Debug, Serialize, Deserialize)]
pub struct KeyOpening {
    pub slot: u64,
    pub key: String,
    pub client: String,
    /// A Unix time.
    pub until: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct SlotState {
    pub slot: u64,
    /// `fresh`, `draining`, `stale` or `refusing`.
    pub state: String,
    pub in_cluster: bool,
    /// Why the host is not in sync.
    pub reason: Option<String>,
    /// `None` if the host has not been in sync since it booted.
    pub seconds_since_sync: Option<u64>,
    /// Whether another member is alive, as far as this host knows.
    pub has_live_peer: bool,
}

/// The unfinished work of one program.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningWork {
    pub program: String,
    pub calls: usize,
    pub multi_part_operations: usize,
}

impl SlotState {
    fn of(host: &ServingState) -> SlotState {
        let (availability, freshness) = host.details();
        let stale_reason = freshness.stale_reason.map(|reason| reason.to_string());
        SlotState {
            slot: host.slot(),
            state: availability_name(availability).to_owned(),
            in_cluster: freshness.is_member,
            reason: host.find_reason_to_yield().map(str::to_owned).or(stale_reason),
            seconds_since_sync: freshness.synced_at.map(|time| boot_clock().saturating_sub(time).as_secs()),
            has_live_peer: freshness.has_live_peer,
        }
    }
}

impl std::fmt::Display for RunningWork {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The next part of an operation is also a call, so naming both would count the same work twice.
        let (count, what) = match self.multi_part_operations {
            0 => (self.calls, "call"),
            count => (count, "multi-part operation"),
        };
        write!(to, "{}: {count} {what}{}", self.program, if count == 1 { "" } else { "s" })
    }
}

impl Server {
    /// Serves a control request from `process`, whose first byte has been read.
    pub(crate) fn serve_control_request(
        &self,
        stream: &mut Stream,
        process: &AuditProcess,
    ) -> io::Result<()> {
        let mut command = [0];
        stream.read_exact(&mut command)?;
        let Some(command) = ControlCommand::from_byte(command[0]) else { return Ok(()) };
        let state = self.control(command, process);
        for token in
            self.tokens().iter().filter(|token| command != ControlCommand::Show && token.is_file_open())
        {
            // A host with a full disk must still be drained.
            let _ = token.audit_drain_at_socket(command == ControlCommand::Drain).inspect_err(Error::log);
        }
        stream.write_all(&serde_json::to_vec(&state)?)
    }

    /// Executes a command for `process`, whose right to it has been checked, and returns the state afterwards.
    pub fn control(&self, command: ControlCommand, process: &AuditProcess) -> ServiceState {
        match command {
            ControlCommand::Drain if self.drain.set(true) => {
                log::warn!(target: SERVICE_LOG_ONLY, "{process} began a drain")
            }
            ControlCommand::UndoDrain if self.drain.set(false) => {
                log::warn!(target: SERVICE_LOG_ONLY, "{process} ended the drain")
            }
            _ => {}
        }
        ServiceState {
            draining: self.drain.since().is_some(),
            slots: self.host_states().iter().map(SlotState::of).collect(),
            running: self.find_running_work(Duration::ZERO),
            openings: self.list_openings(),
        }
    }

    fn list_openings(&self) -> Vec<KeyOpening> {
        let mut openings = Vec::new();
        for token in self.tokens().iter() {
            let slot = token.config().id;
            for (key, opening) in token.list_all_openings() {
                openings.push(KeyOpening {
                    slot,
                    key: key.to_string(),
                    client: opening.client,
                    until: opening.until,
                });
            }
        }
        openings
    }

    /// Sends clients to other hosts, and waits for a limited time until their operations have ended.
    pub(crate) fn drain_before_stop(&self) {
        self.drain.set(true);
        let deadline = Instant::now() + STOP_DRAIN_TIMEOUT;
        let recently = boot_clock().saturating_sub(ABANDONED_OPERATION_AGE);
        if self.clients.activities().iter().any(|(_, activity)| activity.is_active_since(recently)) {
            std::thread::sleep(STOP_NOTICE_PERIOD);
        }
        loop {
            let running = self.find_running_work(boot_clock().saturating_sub(ABANDONED_OPERATION_AGE));
            if running.is_empty() || Instant::now() >= deadline {
                return running.iter().for_each(|work| log::warn!("stopping without waiting for {work}"));
            }
            std::thread::sleep(STOP_POLL_INTERVAL);
        }
    }

    /// Returns the work that the drain waits for, of each program that has made a call since `active_since`.
    fn find_running_work(&self, active_since: Duration) -> Vec<RunningWork> {
        let Some(draining_since) = self.drain.since() else { return Vec::new() };
        let (mut programs, now) = (BTreeMap::new(), boot_clock());
        for (caller, activity) in self.clients.activities() {
            let Some(library) = activity.library().filter(|_| activity.is_active_since(active_since)) else {
                continue;
            };
            // The connections of one program share their `Library`.
            let work = programs.entry(std::ptr::from_ref(library).addr()).or_insert_with(|| RunningWork {
                program: caller.process.to_string(),
                calls: 0,
                multi_part_operations: library.count_multi_part_operations(),
            });
            work.calls += usize::from(activity.has_running_call(draining_since, now));
        }
        programs.into_values().filter(|work| work.calls + work.multi_part_operations > 0).collect()
    }
}
