//! Accounts and authentication: passwords and logins of users and officers, user management, client enrolment, and key
//! renewal when a user replaces a temporary password.

pub(crate) mod administrators;
mod after_login;
pub(crate) mod clients;
pub(super) mod enrolment;
mod failures;
mod host_key;
pub(super) mod inherited_login;
pub(super) mod locks;
pub(crate) mod officers;
mod password_cache;
mod passwords;
pub mod reconciliation;
pub(crate) mod resumable_logins;
pub(super) mod second_factor;
mod tickets;
mod users;

pub(crate) use failures::LocalFailures;
pub(crate) use password_cache::PasswordCache;
