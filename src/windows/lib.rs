//! `strongroom-ksp.dll`: a key storage provider for Windows (CNG), whose keys are in a token on other hosts. It speaks the protocol
//! of the command `strongroom`, starts no thread, and shows no window.
//!
//! | file | what it is for |
//! |---|---|
//! | `table` | the functions that Windows calls: flags and handles in, results out |
//! | `memory`, `system` | the caller's memory; what is asked of Windows |
//! | `handles` | what programs have open |
//! | `properties` | what they read and set |
//! | `key`, `algorithm`, `padding` | a key and its operations, its kind and public half, and how it signs or decrypts |
//! | `token` | sessions at the token's hosts, and what is said there |
//! | `settings` | the configuration and the password |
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

/// The error is a code that begins with `NTE_`.
type Result<T> = std::result::Result<T, windows_sys::core::HRESULT>;
