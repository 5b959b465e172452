//! The mode in which a covered act becomes a request instead of being carried out.
//!
//! The act's own code describes it, so a request always matches the act that later spends it.

use super::Authority;
use crate::audit::AuditPrincipal;
use crate::{Login, Token};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::{Mutex, Rank};
use strongroom_model::approval::Act;
use strongroom_model::approval::acts::build_no_approval_needed_error;

/// An act that reached its check, and whose transaction was rolled back.
pub(crate) struct InterceptedAct {
    pub(crate) requester: Option<Arc<Login>>,
    pub(crate) authority: Authority,
    pub(crate) act: Act,
}

/// The state of one application.
pub(crate) struct ApprovalState {
    is_requesting: AtomicBool,
    intercepted: Mutex<Option<InterceptedAct>>,
    /// An act that lacked approval, with its requester. It is audited when its transaction has been rolled back.
    pub(super) refused: Mutex<Option<(Option<AuditPrincipal>, &'static str)>>,
    /// When this application last caught up with the cluster, on the boot clock.
    pub(super) caught_up_at: Mutex<Option<Duration>>,
}

impl ApprovalState {
    pub(crate) fn new() -> ApprovalState {
        ApprovalState {
            is_requesting: AtomicBool::new(false),
            intercepted: Mutex::new(Rank::Leaf, None),
            refused: Mutex::new(Rank::Leaf, None),
            caught_up_at: Mutex::new(Rank::Leaf, None),
        }
    }

    /// Fails while the mode is on, and remembers the first act that needs approval.
    pub(super) fn intercept(
        &self,
        requester: Option<&Arc<Login>>,
        authority: &Authority,
        act: &Act,
    ) -> Result<()> {
        if !self.is_requesting.load(Ordering::Relaxed) {
            return Ok(());
        }
        if authority.is_empty() {
            return Err(build_no_approval_needed_error());
        }
        self.intercepted.lock().get_or_insert_with(|| InterceptedAct {
            requester: requester.cloned(),
            authority: authority.clone(),
            act: act.clone(),
        });
        Err(Error::ActionProhibited)
    }

    pub(crate) fn switch(&self, is_on: bool) -> Option<InterceptedAct> {
        self.is_requesting.store(is_on, Ordering::Relaxed);
        self.intercepted.lock().take()
    }

    pub(crate) fn reset(&self) {
        self.switch(false);
        *self.caught_up_at.lock() = None;
    }
}

impl Token {
    /// Makes this application's covered acts fail with `ActionProhibited`, until [`Token::finish_requesting`].
    pub fn begin_requesting(&self) {
        self.approval_state.switch(true);
    }

    pub fn is_requesting(&self) -> bool {
        self.approval_state.is_requesting.load(Ordering::Relaxed)
    }
}
