//! What a record is: its kind, its clear header and its encrypted body.

use super::Id;
use super::connection::sql;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;

/// What a record is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Kind {
    /// The token's own description (one).
    Token = 1,
    User = 2,
    Object = 3,
    /// What is left of a destroyed record in a cluster. Its flags hold the former kind.
    Gone = 4,
    /// A member of the cluster.
    Member = 5,
    /// The beginning of an epoch: its secret, encrypted for each member.
    Epoch = 6,
}

impl Kind {
    pub const ALL: [Kind; 6] = [Kind::Token, Kind::User, Kind::Object, Kind::Gone, Kind::Member, Kind::Epoch];

    pub(super) fn from_row(number: i64) -> Result<Kind> {
        match number {
            1 => Ok(Kind::Token),
            2 => Ok(Kind::User),
            3 => Ok(Kind::Object),
            4 => Ok(Kind::Gone),
            5 => Ok(Kind::Member),
            6 => Ok(Kind::Epoch),
            _ => Err(Error::DeviceError.because("a record of an unknown kind")),
        }
    }
}

/// The clear, authenticated part of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub kind: Kind,
    pub id: Id,
    /// Counts the changes of this record, from 1.
    pub version: u64,
    /// The epoch in which the record was last encrypted; the store sets it. With `BodyKey::Seal`, the body is under the
    /// secret of this epoch.
    pub epoch: u32,
    /// The member that wrote this version; the token's own id on a single host.
    pub author: Id,
    /// The user who owns a private object, or `Id::NONE` for a record that belongs to everybody. This is also the scope
    /// of the record's search terms. A shared object has terms in the scopes of its sharers, too.
    pub owner: Id,
    /// If two hosts changed the record independently, these flags decide first which version stays: the one with the
    /// greater [`Header::returns`], then with the greater [`Header::strictness`]. `token` gives strictness its meaning.
    pub flags: u32,
}

/// A record as it lies on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub header: Header,
    /// Encrypted.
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

/// A searchable value: attribute type and value; stored only as a keyed hash with its scope.
pub type Term = (u64, Vec<u8>);

/// The columns of a [`Header`], in the order that [`header`] reads.
pub(super) const HEADER: &str = "kind, id, version, epoch, author, owner, flags";

pub(super) fn header(row: &rusqlite::Row<'_>) -> Result<Header> {
    Ok(Header {
        kind: Kind::from_row(row.get(0).map_err(sql)?)?,
        id: row.get(1).map(Id).map_err(sql)?,
        version: row.get::<_, i64>(2).map_err(sql)? as u64,
        epoch: row.get(3).map_err(sql)?,
        author: row.get(4).map(Id).map_err(sql)?,
        owner: row.get(5).map(Id).map_err(sql)?,
        flags: row.get(6).map_err(sql)?,
    })
}
