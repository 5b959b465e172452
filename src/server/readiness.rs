//! The answer of `/ready`. Anyone who reaches the port can read it, so it consists of fixed words only: no names, paths
//! or addresses.

use std::collections::BTreeSet;
use std::fmt;
use strongroom_token::{OpenFailure, Token};

/// A reason why a process should get no new requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NotReady {
    TokenMissing,
    TokenReplaced,
    SealKeyMissing,
    TokenUnusable,
    SelfTestFailed,
    Stale,
    Damaged,
    Draining,
    Unresponsive,
    Unreachable,
    NotVoting,
}

impl NotReady {
    /// The cause's line in the response. Scripts may match the word before the colon.
    fn line(self) -> &'static str {
        match self {
            NotReady::TokenMissing => "token_missing: a token's file is gone, or has not been created yet",
            NotReady::TokenReplaced => "token_replaced: a token's file was replaced; restart this process",
            NotReady::SealKeyMissing => {
                "seal_key_missing: a token's seal key is gone; put it back before a restart"
            }
            NotReady::TokenUnusable => "token_unusable: a token does not open; run `strongroom doctor`",
            NotReady::SelfTestFailed => "self_test_failed: a key store cannot be used; see the log",
            NotReady::Stale => {
                "stale: this host is not in sync with its cluster; run `strongroom cluster status`"
            }
            NotReady::Damaged => {
                "damaged: a token's file is damaged, and another member's is not; run `strongroom verify`"
            }
            NotReady::Draining => "draining: this process is draining or shutting down",
            NotReady::Unresponsive => {
                "unresponsive: the check did not finish in time; check the token's disk"
            }
            NotReady::Unreachable => {
                "unreachable: a member has not reached this host at its published address"
            }
            NotReady::NotVoting => {
                "not_voting: the cluster needs this host's vote, but its etcd has none yet"
            }
        }
    }
}

/// The reasons why a process is not ready. It is ready if there are none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Readiness(BTreeSet<NotReady>);

impl Readiness {
    /// Checks that each token opens, and is in sync with its cluster if it has one. Never waits for etcd.
    pub fn of_tokens<'a>(tokens: impl IntoIterator<Item = &'a Token>) -> Readiness {
        let find_cause = |token: &Token| match token.check_opens() {
            Ok(()) if token.yields_to_sound_member() => Some(NotReady::Damaged),
            Ok(()) => token.freshness().stale_reason.map(|_| NotReady::Stale),
            Err(OpenFailure::Missing) => Some(NotReady::TokenMissing),
            Err(OpenFailure::Replaced) => Some(NotReady::TokenReplaced),
            Err(OpenFailure::SealKeyMissing) => Some(NotReady::SealKeyMissing),
            Err(OpenFailure::Unusable) => Some(NotReady::TokenUnusable),
        };
        Readiness(tokens.into_iter().filter_map(find_cause).collect())
    }

    /// Adds `cause` if it applies.
    #[must_use]
    pub fn with_cause_if(mut self, applies: bool, cause: NotReady) -> Readiness {
        self.0.extend(applies.then_some(cause));
        self
    }

    pub fn is_ready(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<NotReady> for Readiness {
    fn from(cause: NotReady) -> Readiness {
        Readiness([cause].into())
    }
}

impl fmt::Display for Readiness {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_ready() {
            return writeln!(to, "ready");
        }
        self.0.iter().try_for_each(|cause| writeln!(to, "{}", cause.line()))
    }
}
