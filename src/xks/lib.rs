//! The external key store (XKS) proxy for AWS KMS, API version 1. It lets KMS encrypt and decrypt with keys in the
//! token.
//!
//! A key store is a URI path prefix with its own credentials and keys. All of it is stored in the token ([`store`]), so
//! every host of a cluster serves the same key stores. The entry point is [`http`].
#![forbid(unsafe_code)]

pub mod access_log;
pub mod accounts;
pub(crate) mod api;
pub mod credentials;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod health;
pub mod http;
pub mod operations;
mod replay_cache;
mod request;
mod signature;
pub mod store;
pub mod tls;
