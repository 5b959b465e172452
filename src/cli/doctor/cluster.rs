//! Checks the last status recorded by this host's replication process: cluster connectivity and etcd capacity. `doctor`
//! connects only to this host's service; `strongroom cluster status` also reads etcd.

use super::Finding;
use crate::output::FailureText;
use std::time::SystemTime;
use strongroom_admin::cluster::etcd_report::{
    describe_tolerance, list_critical_problems, list_etcd_problems,
};
use strongroom_admin::cluster::managed_etcd::START_SERVICE_ADVICE;
use strongroom_base::error::Error;
use strongroom_managed::control::ControlClient;
use strongroom_managed::etcd::{check_program, find_program};
use strongroom_operations::certificate::expiry;
use strongroom_protocol::admin::outdated::OUTDATED_MEMBER_ADVICE;
use strongroom_replication::versions;
use strongroom_store::sync_lock;
use strongroom_token::Token;
use strongroom_token::replica::freshness::SyncVerdict;

/// Checks this host's connection to its cluster, its certificates for etcd and its clock, and reports members that run
/// outdated versions.
pub(crate) fn check_replication(check: String, token: &Token) -> Vec<Finding> {
    let outdated = check_outdated_members(format!("{check} versions"), token);
    let certificates = check_etcd_certificates(format!("{check} certificates"), token);
    let clock = check_clock(format!("{check} clock"), token);
    let program = check_etcd_program(format!("{check} etcd"), token);
    let tolerance = check_tolerance(format!("{check} voters"), token);
    let connection = check_cluster_connection(check, token);
    [connection, program, tolerance, outdated, certificates, clock].into_iter().flatten().collect()
}

/// Checks that the service would be able to start the managed etcd.
fn check_etcd_program(check: String, token: &Token) -> Option<Finding> {
    let managed = token.config().managed_etcd()?;
    let found = find_program(managed.program.as_deref()).and_then(|program| {
        Ok(format!("{} {}", program.display(), check_program(&program, managed.confine)?))
    });
    Some(match found {
        Ok(found) if managed.confine => Finding::ok(check, format!("{found}, confined")),
        Ok(found) => Finding::warning(
            check,
            format!("{found} is not confined, and can read the token's files"),
            "Remove `confine_etcd = false` from [slot.cluster] once the kernel has Landlock.",
        ),
        Err(problem) => {
            problem.log();
            let (found, next) = problem.message_and_advice();
            Finding::error(check, found, next)
        }
    })
}

fn check_tolerance(check: String, token: &Token) -> Option<Finding> {
    token.config().managed_etcd().filter(|_| token.was_removed_from_cluster() == Ok(false))?;
    let view = ControlClient::of_token(token.path()).view().ok()?;
    let critical = list_critical_problems(&view);
    if !critical.is_empty() {
        return Some(Finding::error(
            check,
            critical.join("; "),
            "See docs/specification/cluster-operations.md.",
        ));
    }
    let problems = list_etcd_problems(&view);
    Some(match problems.is_empty() {
        true => Finding::ok(check, describe_tolerance(&view)),
        false => Finding::warning(check, problems.join("; "), describe_tolerance(&view)),
    })
}

fn check_etcd_certificates(check: String, token: &Token) -> Option<Finding> {
    let found =
        expiry::format_expiry_warning(&expiry::list_etcd_certificates(token.config()), SystemTime::now())?;
    let next = "Replace these files with renewed certificates for etcd. The agent needs no restart.";
    Some(Finding::warning(check, found, next))
}

fn check_clock(check: String, token: &Token) -> Option<Finding> {
    let difference = token.cluster_time().own_error();
    let found = format!("this host's clock differs from those of other members by {difference} s");
    (difference > 0)
        .then(|| Finding::warning(check, found, "Synchronise the clocks of all hosts, for example by NTP."))
}

fn check_outdated_members(check: String, token: &Token) -> Option<Finding> {
    let older = versions::outdated(token, versions::REVOCATION_LEVEL).inspect_err(Error::log).ok()?.older;
    let found =
        format!("these members are too old to enforce all restrictions and locks: {}", older.join(", "));
    (!older.is_empty()).then(|| Finding::warning(check, found, OUTDATED_MEMBER_ADVICE))
}

fn check_cluster_connection(check: String, token: &Token) -> Option<Finding> {
    token.member_id().inspect_err(Error::log).ok().flatten()?;
    let is_managed = token.config().managed_etcd().is_some();
    let status = "Run `strongroom cluster status` to see the state of all members.";
    let freshness = token.freshness();
    Some(match freshness.verdict {
        _ if token.was_removed_from_cluster().unwrap_or(false) => Finding::warning(
            check,
            "this host was removed from its cluster, and continues to serve as a standalone host",
            if is_managed { "Stop and disable this host's service." } else { "Disable this host's agent." },
        ),
        SyncVerdict::InSync | SyncVerdict::Reading { is_sending: true, .. }
            if freshness.is_member && freshness.stale_reason.is_none() =>
        {
            Finding::ok(check, format!("connected to the cluster through {}", freshness.agent?.endpoint))
        }
        SyncVerdict::Unconfirmed(reason) => {
            Finding::warning(check, format!("this host is stale: {reason}"), status)
        }
        SyncVerdict::Partitioned { reason, .. } => Finding::warning(
            check,
            format!("cut off: {reason}"),
            "See docs/reference/cluster-diagnosis.md, \"Why a host is partitioned\".",
        ),
        SyncVerdict::Reading { .. } => Finding::warning(check, "catching up with the cluster", status),
        SyncVerdict::Connecting => Finding::warning(check, "connecting to the cluster", status),
        SyncVerdict::NotRunning if is_managed => Finding::warning(
            check,
            "the service is not running, so this host neither replicates nor votes",
            format!("To rejoin the others, {START_SERVICE_ADVICE}."),
        ),
        // A member that has no `[slot.cluster]`, and was never replicated, counts as standalone.
        SyncVerdict::NotRunning | SyncVerdict::InSync => Finding::warning(
            check,
            "no process is currently replicating this host's token",
            "Run `strongroom agent` as a service: `strongroom agent --print-unit`.",
        ),
    })
}

/// Returns a warning if the replication process has recorded that etcd is running out of space.
pub(crate) fn check_etcd_space(check: String, token: &Token) -> Option<Finding> {
    let warnings = sync_lock::read_status(token.path())?.etcd_warnings;
    let next = "docs/reference/cluster-diagnosis.md, \"etcd is full, or soon will be\", has the steps.";
    (!warnings.is_empty()).then(|| Finding::warning(check, warnings.join("; "), next))
}
