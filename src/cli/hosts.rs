//! What a client finds out about a slot's hosts: their reachability, round-trip time and state, and whether its member
//! list is current.

use crate::output::{CommandResult, Failure, FailureText, Output, failure};
use serde::Serialize;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_base::hint::hint;
use strongroom_base::notices::queue_notice;
use strongroom_client::admin::{ConnectError, Connection, Placement, Session};
use strongroom_client::cluster::{Affinity, HostSelector, LearnedMembers};
use strongroom_client::transport::identity::ClientIdentity;
use strongroom_client::transport::tls::TlsAuthError;
use strongroom_model::config::{Address, RemoteSlot};
use strongroom_model::token::HostsInfo;
use strongroom_operations::connection::build_connection_error;
use strongroom_protocol::directory::IdentityKey;
use strongroom_protocol::notice::Availability;

/// The number of round trips measured for each host. The shortest time is reported.
const LATENCY_SAMPLES: usize = 5;

/// What to do when no chain of signed member lists leads from the client's hosts to the present ones.
pub(crate) const TRUST_ADVICE: &str = "run `host key` (on a host), and run the command that it prints here.";

/// The status of a host that responded.
pub(crate) struct HostHealth {
    pub(crate) hosts: HostsInfo,
    /// `None` for a host of an older release.
    availability: Option<Availability>,
    /// The round-trip time of a trivial call.
    round_trip: Duration,
    key_exchange: Option<&'static str>,
}

/// The result of probing one address.
pub(crate) struct HostDescription {
    pub(crate) address: Address,
    /// Whether the address is in the configuration. Otherwise a member has published it.
    pub(crate) is_configured: bool,
    pub(crate) health: Result<HostHealth, ConnectError>,
}

/// The results of probing all hosts of a slot, after following the cluster's member lists.
pub(crate) struct HostsReport {
    slot: RemoteSlot,
    pub(crate) hosts: Vec<HostDescription>,
    /// `None` if the identity file cannot be read.
    pub(crate) membership: Option<LearnedMembers>,
}

pub(crate) fn key_set<'a>(keys: impl IntoIterator<Item = &'a IdentityKey>) -> BTreeSet<IdentityKey> {
    keys.into_iter().copied().collect()
}

/// Follows the cluster's member lists, and then calls `visit` for each host, all in parallel.
pub(crate) fn visit_all<T: Send>(selector: &HostSelector, visit: impl Fn(usize) -> T + Sync) -> Vec<T> {
    if selector.slot().uses_tls() {
        selector.survey_all();
    }
    let (hosts, visit) = (selector.hosts(), &visit);
    std::thread::scope(|scope| {
        let threads: Vec<_> = hosts.iter().map(|index| scope.spawn(move || visit(index))).collect();
        let results = threads.into_iter().map(|thread| thread.join());
        results.map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}

impl HostHealth {
    fn measure(selector: &Arc<HostSelector>, index: usize) -> Result<HostHealth, ConnectError> {
        let session = Session::connect_with(selector, Placement::Inspect(index))?;
        let mut round_trip = Duration::MAX;
        for _ in 0..LATENCY_SAMPLES {
            let begun = Instant::now();
            session.rules().map_err(ConnectError::Refused)?;
            round_trip = round_trip.min(begun.elapsed());
        }
        let mut hosts = session.hosts().map_err(ConnectError::Refused)?;
        if selector.is_behind(index) {
            hosts.is_partitioned = true;
            hosts.stale_reason.get_or_insert_with(|| {
                "it has an older member list than this client; if it was reverted to before `strongroom cluster create`, repeat that there".into()
            });
        }
        Ok(HostHealth {
            hosts,
            availability: session.connection().and_then(Connection::availability),
            round_trip,
            key_exchange: session.connection().and_then(Connection::key_exchange),
        })
    }

    pub(crate) fn milliseconds(&self) -> f64 {
        self.round_trip.as_micros() as f64 / 1000.0
    }

    /// The host's own key.
    pub(crate) fn key(&self) -> Option<&IdentityKey> {
        self.hosts.keys.first()
    }

    pub(crate) fn is_stale(&self) -> bool {
        self.hosts.is_partitioned || self.availability >= Some(Availability::Stale)
    }
}

impl HostDescription {
    /// Names the host's condition in more detail than the field `state` of `client status`.
    pub(crate) fn condition(&self) -> &'static str {
        match &self.health {
            Ok(host) if host.is_stale() => "stale",
            Ok(host) if host.availability == Some(Availability::Draining) => "draining",
            Ok(_) => "fresh",
            Err(ConnectError::TooStale) => "refusing",
            Err(cause) => match cause.tls_auth_error() {
                Some(TlsAuthError::Revoked) => "client revoked",
                Some(TlsAuthError::Expired) => "client expired",
                Some(TlsAuthError::UnknownClient) => "client unknown",
                Some(TlsAuthError::UnknownHost | TlsAuthError::NoToken) => "not a member",
                None => "unreachable",
            },
        }
    }
}

impl HostsReport {
    /// Probes all hosts in parallel, so that the timeouts of unreachable hosts overlap.
    pub(crate) fn probe(slot: &RemoteSlot) -> HostsReport {
        HostsReport::probe_with(HostSelector::new(slot.clone(), Affinity::ConfiguredOrder))
    }

    pub(crate) fn probe_with(selector: HostSelector) -> HostsReport {
        let selector = &Arc::new(selector);
        let slot = selector.slot();
        let hosts = visit_all(selector, |index| HostDescription {
            address: selector.address(index),
            is_configured: index < slot.service.len(),
            health: HostHealth::measure(selector, index),
        });
        HostsReport { slot: slot.clone(), hosts, membership: selector.membership() }
    }

    pub(crate) fn responding(&self) -> impl Iterator<Item = &HostHealth> {
        self.hosts.iter().filter_map(|host| host.health.as_ref().ok())
    }

    /// Returns why a host should not get calls, or `None` if it is healthy.
    pub(crate) fn problem(&self, host: &HostDescription) -> Option<Failure> {
        match &host.health {
            Ok(HostHealth { hosts: HostsInfo { is_partitioned: false, stale_reason: Some(reason), .. }, .. }) => Some(
                failure!("The host leaves its clients to the others: {reason}.")
                    .hint("an officer sees the cause with `cluster status`, on that host or with --member."),
            ),
            Ok(health) => health.is_stale().then(|| {
                let reason = health.hosts.stale_reason.as_ref().map(|reason| format!(" ({reason})"));
                failure!(
                    "The host is cut off from its cluster{}: its keys still work, but it receives no changes.",
                    reason.unwrap_or_default()
                )
                .hint("an officer sees the cause with `cluster status`, on that host or with --member.")
            }),
            Err(_) if self.is_obsolete(host) => Some(
                Failure::new("No member of the cluster responds at this address, and all respond at others.")
                    .hint(hint!("delete the address from `service` of slot {id}, unless a new host will get it.", id = self.slot.id)),
            ),
            Err(cause) => Some(build_connection_error(&self.slot.with_single_address(&host.address), cause)),
        }
    }

    /// Whether every host that the client trusts has responded.
    pub(crate) fn has_reached_all_members(&self) -> bool {
        let reached = key_set(self.responding().filter_map(HostHealth::key));
        self.membership
            .as_ref()
            .is_some_and(|membership| key_set(&membership.trusted.keys).is_subset(&reached))
    }

    /// Whether an address is left over from a removed member. Several services may share a standalone token and its key.
    fn is_obsolete(&self, host: &HostDescription) -> bool {
        let is_cluster = self.membership.as_ref().is_some_and(|membership| membership.trusted.number > 0);
        host.health.is_err() && is_cluster && self.has_reached_all_members()
    }

    /// Whether the hosts that are in sync name other members than the signed lists have led this client to. One host is
    /// enough to show a removal, because the removed one may deny it.
    pub(crate) fn lacks_signed_list(&self) -> bool {
        let Some(trusted) = self.membership.as_ref().map(|membership| key_set(&membership.trusted.keys))
        else {
            return false;
        };
        let in_sync = self.responding().filter(|host| !host.is_stale());
        let lists: Vec<_> = in_sync.map(|host| key_set(&host.hosts.keys)).collect();
        lists.iter().any(|list| !trusted.is_subset(list)) || !lists.is_empty() && !lists.contains(&trusted)
    }

    /// Returns what is wrong with the client's member list.
    pub(crate) fn member_list_warning(&self) -> Option<Failure> {
        let (trusted, path) = (&self.membership.as_ref()?.trusted, self.slot.identity.as_deref()?);
        if self.lacks_signed_list() {
            let advice = if trusted.number == 0 { "run `strongroom client update`." } else { TRUST_ADVICE };
            let found = "The cluster's members have changed, but too few of the hosts that this client trusts have signed \
                         the new member list.";
            return Some(Failure::new(found).hint(advice));
        }
        let is_old = key_set(&ClientIdentity::read(path).ok()?.hosts.keys) != key_set(&trusted.keys);
        is_old.then(|| {
            failure!(
                "{} has an old member list. Programs follow the cluster from there, but each starts by trusting those hosts.",
                path.display()
            )
            .hint("run `strongroom client update`, or enable strongroom-enroll-update.timer.")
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
    condition: &'static str,
    source: &'static str,
    key_exchange: Option<&'static str>,
}

impl HostRow {
    fn of(report: &HostDescription) -> HostRow {
        let health = report.health.as_ref().ok();
        HostRow {
            host: report.address.to_string(),
            member: health.map(|host| host.hosts.name.clone()).unwrap_or_default(),
            state: match &report.health {
                Ok(host) if !host.is_stale() => "answers",
                Ok(_) | Err(ConnectError::TooStale) => "cut off",
                Err(_) => "no answer",
            },
            milliseconds: health.map(HostHealth::milliseconds),
            condition: report.condition(),
            source: if report.is_configured { "configured" } else { "learned" },
            key_exchange: health.and_then(|host| host.key_exchange),
        }
    }

    /// In JSON, `state` has only the three values that scripts know.
    fn for_table(report: &HostDescription) -> HostRow {
        let row = HostRow::of(report);
        match report.health.as_ref().err().and_then(ConnectError::tls_auth_error) {
            Some(TlsAuthError::Revoked | TlsAuthError::Expired | TlsAuthError::UnknownClient) => {
                HostRow { state: "refuses", ..row }
            }
            _ => row,
        }
    }
}

/// Implements `client status` on a client. Fails if a configured member is unreachable or stale.
pub(crate) fn show_hosts_status(slot: &RemoteSlot) -> CommandResult {
    let report = HostsReport::probe(slot);
    // A learned address may be unreachable by design, as behind NAT, so it does not affect the exit code.
    let (required, optional): (Vec<_>, Vec<_>) =
        report.hosts.iter().partition(|host| host.is_configured && !report.is_obsolete(host));
    let describe = |host: &HostDescription| {
        Some(format!("{}: {}", host.address, report.problem(host)?.to_single_line()))
    };
    // Each description takes the queued messages with it, so all are built before the first warning.
    let problems: Vec<_> = required.into_iter().filter_map(describe).collect();
    let remarks: Vec<_> = optional.into_iter().filter_map(describe).collect();
    let warning = report.member_list_warning().map(|warning| warning.to_single_line());
    remarks.iter().chain(&warning).for_each(|warning| queue_notice(format!("Warning: {warning}")));
    let rows: Vec<_> = report.hosts.iter().map(HostRow::of).collect();
    let table = report.hosts.iter().map(HostRow::for_table).collect();
    let trusted = report.membership.as_ref().map(|membership| &membership.trusted);
    let response = Output::rows_with_table("hosts", rows, table)
        .with("members", trusted.map(|trusted| trusted.keys.len()).into())
        .with("member_list", trusted.map(|trusted| trusted.number).into())
        .with("member_list_warning", warning.into());
    if problems.is_empty() {
        return Ok(response);
    }
    let mut errors = report.hosts.iter().filter_map(|host| host.health.as_ref().err());
    if let Some(revoked) = errors.find(|cause| cause.tls_auth_error() == Some(TlsAuthError::Revoked)) {
        return Err(build_connection_error(slot, revoked).with_output(response));
    }
    let failure =
        failure!("{} of {} hosts are unreachable or partitioned.", problems.len(), report.hosts.len());
    Err(problems.into_iter().fold(failure, Failure::because).with_output(response))
}
