//! The service, which serves PKCS#11 calls to client programs that have no local token. Each connection is a separate
//! application in the PKCS#11 sense, with its own sessions, login state and session objects.

pub mod account;
mod activation;
mod admin;
mod callers;
mod certificates;
mod clients;
pub mod listeners;
pub mod logging;
pub mod metrics;
pub mod metrics_endpoint;
mod native;
pub mod network;
pub mod newcomers;
mod numbers;
pub mod p11_kit;
mod peer;
mod reasons;
mod requests;
mod server;
mod share;
pub mod socket;
pub mod supervision;
pub mod undumpable;
pub mod walls;

pub use activation::listeners;
pub use callers::{Account, Enrolled};
pub use numbers::{Group, Numbers};
pub use server::Server;
pub use share::{MemoryCharge, usable_memory, usable_threads};
