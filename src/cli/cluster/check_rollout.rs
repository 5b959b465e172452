//! `strongroom cluster check-rollout`: decides whether an orchestrator may restart the hosts, and drop the unlisted ones.
//!
//! It reads the hosts' monitoring endpoints, which have no authentication. So it prevents accidents, not attacks.

use super::start::parse_host;
use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, Output, failure};
use serde_json::json;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::thread;
use std::time::{Duration, Instant};
use strongroom_base::hint::Hint;
use strongroom_managed::join::NamedHost;
use strongroom_model::config::Address;

const IO_TIMEOUT: Duration = Duration::from_secs(3);
/// No refusal comes sooner. A network policy can take seconds to admit a new pod, and a removal to reach all hosts.
const RETRY_PERIOD: Duration = Duration::from_secs(5);
/// How long a safe state must last. During a rollout, all hosts are ready in the chart's pause of 12 s between two restarts.
const STABLE_PERIOD: Duration = Duration::from_secs(17);
const MAX_DURATION: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A smaller cluster loses its quorum whenever a voter restarts.
const MIN_MEMBERS: usize = 3;
const MAX_RESPONSE_BYTES: u64 = 16 << 20;
/// The samples that name a host's own member, and the other members.
const MEMBER_SAMPLES: [&str; 2] =
    ["strongroom_cluster_member_info{member=\"", "strongroom_cluster_peer_in_step{peer=\""];

/// Check that restarting these hosts, and stopping all others, keeps the quorum. Needs no token.
///
/// It fails if a member is not listed or not ready, or if there are fewer than three. The last listed member may be down:
/// the restarts must begin with it, and wait until it is ready, as those of a StatefulSet do. It watches the hosts for
/// 17 seconds, to notice restarts that are still under way.
#[derive(clap::Args)]
pub(crate) struct CheckRollout {
    /// The hosts that are to remain, each with the address of its metrics.
    #[arg(long, required = true, value_name = "NAME=HOST:PORT,…", value_delimiter = ',', value_parser = parse_host)]
    hosts: Vec<NamedHost>,
    /// A sentence to add to a refusal, such as how to skip this check.
    #[arg(long, value_name = "TEXT")]
    hint: Option<String>,
}

/// The names of the members that a ready host knows, or why the host is not ready.
type KnownMembers = Result<BTreeSet<String>, String>;

#[derive(Debug, PartialEq, Eq)]
enum RolloutRefusal {
    DropsMembers(Vec<String>),
    TooFewMembers,
    Unstable,
    /// Each host with its reason.
    NotReady(Vec<String>),
}

impl Run for CheckRollout {
    fn run(&self, _: &mut Context) -> CommandResult {
        let started_at = Instant::now();
        let (mut last_seen, mut changed_at) = (Vec::new(), started_at);
        loop {
            let (now, hosts) = (Instant::now(), self.observe_hosts());
            let seen = Vec::from_iter(hosts.iter().map(|(_, members)| members.clone().ok()));
            if seen != last_seen {
                (last_seen, changed_at) = (seen, Instant::now());
            }
            match decide(&hosts) {
                Ok(members) if now >= changed_at + STABLE_PERIOD => {
                    let message = "The hosts can restart one at a time, beginning with the last.";
                    return Ok(Output::message(message, json!({ "members": members })));
                }
                Ok(_) if now >= started_at + MAX_DURATION => {
                    return Err(self.explain(RolloutRefusal::Unstable));
                }
                Err(refusal) if now >= started_at + RETRY_PERIOD => return Err(self.explain(refusal)),
                _ => thread::sleep(POLL_INTERVAL),
            }
        }
    }
}

impl CheckRollout {
    fn observe_hosts(&self) -> Vec<(&str, KnownMembers)> {
        self.hosts.iter().map(|host| (host.name.as_str(), observe(host))).collect()
    }

    fn explain(&self, refusal: RolloutRefusal) -> Failure {
        let (failure, next) = match refusal {
            RolloutRefusal::DropsMembers(names) => (
                failure!("This change would drop members of the cluster: {}.", names.join(", ")),
                "keep these hosts, or first run `strongroom cluster remove NAME` for each.",
            ),
            RolloutRefusal::TooFewMembers => (
                Failure::new(
                    "A restart would cost the quorum, because the cluster has fewer than three members.",
                ),
                "first add a host with `strongroom cluster invite NAME`.",
            ),
            RolloutRefusal::Unstable => (
                Failure::new("A restart could cost the quorum, because the hosts' states keep changing."),
                "find the cause with `strongroom cluster status` on a member.",
            ),
            RolloutRefusal::NotReady(reasons) => (
                Failure::new("A restart could cost the quorum, because not all members are ready.")
                    .because(reasons.join("\n")),
                "wait for these hosts, or follow the advice of `strongroom cluster status` on a member.",
            ),
        };
        failure.hint(Hint::from(next) + self.hint.as_ref().map(|hint| format!(" {hint}")).unwrap_or_default())
    }
}

/// Returns the members if the rollout is safe. A listed host that is no member has no vote, so it need not be ready.
fn decide(hosts: &[(&str, KnownMembers)]) -> Result<BTreeSet<String>, RolloutRefusal> {
    let members: BTreeSet<String> = hosts.iter().flat_map(|(_, seen)| seen).flatten().cloned().collect();
    let is_dropped = |member: &&String| hosts.iter().all(|(name, _)| name != member);
    let dropped: Vec<String> = members.iter().filter(is_dropped).cloned().collect();
    if !dropped.is_empty() {
        return Err(RolloutRefusal::DropsMembers(dropped));
    }
    if (1..MIN_MEMBERS).contains(&members.len()) {
        return Err(RolloutRefusal::TooFewMembers);
    }
    // Without a ready host, any host may be a member.
    let mut required = Vec::from_iter(hosts);
    if !members.is_empty() {
        required.retain(|(name, _)| members.contains(*name));
        required.pop();
    }
    let reasons =
        required.iter().filter_map(|(name, seen)| Some(format!("{name}: {}", seen.as_ref().err()?)));
    let reasons = Vec::from_iter(reasons);
    if reasons.is_empty() { Ok(members) } else { Err(RolloutRefusal::NotReady(reasons)) }
}

fn observe(host: &NamedHost) -> KnownMembers {
    get(&host.address, "/ready?rollout")?;
    let metrics = get(&host.address, "/metrics")?;
    let labels =
        metrics.lines().filter_map(|line| MEMBER_SAMPLES.iter().find_map(|start| line.strip_prefix(start)));
    let members: BTreeSet<String> =
        labels.filter_map(|rest| Some(rest.split_once('"')?.0.to_owned())).collect();
    if members.contains(&host.name) {
        Ok(members)
    } else {
        Err("its metrics show no member of this name".into())
    }
}

/// Returns the body of a response with status 200. The error is the first line of any other body, or why there is none.
fn get(address: &Address, path: &str) -> Result<String, String> {
    let response =
        send_request(address, path).map_err(|error| format!("no response at {address} ({error})"))?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.split(' ').nth(1) == Some("200") => Ok(body.to_owned()),
        Some((_, body)) => Err(body.lines().next().unwrap_or_default().to_owned()),
        None => Err(format!("{address} serves no metrics")),
    }
}

/// Uses HTTP/1.0, whose response is never chunked, and ends with the connection.
fn send_request(address: &Address, path: &str) -> io::Result<String> {
    let mut connected = Err(ErrorKind::NotFound.into());
    for resolved in address.to_string().to_socket_addrs()? {
        connected = connected.or_else(|_| TcpStream::connect_timeout(&resolved, IO_TIMEOUT));
    }
    let (mut stream, mut response) = (connected?, String::new());
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes())?;
    stream.take(MAX_RESPONSE_BYTES).read_to_string(&mut response)?;
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The hosts are named a, b and so on. Each is given as the members that it knows, or as `-` if it is down.
    fn find_refusal(hosts: &str) -> Option<RolloutRefusal> {
        let observations = hosts.split(' ').map(|members| match members {
            "-" => Err("down".to_owned()),
            _ => Ok(members.chars().map(String::from).collect()),
        });
        decide(&Vec::from_iter(["a", "b", "c", "d", "e"].into_iter().zip(observations))).err()
    }

    #[test]
    fn only_the_last_member_may_be_down_and_none_is_dropped() {
        let down = |names: &str| {
            Some(RolloutRefusal::NotReady(names.chars().map(|name| format!("{name}: down")).collect()))
        };
        let dropped =
            |names: &str| Some(RolloutRefusal::DropsMembers(names.chars().map(String::from).collect()));
        for (hosts, expected) in [
            ("abc abc abc", None),
            ("abc abc -", None),
            ("abc abc abc - -", None),
            ("- abc abc", down("a")),
            ("abc - abc -", down("b")),
            ("abcde abcde abcde - -", down("d")),
            ("- - -", down("abc")),
            ("-", down("a")),
            ("- bc bc", Some(RolloutRefusal::TooFewMembers)),
            ("abcde abcde abcde", dropped("de")),
            ("abc abcd abc", dropped("d")),
        ] {
            assert_eq!(find_refusal(hosts), expected, "{hosts}");
        }
    }
}
