//! `strongroom serve drain`: sends the service's clients to other hosts, and waits for their running operations.

use super::status::{build_no_response_error, send_control_request, socket_path};
use crate::context::Context;
use crate::output::{self, CommandResult, Failure, Output};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use strongroom_server::control::{ControlCommand, RunningWork, ServiceState};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

#[derive(clap::Args)]
pub(crate) struct Drain {
    /// How long to wait for running operations. If any is left, exit with 1; the service keeps draining.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    timeout: u32,
    /// Begin the drain, and exit at once.
    #[arg(long, conflicts_with = "timeout")]
    no_wait: bool,
    /// End the drain, so that clients come back. A restart of the service also ends it.
    #[arg(long, conflicts_with_all = ["timeout", "no_wait"])]
    undo: bool,
    /// The service's socket [default: as the configuration says].
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
}

impl Drain {
    pub(crate) fn run(&self, context: &mut Context) -> CommandResult {
        let socket = socket_path(&self.socket, context)?;
        if self.undo {
            let state = request(&socket, ControlCommand::UndoDrain)?;
            return Ok(report("The service is not draining. Clients may use it.", &state));
        }
        let state = request(&socket, ControlCommand::Drain)?;
        if self.no_wait {
            return Ok(report("The service is draining.", &state));
        }
        let state = self.wait(&socket, state, !context.options.json)?;
        if !state.draining {
            return Err(Failure::new(
                "The drain was undone, or the service was restarted, before it completed.",
            )
            .next("run `strongroom serve drain` again."));
        }
        if !state.running.is_empty() {
            let what = format!("Still running after {} s: {}.", self.timeout, list_work(&state.running));
            let next =
                "run `strongroom serve drain` again to keep waiting, or `strongroom serve drain --undo`.";
            return Err(Failure::new(what)
                .next(next)
                .with_output(report("The service is draining.", &state)));
        }
        let output = report("The service is drained: no operation is running.", &state);
        Ok(match state.slots.iter().any(|slot| slot.has_live_peer) {
            true => output.append_line("Stop it now, or run `strongroom serve drain --undo`."),
            false => {
                output.append_line("No other host is known to be alive, so clients keep using this one.")
            }
        })
    }

    /// Polls the service until nothing is running or the time is up, and returns its last state.
    fn wait(
        &self,
        socket: &Path,
        mut state: ServiceState,
        shows_progress: bool,
    ) -> Result<ServiceState, Failure> {
        let deadline = Instant::now() + Duration::from_secs(self.timeout.into());
        let mut shown: Option<(Instant, String)> = None;
        while !state.running.is_empty() && Instant::now() < deadline {
            let work = list_work(&state.running);
            let is_due =
                shown.as_ref().is_none_or(|(at, last)| at.elapsed() >= PROGRESS_INTERVAL && *last != work);
            if shows_progress && is_due {
                output::print_stderr(format!("Waiting for {work}.\n"));
                shown = Some((Instant::now(), work));
            }
            std::thread::sleep(POLL_INTERVAL);
            state = request(socket, ControlCommand::Show)?;
        }
        Ok(state)
    }
}

fn request(socket: &Path, command: ControlCommand) -> Result<ServiceState, Failure> {
    let state =
        send_control_request(socket, command).map_err(|error| build_no_response_error(socket, error))?;
    state.ok_or_else(|| {
        Failure::new("This service did not accept the drain request.")
            .next("run this as root or the service's account; if the service was updated, restart it.")
    })
}

fn report(sentence: &str, state: &ServiceState) -> Output {
    Output::message(sentence, json!({ "draining": state.draining, "running": state.running }))
}

/// Names the first few programs with their unfinished work.
fn list_work(running: &[RunningWork]) -> String {
    const MAX_LISTED: usize = 10;
    let listed = running.iter().take(MAX_LISTED).map(RunningWork::to_string);
    let more = (running.len() > MAX_LISTED).then(|| format!("and {} more", running.len() - MAX_LISTED));
    listed.chain(more).collect::<Vec<_>>().join("; ")
}
