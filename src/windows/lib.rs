//! `strongroom-ksp.dll`: a key storage provider for Windows CNG, backed by a token on remote hosts. It uses the same
//! administration protocol as the `strongroom` command. It starts no threads and shows no user interface.
//!
//! | module | purpose |
//! |---|---|
//! | `table` | the CNG function table: validates flags and handles, and returns results |
//! | `memory` | access to the caller's pointers, and buffers that are returned to the caller |
//! | `system` | Win32 calls |
//! | `handles` | the tables of open provider and key handles |
//! | `properties` | provider and key properties |
//! | `key`, `algorithm`, `padding` | key operations, algorithms and public key formats, and padding schemes |
//! | `token` | the session pool, with login, retry and failover |
//! | `settings` | the configuration and the stored password |
#![cfg(windows)]

mod algorithm;
mod handles;
mod key;
mod memory;
mod padding;
mod properties;
mod settings;
mod system;
mod table;
mod token;

/// The result type of the provider's functions. The error is one of the Windows `NTE_` codes.
type Result<T> = std::result::Result<T, windows_sys::core::HRESULT>;
