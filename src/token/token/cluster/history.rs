//! Audit log queries about keys that officers cannot decrypt: which keys were rotated, and which are marked as
//! distrusted.

use crate::audit::Event;
use crate::store::Store;
use crate::token::audit::for_each_entry;
use std::collections::BTreeSet;
use strongroom_base::error::Result;
use strongroom_model::Id;

/// Returns the ids of all rotated keys, including first versions that have since been deleted.
pub(in crate::token) fn find_rotated_keys(store: &Store) -> Result<BTreeSet<Id>> {
    let mut found = BTreeSet::new();
    for_each_entry(store, 1, &mut |_, entry| {
        let from = entry.details.get("from").filter(|_| entry.event == Event::Rotate.name());
        found.extend(from.and_then(|from| Id::parse(from.as_bytes())));
        true
    })?;
    Ok(found)
}

/// Returns the private keys from which an officer withdrew trust, and that no officer has trusted again since.
pub(in crate::token) fn find_distrusted_keys(store: &Store) -> Result<BTreeSet<Id>> {
    let mut found = BTreeSet::new();
    for_each_entry(store, 1, &mut |_, entry| {
        if let (Some(trusted), [id]) = (entry.details.get("trusted"), &entry.objects[..])
            && let Some(id) = Id::parse(id.as_bytes())
        {
            let _ = if trusted == "false" { found.insert(id) } else { found.remove(&id) };
        }
        true
    })?;
    Ok(found)
}
