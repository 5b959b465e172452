//! `strongroom host drain`: sends the service's clients to other hosts, and waits for their running operations.

use crate::{CommandResult, Execute, Failure, Host, Output};
use serde_json::json;
use std::time::{Duration, Instant};
use strongroom_protocol::admin::requests::service::{Drain, UndoDrain};
use strongroom_server::control::{ControlCommand, RunningWork, ServiceState};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The service that is drained: this process, or the one at a socket.
pub trait DrainedService {
    /// Executes a command, and returns the state afterwards.
    fn control(&mut self, command: ControlCommand) -> Result<ServiceState, Failure>;

    /// Is called about once a second while the drain waits. `line` is empty if nothing has changed.
    fn show_progress(&mut self, line: &str) -> Result<(), Failure>;
}

impl DrainedService for Host<'_> {
    fn control(&mut self, command: ControlCommand) -> Result<ServiceState, Failure> {
        let connection = self.require_service()?;
        if connection.server.tokens().len() > 1 && !connection.caller.account.is_privileged() {
            return Err(Failure::new(
                "This service has several tokens, so an officer of one cannot drain it.",
            )
            .hint("run this command on the host, as root or as the service's account."));
        }
        if command != ControlCommand::Show {
            self.token.audit_drain(self.access(), command == ControlCommand::Drain)?;
        }
        Ok(connection.server.control(command, &connection.caller.process))
    }

    fn show_progress(&mut self, line: &str) -> Result<(), Failure> {
        self.send(line.as_bytes())
    }
}

impl Execute<Drain> for Host<'_> {
    fn execute(&mut self, request: Drain) -> CommandResult {
        // After its first chunk, this request is not among those that the drain waits for.
        self.send(&[])?;
        drain(self, request.timeout_seconds)
    }
}

impl Execute<UndoDrain> for Host<'_> {
    fn execute(&mut self, _: UndoDrain) -> CommandResult {
        undo_drain(self)
    }
}

pub fn undo_drain(service: &mut impl DrainedService) -> CommandResult {
    let state = service.control(ControlCommand::UndoDrain)?;
    Ok(report("The service is not draining. Clients may use it.", &state))
}

/// Begins a drain, and waits for up to `timeout` seconds, if that is given.
pub fn drain(service: &mut impl DrainedService, timeout: Option<u32>) -> CommandResult {
    let state = service.control(ControlCommand::Drain)?;
    let Some(timeout) = timeout else { return Ok(report("The service is draining.", &state)) };
    let state = wait(service, state, Duration::from_secs(timeout.into()))?;
    if !state.draining {
        return Err(Failure::new("The drain was undone, or the service was restarted, before it completed.")
            .hint("run `strongroom serve drain` again."));
    }
    if !state.running.is_empty() {
        let what = format!("Still running after {timeout} s: {}.", list_work(&state.running));
        let next = "run `strongroom serve drain` again to keep waiting, or `strongroom serve drain --undo`.";
        return Err(Failure::new(what).hint(next).with_output(report("The service is draining.", &state)));
    }
    let output = report("The service is drained: no operation is running.", &state);
    Ok(match state.slots.iter().any(|slot| slot.has_live_peer) {
        true => output.append_line("Stop it now, or run `strongroom serve drain --undo`."),
        false => output.append_line("No other host is known to be alive, so clients keep using this one."),
    })
}

/// Polls the service until nothing is running or the time is up, and returns its last state.
fn wait(
    service: &mut impl DrainedService,
    mut state: ServiceState,
    timeout: Duration,
) -> Result<ServiceState, Failure> {
    let (start, mut next_progress, mut shown) = (Instant::now(), Instant::now(), String::new());
    while !state.running.is_empty() && start.elapsed() < timeout {
        if Instant::now() >= next_progress {
            let line = format!("Waiting for {}.", list_work(&state.running));
            service.show_progress(if line == shown { "" } else { &line })?;
            (next_progress, shown) = (Instant::now() + PROGRESS_INTERVAL, line);
        }
        std::thread::sleep(POLL_INTERVAL);
        state = service.control(ControlCommand::Show)?;
    }
    Ok(state)
}

fn report(sentence: &str, state: &ServiceState) -> Output {
    Output::message(sentence.to_owned(), json!({ "draining": state.draining, "running": state.running }))
}

/// Names the first few programs with their unfinished work.
fn list_work(running: &[RunningWork]) -> String {
    const MAX_LISTED: usize = 10;
    let listed = running.iter().take(MAX_LISTED).map(RunningWork::to_string);
    let more = (running.len() > MAX_LISTED).then(|| format!("and {} more", running.len() - MAX_LISTED));
    listed.chain(more).collect::<Vec<_>>().join("; ")
}
