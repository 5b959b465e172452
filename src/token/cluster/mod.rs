//! Clustering of a token across hosts: membership, key epochs, invitations and cloning.

pub mod capacity;
pub(crate) mod clone;
pub mod directory;
pub mod epochs;
pub mod invitations;
pub mod members;
pub mod replicate;
mod revert;
mod search_catch_up;
