//! The stored form of an auditor's account.
//!
//! Releases up to 02bb76b take every record of kind `User` for an officer or a crypto user, and refuse a file that has a
//! record of an unknown kind. An auditor's record therefore has the kind `Object` and a reserved owner. To those
//! releases it is a private object of a user who does not exist: they replicate it, back it up and restore it unchanged,
//! and never decrypt it. They could not re-encrypt it for a new epoch either, so it belongs to none.

use super::{Id, RecordHeader, RecordKind};

/// The reserved owner id of auditors' records.
pub const AUDITOR_OWNER: Id = Id([0xfc; 16]);

impl RecordHeader {
    pub fn is_auditor(&self) -> bool {
        self.kind == RecordKind::Object && self.owner == AUDITOR_OWNER
    }

    /// Returns what the record contains. It differs from the stored `kind` only for an auditor, who counts as a user.
    pub fn content_kind(&self) -> RecordKind {
        if self.is_auditor() { RecordKind::User } else { self.kind }
    }
}
