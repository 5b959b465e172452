//! The entry points of the fuzz target for values from etcd. Any panic counts as a bug.
//!
//! The first byte of an input selects the kind of data that follows. The harness encrypts and signs that data as a
//! cluster member would, except for raw etcd values and join requests.
#![allow(clippy::unwrap_used)]

use crate::etcd_client::EtcdChange;
use crate::etcd_messages::KeyValue;
use crate::host_status::HostStatus;
use crate::membership::Membership;
use crate::replica::Replica;
use crate::wire;
use strongroom_base::error::{Error, Result};
use strongroom_store::{BodyKey, ReadRecords, RecordHeader, RecordKind, RecordRow};
use strongroom_token::{JoinRequest, Token};

const PREFIX: &str = "fuzz/";

/// The tag of a fuzz input that contains an etcd key, a line break, and the raw etcd value.
const INPUT_TAG_RAW_VALUE: u8 = 0;
/// The tag of a fuzz input that contains the plaintext of an etcd value: a format version and a record.
const INPUT_TAG_RECORD: u8 = 1;
/// The tag of a fuzz input that contains a record's header, and the plaintext of its body.
const INPUT_TAG_RECORD_BODY: u8 = 2;
/// The tag of a fuzz input that contains the plaintext of a host's status.
const INPUT_TAG_HOST_STATUS: u8 = 3;
const INPUT_TAG_JOIN_REQUEST: u8 = 4;

/// Feeds one fuzz input to a cluster member, as if it came from etcd. Returns whether the member's token changed.
pub fn run(token: &Token, input: &[u8]) -> bool {
    let mut replica = Replica::new(token, PREFIX).unwrap();
    let member = &replica.member;
    let pair = match input.split_first() {
        Some((&INPUT_TAG_RAW_VALUE, pair)) => {
            let end = pair.iter().position(|byte| *byte == b'\n');
            end.map(|end| (pair[..end].to_vec(), pair[end + 1..].to_vec()))
        }
        Some((&INPUT_TAG_RECORD, plaintext)) => Some(build_etcd_key_and_value(member, plaintext)),
        Some((&INPUT_TAG_RECORD_BODY, record)) => encrypt_body(member, record)
            .map(|row| build_etcd_key_and_value(member, &wire::encode_plaintext(&row))),
        Some((&INPUT_TAG_HOST_STATUS, status)) => {
            fuzz_host_status_parser(member, status);
            None
        }
        Some((&INPUT_TAG_JOIN_REQUEST, bytes)) => {
            assert!(JoinRequest::decode(bytes).is_none_or(|request| request.encode() == bytes));
            None
        }
        _ => None,
    };
    let Some((key, value)) = pair else { return false };
    let (digest, is_valid) =
        (member.store.digest_summary().unwrap(), member.unpack_record(&key, &value).is_ok());
    let applied = replica.apply_changes(vec![EtcdChange { key, value: Some(value), revision: 1 }]);
    // Only a validly signed value may cause an error, because cluster members are trusted to write well-formed records.
    assert!(is_valid || applied.is_ok(), "a rejected value stopped replication");
    assert!(applied.is_err() || token.directory().is_ok(), "a value made the members unreadable");
    let is_changed = replica.member.store.digest_summary().unwrap() != digest;
    assert!(is_valid || !is_changed, "a rejected value changed the token");
    is_changed
}

/// Returns the seed corpus for the fuzzer: each of the token's records in every input format, plus a host status and a
/// join request.
pub fn seeds(token: &Token) -> Vec<Vec<u8>> {
    let member = Membership::new(token, PREFIX).unwrap();
    let status = serde_json::to_vec(&HostStatus::collect(token, &member.store).unwrap()).unwrap();
    let request = JoinRequest::from_member(token.members().unwrap().remove(0)).encode();
    let mut seeds = vec![
        [vec![INPUT_TAG_HOST_STATUS], status].concat(),
        [vec![INPUT_TAG_JOIN_REQUEST], request].concat(),
    ];
    for id in member.store.all_ids().unwrap() {
        let row = member.store.full_record(id).unwrap().unwrap();
        let plaintext = wire::encode_plaintext(&row);
        let (key, value) = build_etcd_key_and_value(&member, &plaintext);
        seeds.extend([
            [vec![INPUT_TAG_RAW_VALUE], key, vec![b'\n'], value].concat(),
            [vec![INPUT_TAG_RECORD], plaintext].concat(),
        ]);
        if let Ok(body) = member.store.decrypt_body(&row.record, BodyKey::Seal) {
            let newer = RecordHeader { version: row.record.header.version + 1, ..row.record.header };
            seeds.push([&[INPUT_TAG_RECORD_BODY][..], &newer.to_bytes(), &body].concat());
        }
    }
    seeds
}

/// Encrypts and signs a record's plaintext as a cluster member would. Returns the etcd key and the etcd value.
fn build_etcd_key_and_value(member: &Membership<'_>, plaintext: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let key = match plaintext.get(1..).and_then(RecordRow::decode) {
        Some(row) => member.etcd_keys.key_for_record(&row),
        None => member.etcd_keys.key_for(RecordKind::Object, member.signer.id),
    };
    let value = wire::encrypt_and_sign(&member.store, &member.signer, &key, plaintext).unwrap();
    (key, value)
}

/// Builds a record with an encrypted body from a header followed by a plaintext body. It uses the store's own
/// encryption, in a transaction that is then rolled back.
fn encrypt_body(member: &Membership<'_>, record: &[u8]) -> Option<RecordRow> {
    let (header, body) = record.split_first_chunk()?;
    let (header, mut row) = (RecordHeader::from_bytes(header).ok()?, None);
    let _: Result<()> = member.store.write(|change| {
        let terms = change.full_record(header.id)?.map(|old| old.terms).unwrap_or_default();
        change.put(header, BodyKey::Seal, body, &[])?;
        row = change.full_record(header.id)?.map(|new| RecordRow { terms, ..new });
        Err(Error::FunctionFailed)
    });
    row
}

fn fuzz_host_status_parser(member: &Membership<'_>, status: &[u8]) {
    let key = member.etcd_keys.status_key(member.signer.id);
    let value = wire::encrypt_and_sign(&member.store, &member.signer, &key, status).unwrap();
    let values = [KeyValue { key, value, ..KeyValue::default() }];
    if let Some((_, status)) = HostStatus::find_published(member, &values, member.signer.id) {
        let _ = status.matches_audit_log(&member.store);
    }
}
