//! The data model, without any storage: objects and their attributes, mechanisms, the configuration, and the types that a token
//! shares with its clients. This crate also builds for Windows.
//!
//! * [`mechanism`]: one file for each family, and one table row for each mechanism.
//! * [`flows`]: what a mechanism may do with the bytes of a hidden key. [`recipe`]: what its parent needs.
//! * [`parent`]: parents that have all that. [`exposure`]: how a given key can leave the token.
//! * [`object`]: attributes, templates, attribute rules and search terms.
//! * [`approval`]: approvers' keys, the acts that need approval, and the statements that approvers sign.
//! * [`audit`]: audit events, entries, and the verification of their hash chain.
//! * [`backup`]: the recipients, header and checksum of a backup file.
//! * [`x509`], [`ber`]: the reader of certificates, for the token and the command.
//! * [`config`]: the configuration file and the environment.
//! * [`token`], [`key_rule`]: what a token reports to its clients.
// Some constants that have 32 bits in `cryptoki-sys` have 64 bits on Windows.
#![cfg_attr(windows, allow(clippy::unnecessary_cast))]
#![forbid(unsafe_code)]

pub mod approval;
pub mod audit;
pub mod backup;
pub mod ber;
pub mod config;
pub mod exposure;
pub mod flows;
pub mod generated_password;
mod id;
pub mod key_change;
pub mod key_rule;
pub mod key_state;
pub mod key_store;
pub mod mechanism;
pub mod object;
pub mod parent;
mod purpose;
pub mod recipe;
pub mod rotation;
pub mod second_factor;
pub mod secret_file;
pub mod token;
mod wire;
pub mod x509;

pub use id::Id;
pub use purpose::Purpose;
