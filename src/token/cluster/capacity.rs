//! Says which records go first in replication and always have space in etcd, and whose objects fill it.

use crate::Token;
use crate::objects::restrictions::find_owner;
use crate::records::class::RecordClass;
use std::collections::BTreeMap;
use strongroom_base::error::Result;
use strongroom_store::RecordHeader;

/// A public object must be decrypted to find its owner, so only this many objects are examined.
const SAMPLE_SIZE: i64 = 100;

/// Returns whether a record may take a right away, or is needed to read one that does. That is all but users' objects.
pub fn is_urgent_record(header: &RecordHeader) -> bool {
    match RecordClass::of(header) {
        RecordClass::Object => false,
        RecordClass::Token
        | RecordClass::User
        | RecordClass::Auditor
        | RecordClass::Restrictions
        | RecordClass::Registry
        | RecordClass::Client
        | RecordClass::LogoutCounter
        | RecordClass::Mark
        | RecordClass::DirectoryEntry
        | RecordClass::Member
        | RecordClass::Epoch
        | RecordClass::Tombstone => true,
    }
}

impl Token {
    /// Estimates whose objects take the most bytes. Returns that user's name, and their share in percent.
    pub fn find_largest_owner(&self) -> Result<Option<(String, usize)>> {
        let store = self.store()?;
        let sample = store.sample_objects_by_size(SAMPLE_SIZE)?;
        let mut counts = BTreeMap::new();
        // A large object is in the sample several times.
        for hits in sample.chunk_by(|one, next| one.id == next.id).filter(|hits| !is_urgent_record(&hits[0]))
        {
            *counts.entry(find_owner(&*store, &hits[0]).unwrap_or_default()).or_insert(0) += hits.len();
        }
        let Some((owner, count)) = counts.into_iter().max_by_key(|(_, count)| *count) else {
            return Ok(None);
        };
        let name = Some(self.user_name_by_id(owner)?).filter(|name| !name.is_empty());
        Ok(Some((name.unwrap_or_else(|| "a deleted user".into()), 100 * count / sample.len())))
    }
}
