//! `strongroom cluster status`: shows each member's replication state and lag. For monitoring, it gives one line and an
//! exit code.

use super::etcd_report::{describe_etcd, list_critical_problems, list_etcd_problems};
use super::member_list::describe_member_list;
use super::namesakes::describe_namesakes;
use super::report::{AlertLevel, ClusterReport, build_cluster_report};
use super::{etcd_config, map_not_a_member_error};
use crate::{CommandResult, Execute, Failure, Host, Output};
use std::time::{Duration, Instant};
use strongroom_base::error::Error;
use strongroom_managed::control::ControlClient;
use strongroom_model::config::ClusterConfig;
use strongroom_protocol::admin::requests::cluster::{CheckCluster, ShowClusterStatus};
use strongroom_replication::status::{ClusterObserver, ClusterOverview};

/// How long `cluster status` waits for lagging members to catch up before reporting them. Each member publishes its
/// state once a second.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(1_500);

impl Execute<ShowClusterStatus> for Host<'_> {
    fn execute(&mut self, request: ShowClusterStatus) -> CommandResult {
        let (token, etcd) = (self.token, etcd_config(self.token.config())?);
        let mut observer = ClusterObserver::new(token, etcd)?;
        let report = observe_cluster(etcd, || match request.is_repeated {
            true => observer.overview(),
            false => wait_for_settled_overview(&mut observer),
        })?;
        // A damaged record must not hide the state of replication.
        let member_list =
            describe_member_list(token, &self.config.service).inspect_err(Failure::log).unwrap_or_default();
        if !request.is_repeated {
            describe_namesakes(token, etcd).into_iter().for_each(|text| self.notice(text));
        }
        Ok(report.with_section("member_list", member_list).into_output())
    }
}

impl Execute<CheckCluster> for Host<'_> {
    fn execute(&mut self, _: CheckCluster) -> CommandResult {
        let (token, etcd) = (self.token, etcd_config(self.token.config())?);
        let report =
            observe_cluster(etcd, || wait_for_settled_overview(&mut ClusterObserver::new(token, etcd)?))?;
        let (line, level) = (report.line(), report.level());
        let output = Output::message(line.clone(), report.data);
        match level {
            None => Ok(output),
            Some(level) => {
                let failure = Failure::new(line)
                    .hint("run `strongroom cluster status` to see the state of all members.");
                Err(failure.code(level as u8).replace_message_with(output))
            }
        }
    }
}

/// Builds the report from the overview, and from the service's view of a managed etcd. It gets both at once, because
/// without a quorum each takes seconds.
fn observe_cluster(
    etcd: &ClusterConfig,
    overview: impl FnOnce() -> Result<ClusterOverview, Error>,
) -> Result<ClusterReport, Failure> {
    let (overview, view) = std::thread::scope(|scope| {
        let view =
            etcd.managed().map(|managed| scope.spawn(|| ControlClient::of_token(&managed.token).view()));
        (overview(), view.and_then(|view| view.join().ok()))
    });
    let critical =
        view.iter().flatten().flat_map(list_critical_problems).map(|what| (AlertLevel::Critical, what));
    let warnings = view.iter().flatten().flat_map(list_etcd_problems).map(|what| (AlertLevel::Warning, what));
    let problems = critical.chain(warnings).collect();
    let report = build_cluster_report(&overview.map_err(map_not_a_member_error)?, problems);
    Ok(match view {
        Some(view) => report.with_section("managed_etcd", describe_etcd(&view)),
        None => report,
    })
}

fn wait_for_settled_overview(observer: &mut ClusterObserver<'_>) -> Result<ClusterOverview, Error> {
    let begun = Instant::now();
    loop {
        let overview = observer.overview()?;
        if !overview.has_changes_in_transit() || begun.elapsed() >= SETTLE_TIMEOUT {
            return Ok(overview);
        }
        std::thread::sleep(SETTLE_TIMEOUT / 8);
    }
}
