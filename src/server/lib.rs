//! Answers programs that have no token of their own: each connection is an application in PKCS#11's sense, with
//! sessions, a login and session objects of its own.

mod activation;
mod admin;
mod callers;
mod clients;
pub mod logging;
mod native;
mod numbers;
pub mod p11_kit;
mod peer;
mod reasons;
mod requests;
mod server;
mod share;

pub use activation::listeners;
pub use callers::{Account, Enrolled};
pub use numbers::{Group, Numbers};
pub use server::Server;
pub use share::{MemoryCharge, usable_memory, usable_threads};
