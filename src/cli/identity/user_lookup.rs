//! Looks up users before a login, without asking a remote token twice about the same user.

use super::role_description;
use crate::output::{Failure, failure};
use strongroom_client::admin::Session;
use strongroom_model::token::{Role, User};

pub(super) struct UserLookup<'a> {
    session: &'a Session,
    last_found: Option<User>,
}

impl UserLookup<'_> {
    pub(super) fn new(session: &Session) -> UserLookup<'_> {
        UserLookup { session, last_found: None }
    }

    /// Returns the name of the default user for a role. The slot may name a user who does not exist.
    pub(super) fn default_name(&mut self, role: Role) -> Result<String, Failure> {
        self.last_found = self.session.default_user_record(role)?;
        if let Some(user) = &self.last_found {
            return Ok(user.name.clone());
        }
        if role == Role::Auditor {
            return Err(Failure::new("There is no auditor who may log in here, or there are several.")
                .hint("specify the auditor with --user NAME."));
        }
        self.session.default_user(role)?.ok_or_else(|| {
            let (who, list) = match self.session.connection().is_some_and(|host| host.host_key().is_some()) {
                true => ("client", "the option --users of `serve enroll`"),
                false => ("account", "the service's [[service.client]] entry"),
            };
            failure!("The service does not let this {who} log in as {}.", role_description(role))
                .hint(format!("{list} lists the allowed users; specify one with --user NAME."))
        })
    }

    /// Returns the name of the default user for a command that needs this role. A command for auditors runs as the
    /// default officer, unless the caller asks for an auditor or may log in as no officer.
    pub(super) fn default_name_for(
        &mut self,
        needed: Role,
        requested: Option<Role>,
    ) -> Result<String, Failure> {
        if needed != Role::Auditor || requested == Some(Role::Auditor) {
            return self.default_name(needed);
        }
        self.default_name(Role::Officer)
            .or_else(|failure| self.default_name(Role::Auditor).map_err(|_| failure))
    }

    pub(super) fn find(&mut self, name: &str) -> Result<Option<User>, Failure> {
        if self.last_found.as_ref().is_none_or(|user| user.name != name) {
            self.last_found = self.session.user(name)?;
        }
        Ok(self.last_found.clone())
    }
}
