//! `audit reconcile`: compares the signatures that the audit logs record for a key with the files that contain them.
//!
//! [`logs`] reads and verifies the logs. `history` finds the key's versions and copies in them, and whether each was
//! audited. `coverage` decides whether the logs are complete. `signatures` selects the key's signatures, and `files`
//! searches for them with `scan`. Whatever could hide a signature becomes a [`Doubt`].

mod coverage;
mod files;
mod history;
pub mod logs;
mod scan;
mod signatures;

pub use files::{SearchReport, Skipped, list_files};
pub use signatures::{LoggedSignature, SignatureState};

use history::KeyHistory;
use logs::AuditLogs;
use serde::Serialize;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use strongroom_base::failure::Failure;
use strongroom_model::audit::format_audit_timestamp;

/// A thief can cause any number of doubts, and one is enough for the verdict.
const MAX_LISTED_DOUBTS: usize = 100;
/// Logs that end before this time get a note, because the job that exports them may have stopped.
const RECENT: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReconcileVerdict {
    AccountedFor,
    Unaccounted,
    CannotTell,
}

/// A reason why the key may have made a signature that is not listed.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Doubt {
    pub reason: DoubtReason,
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum DoubtReason {
    MissingMember,
    MissingEntries,
    FaultyLog,
    Restored,
    UnknownOrigin,
    NotAudited,
    Readable,
    Wrapped,
    Replicated,
    OtherUse,
    OlderEntry,
}

#[derive(Default, Serialize)]
pub struct Doubts {
    #[serde(rename = "doubts")]
    pub listed: Vec<Doubt>,
    #[serde(rename = "more_doubts")]
    pub unlisted: u64,
}

impl Doubts {
    pub fn add(&mut self, reason: DoubtReason, message: String) {
        let doubt = Doubt { reason, message };
        // Exports may overlap, so that an entry is read twice.
        if self.listed.contains(&doubt) {
            return;
        }
        if self.listed.len() < MAX_LISTED_DOUBTS { self.listed.push(doubt) } else { self.unlisted += 1 }
    }
}

#[derive(Serialize)]
pub struct Reconciliation {
    pub result: ReconcileVerdict,
    /// The SHA-256 of the SubjectPublicKeyInfo of each version that was examined.
    pub public_keys: Vec<String>,
    pub since: Option<String>,
    /// The time up to which the logs of all current members reach.
    pub until: Option<String>,
    /// The number of signatures in that time, and of those that a file contains.
    pub signatures: usize,
    pub found: usize,
    /// The other signatures, oldest first.
    pub not_found: Vec<LoggedSignature>,
    #[serde(flatten)]
    pub search: SearchReport,
    #[serde(flatten)]
    pub doubts: Doubts,
    /// Limits of the result that do not change the verdict.
    pub notes: Vec<String>,
}

/// Reconciles the key whose public key has this hash. `since` is in the format of audit entries. `progress` gets the
/// number of bytes that have been searched, and the total.
pub fn reconcile(
    public_key_hash: &str,
    mut logs: AuditLogs,
    since: Option<&str>,
    paths: &[PathBuf],
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Reconciliation, Failure> {
    let (mut doubts, start) = (std::mem::take(&mut logs.doubts), since.unwrap_or_default());
    // Any version may still sign. But one that has left the token must not prevent a result after its rotation.
    let mut family = KeyHistory::trace(&logs, public_key_hash, "")?;
    let mut recent = KeyHistory::trace(&logs, public_key_hash, start)?;
    let is_of_key = |entry: &_| family.note_use(entry) | recent.note_use(entry);
    let mut signatures = signatures::select(&logs, is_of_key, start, &mut doubts)?;
    recent.check_escapes(&logs, &mut doubts)?;
    family.check_auditing(&logs, start, &mut doubts)?;
    let mut notes = recent.list_notes();
    let until = coverage::check(&logs, recent.birth(), start, &mut doubts, &mut notes)?;
    if until.as_deref().is_some_and(|until| *until < *format_audit_timestamp(SystemTime::now() - RECENT)) {
        notes.push("The logs end more than a day ago, so later signatures are not examined.".to_owned());
    }

    let mut wanted = signatures::list_wanted(&signatures);
    let search = files::search(paths, &mut wanted, progress);
    signatures::settle(&mut signatures, &wanted, &mut doubts);

    if signatures.iter().any(LoggedSignature::was_found_by_input) {
        notes.push(
            "Entries of 0.6.0 or earlier were matched by the signed data alone, without a signature."
                .to_owned(),
        );
    }

    let total = signatures.len();
    signatures.retain(|signature| signature.state != SignatureState::Found);
    let has_unaccounted = signatures.iter().any(|signature| signature.state == SignatureState::Unaccounted);
    let result = match has_unaccounted {
        true if search.skipped.is_empty() => ReconcileVerdict::Unaccounted,
        false if doubts.listed.is_empty() => ReconcileVerdict::AccountedFor,
        _ => ReconcileVerdict::CannotTell,
    };
    Ok(Reconciliation {
        result,
        public_keys: family.hashes.into_iter().collect(),
        since: since.map(str::to_owned),
        until,
        signatures: total,
        found: total - signatures.len(),
        not_found: signatures,
        search,
        doubts,
        notes,
    })
}
