//! Post-login tasks: audit entries, and repairs that need the keys of the user who just logged in.
//!
//! A full disk or a failed repair does not block the login: the next login tries again.

use super::{Login, Role, Token};
use std::sync::Arc;
use strongroom_base::error::Result;

impl Token {
    pub(in crate::token) fn after_login(&self, login: &Arc<Login>) -> Result<()> {
        let store = self.store()?;
        self.note_rules(&store, login)?;
        if login.role == Role::Officer {
            self.give_appliance(&store)?;
        }
        self.mend(&store, login);
        Ok(())
    }
}
