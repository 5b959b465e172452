//! The Windows counterpart of the Linux-only part of the context. Windows has no local tokens and no per-terminal logins.

use super::Context;
use crate::identity::TerminalLogin;
use crate::output::Failure;
use std::rc::Rc;
use strongroom_client::admin::Session;

#[derive(Default)]
pub(super) struct LocalState {}

impl LocalState {
    pub(super) fn close(&mut self) {}
}

impl Context {
    pub(crate) fn terminal(&mut self) -> Option<Rc<TerminalLogin>> {
        None
    }

    pub(crate) fn end_terminal_login(&mut self) {}

    pub(super) fn open_local_session(&mut self) -> Result<Session, Failure> {
        Err(self.not_enrolled())
    }

    /// Returns the error for a slot that has no remote hosts configured.
    pub(crate) fn not_enrolled(&mut self) -> Failure {
        if self.config().is_ok_and(|config| config.remote.is_empty()) {
            return Failure::new("This machine is not enrolled as a client of any token yet.")
                .next("run `serve enroll` on one of the token's hosts; it prints the `strongroom enroll` command to run \
                 here.");
        }
        Failure::new(format!("No hosts are configured for slot {}.", self.slot_id()))
            .next("select a slot with --slot; `strongroom slot list` shows the configured slots.")
    }
}
