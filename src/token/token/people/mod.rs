//! Accounts and authentication: passwords and logins of users and officers, user management, client enrolment, and key
//! renewal when a user replaces a temporary password.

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
