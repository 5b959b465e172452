//! Users and officers: their passwords, how officers make and delete them, and the new keys that come with a password
//! of the user's own.

mod clients;
mod deletion;
pub mod enrolment;
mod failures;
mod host_key;
pub mod kept;
mod login_audit;
mod logouts;
pub mod new_keys;
mod officers;
mod passwords;
mod strangers;
mod tickets;
mod users;
mod verifiers;

pub(in crate::token) use failures::LocalFailures;
pub(in crate::token) use verifiers::Verifiers;
