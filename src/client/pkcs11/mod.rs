//! Remote PKCS#11 sessions. The client owns the session state, and recreates it at a host after a restart, a failover
//! or a fork. Start with [`slot`].
//!
//! A host keeps one client's sessions, login and session objects together, as one PKCS#11 application. In these
//! modules, "application" means that server-side state, and "program" means the process that loaded the library.
//!
//! | module | purpose |
//! |---|---|
//! | `connection`, `hosts` | connection pools, and load balancing on top of [`crate::cluster`] |
//! | `slot`, `attempt`, `retry`, `idempotency` | the calls of one slot: retry loop, one round trip, retry decision, idempotency keys |
//! | `routing`, `read_your_writes`, `departure` | which host gets a call, which writes it must have seen first, and when the program leaves it |
//! | `sessions`, `login`, `objects`, `operations`, `operation_journal`, `operation_state`, `search` | the state that the client owns |
//! | `recovery`, `remote_sessions`, `replay` | rebuild that state at a host |
//! | `deferral`, `destruction`, `accepted_calls` | calls that are answered without a round trip, and the record that makes this safe |
//! | `prefetch` | read-ahead, and a short-lived cache of attributes, searches for issuers and mechanisms |
//! | `fork`, `inherited_login` | the process-wide locks that a fork holds, and the login that a child can resume |

mod accepted_calls;
mod attempt;
mod connection;
mod deferral;
mod departure;
mod destruction;
pub mod fork;
mod hosts;
mod idempotency;
mod inherited_login;
mod login;
mod objects;
mod operation_journal;
mod operation_state;
mod operations;
pub mod prefetch;
mod read_your_writes;
mod recovery;
mod remote_sessions;
mod retry;
mod routing;
mod search;
mod sessions;
pub mod slot;

pub use accepted_calls::{DataKeyArguments, InitArguments};
pub use login::IDLE_LOGIN_CHECK_INTERVAL;
pub use objects::is_session_object;
