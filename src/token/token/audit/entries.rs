//! Reads the audit log for the token's internal use, without an access check.

use crate::audit::AuditEntry;
use crate::store::Store;
use strongroom_base::error::Result;

/// How many audit entries are read from the database at once.
const ENTRIES_PER_READ: usize = 1000;

/// Passes the entries starting at sequence number `from` to `visit`, in order, until it returns false. Skips entries
/// that cannot be decrypted or parsed.
pub(in crate::token) fn for_each_entry(
    store: &Store,
    from: u64,
    visit: &mut dyn FnMut(u64, &AuditEntry) -> bool,
) -> Result<()> {
    let mut next = from;
    loop {
        let lines = store.audit_lines(next, ENTRIES_PER_READ)?;
        let Some((last, _)) = lines.last() else { return Ok(()) };
        next = last + 1;
        for (sequence, line) in &lines {
            let entry = line.as_deref().and_then(AuditEntry::parse);
            if entry.is_some_and(|entry| !visit(*sequence, &entry)) {
                return Ok(());
            }
        }
    }
}
