//! Reads the audit log for the token's internal use, without an access check.

use crate::audit::{AuditEntry, Event};
use strongroom_base::error::Result;
use strongroom_model::approval::Fingerprint;
use strongroom_store::Store;

/// How many audit entries are read from the database at once, to bound memory use and avoid blocking other readers.
const ENTRIES_PER_READ: usize = 1000;

/// Passes the entries starting at sequence number `from` to `visit`, in order, until it returns false. Skips entries
/// that cannot be decrypted or parsed.
pub(crate) fn for_each_entry(
    store: &Store,
    from: u64,
    visit: &mut dyn FnMut(u64, &AuditEntry) -> bool,
) -> Result<()> {
    for_each_line(store, from, |sequence, line| {
        Ok(line.and_then(AuditEntry::parse).is_none_or(|entry| visit(sequence, &entry)))
    })
}

/// Passes the lines starting at sequence number `from` to `visit`, in order, until it returns false. A line that cannot
/// be decrypted is `None`. No lock is held while `visit` runs.
pub(crate) fn for_each_line(
    store: &Store,
    from: u64,
    mut visit: impl FnMut(u64, Option<&[u8]>) -> Result<bool>,
) -> Result<()> {
    let mut next = from;
    loop {
        let lines = store.audit_lines(next, ENTRIES_PER_READ)?;
        for (sequence, line) in &lines {
            if !visit(*sequence, line.as_deref())? {
                return Ok(());
            }
            next = sequence + 1;
        }
        if lines.is_empty() {
            return Ok(());
        }
    }
}

/// Returns the approver's key that an entry shows as removed or replaced.
pub(crate) fn removed_approver(entry: &AuditEntry) -> Option<Fingerprint> {
    let detail =
        if entry.event == Event::ApproverRemoved.name() { "fingerprint" } else { "former_fingerprint" };
    Fingerprint::parse(entry.details.get(detail)?)
}
