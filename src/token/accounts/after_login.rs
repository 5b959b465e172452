//! Post-login tasks: audit entries, and repairs that need the keys of the user who just logged in.
//!
//! A full disk or a failed repair does not block the login: the next login tries again.

use crate::{Login, Role, Token};
use std::sync::Arc;
use strongroom_base::error::Result;

impl Token {
    pub(crate) fn run_post_login_tasks(&self, login: &Arc<Login>) -> Result<()> {
        let store = self.store()?;
        self.audit_rule_changes(&store, login)?;
        if login.role == Role::Officer {
            self.ensure_host_identity(&store)?;
        }
        self.repair_after_login(&store, login);
        Ok(())
    }
}
