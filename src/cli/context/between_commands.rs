//! Prepares the long-lived session of interactive mode for the next command: resets its settings, and moves it away from a host
//! that has become stale, is draining or is gone.

use super::Context;
use crate::output::{Failure, failure};
use strongroom_base::warning::print_stderr;
use strongroom_client::admin::Placement;

impl Context {
    /// Checks the session's host. Interactive mode keeps no password, so a session that has to leave its host logs its user
    /// in again.
    pub(crate) fn begin_interactive_command(&mut self) -> Result<(), Failure> {
        if self.options.at_member.is_some() {
            return Ok(());
        }
        let user = self.remote_logins.remove(&self.slot_id());
        let Some(session) = self.open_session() else { return Ok(()) };
        let Some(connection) = session.connection().filter(|host| host.address().host().is_some()) else {
            return Ok(());
        };
        // The response carries the host's current state.
        let checked = session.rules().and_then(|_| connection.begin_task());
        let Some(user) = user.filter(|_| checked.is_err() && session.is_closed()) else { return Ok(()) };
        let has_changed = self.changed_passwords.contains(&(self.slot_id(), user.clone()));
        if has_changed && self.options.identity.has_password(None, false) {
            return Err(failure!(
                "The session has left {}, and {user} is logged out. The password from this program's options or \
                 environment was not tried, because {user} has changed it.",
                connection.address()
            )
            .hint("start interactive mode again with the new password."));
        }
        print_stderr(format_args!(
            "The session has left {}, so {user} logs in again.\n",
            connection.address()
        ));
        let named = self.options.identity.user.replace(user);
        let login = crate::identity::log_in(self, None, false, None);
        self.options.identity.user = named;
        login.map(drop)
    }

    /// `--only` is a setting of the session, and must not narrow the next command. A service of 0.6.0 or earlier cannot reset
    /// it, so the session ends there.
    fn reset_version_scope(&mut self) {
        let Some(session) = self.open_session().filter(|_| self.line.has_argument("--only")) else { return };
        if session.change_all_versions().is_err() {
            let key = self.session_key();
            self.sessions.retain(|(open, _)| *open != key);
            print_stderr(format_args!(
                "The session has ended, so that --only does not apply to later commands.\n"
            ));
        }
    }

    pub(crate) fn end_interactive_command(&mut self) {
        self.reset_version_scope();
        let Some(session) = self.open_session() else { return };
        let Some(connection) = session.connection() else { return };
        connection.forget_password();
        if self.options.at_member.is_some() {
            return;
        }
        if let Ok(Some(user)) = session.current_user() {
            self.remote_logins.insert(self.slot_id(), user.name);
        }
        // A batch has changed these settings.
        connection.set_placement(Placement::Best { preferred: None });
        connection.set_response_timeout(None);
    }
}
