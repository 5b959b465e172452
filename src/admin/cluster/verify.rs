//! `strongroom cluster verify`: compares this host with etcd, record by record.

use super::{build_replication_error, etcd_config, map_not_a_member_error};
use crate::{CommandResult, Execute, Failure, Host, Output};
use serde::Serialize;
use serde_json::json;
use strongroom_protocol::admin::requests::cluster::VerifyCluster;
use strongroom_replication::compare::{ComparisonFinding, RecordDifference, compare_with_etcd};
use strongroom_replication::status::{ClusterObserver, ClusterOverview};
use strongroom_store::sync_lock::MemberSyncState;
use strongroom_token::replica::freshness::StaleReason;

#[derive(Serialize)]
struct FindingRow {
    record: String,
    kind: String,
    difference: &'static str,
    version_here: Option<u64>,
    version_in_etcd: Option<u64>,
    pending: bool,
    why: String,
}

#[derive(Serialize)]
struct MemberDigest {
    name: String,
    digest: String,
    same_digest: Option<bool>,
}

fn build_finding_row(finding: ComparisonFinding) -> FindingRow {
    let (difference, why) = match finding.difference {
        RecordDifference::MissingLocally => ("missing here", String::new()),
        RecordDifference::MissingInEtcd => ("missing in etcd", String::new()),
        RecordDifference::NewerLocally => ("newer here", String::new()),
        RecordDifference::NewerInEtcd => ("newer in etcd", String::new()),
        RecordDifference::Conflicting => ("different", String::new()),
        RecordDifference::Refused(why) => ("refused", why),
        RecordDifference::Damaged(why) => ("damaged here", why),
    };
    FindingRow {
        record: finding.record,
        kind: finding.kind.map(|kind| format!("{kind:?}").to_lowercase()).unwrap_or_default(),
        difference,
        version_here: finding.local_version,
        version_in_etcd: finding.etcd_version,
        pending: finding.pending,
        why,
    }
}

/// Returns each cluster member's digest (a hash of all its records), and whether it equals this host's. `same_digest`
/// is `None` if the member is behind or has not reported its status.
fn compare_member_digests(overview: &ClusterOverview) -> Vec<MemberDigest> {
    let row = |row: &strongroom_replication::status::MemberOverview| {
        let here = &overview.local.digest;
        let digest = match row.this_host {
            true => here.clone(),
            false => row.status.as_ref().map(|status| status.digest.clone()).unwrap_or_default(),
        };
        let same_digest = match row.standing {
            _ if digest == *here => Some(true),
            Some(MemberSyncState::Differs) => Some(false),
            _ => None,
        };
        MemberDigest { name: row.member.name.clone(), digest, same_digest }
    };
    overview.members.iter().map(row).collect()
}

impl Execute<VerifyCluster> for Host<'_> {
    fn execute(&mut self, _: VerifyCluster) -> CommandResult {
        let (token, etcd) = (self.token, etcd_config(self.token.config())?);
        let compared = self.with_progress(|progress| compare_with_etcd(token, etcd, progress))?;
        let compared = compared.map_err(map_not_a_member_error)?;
        let compared =
            compared.map_err(|stop| build_replication_error("The records could not be compared.", stop))?;
        let overview = ClusterObserver::new(token, etcd)?.overview().map_err(map_not_a_member_error)?;
        let digests = compare_member_digests(&overview);
        let (records, revision) = (compared.compared, compared.revision);
        let all_refused =
            compared.findings.iter().all(|one| matches!(one.difference, RecordDifference::Refused(_)));
        let findings: Vec<FindingRow> = compared.findings.into_iter().map(build_finding_row).collect();
        let named = |wanted: Option<bool>| -> Vec<String> {
            let those = digests.iter().filter(|row| row.same_digest == wanted);
            those.map(|row| row.name.clone()).collect()
        };
        let (other, unknown) = (named(Some(false)), named(None));
        let sentence = format!(
            "{records} records compared with etcd at revision {revision}: {} differ. Members with the same \
             digest: {}; with a different digest: {}; behind or not seen: {}.",
            findings.len(),
            join_names_or_none(&named(Some(true))),
            join_names_or_none(&other),
            join_names_or_none(&unknown),
        );
        let data = json!({
            "records": records, "revision": revision, "findings": findings, "members": digests
        });
        if findings.is_empty() && other.is_empty() {
            return Ok(Output::message(sentence, data));
        }
        let next = match all_refused && !findings.is_empty() {
            _ if matches!(self.token.freshness().stale_reason, Some(StaleReason::InDoubt(_))) => {
                "this host is stale: follow the advice of `strongroom cluster status` first."
            }
            true => {
                "find out who writes to etcd besides the members; a member that has the record overwrites the \
                 altered copy."
            }
            false => {
                "`strongroom cluster status` shows whether this host is in sync; `strongroom cluster resync` \
                 reads all records again and sends those that etcd lacks. If this host has the correct data, run \
                 the resync on the other members too. If a record is damaged, follow `strongroom verify` first."
            }
        };
        let shown = Output::rows_with_table("findings", Vec::<()>::new(), findings).render_text();
        let failure =
            Failure::new("This host, etcd and the members do not hold the same data.").because(sentence);
        Err(failure.hint(next).with_output(Output::bytes(shown, data)))
    }
}

fn join_names_or_none(names: &[String]) -> String {
    if names.is_empty() { "none".into() } else { names.join(", ") }
}
