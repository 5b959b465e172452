//! Reading the log for the token's own decisions, which are about what happened and not about who asks.

use crate::audit::Entry;
use crate::store::Store;
use strongroom_base::error::Result;

/// How many entries are read at once.
const BATCH: usize = 1000;

/// Passes the entries from number `from` on to `take`, in order, until it answers false. Leaves out what does not open.
pub(in crate::token) fn entries(
    store: &Store,
    from: u64,
    take: &mut dyn FnMut(u64, &Entry) -> bool,
) -> Result<()> {
    let mut next = from;
    loop {
        let lines = store.lines(next, BATCH)?;
        let Some((last, _)) = lines.last() else { return Ok(()) };
        next = last + 1;
        for (sequence, line) in &lines {
            let entry = line.as_deref().and_then(Entry::parse);
            if entry.is_some_and(|entry| !take(*sequence, &entry)) {
                return Ok(());
            }
        }
    }
}
