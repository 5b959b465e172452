//! The Windows counterpart of the Linux-only part of the context. Windows has no local tokens and no per-terminal logins.

use super::Context;
use crate::identity::TerminalLogin;
use std::rc::Rc;
use strongroom_client::admin::Session;
use strongroom_crypto::Secret;
use strongroom_model::token::{Role, UserListing};
use strongroom_protocol::admin::envelope::Sink;
use strongroom_protocol::admin::report::{Failure, Output, failure};
use strongroom_protocol::admin::requests::RequestKind;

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

    /// Stops using the former password of a user who has changed it. Notices say what became of the stored passwords.
    pub(crate) fn retire_stored_password(
        &mut self,
        user: &UserListing,
        new: &Secret,
        output: Output,
    ) -> Output {
        if user.role == Role::User {
            crate::windows::follow_password_change(self, &user.name, new);
        }
        output
    }

    pub(super) fn open_local_session(&mut self) -> Result<Session, Failure> {
        Err(self.not_enrolled())
    }

    pub(super) fn administer_locally<T>(
        &mut self,
        _: &RequestKind,
        _: &[u8],
        _: Option<&Session>,
        _: Sink<'_>,
    ) -> Result<T, Failure> {
        Err(self.not_enrolled())
    }

    /// Returns the error for a slot that has no remote hosts configured.
    pub(crate) fn not_enrolled(&mut self) -> Failure {
        if self.config().is_ok_and(|config| config.remote.is_empty()) {
            return Failure::new("This machine is not enrolled as a client of any token yet.").hint(
                "ask an officer to run `client invite`; it prints the command to run \
                 here.",
            );
        }
        failure!("No hosts are configured for slot {}.", self.slot_id())
            .hint("select a slot with --slot; `strongroom slot list` shows the configured slots.")
    }
}
