//! The model of a key's versions, which says whether one is active, pending or retired.
//!
//! Callers differ in what they can see. A key's users read the attributes of its versions. An officer or a host has only
//! the records' headers, and the key's restrictions record, so it may not know a version's number.

use super::{Object, version};
use crate::Id;
use crate::object::restrictions::RawId;
use cryptoki_sys::CKA_UNIQUE_ID;

/// A key's active version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ActiveVersion {
    pub number: u64,
    pub id: RawId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionState {
    Active,
    /// Created, but not yet activated.
    Pending,
    Retired,
}

/// What is known about one version, without regard to the others.
#[derive(Clone, Copy, Debug)]
pub struct KeyVersion {
    pub id: RawId,
    pub number: Option<u64>,
    pub is_marked_retired: bool,
}

impl KeyVersion {
    /// Reads the attributes of a key to which its restrictions have been applied.
    pub fn of(key: &Object) -> KeyVersion {
        let id = Id::parse(key.bytes(CKA_UNIQUE_ID)).unwrap_or_default().0;
        KeyVersion { id, number: Some(version::number(key)), is_marked_retired: version::is_retired(key) }
    }
}

/// All versions of one key. Their states follow from the active one.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyFamily {
    pub active: Option<ActiveVersion>,
}

impl KeyFamily {
    /// The oldest version that is not retired is the active one.
    pub fn of(versions: impl IntoIterator<Item = KeyVersion>) -> KeyFamily {
        let unretired = versions.into_iter().filter(|version| !version.is_marked_retired);
        let oldest = unretired.filter_map(|version| Some((version.number?, version.id))).min();
        KeyFamily { active: oldest.map(|(number, id)| ActiveVersion { number, id }) }
    }

    /// Returns the active version's id, for a caller that knows no numbers. Older releases have not `recorded` it, so it
    /// is then known only if all other versions are retired.
    pub fn find_active_id(
        recorded: Option<RawId>,
        versions: impl IntoIterator<Item = KeyVersion>,
    ) -> Option<RawId> {
        let mut unretired = versions.into_iter().filter(|version| !version.is_marked_retired);
        match (recorded, unretired.next(), unretired.next()) {
            (None, Some(only), None) => Some(only.id),
            _ => recorded,
        }
    }

    /// A version that may be newer than the active one is pending, because its attributes decide when it is read.
    pub fn state(self, version: KeyVersion) -> VersionState {
        match self.active {
            _ if version.is_marked_retired => VersionState::Retired,
            Some(active) if active.id == version.id => VersionState::Active,
            Some(active) if version.number.is_some_and(|number| number <= active.number) => {
                VersionState::Retired
            }
            _ => VersionState::Pending,
        }
    }

    pub fn is_pending(self, version: KeyVersion) -> bool {
        self.state(version) == VersionState::Pending
    }
}
