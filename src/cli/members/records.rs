//! `strongroom cluster verify` and `cluster resync`: compare this host with etcd, record by record.

use super::{engine, no_member, stopped};
use crate::Run;
use crate::context::Context;
use crate::output::{Answer, Failure, Outcome};
use crate::progress::Progress;
use serde::Serialize;
use serde_json::json;
use strongroom_base::error::Error;
use strongroom_replication::Stop;
use strongroom_replication::compare::{Difference, Finding, Unread, compare, resync};
use strongroom_replication::status::{Observer, Overview};
use strongroom_token::store::sync_lock::Standing;

/// Compare this host's records with etcd's, and the digests.
#[derive(clap::Args)]
pub struct Verify {}

/// Read everything again, and send what etcd lacks.
#[derive(clap::Args)]
pub struct Resync {}

#[derive(Serialize)]
struct Found {
    record: String,
    kind: String,
    difference: &'static str,
    version_here: Option<u64>,
    version_in_etcd: Option<u64>,
    pending: bool,
    why: String,
}

#[derive(Serialize)]
struct Digest {
    name: String,
    digest: String,
    same_digest: Option<bool>,
}

fn found(finding: Finding) -> Found {
    let (difference, why) = match finding.difference {
        Difference::MissingHere => ("missing here", String::new()),
        Difference::MissingInEtcd => ("missing in etcd", String::new()),
        Difference::NewerHere => ("newer here", String::new()),
        Difference::NewerInEtcd => ("newer in etcd", String::new()),
        Difference::NotTheSame => ("different", String::new()),
        Difference::Refused(why) => ("refused", why),
        Difference::Damaged(why) => ("damaged here", why),
    };
    Found {
        record: finding.record,
        kind: finding.kind.map(|kind| format!("{kind:?}").to_lowercase()).unwrap_or_default(),
        difference,
        version_here: finding.here,
        version_in_etcd: finding.in_etcd,
        pending: finding.pending,
        why,
    }
}

/// Returns each member's digest, and whether it matches this host's. The match is `None` if the member is behind or has
/// not reported.
fn digests(overview: &Overview) -> Vec<Digest> {
    let row = |row: &strongroom_replication::status::Row| {
        let here = &overview.here.digest;
        let digest = match row.this_host {
            true => here.clone(),
            false => row.status.as_ref().map(|said| said.digest.clone()).unwrap_or_default(),
        };
        let same_digest = match row.standing {
            _ if digest == *here => Some(true),
            Some(Standing::Differs) => Some(false),
            _ => None,
        };
        Digest { name: row.member.name.clone(), digest, same_digest }
    };
    overview.members.iter().map(row).collect()
}

impl Run for Verify {
    fn run(&self, context: &mut Context) -> Outcome {
        let engine = engine(context)?;
        let token = context.ready_token()?;
        let mut progress = Progress::new("records");
        let compared = compare(token, &engine, &mut |done, all| progress.at(done, all));
        progress.end();
        let compared = compared.map_err(no_member)?;
        let compared = compared.map_err(|stop| stopped("The records could not be compared.", stop))?;
        let overview = Observer::new(token, &engine)?.look().map_err(no_member)?;
        let digests = digests(&overview);
        let (records, revision) = (compared.compared, compared.revision);
        let findings: Vec<Found> = compared.findings.into_iter().map(found).collect();
        let named = |wanted: Option<bool>| -> Vec<String> {
            let those = digests.iter().filter(|row| row.same_digest == wanted);
            those.map(|row| row.name.clone()).collect()
        };
        let (other, unknown) = (named(Some(false)), named(None));
        let sentence = format!(
            "{records} records compared with etcd at revision {revision}: {} differ. Members with the same \
             digest: {}; with another: {}; behind or not seen: {}.",
            findings.len(),
            list(&named(Some(true))),
            list(&other),
            list(&unknown),
        );
        let data = json!({
            "records": records, "revision": revision, "findings": findings, "members": digests
        });
        if findings.is_empty() && other.is_empty() {
            return Ok(Answer::done(sentence, data));
        }
        let next = match findings.iter().all(|one| one.difference == "refused") && !findings.is_empty() {
            true => {
                "find out who writes to etcd besides the members; a member that has the record overwrites the \
                 altered copy."
            }
            false => {
                "`strongroom cluster status` shows whether this host is in step; `strongroom cluster resync` \
                 reads everything again and sends what etcd lacks. If this host has the correct data, do the same \
                 on the others."
            }
        };
        let shown = Answer::rows_for_people("findings", Vec::<()>::new(), findings).for_people();
        let failure = Failure::new("This host, etcd and the members do not hold the same data.").because(sentence);
        Err(failure.next(next).showing(Answer::bytes(shown, data)))
    }
}

fn list(names: &[String]) -> String {
    if names.is_empty() { "none".into() } else { names.join(", ") }
}

impl Run for Resync {
    fn run(&self, context: &mut Context) -> Outcome {
        let engine = engine(context)?;
        let token = context.ready_token()?;
        let mut progress = Progress::new("records");
        let done = resync(token, &engine, &mut |done, all| progress.at(done, all));
        progress.end();
        let done = done.map_err(|unread| match unread {
            Unread::Stop(Stop::Host(error @ Error::ActionProhibited)) => no_member(error),
            Unread::Stop(stop) => stopped("Not everything was read.", stop),
            Unread::Later(why) => Failure::new("The agent will read everything again when etcd is back.")
                .because(why)
                .next("nothing; `strongroom cluster status` shows when etcd is reachable again."),
        })?;
        let by = if done.by_agent { "whoever keeps this host in step" } else { "this command" };
        let mut sentence = format!("Everything was read again, by {by}.");
        if let (Some(taken), Some(sent)) = (done.taken, done.sent) {
            sentence += &format!(" Taken: {taken} records. Sent: {sent}.");
        }
        let data = json!({
            "by_agent": done.by_agent, "taken": done.taken, "sent": done.sent, "pending": done.pending
        });
        if done.pending > 0 {
            sentence += &format!(" etcd still lacks {} records.", done.pending);
            return Err(Failure::new(sentence)
                .next("`strongroom cluster status` shows the reason as this host's last error.")
                .showing(Answer::bytes(Vec::new(), data)));
        }
        Ok(Answer::done(sentence, data))
    }
}
