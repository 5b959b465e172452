//! Two-person control: the approvers, the officers' quorum, and the requests that approvers sign.
//!
//! The [`Registry`] of approvers is one replicated record. Requests are local to the host that will carry them out, so
//! they never conflict, and none can be spent twice. [`Token::require_approval`](super::Token::require_approval) is the
//! check that every covered act makes in its own transaction.

mod authority;
mod catch_up;
mod check;
mod preflight;
mod registry;
pub(crate) mod removals;
pub(crate) mod request;
pub(crate) mod requesting;

pub(crate) use authority::{ApproverGroup, Authority};
pub use check::Approved;
pub use registry::{OfficerQuorum, Registry, is_registry_record};
pub(crate) use removals::{find_indispensable, record_earlier_removal};
pub(crate) use request::remove_request;
pub use request::{ApprovalProgress, GivenApproval, PendingRequest};
pub(crate) use requesting::ApprovalState;
