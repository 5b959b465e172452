//! The records of a cluster's members.

use crate::Token;
use crate::records::host::HostIdentity;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::object::{Object, Value};
use strongroom_store::{BodyKey, ReadRecords, Record, RecordHeader, RecordKind, WriteTransaction};

/// The field tag of the name in a member record.
const MEMBER_NAME_FIELD_TAG: u64 = 1;

/// The field tag of the member's Ed25519 public key. The record's id is the first 16 bytes of that key's SHA-256 hash.
const SIGNING_KEY_FIELD_TAG: u64 = 30;

/// The field tag of the member's X25519 public key, to which each new cluster key (epoch secret) is encrypted.
const ENCRYPTION_KEY_FIELD_TAG: u64 = 31;

const MAX_MEMBER_NAME_LENGTH: usize = 64;

/// A cluster member's id, name and public keys, decoded from its member record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub id: Id,
    /// The human-readable host name.
    pub name: String,
    /// The Ed25519 public key that verifies the member's signatures.
    pub signing_key: [u8; 32],
    /// The X25519 public key to which each new cluster key (epoch secret) is encrypted.
    pub encryption_key: [u8; 32],
}

impl Member {
    pub(crate) fn write(&self, change: &mut WriteTransaction<'_>, version: u64) -> Result<()> {
        let author = change.author();
        let header = RecordHeader {
            kind: RecordKind::Member,
            id: self.id,
            version,
            epoch: 1,
            author,
            owner: Id::NONE,
            flags: 0,
        };
        let fields = Object::new(vec![
            (MEMBER_NAME_FIELD_TAG, Value::Bytes(self.name.as_bytes().to_vec())),
            (SIGNING_KEY_FIELD_TAG, Value::Bytes(self.signing_key.to_vec())),
            (ENCRYPTION_KEY_FIELD_TAG, Value::Bytes(self.encryption_key.to_vec())),
        ]);
        change.put(header, BodyKey::Seal, &fields.encode(), &[])
    }

    /// Decrypts a member record. Returns `None` if it is malformed, or its id does not belong to its key.
    pub fn from_record(records: &impl ReadRecords, record: &Record) -> Option<Member> {
        let fields = Object::decode(&records.decrypt_body(record, BodyKey::Seal).ok()?).ok()?;
        let signing_key = fields.bytes(SIGNING_KEY_FIELD_TAG).try_into().ok()?;
        let member = Member {
            id: HostIdentity::from_public_key(signing_key).id,
            name: String::from_utf8_lossy(fields.bytes(MEMBER_NAME_FIELD_TAG)).into_owned(),
            signing_key,
            encryption_key: fields.bytes(ENCRYPTION_KEY_FIELD_TAG).try_into().ok()?,
        };
        (member.id == record.header.id).then_some(member)
    }
}

/// Loads the members. Skips a malformed record, which an older build may have accepted from another member.
pub(crate) fn load_members(records: &impl ReadRecords) -> Result<Vec<Member>> {
    let mut members = Vec::new();
    for header in records.list(RecordKind::Member)? {
        let record = records.load(RecordKind::Member, header.id)?;
        members.extend(record.and_then(|record| Member::from_record(records, &record)));
    }
    Ok(members)
}

pub(crate) fn is_valid_name(name: &str) -> bool {
    (1..=MAX_MEMBER_NAME_LENGTH).contains(&name.len()) && name.chars().all(|c| c.is_ascii_graphic())
}

impl Token {
    /// Returns the members of the cluster, or an empty list if the token is not in a cluster.
    pub fn members(&self) -> Result<Vec<Member>> {
        load_members(&*self.store()?)
    }

    /// Returns this host's member id, or `None` if the token is not in a cluster.
    pub fn member_id(&self) -> Result<Option<Id>> {
        self.store()?.member_id()
    }

    /// Whether this host was removed from the cluster it was in.
    pub fn was_removed_from_cluster(&self) -> Result<bool> {
        let store = self.store()?;
        store.member_id()?.map_or(Ok(false), |member| store.has_tombstone(member))
    }
}
