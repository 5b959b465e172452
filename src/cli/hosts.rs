//! Client-side health check of a slot's hosts: reachability, round-trip time and partition state.

use crate::context::build_connection_error;
use crate::output::{CommandResult, Failure, Output};
use serde::Serialize;
use std::time::{Duration, Instant};
use strongroom_client::admin::Session;
use strongroom_model::config::{Address, RemoteSlot};
use strongroom_model::token::HostsInfo;

/// The number of round trips measured for each host. The shortest time is reported.
const LATENCY_SAMPLES: usize = 5;

/// The status of a host that responded.
pub(crate) struct HostHealth {
    pub(crate) hosts: HostsInfo,
    /// The round-trip time of a trivial call.
    pub(crate) round_trip: Duration,
}

/// Probes all hosts in parallel, so that the timeouts of unreachable hosts overlap.
pub(crate) fn probe_all_hosts(slot: &RemoteSlot) -> Vec<(&Address, Result<HostHealth, Failure>)> {
    std::thread::scope(|scope| {
        let probes = slot
            .service
            .iter()
            .map(|address| (address, scope.spawn(|| probe_host(&slot.with_single_address(address)))));
        let probes: Vec<_> = probes.collect();
        let response = |thread: std::thread::ScopedJoinHandle<'_, _>| {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        };
        probes.into_iter().map(|(address, thread)| (address, response(thread))).collect()
    })
}

fn probe_host(slot: &RemoteSlot) -> Result<HostHealth, Failure> {
    let session = Session::connect(slot).map_err(|cause| build_connection_error(slot, &cause))?;
    let mut round_trip = Duration::MAX;
    for _ in 0..LATENCY_SAMPLES {
        let begun = Instant::now();
        session.rules()?;
        round_trip = round_trip.min(begun.elapsed());
    }
    Ok(HostHealth { hosts: session.hosts()?, round_trip })
}

impl HostHealth {
    pub(crate) fn milliseconds(&self) -> f64 {
        self.round_trip.as_micros() as f64 / 1000.0
    }

    /// Returns an error to report if the host is partitioned from its cluster, or `None` if it is healthy.
    pub(crate) fn problem(&self) -> Option<Failure> {
        self.hosts.is_partitioned.then(|| {
            Failure::new(
                "The host is cut off (partitioned) from its cluster's majority: its keys still work, but it \
                 receives no changes.",
            )
            .next("run `strongroom cluster status` on that host to see the cause.")
        })
    }
}

#[derive(Serialize)]
struct HostRow {
    host: String,
    /// The host's member name in its cluster.
    member: String,
    state: &'static str,
    /// The round-trip time of a trivial call.
    milliseconds: Option<f64>,
}

/// Implements `serve status` on a client. Fails if any host is unreachable or partitioned.
pub(crate) fn show_hosts_status(slot: &RemoteSlot) -> CommandResult {
    let (mut rows, mut problems) = (Vec::new(), Vec::new());
    for (address, response) in probe_all_hosts(slot) {
        let (member, state, milliseconds, problem) = match response {
            Ok(host) => {
                let state = if host.hosts.is_partitioned { "cut off" } else { "answers" };
                (host.hosts.name.clone(), state, Some(host.milliseconds()), host.problem())
            }
            Err(cause) => (String::new(), "no answer", None, Some(cause)),
        };
        rows.push(HostRow { host: address.to_string(), member, state, milliseconds });
        problems.extend(problem.map(|cause| format!("{address}: {}", cause.to_single_line())));
    }
    let (count, all, response) = (problems.len(), rows.len(), Output::rows("hosts", rows));
    if problems.is_empty() {
        return Ok(response);
    }
    let failure = Failure::new(format!("{count} of {all} hosts are unreachable or partitioned."));
    Err(problems.into_iter().fold(failure, Failure::because).with_output(response))
}
