//! The stored records of users, clients, the host and the token itself, and their keys. This module holds data only and
//! makes no access decisions.
#![deny(clippy::cast_possible_truncation)]

pub mod class;
pub mod client;
pub mod directory;
pub(crate) mod earlier_keys;
pub mod host;
pub mod issuer;
pub mod login;
pub(crate) mod marks;
pub mod member;
pub mod object;
pub mod resets;
pub mod second_factor;
pub(crate) mod shared_cache;
pub mod token;
pub mod user;
pub(crate) mod user_keys;

use strongroom_model::Id;

pub(crate) const REGISTRY_ID: Id = Id(*b"approverregistry");
