//! What people do about approvals: changing the approvers and the officers' quorum, and making and signing requests.
//! `approvals` has the check that each act makes.

mod registry_changes;
mod signing;

pub use registry_changes::QuorumOutcome;
