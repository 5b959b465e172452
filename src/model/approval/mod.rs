//! Two-person control: approvers' keys, the acts that they approve, and the statements that they sign.
//!
//! An [`Act`] is a row of the table in [`acts`] with its arguments. A [`Statement`] binds an act to one token, one host and
//! one request. Its text is what an approver reads and signs, and also its only encoding: on the wire, in the token's file
//! and in the audit log. Nothing here decides how many approvals an act needs. The token does that.

mod act;
pub mod acts;
mod audit;
mod key;
mod key_file;
mod ssh;
mod statement;
#[cfg(test)]
mod tests;

pub use act::{Act, Named};
pub use acts::ActKind;
pub use audit::{
    APPROVALS_DETAIL, STATEMENT_DETAIL, abridge_audit_detail, audit_details, verify_audit_details,
};
pub use key::{Approval, Approver, ApproverKey, ApproverSecret, Fingerprint};
pub(crate) use key_file::HEADER_PREFIX as APPROVER_KEY_PREFIX;
pub use key_file::{ApproverKeyFile, PassphraseCost};
pub use ssh::SSH_NAMESPACE;
pub use statement::{DEFAULT_LIFETIME, MAX_STATEMENT_LENGTH, Statement};

/// The maximum number of approvers in a token's registry, in a quorum, and of one key.
pub const MAX_APPROVERS: usize = 32;
