//! Cluster status: publishes this host's status, and combines the members' published statuses with this host's
//! observations.

use super::engine::{Engine, Fault};
use super::host_status::HostStatus;
use super::last_seen::{Heard, SILENT, standing};
use super::membership::Membership;
use super::stop::Stop;
use super::this_host::ThisHost;
use super::{etcd, recognition, report, versions, wire};
use std::time::{Duration, Instant, SystemTime};
use strongroom_base::error::Result;
use strongroom_model::config::ClusterConfig;
use strongroom_token::store::sync_lock::{self, Condition, SeenMember, Standing};
use strongroom_token::{Member, Token};

/// A member, and the last valid status that it published.
#[derive(Clone, Debug)]
pub struct Row {
    pub member: Member,
    pub this_host: bool,
    pub status: Option<HostStatus>,
    /// The member's sync state. `None` if it is unknown because etcd is unreachable.
    pub standing: Option<Standing>,
    /// The member's state as observed by this host's replicating process. `None` if there is no such process.
    pub seen: Option<SeenMember>,
}

/// The cluster as seen from this host.
#[derive(Clone, Debug)]
pub struct Overview {
    /// The state of this host's replicating process. `None` if there is none.
    pub agent: Option<Condition>,
    /// This host's current status.
    pub here: HostStatus,
    /// This host has published an audit log entry that its token file lacks. The file is therefore an older copy, and
    /// its agent has not caught up yet.
    pub is_older_copy: bool,
    /// Why etcd could not be reached.
    pub unreachable: Option<String>,
    /// The latest revision at which any host wrote a record, according to any member.
    pub newest: i64,
    /// etcd's current revision, and the endpoint that reported it.
    pub engine: Option<(i64, String)>,
    pub members: Vec<Row>,
}

/// Reads the other members' statuses, and publishes this host's if it has changed or is older than `interval`. Success
/// also proves that etcd has a quorum. Returns [`Stop::Stranger`] if other members reject this host's writes.
pub async fn publish(
    host: &mut ThisHost<'_>,
    engine: &mut Engine,
    last: &mut Option<(Instant, HostStatus)>,
    every: Duration,
) -> std::result::Result<(), Stop> {
    let all = engine.all(&host.member.places.statuses()).await?;
    host.report.numbers.contact = report::now();
    host.report.numbers.engine = all.header.as_ref().map_or(0, |header| header.revision);
    let strangers = recognition::strangers_to(host, &all.kvs)?;
    let stranger = (!strangers.is_empty()).then(|| Stop::Stranger(strangers.join(", ")));
    let now = HostStatus {
        revision: host.etcd.position.revision,
        newest: host.report.numbers.newest,
        refused: host.report.condition.refused,
        last_error: stranger.as_ref().map_or(host.report.condition.last_error.clone(), Stop::to_string),
        ..HostStatus::of(host.member.token, &host.member.store)?
    };
    if last.is_none()
        && let Some((_, before)) = HostStatus::published(&host.member, &all.kvs, host.member.signer.id)
        && !before.is_in_log(&host.member.store)?
    {
        log::warn!(
            "cluster: this host reported entry {} of its audit log to the other members, but the log does not \
             contain it: its file was rolled back",
            before.audit_entries
        );
    }
    judge_others(host, &all, &now)?;
    versions::remember(&host.member, &all.kvs);
    let key = host.member.places.status(host.member.signer.id);
    let old = |(at, status): &(Instant, HostStatus)| {
        // Each login adds an audit log entry, so a change of the log alone does not trigger publishing.
        let (time, audit_head) = (now.time.clone(), now.audit_head.clone());
        let same = HostStatus { time, audit_head, audit_entries: now.audit_entries, ..status.clone() } == now;
        at.elapsed() >= every || !same
    };
    if last.as_ref().is_none_or(old) {
        let plain = serde_json::to_vec(&now).unwrap_or_default();
        engine.put(key.clone(), wire::pack(&host.member.store, &host.member.signer, &key, &plain)?).await?;
        *last = Some((Instant::now(), now));
    }
    stranger.map_or(Ok(()), Err)
}

fn judge_others(host: &mut ThisHost<'_>, all: &etcd::RangeResponse, here: &HostStatus) -> Result<()> {
    let members = host.member.token.members()?;
    let others = members.iter().filter(|member| member.id != host.member.signer.id);
    let heard = others.map(|member| Heard {
        id: member.id,
        name: &member.name,
        status: HostStatus::published(&host.member, &all.kvs, member.id),
    });
    let heard: Vec<Heard<'_>> = heard.collect();
    let newest =
        heard.iter().filter_map(|heard| heard.status.as_ref().map(|(_, status)| status.newest)).max();
    let newest = newest.unwrap_or(0).max(here.newest);
    host.report.numbers.anywhere = newest;
    for (warning, line) in
        host.report.last_seen.look(&heard, here, newest, (Instant::now(), SystemTime::now()))
    {
        match warning {
            true => log::warn!("cluster: {line}"),
            false => log::info!("cluster: {line}"),
        }
    }
    host.report.condition.members = host.report.last_seen.public();
    Ok(())
}

/// Reads all members' statuses from etcd, reusing one connection.
pub struct Observer<'a> {
    token: &'a Token,
    config: &'a ClusterConfig,
    runtime: tokio::runtime::Runtime,
    engine: Option<Engine>,
}

impl<'a> Observer<'a> {
    pub fn new(token: &'a Token, config: &'a ClusterConfig) -> Result<Observer<'a>> {
        Ok(Observer { token, config, runtime: super::runtime()?, engine: None })
    }

    /// Returns the current overview, or `ActionProhibited` if the token is not a member of a cluster.
    pub fn look(&mut self) -> Result<Overview> {
        let own = Membership::new(self.token, &self.config.prefix)?;
        let (found, unreachable) = match self.ask(&own.places.statuses()) {
            Ok(found) => (Some(found), None),
            Err(fault) => (None, Some(fault.to_string())),
        };
        let agent = sync_lock::condition(self.token.path());
        let mut here = HostStatus::of(self.token, &own.store)?;
        let values = found.as_ref().map_or(&[][..], |(all, _)| &all.kvs[..]);
        let mut members = Vec::new();
        for member in self.token.members()? {
            let this_host = member.id == own.signer.id;
            let status = HostStatus::published(&own, values, member.id).map(|(_, status)| status);
            let last_seen = agent.iter().flat_map(|agent| &agent.members);
            let seen = last_seen.into_iter().find(|one| one.id == member.id.to_string()).cloned();
            members.push(Row { member, this_host, status, standing: None, seen });
        }
        let newest = members.iter().filter_map(|row| row.status.as_ref().map(|status| status.newest)).max();
        let newest = newest.unwrap_or(0);
        let published = members.iter().find(|row| row.this_host).and_then(|row| row.status.as_ref());
        let is_older_copy = !published.map_or(Ok(true), |status| status.is_in_log(&own.store))?;
        // The published revision is more recent than the position in the file, but it is ignored if another copy of the
        // file published it.
        let published = published.filter(|_| !is_older_copy);
        here.revision = published.map_or(0, |status| status.revision).max(here.revision);
        here.refused = agent.as_ref().map_or(0, |agent| agent.refused);
        if unreachable.is_none() {
            members.iter_mut().for_each(|row| row.standing = Some(judged(row, &here, newest)));
        }
        let engine = found.map(|(all, endpoint)| (all.header.unwrap_or_default().revision, endpoint));
        Ok(Overview { agent, here, is_older_copy, unreachable, newest, engine, members })
    }

    fn ask(&mut self, places: &[u8]) -> std::result::Result<(etcd::RangeResponse, String), Fault> {
        let (engine, config) = (&mut self.engine, self.config);
        let asked = self.runtime.block_on(async {
            let connected = match engine.take() {
                Some(connected) => connected,
                None => Engine::connect(config).await?,
            };
            let connected = engine.insert(connected);
            Ok((connected.all(places).await?, connected.endpoint.clone()))
        });
        if asked.is_err() {
            self.engine = None;
        }
        asked
    }
}

/// Determines a member's sync state. If no process replicates on this host, the age of the member's status is taken
/// from its timestamp.
fn judged(row: &Row, here: &HostStatus, newest: i64) -> Standing {
    if row.this_host {
        return standing(Some(here), false, here, newest);
    }
    let at = row.status.as_ref().and_then(|status| humantime::parse_rfc3339(&status.time).ok());
    let age = at.and_then(|at| SystemTime::now().duration_since(at).ok()).unwrap_or_default();
    let silent = match &row.seen {
        Some(seen) => seen.standing == Standing::Silent,
        None => age >= SILENT,
    };
    standing(row.status.as_ref(), silent, here, newest)
}
