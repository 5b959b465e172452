//! This host's state as a replica: whether it is in sync, and whether its writes reach a majority. Every write depends on
//! that. What changes the cluster itself is in `cluster`.

pub mod clock;
pub mod feature_levels;
pub(crate) mod formats;
pub mod freshness;
pub mod majority;
pub mod sync;
pub mod write_fence;
