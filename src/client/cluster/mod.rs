//! How a client follows its cluster: which hosts are members, where they are, and which of them are up to date.
//! docs/specification/protocol.md specifies the messages, and docs/specification/cluster-design.md explains the design.
//!
//! | module | purpose |
//! |---|---|
//! | `host_state` | what a client knows about one host: its standing, its distance and its backoff |
//! | `host_set` | names for hosts, and sets of them |
//! | `outage` | the circuit breaker, for the time in which no host responds |
//! | `table` | a slot's hosts and their ranking, as a function of state and time, without I/O |
//! | `survey` | directory requests to many hosts at once |
//! | `selector` | [`HostSelector`], through which every client chooses a host and connects to it |
#![cfg_attr(windows, allow(dead_code, reason = "some of the table serves only the PKCS#11 library"))]

mod host_set;
mod host_state;
mod outage;
mod selector;
mod survey;
mod table;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

pub(crate) use host_set::MAX_HOSTS;
pub use host_set::{HostIndex, HostSet};
pub use host_state::Standing;
pub use outage::MAX_OUTAGE_WAIT;
pub use selector::{HostSelector, SurveyReport, SurveyedHost};
#[cfg(unix)]
pub(crate) use selector::{RegistryGuard, RoutingView, lock};
pub use table::{Affinity, LearnedMembers};
