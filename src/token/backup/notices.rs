//! Warnings for the operator after a restore: where the token differs from the backup, and what was lost.

use super::namesakes::Namesake;
use crate::records::class::RecordClass;
use crate::records::user::ReadUsers;
use crate::rights::RegainedRight;
use serde::Serialize;
use std::collections::{BTreeMap, HashSet};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_store::{ReadRecords, RecordKind};

/// The warnings from one restore. Objects are identified by CKA_UNIQUE_ID, because an officer cannot read a private
/// object's label.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RestoreNotices {
    /// The keys that need the operator's attention: the active version changed, the restore suspended a version, or no
    /// version is active.
    pub keys: Vec<RestoredKeyNotice>,
    /// The objects that the restore destroyed because they are not in the backup. Private objects are listed first.
    pub dropped: Vec<String>,
    /// The names of the accounts that the restore removed because they are not in the backup.
    pub dropped_users: Vec<String>,
    /// The private objects that stay in the token although a merge has deleted their owner.
    pub ownerless: Vec<String>,
    /// Restored users whom an officer has locked.
    pub locked: Vec<String>,
    /// Restored objects from which an officer has withdrawn trust (`CKA_TRUSTED`).
    pub untrusted: Vec<String>,
    /// Restored key versions that were not suspended in the backup, and that stay suspended.
    pub suspended: Vec<String>,
    /// Key versions that are suspended, because their restrictions cannot be read.
    pub unreadable: Vec<String>,
    /// Officers whose lock the restore has lifted, because no other officer could log in.
    pub unlocked: Vec<String>,
    /// For the restore of one key: the other keys that have taken the name of one of its versions.
    pub namesakes: Vec<Namesake>,
    /// Everything that the token grants now, and did not before.
    pub regained: Vec<RegainedRight>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RestoredKeyNotice {
    /// The id of the key's first version.
    pub key: String,
    /// The label of the active version's public key or certificate, if the token has one.
    pub label: Option<String>,
    /// The id of the key's active version, or `None` if only retired versions are left.
    pub active: Option<String>,
    /// The id of the key version that was active before the restore.
    pub previous: Option<String>,
    /// Versions that the restore suspended, because they had been retired as compromised.
    pub suspended: Vec<String>,
}

/// Returns the ids of all objects in the token, private objects first.
pub(super) fn list_object_ids(records: &impl ReadRecords) -> Result<Vec<Id>> {
    let mut headers = records.list(RecordKind::Object)?;
    headers.retain(|header| RecordClass::of(header) == RecordClass::Object);
    headers.sort_by_key(|header| header.owner == Id::NONE);
    Ok(headers.into_iter().map(|header| header.id).collect())
}

/// Returns the ids in `before` that are not in `after`.
pub(super) fn find_dropped_objects(before: &[Id], after: impl IntoIterator<Item = Id>) -> Vec<String> {
    let after: HashSet<Id> = after.into_iter().collect();
    before.iter().filter(|id| !after.contains(id)).map(Id::to_string).collect()
}

/// Returns the names of all accounts that can be read, by their ids.
pub(super) fn list_accounts(records: &impl ReadRecords) -> Result<BTreeMap<Id, String>> {
    Ok(records.salvage_users()?.map(|user| (user.header.id, user.name)).collect())
}
