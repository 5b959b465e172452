//! `strongroom cluster status`: shows each member's replication state and lag, once or repeatedly. For monitoring, it
//! prints one line and sets the exit code.

use super::etcd_report::{describe_etcd, list_etcd_problems};
use super::member_list::describe_member_list;
use super::namesakes::describe_namesakes;
use super::report::{ClusterReport, build_cluster_report};
use super::{etcd_config, map_not_a_member_error};
use crate::Run;
use crate::context::Context;
use crate::output::{self, CommandResult, Failure, Output};
use serde_json::Value;
use std::io::IsTerminal;
use std::time::{Duration, Instant};
use strongroom_base::error::Error;
use strongroom_managed::control::ControlClient;
use strongroom_model::config::ClusterConfig;
use strongroom_replication::status::{ClusterObserver, ClusterOverview};
use strongroom_token::store::sync_lock::MemberSyncState;

/// How long `cluster status` waits for lagging members to catch up before reporting them. Each member publishes its
/// state once a second.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(1_500);

#[derive(clap::Args)]
pub(crate) struct Status {
    /// Repeat until interrupted [default: every 2 seconds]. With --json, print a line whenever something changes.
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2",
        value_parser = clap::value_parser!(u32).range(1..=86_400))]
    watch: Option<u32>,
    /// Print one line for monitoring, and exit with a Nagios code: 0 if all is well; 1 if a member is silent, or behind
    /// for a minute, or its managed etcd is down, or this host is catching up; 2 if this host is partitioned or stale,
    /// replication is not running, or digests differ; 3 if the state is unknown.
    #[arg(long, conflicts_with = "watch")]
    check: bool,
}

impl Run for Status {
    fn run(&self, context: &mut Context) -> CommandResult {
        if self.check {
            return run_monitoring_check(context);
        }
        let etcd = etcd_config(context)?;
        let token = context.require_ready_token()?;
        let mut observer = ClusterObserver::new(token, &etcd)?;
        let service = context.config()?.service.clone();
        let build_report = |overview: &mut dyn FnMut() -> Result<ClusterOverview, Error>| {
            let report = observe_cluster(&etcd, overview)?;
            // A damaged record must not hide the state of replication.
            let member_list = describe_member_list(token, &service).unwrap_or_default();
            Ok::<_, Failure>(report.with_section("member_list", member_list))
        };
        let Some(seconds) = self.watch else {
            let report = build_report(&mut || wait_for_settled_overview(&mut observer))?;
            describe_namesakes(token, &etcd).into_iter().for_each(output::queue_notice);
            return Ok(report.into_output());
        };
        let (mut last, pause) = (Value::Null, Duration::from_secs(seconds.into()));
        loop {
            let report = build_report(&mut || observer.overview())?;
            let is_written = if context.options.json {
                let now = report.json_without_volatile_fields();
                std::mem::replace(&mut last, now) == last || output::print_json_line(&report.data)
            } else {
                redraw_screen(&report.into_output().render_text())
            };
            if !is_written {
                return Ok(Output::silent());
            }
            std::thread::sleep(pause);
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
    let problems = view.iter().flatten().flat_map(list_etcd_problems).collect();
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
        let behind = overview.members.iter().any(|row| row.standing == Some(MemberSyncState::Behind));
        if !behind || begun.elapsed() >= SETTLE_TIMEOUT {
            return Ok(overview);
        }
        std::thread::sleep(SETTLE_TIMEOUT / 8);
    }
}

/// Prints the text, clearing the screen first on a terminal. Returns whether the write succeeded.
fn redraw_screen(text: &[u8]) -> bool {
    let parts: [&[u8]; 2] =
        if std::io::stdout().is_terminal() { [b"\x1b[H\x1b[2J", text] } else { [text, b"\n"] };
    output::print(&parts.concat())
}

fn run_monitoring_check(context: &mut Context) -> CommandResult {
    let json = context.options.json;
    let unknown = |failure: Failure| match json {
        true => failure.code(3),
        false => {
            let line = format!("UNKNOWN - {}", failure.to_single_line());
            failure.code(3).replace_message_with(Output::text(line))
        }
    };
    let etcd = etcd_config(context).map_err(unknown)?;
    let token = context.require_ready_token().map_err(unknown)?;
    let overview = || wait_for_settled_overview(&mut ClusterObserver::new(token, &etcd)?);
    let report = observe_cluster(&etcd, overview).map_err(unknown)?;
    let (line, level) = (report.line(), report.level());
    let output = Output::message(line.clone(), report.data);
    match level {
        None => Ok(output),
        Some(level) => {
            let failure =
                Failure::new(line).next("run `strongroom cluster status` to see the state of all members.");
            Err(failure.code(level as u8).replace_message_with(output))
        }
    }
}
