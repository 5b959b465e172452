//! Clustering of a token across hosts: membership, key epochs, quorum writes, conflict repair and cloning.

pub mod clock;
pub(crate) mod clone;
mod confirmation;
pub mod directory;
pub mod epochs;
pub mod feature_levels;
pub mod freshness;
pub mod invitations;
pub mod majority;
pub mod members;
pub mod reconciliation;
pub mod replicate;
mod search_catch_up;
pub mod sync;
pub mod write_fence;
