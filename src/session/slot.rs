//! A PKCS#11 slot: its token, its login state and its session counts.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use strongroom_base::error::Error;
use strongroom_base::lock::{Rank, RwLock};
use strongroom_model::config::{SlotConfig, SlotPassword};
use strongroom_token::replica::sync::cluster_sync;
use strongroom_token::{InheritedLogin, Login, Token};

/// One slot: its token, and what all its sessions share.
pub(super) struct LocalSlot {
    pub id: u64,
    pub token: Token,
    pub login: RwLock<Option<Arc<Login>>>,
    pub counts: RwLock<SessionCounts>,
    /// Whether the slot's first session still has to start the token's replication thread.
    pub needs_replication_thread: AtomicBool,
    /// Only a slot that C_Initialize has made has one, so a service never logs in a client without a PIN.
    pub password: Option<SlotPassword>,
    /// The parent's login, until this process has logged in. Whoever locks it holds `login`, as a fork does.
    inherited: Option<RwLock<Option<InheritedLogin>>>,
}

impl LocalSlot {
    pub(crate) fn new(config: SlotConfig) -> LocalSlot {
        LocalSlot::from_token(Token::new(config).with_majority_writer(cluster_sync()))
    }

    /// Takes the cached passwords and the means to resume the login from a forked child's copy of its parent's slot.
    pub(crate) fn inherit(&mut self, parent: &LocalSlot) {
        self.inherited = parent.login_for_child().map(|login| RwLock::new(Rank::Leaf, Some(login)));
        self.token.inherit_passwords(&parent.token);
    }

    pub(crate) fn login_for_child(&self) -> Option<InheritedLogin> {
        let own = self.login.read().as_deref().and_then(InheritedLogin::of);
        own.or_else(|| self.inherited_login())
    }

    pub(crate) fn inherited_login(&self) -> Option<InheritedLogin> {
        let inherited = self.inherited.as_ref()?;
        let _login = self.login.read();
        inherited.read().clone()
    }

    pub(crate) fn forget_inherited_login(&self) {
        if let Some(inherited) = &self.inherited {
            let _login = self.login.read();
            *inherited.write() = None;
        }
    }

    pub(crate) fn from_token(token: Token) -> LocalSlot {
        LocalSlot {
            id: token.config().id,
            token,
            login: RwLock::new(Rank::Slot, None),
            counts: RwLock::new(Rank::Session, SessionCounts::default()),
            needs_replication_thread: AtomicBool::new(false),
            password: None,
            inherited: None,
        }
    }

    /// Returns the login unless it has ended. Checks the token file, because the user may have been locked out while
    /// the application was idle.
    pub(crate) fn valid_login(&self) -> Option<Arc<Login>> {
        let login = self.login.read().clone()?;
        if !self.token.is_cache_fresh() {
            // Ignore errors here. If the token file cannot be read, the next call that needs the file reports the
            // error.
            let _ = self.token.check_ready().inspect_err(Error::log);
        }
        if login.has_ended() { None } else { Some(login) }
    }

    /// Ends the login and wipes the secrets that it unlocked.
    pub(crate) fn log_out(&self) {
        self.log_out_if(|_, _| true);
    }

    /// Logs out if `should_end` returns true, and returns that result. `should_end` receives the current login, if any,
    /// and the session counts.
    pub(crate) fn log_out_if(&self, should_end: impl FnOnce(Option<&Login>, &SessionCounts) -> bool) -> bool {
        let mut login = self.login.write();
        let should_end = should_end(login.as_deref(), &self.counts.read());
        if should_end {
            self.token.log_out(login.take());
        }
        should_end
    }

    /// The next use opens the file again.
    pub(crate) fn close_file_if_idle(&self) {
        // No session opens while this lock is held.
        let _login = self.login.write();
        if self.counts.read().all == 0 {
            self.token.close();
        }
    }

    /// Logs out and wipes one service client's state. The token file stays open for other clients.
    pub(crate) fn finalize_application(&self) {
        self.log_out();
        *self.counts.write() = SessionCounts::default();
        self.token.reset_application_state();
    }

    /// Logs out and wipes all of the slot's state. Called by C_Finalize, and by C_Initialize in a forked child for the
    /// slots that it inherited.
    pub(crate) fn close(&self) {
        self.log_out();
        *self.counts.write() = SessionCounts::default();
        self.forget_inherited_login();
        self.token.close_permanently();
    }
}

/// Counts of open sessions of a slot.
#[derive(Clone, Copy, Debug, Default)]
pub struct SessionCounts {
    pub all: u64,
    pub read_write: u64,
}
