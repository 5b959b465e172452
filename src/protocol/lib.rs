//! The messages and tables that a service and its clients share (docs/specification/protocol.md). This crate opens no
//! connection, and has no token.
//!
//! | module | purpose |
//! |---|---|
//! | `native`, `response` | requests and their framing; responses and their trailers |
//! | `function` | the table of each function's class and retry rule |
//! | `prefetch` | prefetched attributes and mechanisms |
//! | `batch`, `notice` | what a host says about its own state, and how it declines requests |
//! | `admin` | the typed calls, the administrative requests, and their reports |
//! | `directory`, `trust` | signed member lists and addresses; the rule by which a client accepts a newer list |
//! | `enrolment` | the lines that invite a client or a host |
//! | `receive_buffer` | the buffer from which messages are read |
#![forbid(unsafe_code)]

pub mod admin;
pub mod batch;
pub mod directory;
pub mod enrolment;
pub mod native;
pub mod notice;
pub mod reasons;
pub mod receive_buffer;
pub mod sync_progress;
pub mod trust;

// Unix only, because these carry PKCS#11 structures in their Linux C layout.
#[cfg(unix)]
pub mod function;
#[cfg(unix)]
pub mod prefetch;
#[cfg(unix)]
pub mod response;
