//! Feature levels, which say what restrictions a build enforces.
//!
//! Each member publishes its level in its status. This host caches the levels in its token file, because a command that
//! revokes a right must list outdated members without waiting for etcd.

use crate::Token;
use crate::records::member::load_members;
use crate::replica::formats;
use std::collections::BTreeMap;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_store::{ReadRecords, RecordKind, WriteTransaction};

/// From this level on, restrictions hold for all versions of a key, and a lock, logout or revocation ends every earlier
/// login. Builds before it publish no level, which counts as 0.
pub const REVOCATION_LEVEL: u32 = 1;
/// From this level on, officers' quorums, closed keys and second factors are enforced.
pub const TWO_PERSON_CONTROL_LEVEL: u32 = 2;
/// From this level on, a usage that its owner has turned off stays off in every revision of the key.
pub const WITHDRAWN_USAGES_LEVEL: u32 = 3;
/// The level of this build. Add one when a build begins to enforce a restriction that earlier builds ignore.
pub const FEATURE_LEVEL: u32 = WITHDRAWN_USAGES_LEVEL;

/// The row of the token file that holds the cache, as a JSON object.
const CACHE_ROW_NAME: &str = "member-levels";

/// The other members' last known levels, by member id.
pub type FeatureLevels = BTreeMap<String, u32>;

/// The names of the other members whose builds might be too old to enforce a restriction.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct MembersBelowLevel {
    /// Members whose last status had too low a level.
    pub older: Vec<String>,
    /// Members whose status this host has never seen.
    pub unknown: Vec<String>,
}

/// Reads the cache. A row that cannot be parsed holds no levels.
pub fn load_cached(records: &impl ReadRecords) -> Result<FeatureLevels> {
    let row = records.local_value(CACHE_ROW_NAME)?;
    Ok(row.and_then(|row| serde_json::from_slice(&row).ok()).unwrap_or_default())
}

pub fn save_cached(change: &mut WriteTransaction<'_>, levels: &FeatureLevels) -> Result<()> {
    change.set_local_value(CACHE_ROW_NAME, &serde_json::to_vec(levels).unwrap_or_default())
}

/// Returns the other members that are not known to have `level`. `own` is this host's member id. The result is empty if
/// the host is in no cluster, or was removed from it.
pub fn find_members_below(
    records: &impl ReadRecords,
    own: Option<Id>,
    level: u32,
) -> Result<MembersBelowLevel> {
    let mut outdated = MembersBelowLevel::default();
    let Some(own) = own else { return Ok(outdated) };
    if records.load(RecordKind::Gone, own)?.is_some() {
        return Ok(outdated);
    }
    let levels = load_cached(records)?;
    for member in load_members(records)?.into_iter().filter(|member| member.id != own) {
        match levels.get(&member.id.to_string()) {
            None => outdated.unknown.push(member.name),
            Some(known) if *known < level => outdated.older.push(member.name),
            Some(_) => {}
        }
    }
    Ok(outdated)
}

impl Token {
    /// Returns the level that a host needs to read this token's response to its join request. Checking it only keeps an
    /// older host from becoming a member that never arrives: the response's format is what protects the token.
    pub fn level_required_to_join(&self) -> Result<u32> {
        Ok(if formats::are_raised(&*self.store()?)? { TWO_PERSON_CONTROL_LEVEL } else { 0 })
    }
}
