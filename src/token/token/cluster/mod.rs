//! A token on several hosts: its members, the epochs of its keys, and what the hosts must settle among themselves.

pub(in crate::token) mod clone;
pub mod epochs;
pub(in crate::token) mod history;
pub mod majority;
pub mod members;
pub mod reconciliation;
pub mod replicate;
pub mod sync;
