//! The record type: a plaintext header, which includes the record's kind, and an encrypted body.

use super::Id;
use super::connection::sql_error;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;

/// The type of a stored record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum RecordKind {
    /// The token's metadata. There is exactly one.
    Token = 1,
    User = 2,
    Object = 3,
    /// A tombstone for a record deleted in a cluster. Its flags hold the former kind.
    Gone = 4,
    /// A member of the cluster.
    Member = 5,
    /// Starts an epoch. Holds the epoch's secret, encrypted for each member.
    Epoch = 6,
}

impl RecordKind {
    pub const ALL: [RecordKind; 6] = [
        RecordKind::Token,
        RecordKind::User,
        RecordKind::Object,
        RecordKind::Gone,
        RecordKind::Member,
        RecordKind::Epoch,
    ];

    pub(super) fn from_row(number: i64) -> Result<RecordKind> {
        match number {
            1 => Ok(RecordKind::Token),
            2 => Ok(RecordKind::User),
            3 => Ok(RecordKind::Object),
            4 => Ok(RecordKind::Gone),
            5 => Ok(RecordKind::Member),
            6 => Ok(RecordKind::Epoch),
            _ => Err(Error::DeviceError.because("the token file contains a record of an unknown kind")),
        }
    }
}

/// The plaintext, authenticated part of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordHeader {
    pub kind: RecordKind,
    pub id: Id,
    /// The record's version number. It starts at 1 and increases with each change.
    pub version: u64,
    /// The epoch in which the record was last encrypted, set by the store. With `BodyKey::Seal`, the body's key is
    /// derived from this epoch's secret.
    pub epoch: u32,
    /// The member that wrote this version; the token's own id on a single host.
    pub author: Id,
    /// The owner of a private object, or `Id::NONE` for a record without an owner. This is also the scope of the
    /// record's search terms. A shared object also has terms in its grantees' scopes.
    pub owner: Id,
    /// Bit fields that hold the first two criteria of conflict resolution. The version with the greater
    /// [`RecordHeader::restore_count`] wins. On a tie, the version with the greater [`RecordHeader::strictness`] wins;
    /// the `token` module computes that value from a key's restrictions or a user's lock state.
    pub flags: u32,
}

/// A record as stored on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub header: RecordHeader,
    /// The encrypted content.
    pub body: Vec<u8>,
}

/// The key that a body is encrypted under.
#[derive(Clone, Copy)]
pub enum BodyKey<'a> {
    /// The token's own key for the record's epoch.
    Seal,
    /// A data key of 32 bytes, stored wrapped for each user who may open the record.
    Data(&'a Secret),
}

/// A search term, consisting of an attribute type and its value. The file stores only a keyed hash of the term and its
/// scope.
pub(crate) type IndexTerm = (u64, Vec<u8>);

/// The columns of a [`RecordHeader`], in the order that [`read_header_from_row`] reads them.
pub(super) const HEADER_COLUMNS: &str = "kind, id, version, epoch, author, owner, flags";

pub(super) fn read_header_from_row(row: &rusqlite::Row<'_>) -> Result<RecordHeader> {
    Ok(RecordHeader {
        kind: RecordKind::from_row(row.get(0).map_err(sql_error)?)?,
        id: row.get(1).map(Id).map_err(sql_error)?,
        version: row.get::<_, i64>(2).map_err(sql_error)? as u64,
        epoch: row.get(3).map_err(sql_error)?,
        author: row.get(4).map(Id).map_err(sql_error)?,
        owner: row.get(5).map(Id).map_err(sql_error)?,
        flags: row.get(6).map_err(sql_error)?,
    })
}
