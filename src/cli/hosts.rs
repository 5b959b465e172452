//! Client-side health check of a slot's hosts: reachability, round-trip time and partition state.

use crate::context::unreached;
use crate::output::{Answer, Failure, Outcome};
use serde::Serialize;
use std::time::{Duration, Instant};
use strongroom_client::admin::Session;
use strongroom_model::config::{Address, RemoteSlot};
use strongroom_model::token::Hosts;

/// The number of timed calls per host. The fastest is reported.
const TRIPS: usize = 5;

/// The status of a host that responded.
pub struct Answering {
    pub hosts: Hosts,
    /// The round-trip time of a trivial call.
    pub trip: Duration,
}

/// Probes all hosts in parallel, so that the timeouts of unreachable hosts overlap.
pub fn ask(slot: &RemoteSlot) -> Vec<(&Address, Result<Answering, Failure>)> {
    std::thread::scope(|scope| {
        let asked =
            slot.service.iter().map(|address| (address, scope.spawn(|| ask_one(&slot.only_at(address)))));
        let asked: Vec<_> = asked.collect();
        let answer = |thread: std::thread::ScopedJoinHandle<'_, _>| {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        };
        asked.into_iter().map(|(address, thread)| (address, answer(thread))).collect()
    })
}

fn ask_one(slot: &RemoteSlot) -> Result<Answering, Failure> {
    let session = Session::connect(slot).map_err(|why| unreached(slot, &why))?;
    let mut trip = Duration::MAX;
    for _ in 0..TRIPS {
        let begun = Instant::now();
        session.rules()?;
        trip = trip.min(begun.elapsed());
    }
    Ok(Answering { hosts: session.hosts()?, trip })
}

impl Answering {
    pub fn milliseconds(&self) -> f64 {
        self.trip.as_micros() as f64 / 1000.0
    }

    /// Returns a failure if the host responds but is partitioned from its cluster.
    pub fn trouble(&self) -> Option<Failure> {
        self.hosts.is_cut_off.then(|| {
            Failure::new(
                "It is cut off (partitioned) from its cluster's majority: keys still work there, but it receives \
                 no changes.",
            )
            .next("`strongroom cluster status` on that host says why.")
        })
    }
}

#[derive(Serialize)]
struct Host {
    host: String,
    /// The host's member name in its cluster.
    member: String,
    state: &'static str,
    /// The round-trip time of a trivial call.
    milliseconds: Option<f64>,
}

/// Implements `serve status` on a client. Fails if any host is unreachable or partitioned.
pub fn status(slot: &RemoteSlot) -> Outcome {
    let (mut rows, mut troubles) = (Vec::new(), Vec::new());
    for (address, answer) in ask(slot) {
        let (member, state, milliseconds, trouble) = match answer {
            Ok(host) => {
                let state = if host.hosts.is_cut_off { "cut off" } else { "answers" };
                (host.hosts.name.clone(), state, Some(host.milliseconds()), host.trouble())
            }
            Err(why) => (String::new(), "no answer", None, Some(why)),
        };
        rows.push(Host { host: address.to_string(), member, state, milliseconds });
        troubles.extend(trouble.map(|why| format!("{address}: {}", why.in_a_line())));
    }
    let (count, all, answer) = (troubles.len(), rows.len(), Answer::rows("hosts", rows));
    if troubles.is_empty() {
        return Ok(answer);
    }
    let failure = Failure::new(format!("Something is wrong with {count} of {all} hosts."));
    Err(troubles.into_iter().fold(failure, Failure::because).showing(answer))
}
