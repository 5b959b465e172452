//! Runs the long-lived processes (`serve`, `agent` and `kms serve`), renders their systemd units, and sets a machine up as
//! a host. It parses no arguments. It is never linked into the library, because it handles signals.

pub mod agent;
mod damage_check;
pub mod kms;
pub mod serve;
pub mod service_log;
pub mod setup;
pub mod signals;
pub mod systemd;
