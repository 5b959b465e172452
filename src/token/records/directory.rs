//! The records of a cluster's directory: hosts' signatures of member lists, members' addresses, and announcements of
//! invitations.
//!
//! They have the owner id of logout counters, because older builds replicate such records without reading them, do not
//! count them as objects, and drop them when a token leaves its cluster. Each has a random id and one writer, so hosts
//! never conflict over one. Nothing here verifies a signature.

use crate::records::class::{RecordClass, generate_directory_id};
use crate::records::client::RECORD_KEY_DERIVATION_LABEL;
use crate::records::issuer::Issuer;
use strongroom_base::codec::{DecodeLimits, Fields, Reader, Writer};
use strongroom_base::error::{Cause, Result};
use strongroom_model::Id;
use strongroom_protocol::directory::{MAX_MEMBERS, MemberAddress, SignedMemberList};
use strongroom_store::{BodyKey, IndexTerm, ReadRecords, Record, RecordHeader, RecordKind, WriteTransaction};

/// The tag of the search term, with an empty value, that all directory records have.
const SEARCH_TERM_TAG: u64 = 50;

/// An address that a member has published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublishedAddress {
    pub signed: MemberAddress,
    /// Whether the operator set it with the option `advertise`.
    pub is_configured: bool,
}

/// Tells the other members of an invitation, so that each can list it. It has no secret, and admits nobody.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnnouncedInvitation {
    /// The invited host's name.
    pub name: String,
    /// A Unix time, or 0 once the invitation was used or replaced.
    pub expires: u64,
    /// The inviting host.
    pub host: Id,
    pub issuer: Issuer,
}

/// The content of one record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DirectoryEntry {
    List(SignedMemberList),
    Address(PublishedAddress),
    Invitation(AnnouncedInvitation),
}

impl DirectoryEntry {
    pub fn encode(&self) -> Vec<u8> {
        let mut body = Writer::with_prefix(Vec::new());
        match self {
            DirectoryEntry::List(signed) => body.fields(&[("list", signed)]),
            DirectoryEntry::Address(PublishedAddress { signed, is_configured }) => {
                body.fields(&[("address", signed), ("configured", is_configured)]);
            }
            DirectoryEntry::Invitation(AnnouncedInvitation { name, expires, host, issuer }) => {
                body.fields(&[("invited", name), ("expires", expires), ("host", host), ("issuer", issuer)]);
            }
        }
        body.finish()
    }

    /// Returns `None` for a malformed entry, or one of a later release.
    pub fn decode(body: &[u8]) -> Option<DirectoryEntry> {
        let limits = DecodeLimits::new(2 * MAX_MEMBERS, |_| Ok(()));
        let mut fields = Fields::read(&mut Reader::new(body, &limits)).ok()?;
        if let Ok(signed) = fields.take("list") {
            return Some(DirectoryEntry::List(signed));
        }
        if let Ok(name) = fields.take("invited") {
            let (expires, host) = (fields.take("expires").ok()?, fields.take("host").ok()?);
            let issuer = fields.take("issuer").ok()?;
            return Some(DirectoryEntry::Invitation(AnnouncedInvitation { name, expires, host, issuer }));
        }
        let (signed, is_configured) = (fields.take("address").ok()?, fields.take("configured").ok()?);
        Some(DirectoryEntry::Address(PublishedAddress { signed, is_configured }))
    }
}

fn search_terms() -> [IndexTerm; 1] {
    [(SEARCH_TERM_TAG, Vec::new())]
}

pub(crate) fn list_headers(records: &impl ReadRecords) -> Result<Vec<RecordHeader>> {
    let mut headers =
        records.find(RecordKind::Object, &[RecordClass::DirectoryEntry.reserved_owner()], &search_terms())?;
    headers.retain(|header| RecordClass::of(header) == RecordClass::DirectoryEntry);
    Ok(headers)
}

/// Loads all entries. Any member can write any record, so one that cannot be decrypted or decoded is skipped.
pub(crate) fn load_entries(records: &impl ReadRecords) -> Result<Vec<(RecordHeader, DirectoryEntry)>> {
    load_each_entry(records)?.collect()
}

/// Like [`load_entries`], but also skips damaged records. A host needs the others to reach the members that repair it.
pub(crate) fn load_intact_entries(records: &impl ReadRecords) -> Result<Vec<(RecordHeader, DirectoryEntry)>> {
    load_each_entry(records)?
        .filter(|entry| !entry.as_ref().is_err_and(|error| error.is(Cause::DamagedRecord)))
        .collect()
}

fn load_each_entry(
    records: &impl ReadRecords,
) -> Result<impl Iterator<Item = Result<(RecordHeader, DirectoryEntry)>>> {
    let key = records.derived_secret(RECORD_KEY_DERIVATION_LABEL);
    let decode = move |record: Record| {
        let body = records.decrypt_body(&record, BodyKey::Data(&key)).ok()?;
        Some((record.header, DirectoryEntry::decode(&body)?))
    };
    let load = move |header: RecordHeader| Ok(records.load_current(header.id)?.and_then(&decode));
    Ok(list_headers(records)?.into_iter().map(load).filter_map(Result::transpose))
}

/// Stores an encoded entry in a new record, or as the next version of the record `replaced`.
pub(crate) fn save(
    change: &mut WriteTransaction<'_>,
    entry: &[u8],
    replaced: Option<RecordHeader>,
) -> Result<()> {
    let new_id = generate_directory_id()?;
    // Leave alone a record that another member has given a rank with which it would win against the next version.
    let replaced = replaced.filter(|old| old.flags == 0 && old.version < u64::from(u32::MAX));
    let (id, version) = replaced.map_or((new_id, 1), |old| (old.id, old.version + 1));
    let (kind, author, owner) =
        (RecordKind::Object, change.author(), RecordClass::DirectoryEntry.reserved_owner());
    let header = RecordHeader { kind, id, version, epoch: 1, author, owner, flags: 0 };
    let key = change.derived_secret(RECORD_KEY_DERIVATION_LABEL);
    change.put(header, BodyKey::Data(&key), entry, &search_terms())
}
