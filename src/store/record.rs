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
    /// A tombstone, which marks a record as deleted so that the deletion replicates. Its flags hold the deleted
    /// record's kind.
    Gone = 4,
    /// A member of the cluster.
    Member = 5,
    /// A record that starts a new epoch (generation of cluster keys). It holds the epoch's secret, encrypted for each
    /// cluster member.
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
    /// The epoch (generation of cluster keys) in which the record was last encrypted. The store sets this field. For
    /// `BodyKey::Seal`, it selects the key that encrypts the body.
    pub epoch: u32,
    /// The ID of the cluster member that wrote this version, or the token's own ID if it is not in a cluster.
    pub author: Id,
    /// The user who owns a private object, or `Id::NONE` for a record without an owner. The record's search terms are
    /// indexed under this ID, and also under each user that it is shared with.
    pub owner: Id,
    /// Bit fields for resolving replication conflicts. The version that was restored more often
    /// ([`RecordHeader::restore_count`]) wins. On a tie, the more restricted version ([`RecordHeader::strictness`])
    /// wins, such as a locked user or a key with fewer permissions.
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
    /// The token-wide key of the record's epoch (generation of cluster keys). It is available without a login.
    Seal,
    /// A private object's own 32-byte key (data key). It is stored wrapped for each user who may open the object.
    Data(&'a Secret),
}

/// A search term: a PKCS#11 attribute type and its value. The token file stores only a keyed hash of it.
pub type IndexTerm = (u64, Vec<u8>);

/// The columns of a [`RecordHeader`], in the order that [`read_header_from_row`] reads them.
pub(super) const HEADER_COLUMNS: &str = "kind, id, version, epoch, author, owner, flags";

pub(super) fn read_header_from_row(row: &rusqlite::Row<'_>) -> Result<RecordHeader> {
    // A number that is out of range makes only this record fail authentication, and not the query that has met it.
    let read_u32 =
        |column| row.get(column).map(|number: i64| number.try_into().unwrap_or(u32::MAX)).map_err(sql_error);
    Ok(RecordHeader {
        kind: RecordKind::from_row(row.get(0).map_err(sql_error)?)?,
        id: row.get(1).map(Id).map_err(sql_error)?,
        version: row.get::<_, i64>(2).map_err(sql_error)? as u64,
        epoch: read_u32(3)?,
        author: row.get(4).map(Id).map_err(sql_error)?,
        owner: row.get(5).map(Id).map_err(sql_error)?,
        flags: read_u32(6)?,
    })
}
