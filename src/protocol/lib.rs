//! The messages and tables that the PKCS#11 library and a service share (docs/protocol.md). This crate opens no
//! connection, and decides nothing.
//!
//! | module | purpose |
//! |---|---|
//! | `native`, `response` | requests and their framing; responses and their trailers |
//! | `function` | the table of each function's class and retry rule |
//! | `prefetch` | prefetched attributes and mechanisms |
//! | `batch`, `notice` | what a host says about its own state, and how it declines requests |
//! | `receive_buffer` | the buffer from which messages are read |
#![forbid(unsafe_code)]

pub mod batch;
pub mod native;
pub mod notice;
pub mod receive_buffer;

// Unix only, because these carry PKCS#11 structures in their Linux C layout.
#[cfg(unix)]
pub mod function;
#[cfg(unix)]
pub mod prefetch;
#[cfg(unix)]
pub mod response;
