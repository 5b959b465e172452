//! The service, which serves PKCS#11 calls to client programs that have no local token. Each connection is a separate
//! application in the PKCS#11 sense, with its own sessions, login state and session objects.

pub mod account;
mod activation;
mod admin;
pub mod administration;
mod call_statistics;
mod callers;
mod certificates;
mod clients;
pub mod control;
mod counters;
pub mod directory;
mod drain;
pub mod frame;
mod gate;
pub mod host_connections;
mod host_state;
pub mod isolation;
pub mod listeners;
pub mod logging;
pub mod metrics;
pub mod metrics_endpoint;
mod native;
pub mod network;
pub mod p11_kit;
mod peer;
pub mod pending_connections;
mod quota;
pub mod readiness;
mod reasons;
mod renewals;
mod requests;
mod server;
pub mod socket;
pub mod supervision;
pub mod tcp;
mod token_metrics;
pub mod undumpable;

pub(crate) use activation::take_systemd_listeners;
pub use callers::{Account, Caller, EnrolledClient};
pub(crate) use counters::{UsageGroup, UsageTotals};
pub use quota::usable_memory;
pub(crate) use quota::{MemoryCharge, max_client_threads};
pub use reasons::is_caused_by_caller_input;
pub use server::Server;
