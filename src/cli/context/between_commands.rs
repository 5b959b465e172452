//! Moves the long-lived remote session of interactive mode away from a host that has become stale, is draining or is gone.

use super::Context;
use crate::output::{Failure, print_stderr};
use strongroom_base::error::without_error_logging;
use strongroom_client::admin::Placement;

impl Context {
    /// Checks the session's host. Interactive mode keeps no password, so a session that has to leave its host logs its user
    /// in again.
    pub(crate) fn begin_interactive_command(&mut self) -> Result<(), Failure> {
        let user = self.remote_logins.remove(&self.slot_id());
        let Some(session) = self.open_session() else { return Ok(()) };
        let Some(connection) = session.connection().filter(|host| host.address().host().is_some()) else {
            return Ok(());
        };
        // The response carries the host's current state.
        let checked = without_error_logging(|| session.rules().and_then(|_| connection.begin_task()));
        let Some(user) = user.filter(|_| checked.is_err() && session.is_closed()) else { return Ok(()) };
        print_stderr(format_args!(
            "The session has left {}, so {user} logs in again.\n",
            connection.address()
        ));
        let named = self.options.identity.user.replace(user);
        let login = crate::identity::log_in(self, None, false);
        self.options.identity.user = named;
        login.map(drop)
    }

    pub(crate) fn end_interactive_command(&mut self) {
        let Some(session) = self.open_session() else { return };
        let Some(connection) = session.connection() else { return };
        if let Ok(Some(user)) = without_error_logging(|| session.current_user()) {
            self.remote_logins.insert(self.slot_id(), user.name);
        }
        connection.forget_password();
        // A batch has changed these settings.
        connection.set_placement(Placement::Best { preferred: None });
        connection.set_response_timeout(None);
    }
}
