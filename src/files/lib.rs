//! How the command writes files: atomically, and with the right permissions. The token's own files are written by `store`.

pub mod configuration;
pub mod output;
#[cfg_attr(windows, path = "windows.rs")]
pub mod system;
#[cfg(windows)]
mod win32;
