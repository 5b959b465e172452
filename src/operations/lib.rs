//! The work that commands do on a `Session`, whose token may be local or remote. It parses no arguments and prints
//! nothing: results are returned, and remarks go to `strongroom_base::notices`.
#![forbid(unsafe_code)]

pub mod batch;
pub mod certificate;
pub mod connection;
pub mod crypto;
pub mod import;
pub mod key;
pub mod parameters;
pub mod reconcile;
