//! The PKCS#11 session layer: slots, sessions, login state, and the life cycle of cryptographic operations.
//! `operation.rs` and `running.rs` implement that life cycle once for all mechanisms. `key_check.rs` ends operations
//! whose key may no longer be used.
//!
//! The files are layered, and each uses only lower ones (the suite `architecture` has the order). At the
//! bottom are `slot.rs`, `table.rs` and `running.rs`; above them `state.rs`, with the state of an open session, and
//! `library.rs`.
//!
//! Functions here take owned values or byte slices; C pointers stay in the `pkcs11` crate. Each call finds its session
//! without a lock, and then locks only that session.

pub mod admin;
pub mod application;
mod audited_signature;
mod derive;
mod dual;
mod fork;
mod key_check;
mod keys;
mod library;
pub mod logger;
mod login;
mod messages;
mod objects;
mod operation;
mod parameter;
pub mod password_file;
mod random;
mod running;
mod saved_state;
mod sessions;
mod sink;
mod slot;
mod state;
mod table;
#[cfg(test)]
mod tests;
pub mod tracer;
mod wrap;

pub use derive::DerivedKeys;
pub use keys::NewKeyRequest;
pub use library::Library;
pub use running::OperationOutput;
pub use saved_state::MAX_SAVED_STATE_LENGTH;
pub use slot::SessionCounts;
use strongroom_model::Purpose;
pub use wrap::KeyToWrap;
