//! Audit log queries: which keys were rotated or distrusted, and which users were locked.

use super::for_each_entry;
use crate::audit::Event;
use std::collections::BTreeSet;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_store::Store;

/// Returns the ids of all rotated keys, including first versions that have since been deleted.
pub(crate) fn find_rotated_keys(store: &Store) -> Result<BTreeSet<Id>> {
    let mut found = BTreeSet::new();
    for_each_entry(store, 1, &mut |_, entry| {
        let from = entry.details.get("from").filter(|_| entry.event == Event::Rotate.name());
        found.extend(from.and_then(|from| Id::parse(from.as_bytes())));
        true
    })?;
    Ok(found)
}

/// Returns the private keys from which an officer withdrew trust, and that no officer has trusted again since.
pub(crate) fn find_distrusted_keys(store: &Store) -> Result<BTreeSet<Id>> {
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

/// Returns the users whom an officer has locked since the entry `first`, and whom nobody has explicitly unlocked.
pub(crate) fn find_locked_users(store: &Store, first: u64) -> Result<BTreeSet<Id>> {
    let mut users = BTreeSet::new();
    for_each_entry(store, first, &mut |_, entry| {
        let Some(user) = entry.user.as_ref().and_then(|user| Id::parse(user.id.as_bytes())) else {
            return true;
        };
        // Count only locks set by an officer. The entry for an automatic lockout after failed logins has no actor.
        if entry.event == Event::Locked.name() && entry.actor.is_some() {
            users.insert(user);
        } else if entry.event == Event::Unlocked.name() {
            users.remove(&user);
        }
        true
    })?;
    Ok(users)
}
