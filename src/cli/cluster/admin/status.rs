//! `strongroom cluster status`: shows the cluster's state once or repeatedly. For monitoring, it prints one line and sets
//! the exit code.

use crate::Run;
use crate::context::Context;
use crate::output::{self, CommandResult, FailureText, Output};
use serde_json::Value;
use std::io::IsTerminal;
use std::time::Duration;
use strongroom_protocol::admin::requests::cluster::{CheckCluster, ShowClusterStatus};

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
        let Some(seconds) = self.watch else {
            let report = context.administer(ShowClusterStatus { is_repeated: false })?;
            return context.name_answering_host().map(|()| report);
        };
        let (mut last, pause) = (Value::Null, Duration::from_secs(seconds.into()));
        loop {
            let report = context.administer(ShowClusterStatus { is_repeated: true })?;
            let is_written = if context.options.json {
                let now = without_volatile_fields(report.data().clone());
                std::mem::replace(&mut last, now) == last || output::print_json_line(report.data())
            } else {
                redraw_screen(&output::render_for_terminal(&report))
            };
            if !is_written {
                return Ok(Output::silent());
            }
            std::thread::sleep(pause);
        }
    }
}

/// Removes the fields that change constantly, such as timestamps, so that `--watch --json` prints only real changes.
fn without_volatile_fields(mut data: Value) -> Value {
    let remove = |object: &mut Value, name: &str| drop(object.get_mut(name).map(Value::take));
    for row in data.get_mut("members").and_then(Value::as_array_mut).into_iter().flatten() {
        ["last_seen", "lag_seconds", "audit_entries"].iter().for_each(|name| remove(row, name));
    }
    remove(&mut data, "etcd_revision");
    data
}

/// Prints the text, clearing the screen first on a terminal. Returns whether the write succeeded.
fn redraw_screen(text: &[u8]) -> bool {
    let parts: [&[u8]; 2] =
        if std::io::stdout().is_terminal() { [b"\x1b[H\x1b[2J", text] } else { [text, b"\n"] };
    output::print(&parts.concat())
}

/// Every failure other than an alert, such as a refused login or unreachable hosts, leaves the state unknown.
fn run_monitoring_check(context: &mut Context) -> CommandResult {
    const UNKNOWN: u8 = 3;
    context.administer(CheckCluster {}).map_err(|failure| match context.options.json {
        _ if failure.replaces_message => failure,
        true => failure.code(UNKNOWN),
        false => {
            let line = format!("UNKNOWN - {}", failure.to_single_line());
            failure.code(UNKNOWN).replace_message_with(Output::text(line))
        }
    })
}
