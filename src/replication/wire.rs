//! The format of keys and values in etcd. Each value is encrypted for the members, and signed by the member that wrote
//! it. Both the encryption and the signature are bound to the token and to the etcd key.
//!
//! A value consists of:
//!
//! * the id of the member that wrote it (16 bytes);
//! * an Ed25519 signature (64 bytes);
//! * the number of the epoch, or cluster key generation (u32 LE), which is omitted in epoch 1;
//! * the content, as encrypted by [`Store::encrypt_for_members`].
//!
//! Under the configured prefix and the token's id, the etcd keys are `m/ID` for members, `e/ID` for epochs and `r/ID`
//! for all other records. `status/` and the keys of a join are directly under the configured prefix. Member and epoch
//! records belong to no epoch, so that every member can read them, whichever epoch secrets it has.
#![deny(clippy::cast_possible_truncation)]

use super::etcd_client::EtcdChange;
pub(crate) use super::rejection::ValueRejection;
use std::collections::BTreeMap;
use std::thread::Builder;
use strongroom_base::error::{Error, Result};
use strongroom_base::format::length_prefix;
use strongroom_crypto::Secret;
use strongroom_crypto::ed25519::{PrivateKey, PublicKey, Signed, verify_all};
use strongroom_model::Id;
use strongroom_store::{ReadRecords, RecordKind, RecordRow, Store};
use strongroom_token::cluster::members::is_replicable;

const ENCRYPTION_LABEL: &str = "strongroom cluster";
/// The domain separation prefixes for the signatures on etcd values. The second is for values that include the number
/// of their epoch (cluster key generation), and the first is for all others.
const SIGNATURE_PREFIXES: [&[u8]; 2] = [b"strongroom cluster 1\n", b"strongroom cluster 2\n"];
/// The format version of a record's plaintext.
const FORMAT_VERSION: u8 = 1;
const SIGNATURE_LENGTH: usize = 64;
/// The minimum number of signatures for which batch verification is faster.
const MIN_SIGNATURES_FOR_BATCH_VERIFY: usize = 4;
/// The minimum number of signatures that are verified on two threads.
const MIN_SIGNATURES_FOR_PARALLEL_VERIFY: usize = 200;

/// Builds and parses the etcd keys of one token.
#[derive(Clone)]
pub(crate) struct EtcdKeys {
    prefix: String,
    token: String,
    /// The etcd key prefixes for ordinary records, member records and epoch (cluster key) records, in that order.
    prefixes: [Vec<u8>; 3],
}

impl EtcdKeys {
    pub(crate) fn new(prefix: &str, token: Id) -> EtcdKeys {
        let directory = |name| format!("{prefix}{token}/{name}/").into_bytes();
        EtcdKeys {
            prefix: prefix.to_owned(),
            token: token.to_string(),
            prefixes: [directory("r"), directory("m"), directory("e")],
        }
    }

    /// Returns the etcd key prefix that covers all replicated records of this token.
    pub(crate) fn token_prefix(&self) -> Vec<u8> {
        format!("{}{}/", self.prefix, self.token).into_bytes()
    }

    pub(crate) fn members_prefix(&self) -> Vec<u8> {
        self.prefixes[1].clone()
    }

    pub(crate) fn records_prefix(&self) -> Vec<u8> {
        self.prefixes[0].clone()
    }

    pub(crate) fn epochs_prefix(&self) -> Vec<u8> {
        self.prefixes[2].clone()
    }

    pub(crate) fn key_for(&self, kind: RecordKind, id: Id) -> Vec<u8> {
        let directory = match kind {
            RecordKind::Member => self.members_prefix(),
            RecordKind::Epoch => self.epochs_prefix(),
            _ => self.records_prefix(),
        };
        [directory, id.to_string().into_bytes()].concat()
    }

    /// Returns the etcd key of a record. The tombstone of a removed member is stored under the same etcd key as that
    /// member's record.
    pub(crate) fn key_for_record(&self, whole: &RecordRow) -> Vec<u8> {
        self.key_for_header(&whole.record.header)
    }

    pub(crate) fn key_for_header(&self, header: &strongroom_store::RecordHeader) -> Vec<u8> {
        self.key_for(
            if header.is_tombstone_of(RecordKind::Member) { RecordKind::Member } else { header.kind },
            header.id,
        )
    }

    /// Parses the record id from an etcd key. Returns `None` if it is not a record key of this token.
    pub(crate) fn parse_record_id(&self, key: &[u8]) -> Option<Id> {
        self.prefixes.iter().find_map(|directory| key.strip_prefix(&directory[..])).and_then(Id::parse)
    }

    pub(crate) fn statuses_prefix(&self) -> Vec<u8> {
        format!("{}status/{}/", self.prefix, self.token).into_bytes()
    }

    pub(crate) fn status_key(&self, member: Id) -> Vec<u8> {
        [self.statuses_prefix(), member.to_string().into_bytes()].concat()
    }
}

/// Returns the etcd key prefix of join requests. It contains no token id, because a new host learns that id only from
/// the response.
pub(crate) fn join_requests_prefix(prefix: &str) -> Vec<u8> {
    format!("{prefix}join/").into_bytes()
}

pub(crate) fn join_request_key(prefix: &str, fingerprint: &str) -> Vec<u8> {
    format!("{prefix}join/{fingerprint}").into_bytes()
}

pub(crate) fn join_level_key(prefix: &str, fingerprint: &str) -> Vec<u8> {
    format!("{prefix}join-level/{fingerprint}").into_bytes()
}

pub(crate) fn join_response_key(prefix: &str, fingerprint: &str) -> Vec<u8> {
    format!("{prefix}welcome/{fingerprint}").into_bytes()
}

/// This host's member id, and the private key that signs its values.
pub(crate) struct MemberSigner {
    pub id: Id,
    pub key: PrivateKey,
}

fn build_signed_message(token: Id, key: &[u8], tail: &[u8], has_epoch_number: bool) -> Vec<u8> {
    let begin = SIGNATURE_PREFIXES[usize::from(has_epoch_number)];
    [begin, &token.0, &length_prefix(key.len()), key, tail].concat()
}

/// Returns whether the value under this etcd key is encrypted independently of the epoch (cluster key generation). That
/// is true for member records and epoch records, which every member must always be able to read.
fn is_epoch_independent(key: &[u8]) -> bool {
    let directory = key.rsplit(|byte| *byte == b'/').nth(1);
    directory == Some(b"m") || directory == Some(b"e")
}

/// Encrypts and signs a value that will be stored under this etcd key.
pub(crate) fn encrypt_and_sign(
    store: &Store,
    signer: &MemberSigner,
    key: &[u8],
    plain: &[u8],
) -> Result<Vec<u8>> {
    let epoch = (!is_epoch_independent(key)).then(|| store.ring().current_epoch());
    let sealed = store.encrypt_for_members(ENCRYPTION_LABEL, epoch, key, plain)?;
    let (tail, has_epoch_number) = match epoch {
        Some(number @ 2..) => ([&number.to_le_bytes()[..], &sealed].concat(), true),
        _ => (sealed, false),
    };
    let mut signature = [0; SIGNATURE_LENGTH];
    signer.key.sign(&build_signed_message(store.token_id(), key, &tail, has_epoch_number), &mut signature)?;
    Ok([&signer.id.0[..], &signature, &tail].concat())
}

/// Parses the number of the epoch (cluster key generation) from `tail`, the part of an etcd value after its signature.
/// Returns `None` if `tail` is too short or the number is below 2, because values of epoch 1 carry no number.
fn epoch_number(tail: &[u8]) -> Option<u32> {
    tail.first_chunk().map(|number| u32::from_le_bytes(*number)).filter(|number| *number > 1)
}

/// Returns whether an etcd value claims to be encrypted under the current epoch (cluster key generation). Does not
/// verify or decrypt the value.
pub(crate) fn is_current_epoch(store: &Store, key: &[u8], value: &[u8]) -> bool {
    let present = store.ring().current_epoch();
    let epoch_number = split_value(value).and_then(|(.., tail)| epoch_number(tail));
    is_epoch_independent(key) || present == 1 || epoch_number == Some(present)
}

/// Decrypts `tail`, the part of an etcd value after its signature. Returns the plaintext, and whether `tail` starts
/// with an epoch (cluster key generation) number. Returns `None` if decryption fails.
fn decrypt_value(store: &Store, key: &[u8], tail: &[u8]) -> Option<(Secret, bool)> {
    if is_epoch_independent(key) {
        return Some((store.decrypt_from_member(ENCRYPTION_LABEL, None, key, tail)?, false));
    }
    let epoch_number = epoch_number(tail)
        .and_then(|number| store.decrypt_from_member(ENCRYPTION_LABEL, Some(number), key, &tail[4..]));
    let first =
        || store.decrypt_from_member(ENCRYPTION_LABEL, Some(1), key, tail).map(|plain| (plain, false));
    epoch_number.map(|plain| (plain, true)).or_else(first)
}

/// Encodes a record's plaintext: the format version (1 byte), then the record.
pub(crate) fn encode_plaintext(row: &RecordRow) -> Vec<u8> {
    [&[FORMAT_VERSION][..], &row.encode()].concat()
}

/// Splits an etcd value into the signer's id, the signature, and the signed data that follows. Returns `None` if the
/// value is too short.
fn split_value(value: &[u8]) -> Option<(Id, &[u8; SIGNATURE_LENGTH], &[u8])> {
    let (signer, rest) = value.split_first_chunk()?;
    let (signature, sealed) = rest.split_first_chunk()?;
    Some((Id(*signer), signature, sealed))
}

fn verify_batch_parallel(signed: &[Signed<'_>]) -> bool {
    if signed.len() < MIN_SIGNATURES_FOR_PARALLEL_VERIFY {
        return verify_all(signed);
    }
    let (some, others) = signed.split_at(signed.len() / 2);
    std::thread::scope(|scope| match Builder::new().spawn_scoped(scope, || verify_all(others)) {
        Ok(thread) => verify_all(some) & thread.join().unwrap_or(false),
        Err(_) => verify_all(signed),
    })
}

/// Verifies the signatures of many etcd values as one batch, and returns one result per value. `Some` means that the
/// signature is valid; its flag says whether the value includes an epoch (cluster key generation) number. `None` means
/// that the value must be verified individually.
pub(crate) fn batch_verify(
    store: &Store,
    signers: &BTreeMap<Id, [u8; 32]>,
    changes: &[&EtcdChange],
) -> Vec<Option<bool>> {
    let (token, present, mut statements) = (store.token_id(), store.ring().current_epoch(), Vec::new());
    for (number, EtcdChange { key, value, .. }) in changes.iter().enumerate() {
        let Some((signer, signature, tail)) = value.as_ref().and_then(|value| split_value(value)) else {
            continue;
        };
        if let Some(public) = signers.get(&signer) {
            let has_epoch_number =
                !is_epoch_independent(key) && epoch_number(tail).is_some_and(|epoch| epoch <= present);
            let message = build_signed_message(token, key, tail, has_epoch_number);
            statements.push((number, has_epoch_number, *public, message, *signature));
        }
    }
    let mut good = vec![None; changes.len()];
    let signed: Vec<_> = statements
        .iter()
        .map(|(.., public, message, signature)| (*public, &message[..], *signature))
        .collect();
    if signed.len() >= MIN_SIGNATURES_FOR_BATCH_VERIFY && verify_batch_parallel(&signed) {
        statements.iter().for_each(|(number, has_epoch_number, ..)| good[*number] = Some(*has_epoch_number));
    }
    good
}

/// Verifies and decrypts a value that a member wrote.
pub(crate) fn verify_and_decrypt(
    store: &Store,
    signers: &BTreeMap<Id, [u8; 32]>,
    key: &[u8],
    value: &[u8],
) -> std::result::Result<Secret, ValueRejection> {
    verify_and_decrypt_with_batch_result(store, signers, key, None, value)
}

/// Verifies and decrypts an etcd value. Skips the signature check if `signed`, this value's result from `batch_verify`,
/// shows that it has already passed.
fn verify_and_decrypt_with_batch_result(
    store: &Store,
    signers: &BTreeMap<Id, [u8; 32]>,
    key: &[u8],
    signed: Option<bool>,
    value: &[u8],
) -> std::result::Result<Secret, ValueRejection> {
    let (signer, signature, tail) = split_value(value)
        .ok_or(ValueRejection::Invalid("the value is too short to be a Strongroom value"))?;
    let is_signed = |public: &[u8; 32], has_epoch_number| {
        let statement = build_signed_message(store.token_id(), key, tail, has_epoch_number);
        signed == Some(has_epoch_number)
            || PublicKey::new(public).and_then(|public| public.verify(&statement, signature)).is_ok()
    };
    let public = signers.get(&signer);
    if public.is_none() && store.has_tombstone(signer).inspect_err(Error::log).unwrap_or(false) {
        return Err(ValueRejection::RemovedSigner(signer));
    }
    // Another thread may add an epoch after the decryption has failed.
    let ring = store.ring();
    // Decrypt before checking that the signer is known. A value from another cluster then gets the decryption error,
    // which is more helpful than "unknown signer".
    let Some((plain, has_epoch_number)) = decrypt_value(store, key, tail) else {
        let epoch = epoch_number(tail).filter(|_| public.is_some_and(|public| is_signed(public, true)));
        return Err(match epoch {
            Some(epoch) if epoch > ring.current_epoch() => ValueRejection::UnknownEpoch(epoch),
            Some(epoch) if ring.epochs.contains_key(&epoch) => {
                ValueRejection::ConflictingEpoch { epoch, signer }
            }
            _ => ValueRejection::Invalid(
                "the value cannot be decrypted: it was altered, belongs to a closed epoch, or comes from another \
                 cluster or etcd key",
            ),
        });
    };
    let public = public.ok_or(ValueRejection::UnknownSigner(signer))?;
    if !is_signed(public, has_epoch_number) {
        return Err(ValueRejection::Invalid("the signature is invalid"));
    }
    Ok(plain)
}

/// Verifies and decrypts a record that a member wrote.
pub(crate) fn unpack_record(
    store: &Store,
    signers: &BTreeMap<Id, [u8; 32]>,
    etcd_keys: &EtcdKeys,
    key: &[u8],
    value: &[u8],
) -> std::result::Result<RecordRow, ValueRejection> {
    unpack_record_with_batch_result(store, signers, etcd_keys, key, None, value)
}

/// Verifies, decrypts and decodes a record from etcd. Skips the signature check if `signed`, this value's result from
/// `batch_verify`, shows that it has already passed.
pub(crate) fn unpack_record_with_batch_result(
    store: &Store,
    signers: &BTreeMap<Id, [u8; 32]>,
    etcd_keys: &EtcdKeys,
    key: &[u8],
    signed: Option<bool>,
    value: &[u8],
) -> std::result::Result<RecordRow, ValueRejection> {
    let plain = verify_and_decrypt_with_batch_result(store, signers, key, signed, value)?;
    let whole = plain.split_first().filter(|(form, _)| **form == FORMAT_VERSION);
    let whole = whole.and_then(|(_, row)| RecordRow::decode(row)).ok_or(ValueRejection::NewerFormat)?;
    let (kind, id) = (whole.record.header.kind, whole.record.header.id);
    if etcd_keys.parse_record_id(key) != Some(id)
        || (kind != RecordKind::Gone && etcd_keys.key_for(kind, id) != key)
    {
        return Err(ValueRejection::Invalid("the record is stored under the wrong etcd key"));
    }
    if !store.has_epoch_key_for(&whole.record.header) {
        let number = whole.record.header.epoch;
        if number > store.ring().current_epoch() {
            return Err(ValueRejection::UnknownEpoch(number));
        }
        return Err(ValueRejection::Invalid("the record belongs to a closed epoch"));
    }
    if (kind == RecordKind::Token) != (id == store.token_id()) {
        return Err(ValueRejection::Invalid("the record describes a different token"));
    }
    if !is_replicable(store, &whole.record) {
        return Err(ValueRejection::Invalid("the record is malformed"));
    }
    Ok(whole)
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_base::released_words::ReleasedPhrase;
    use strongroom_model::config::SlotConfig;
    use strongroom_store::{BodyKey, RecordHeader};

    fn generate_signer(id: u8) -> (MemberSigner, [u8; 32]) {
        let key = PrivateKey::new(&PrivateKey::generate().unwrap()).unwrap();
        let public = key.public();
        (MemberSigner { id: Id([id; 16]), key }, public)
    }

    #[test]
    fn only_member_signed_values_under_their_own_key_are_accepted() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::create(&SlotConfig::for_test(directory.path()), |_| Ok(())).unwrap();
        let id = Id([5; 16]);
        let header = RecordHeader {
            kind: RecordKind::Object,
            id,
            version: 1,
            epoch: 1,
            author: id,
            owner: Id::NONE,
            flags: 0,
        };
        store.write(|change| change.put(header, BodyKey::Seal, b"body", &[(1, vec![2])])).unwrap();
        let whole = store.write(|change| change.full_record(id)).unwrap().unwrap();
        let etcd_keys = EtcdKeys::new("here/", store.token_id());
        let key = etcd_keys.key_for(RecordKind::Object, id);
        assert_eq!(etcd_keys.parse_record_id(&key), Some(id));
        let ((member, public), (unknown_signer, _)) = (generate_signer(1), generate_signer(2));
        let signers = BTreeMap::from([(member.id, public)]);
        let take = |key: &[u8], value: &[u8]| unpack_record(&store, &signers, &etcd_keys, key, value);
        let value = encrypt_and_sign(&store, &member, &key, &encode_plaintext(&whole)).unwrap();
        assert_eq!(take(&key, &value), Ok(whole.clone()));
        for at in [0, 15, 16, 79, 80, 96, value.len() - 1] {
            let mut altered = value.clone();
            altered[at] ^= 1;
            assert!(take(&key, &altered).is_err(), "byte {at}");
        }
        for length in [0, 15, 79, 80, 111, value.len() - 1] {
            assert!(
                matches!(take(&key, &value[..length]), Err(ValueRejection::Invalid(_))),
                "{length} bytes"
            );
        }
        // The value must be rejected if it is under another etcd key, poses as another record kind, has an unknown
        // signer, has a newer format, or belongs to another token.
        let elsewhere = etcd_keys.key_for(RecordKind::Object, Id([6; 16]));
        assert!(matches!(take(&elsewhere, &value), Err(ValueRejection::Invalid(_))));
        let moved = encrypt_and_sign(&store, &member, &elsewhere, &encode_plaintext(&whole)).unwrap();
        assert!(matches!(take(&elsewhere, &moved), Err(ValueRejection::Invalid(_))));
        let as_member = etcd_keys.key_for(RecordKind::Member, id);
        let disguised = encrypt_and_sign(&store, &member, &as_member, &encode_plaintext(&whole)).unwrap();
        assert!(matches!(take(&as_member, &disguised), Err(ValueRejection::Invalid(_))));
        let strange = encrypt_and_sign(&store, &unknown_signer, &key, &encode_plaintext(&whole)).unwrap();
        assert_eq!(take(&key, &strange), Err(ValueRejection::UnknownSigner(unknown_signer.id)));
        let (signer, message) =
            (unknown_signer.id.to_string(), take(&key, &strange).unwrap_err().to_string());
        assert!(ReleasedPhrase::UnknownSigner(&signer).is_stated_by(&message));
        let later = encrypt_and_sign(&store, &member, &key, &[&[9], &whole.encode()[..]].concat()).unwrap();
        assert_eq!(take(&key, &later), Err(ValueRejection::NewerFormat));
        let directory = tempfile::tempdir().unwrap();
        let other = Store::create(&SlotConfig::for_test(directory.path()), |_| Ok(())).unwrap();
        let foreign = encrypt_and_sign(&other, &member, &key, &encode_plaintext(&whole)).unwrap();
        assert!(matches!(take(&key, &foreign), Err(ValueRejection::Invalid(_))));
    }

    /// A removed host keeps its signing key and the old cluster keys, but the remaining members have rotated to a new
    /// one.
    /// Threat model, "etcd and cluster members": has a removed host with all its keys
    /// Threat model, "etcd and cluster members": has a removed host, and a member has been offline since before the removal
    #[test]
    fn removed_host_can_neither_write_nor_decrypt_new_values() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::create(&SlotConfig::for_test(directory.path()), |_| Ok(())).unwrap();
        let ((member, public), (out, his)) = (generate_signer(1), generate_signer(2));
        let as_member = RecordHeader {
            kind: RecordKind::Member,
            id: out.id,
            version: 1,
            epoch: 1,
            author: member.id,
            owner: Id::NONE,
            flags: 0,
        };
        let directory = tempfile::tempdir().unwrap();
        let (token, ring) = (store.token_id(), store.ring().clone());
        let kept =
            Store::create_replica(&SlotConfig::for_test(directory.path()), token, ring, |_| Ok(())).unwrap();
        store
            .write(|change| {
                change.join_cluster(member.id)?;
                change.put(as_member, BodyKey::Seal, b"", &[])?;
                change.put(
                    RecordHeader { kind: RecordKind::Object, ..as_member },
                    BodyKey::Seal,
                    b"body",
                    &[],
                )
            })
            .unwrap();
        let whole = store.write(|change| change.full_record(out.id)).unwrap().unwrap();
        let etcd_keys = EtcdKeys::new("here/", token);
        let (key, standing) =
            (etcd_keys.key_for(RecordKind::Object, out.id), etcd_keys.key_for(RecordKind::Member, out.id));
        let (mut signers, plain) =
            (BTreeMap::from([(member.id, public), (out.id, his)]), encode_plaintext(&whole));
        let earlier = [&member, &out].map(|signer| encrypt_and_sign(&store, signer, &key, &plain).unwrap());
        assert!(earlier.iter().all(|value| verify_and_decrypt(&store, &signers, &key, value).is_ok()));
        // Remove the host, and rotate the cluster key by starting epoch 2.
        let secret = Secret::random(32).unwrap();
        store
            .write(|change| {
                change.remove(RecordKind::Member, out.id)?;
                change.add_epochs([(2, secret)])
            })
            .unwrap();
        signers.remove(&out.id);
        let take = |value: &[u8]| verify_and_decrypt(&store, &signers, &key, value);
        assert!(take(&earlier[0]).is_ok(), "a member's, while records are sealed anew");
        assert_eq!(take(&earlier[1]), Err(ValueRejection::RemovedSigner(out.id)));
        let signed_by_removed_host = encrypt_and_sign(&kept, &out, &key, &plain).unwrap();
        assert_eq!(take(&signed_by_removed_host), Err(ValueRejection::RemovedSigner(out.id)));
        let mut in_anothers_name = signed_by_removed_host.clone();
        in_anothers_name[..16].copy_from_slice(&member.id.0);
        assert_eq!(take(&in_anothers_name), Err(ValueRejection::Invalid("the signature is invalid")));
        // Re-encrypt all records, and then discard the old cluster key (epoch 1).
        let mut mark = strongroom_store::ReencryptCursor::default();
        while let Some(next) = store.write(|change| change.reencrypt_batch(mark, 9)).unwrap() {
            mark = next;
        }
        assert_eq!(store.write(|change| change.drop_old_epochs()), Ok(vec![1]));
        store.refresh().unwrap();
        for value in [&earlier[0], &in_anothers_name] {
            assert!(matches!(take(value), Err(ValueRejection::Invalid(_))));
            assert!(!is_current_epoch(&store, &key, value));
        }
        assert_eq!(take(&signed_by_removed_host), Err(ValueRejection::RemovedSigner(out.id)));
        // The removed host cannot decrypt new values, and reports the epoch that it lacks. It can still read member
        // records.
        let present = encrypt_and_sign(&store, &member, &key, &plain).unwrap();
        assert!(take(&present).is_ok() && is_current_epoch(&store, &key, &present));
        let removed_host_signers = BTreeMap::from([(member.id, public)]);
        assert_eq!(
            verify_and_decrypt(&kept, &removed_host_signers, &key, &present),
            Err(ValueRejection::UnknownEpoch(2))
        );
        let member_value = encrypt_and_sign(&store, &member, &standing, b"").unwrap();
        assert!(verify_and_decrypt(&kept, &removed_host_signers, &standing, &member_value).is_ok());
        // A validly signed value is still rejected if the record inside uses a discarded cluster key, because no host
        // could decrypt that record.
        let taken = |plain: &[u8]| {
            let value = encrypt_and_sign(&store, &member, &key, plain).unwrap();
            unpack_record(&store, &signers, &etcd_keys, &key, &value)
        };
        let object = store.load(RecordKind::Object, out.id).unwrap().unwrap();
        let mut row = RecordRow { record: object, keys: Vec::new(), terms: Vec::new() };
        assert_eq!(taken(&super::encode_plaintext(&row)), Ok(row.clone()));
        row.record.header.epoch = 1;
        assert_eq!(
            taken(&super::encode_plaintext(&row)),
            Err(ValueRejection::Invalid("the record belongs to a closed epoch"))
        );
        // If the record inside uses a newer cluster key than this host has, the rejection names that key's epoch.
        row.record.header.epoch = 3;
        assert_eq!(taken(&super::encode_plaintext(&row)), Err(ValueRejection::UnknownEpoch(3)));
        // A value that claims a later epoch is reported as `UnknownEpoch` only if a member signed that epoch number. A
        // forged number makes the value invalid.
        let mut claimed = present.clone();
        claimed[16 + SIGNATURE_LENGTH] = 9;
        assert!(matches!(
            verify_and_decrypt(&kept, &removed_host_signers, &key, &claimed),
            Err(ValueRejection::Invalid(_))
        ));
    }

    #[test]
    fn batch_verification_reports_each_value() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::create(&SlotConfig::for_test(directory.path()), |_| Ok(())).unwrap();
        let ((one, first), (other, second), (unknown_signer, _)) =
            (generate_signer(1), generate_signer(2), generate_signer(3));
        let signers = BTreeMap::from([(one.id, first), (other.id, second)]);
        let seen = |signer: &MemberSigner, number: u8| {
            let (key, sealed, mut signature) = (vec![number], [number; 40], [0; SIGNATURE_LENGTH]);
            let message = build_signed_message(store.token_id(), &key, &sealed, false);
            signer.key.sign(&message, &mut signature).unwrap();
            let value = [&signer.id.0[..], &signature, &sealed].concat();
            EtcdChange { key, value: Some(value), revision: 1 }
        };
        let mut page =
            vec![seen(&one, 1), seen(&other, 2), seen(&unknown_signer, 3), seen(&one, 4), seen(&other, 5)];
        page.push(EtcdChange { key: vec![6], value: None, revision: 1 });
        page.push(EtcdChange { key: vec![7], value: Some(vec![1; 70]), revision: 1 });
        let verify_page =
            |page: &[EtcdChange]| batch_verify(&store, &signers, &page.iter().collect::<Vec<_>>());
        let (yes, no) = (Some(false), None);
        assert_eq!(verify_page(&page), [yes, yes, no, yes, yes, no, no]);
        let few = page.split_off(3);
        assert_eq!(verify_page(&page), [None; 3], "too few to be worth it");
        page.extend(few);
        // One invalid signature fails the batch, so each value must be verified individually.
        if let Some(value) = &mut page[4].value {
            value[90] ^= 1;
        }
        assert_eq!(verify_page(&page), [None; 7]);
    }

    #[test]
    fn malformed_etcd_keys_have_no_record_id() {
        let etcd_keys = EtcdKeys::new("here/", Id([1; 16]));
        let name = String::from_utf8(etcd_keys.key_for(RecordKind::User, Id([0xab; 16]))).unwrap();
        assert_eq!(etcd_keys.parse_record_id(name.as_bytes()), Some(Id([0xab; 16])));
        let base = name.rsplit_once('/').unwrap().0;
        for wrong in [format!("{base}/no-name"), name.to_uppercase(), name.replace("ab-", "ab"), name + "00"]
        {
            assert_eq!(etcd_keys.parse_record_id(wrong.as_bytes()), None, "{wrong}");
        }
    }
}
