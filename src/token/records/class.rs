//! Says what a record is.
//!
//! Older builds refuse a file with a record of an unknown kind. So every newer sort of record is stored with the kind `Object`,
//! under a reserved owner who is no user, or with a pattern in its ID. To those builds it is a private object that they
//! replicate, back up and never decrypt. Code that treats records differently matches on [`RecordClass`] without a
//! wildcard, so that the compiler shows where a new class needs a decision.

use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_store::{AUDITOR_OWNER, RecordHeader, RecordKind};

const RESTRICTIONS_OWNER: Id = Id([0xff; 16]);
const CLIENT_OWNER: Id = Id([0xfe; 16]);
/// Logout counters, marks and directory entries share this owner, and differ in their IDs.
const COUNTER_OWNER: Id = Id([0xfd; 16]);
const REGISTRY_OWNER: Id = Id([0xfb; 16]);

const DIRECTORY_ID_PREFIX: &[u8] = b"director";
/// The start of the ID that stands in for a user's in a mark.
const MARK_SUBJECT_PREFIX: &[u8] = b"mark";
/// The number of leading bytes that a restrictions record's ID shares with its key's ID.
pub(crate) const SHARED_ID_PREFIX_LENGTH: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordClass {
    /// The token's metadata.
    Token,
    /// The account of an officer or a crypto user.
    User,
    Auditor,
    /// An object in the sense of PKCS#11.
    Object,
    /// The limits that an owner has placed on all versions of a key.
    Restrictions,
    /// The approvers, and the officers' quorum.
    Registry,
    /// An enrolled or invited client.
    Client,
    /// An empty record whose version counts how often all logins of a user were ended. A revoked certificate and the marker
    /// of the file's format have this form too.
    LogoutCounter,
    /// A counter of what no restore may undo (`marks.rs`).
    Mark,
    /// A member list, an address or an invitation (`directory.rs`).
    DirectoryEntry,
    Member,
    Epoch,
    Tombstone,
}

impl RecordClass {
    pub fn of(header: &RecordHeader) -> RecordClass {
        match header.kind {
            RecordKind::Token => RecordClass::Token,
            RecordKind::User => RecordClass::User,
            RecordKind::Member => RecordClass::Member,
            RecordKind::Epoch => RecordClass::Epoch,
            RecordKind::Gone => RecordClass::Tombstone,
            RecordKind::Object => match header.owner {
                AUDITOR_OWNER => RecordClass::Auditor,
                REGISTRY_OWNER => RecordClass::Registry,
                CLIENT_OWNER => RecordClass::Client,
                COUNTER_OWNER if header.id.0.starts_with(DIRECTORY_ID_PREFIX) => RecordClass::DirectoryEntry,
                COUNTER_OWNER if is_mark_record(header.id) => RecordClass::Mark,
                COUNTER_OWNER => RecordClass::LogoutCounter,
                _ if is_restrictions_record(header.id) => RecordClass::Restrictions,
                _ => RecordClass::Object,
            },
        }
    }

    /// The owner under which the records of this class are stored and searched. `Id::NONE` if the class reserves none.
    pub(crate) const fn reserved_owner(self) -> Id {
        match self {
            Self::Auditor => AUDITOR_OWNER,
            Self::Restrictions => RESTRICTIONS_OWNER,
            Self::Registry => REGISTRY_OWNER,
            Self::Client => CLIENT_OWNER,
            Self::LogoutCounter | Self::Mark | Self::DirectoryEntry => COUNTER_OWNER,
            Self::Token | Self::User | Self::Object | Self::Member | Self::Epoch | Self::Tombstone => {
                Id::NONE
            }
        }
    }
}

/// Returns whether the record with this ID holds restrictions, for a caller that has no header.
pub(crate) fn is_restrictions_record(id: Id) -> bool {
    restrictions_record_id(id) == id
}

/// Returns the ID of a key's restrictions record. `series` is the ID of the key's first version. The last four bytes are a
/// checksum of the others, which one ordinary ID in four billion has too.
pub(crate) fn restrictions_record_id(series: Id) -> Id {
    let mut id = series;
    let (start, suffix) = id.0.split_at_mut(SHARED_ID_PREFIX_LENGTH);
    let words = start.as_chunks::<4>().0.iter().map(|word| u32::from_le_bytes(*word));
    let sum = words.fold(0x5352_4553_u32, |sum, word| (sum ^ word).wrapping_mul(0x9e37_79b1).rotate_left(13));
    suffix.copy_from_slice(&sum.to_le_bytes());
    id
}

pub(super) fn generate_directory_id() -> Result<Id> {
    let mut id = Id::random()?;
    id.0[..DIRECTORY_ID_PREFIX.len()].copy_from_slice(DIRECTORY_ID_PREFIX);
    Ok(id)
}

/// Converts a user ID to the ID of the record that holds the user's logout counter, or back, by inverting all bits.
pub(crate) fn flip_user_and_counter_id(id: Id) -> Id {
    Id(id.0.map(|byte| !byte))
}

/// Returns whether the logout counter of this subject is a mark.
pub(crate) fn is_mark(subject: Id) -> bool {
    subject.0.starts_with(MARK_SUBJECT_PREFIX)
}

/// Returns whether the record with this ID is a mark, for a caller that has no header.
pub(crate) fn is_mark_record(id: Id) -> bool {
    is_mark(flip_user_and_counter_id(id))
}

/// Returns the subject of the mark with this digest.
pub(super) fn mark_subject(digest: &[u8]) -> Id {
    Id([MARK_SUBJECT_PREFIX, digest].concat().first_chunk().copied().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The values are written out, because they are stored.
    #[test]
    fn each_stored_form_has_its_own_class() {
        let (user, id) = (Id([1; 16]), Id([7; 16]));
        let mark = flip_user_and_counter_id(Id(*b"mark456789abcdef"));
        for (kind, owner, id, class) in [
            (RecordKind::Token, Id::NONE, id, RecordClass::Token),
            (RecordKind::User, Id::NONE, id, RecordClass::User),
            (RecordKind::Member, Id::NONE, id, RecordClass::Member),
            (RecordKind::Epoch, Id::NONE, id, RecordClass::Epoch),
            (RecordKind::Gone, Id([0xff; 16]), restrictions_record_id(id), RecordClass::Tombstone),
            (RecordKind::Object, Id::NONE, id, RecordClass::Object),
            (RecordKind::Object, user, id, RecordClass::Object),
            (RecordKind::Object, user, Id(*b"director89abcdef"), RecordClass::Object),
            (RecordKind::Object, user, mark, RecordClass::Object),
            (RecordKind::Object, Id([0xff; 16]), restrictions_record_id(id), RecordClass::Restrictions),
            (RecordKind::Object, Id([0xfe; 16]), id, RecordClass::Client),
            (RecordKind::Object, Id([0xfd; 16]), id, RecordClass::LogoutCounter),
            (RecordKind::Object, Id([0xfd; 16]), restrictions_record_id(id), RecordClass::LogoutCounter),
            (RecordKind::Object, Id([0xfd; 16]), mark, RecordClass::Mark),
            (RecordKind::Object, Id([0xfd; 16]), Id(*b"director89abcdef"), RecordClass::DirectoryEntry),
            (RecordKind::Object, Id([0xfc; 16]), id, RecordClass::Auditor),
            (RecordKind::Object, Id([0xfb; 16]), id, RecordClass::Registry),
        ] {
            let header = RecordHeader { kind, id, version: 1, epoch: 1, author: user, owner, flags: 0 };
            assert_eq!(RecordClass::of(&header), class, "{header:?}");
            assert!([Id::NONE, owner].contains(&class.reserved_owner()), "{class:?}");
        }
    }

    #[test]
    fn restrictions_record_is_recognized_by_its_id() {
        for _ in 0..100 {
            let key = Id::random().unwrap();
            assert!(
                is_restrictions_record(restrictions_record_id(key))
                    && !is_restrictions_record(key)
                    && restrictions_record_id(key) != key
            );
            assert_eq!(restrictions_record_id(key), restrictions_record_id(key));
        }
    }
}
