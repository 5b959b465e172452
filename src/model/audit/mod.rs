//! The audit log's data model: event types, entries as JSON lines, and the hash chain.
//!
//! Each line is one JSON object. Its hash is the SHA-256 of its bytes without the newline. Each line contains the
//! previous line's hash, so the chain can be checked with `sha256sum` alone. Lines contain user names and object ids,
//! but no secrets. Labels occur only in what approvers have signed.
//!
//! The token writes and stores the entries. [`chain`] verifies them, on a host or on any machine that has an export.

pub mod chain;
pub mod details;
mod event;
mod export_proof;
mod process;
mod signature_window;

pub use event::Event;
pub use export_proof::{ExportProof, build_prune_error};
pub use process::AuditProcess;
pub use signature_window::{SignatureWindow, WINDOW_LENGTH};

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::SystemTime;
use strongroom_base::error::{Error, Result};
use strongroom_base::text::escape_json;
use strongroom_base::time::clamp_to_printable_time;
use strongroom_crypto::Hash;

/// A user, officer or host as identified in an audit entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditPrincipal {
    pub name: String,
    /// The user's ID. Empty if the name matches no user, as in a failed login.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// The role: CO (crypto officer), CU (crypto user) or AU (appliance user, meaning a host). Empty if the role is
    /// unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub role: String,
}

/// One audit log entry. The fields are in the order of its JSON line.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// The entry's sequence number. The numbers start at 1 and have no gaps.
    pub sequence: u64,
    /// The time of the event in RFC 3339 format, in UTC with microseconds.
    pub time: String,
    /// The name of the event type (see [`Event::name`]). It is a string because a newer version may write event types
    /// that this one does not know.
    pub event: String,
    /// The user who caused the event; `None` if nobody was logged in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actor: Option<AuditPrincipal>,
    /// The affected user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<AuditPrincipal>,
    /// The ids (CKA_UNIQUE_ID) of the affected objects.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub objects: Vec<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub details: BTreeMap<String, String>,
    pub process: AuditProcess,
    /// The hex hash of the previous line; all zeros in the first line.
    pub previous: String,
}

impl AuditEntry {
    /// Serialises the audit entry as one JSON line, without a newline. The line is escaped before it is hashed, so
    /// exports and syslog can carry exactly the hashed bytes.
    pub fn to_json_line(&self) -> Result<Vec<u8>> {
        let json = serde_json::to_string(self)
            .map_err(|e| Error::GeneralError.because(format_args!("cannot serialise an audit entry: {e}")))?;
        Ok(escape_json(&json).as_bytes().to_vec())
    }

    /// Parses an audit line. Returns `None` if it is not a valid entry.
    pub fn parse(line: &[u8]) -> Option<AuditEntry> {
        serde_json::from_slice(line).ok()
    }

    pub fn is(&self, event: Event) -> bool {
        self.event == event.name()
    }

    pub fn detail(&self, name: &str) -> Option<&str> {
        self.details.get(name).map(String::as_str)
    }

    /// Returns the items of a detail that is a list. There are none if the entry lacks the detail.
    pub fn list(&self, name: &str) -> impl Iterator<Item = &str> + use<'_> {
        self.detail(name).unwrap_or_default().split_whitespace().filter(|item| *item != details::NONE)
    }

    /// Returns the actor and the affected user, if present.
    pub fn principals(&self) -> impl Iterator<Item = &AuditPrincipal> {
        [&self.actor, &self.user].into_iter().flatten()
    }
}

/// The tip of an audit log's hash chain: the sequence number and hash of the last entry. Both are zero for an empty
/// log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AuditTip {
    pub sequence: u64,
    pub hash: [u8; 32],
}

impl AuditTip {
    /// Returns the new end of the log after appending `line`.
    pub fn advance(self, line: &[u8]) -> AuditTip {
        AuditTip { sequence: self.sequence + 1, hash: hash_line(line) }
    }
}

/// Returns the SHA-256 hash of an audit log line.
pub fn hash_line(line: &[u8]) -> [u8; 32] {
    let mut out = [0; 32];
    out.copy_from_slice(&Hash::Sha256.digest(line));
    out
}

/// Formats a timestamp for an audit line.
pub fn format_audit_timestamp(at: SystemTime) -> String {
    humantime::format_rfc3339_micros(clamp_to_printable_time(at)).to_string()
}

/// The maximum number of characters of untrusted text, such as a user name, in an audit entry. Longer text is
/// truncated.
pub const MAX_TEXT_CHARS: usize = 64;

/// Truncates untrusted text to [`MAX_TEXT_CHARS`].
pub fn truncate_text(text: &str) -> String {
    match text.char_indices().nth(MAX_TEXT_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}
