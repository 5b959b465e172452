//! A dealing: the shares of one closed key's Q, each encrypted for one approver.
//!
//! All three structures here use the encoding of objects, with field numbers in place of attribute types. A dealing or a
//! share may come from the network.
#![deny(clippy::cast_possible_truncation)]

use super::{CKA_STRONGROOM_DEALING, KeyApprovers, MAX_APPROVERS};
use crate::Id;
use crate::approval::{ApproverKey, ApproverSecret, Fingerprint};
use crate::object::{Object, Value, version};
use cryptoki_sys::{CKA_LABEL, CKA_PUBLIC_KEY_INFO};
use strongroom_base::error::{Error, Result};
use strongroom_base::format::hex;
use strongroom_crypto::{Hash, Secret, hpke, shamir};

const SHARE_HPKE_INFO: &[u8] = b"strongroom closed key share";
/// A label is cut to this many characters in a summary, which keeps shares small.
const MAX_LABEL_CHARS: usize = 128;

const ID_FIELD: u64 = 1;
const LABEL_FIELD: u64 = 2;
const VERSION_FIELD: u64 = 3;
const PUBLIC_KEY_HASH_FIELD: u64 = 4;
const NEEDS_FIELD: u64 = 5;
const FINGERPRINTS_FIELD: u64 = 6;
const SUMMARY_FIELD: u64 = 7;
const POINT_FIELD: u64 = 8;
const KEYS_FIELD: u64 = 9;
const SHARES_FIELD: u64 = 10;
const SHARE_HASHES_FIELD: u64 = 11;
const GENERATION_FIELD: u64 = 12;
/// Release 0.4.0 lets the officers' quorum with this id destroy the key. It is written empty, and is not read.
const OFFICERS_FIELD: u64 = 13;

/// Which key a share belongs to. Each share has a copy that no host can alter, so an approver can rely on that one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DealingSummary {
    pub id: Id,
    /// The key's label when it was dealt. It may contain control characters.
    pub label: String,
    pub version: u64,
    /// The SHA-256 of the SubjectPublicKeyInfo, or `None` for a secret key.
    pub public_key_hash: Option<[u8; 32]>,
    pub needs: usize,
    pub approvers: Vec<Fingerprint>,
}

/// One approver's share, decrypted.
#[derive(Clone, Debug)]
pub struct Share {
    pub summary: DealingSummary,
    /// The x coordinate, and one y coordinate for each byte of Q.
    pub(super) point: Secret,
}

/// The encrypted shares of a key. It has no secret, and not even the key's ciphertext.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dealing {
    pub summary: DealingSummary,
    pub approvers: KeyApprovers,
    /// How often this version of the key has had its approvers changed.
    pub generation: u32,
    /// For each approver, the encrypted share and the SHA-256 of its plaintext.
    shares: Vec<(Vec<u8>, Vec<u8>)>,
}

impl DealingSummary {
    /// Identifies the dealing in a request's authority.
    pub fn digest(&self) -> Vec<u8> {
        Hash::Sha256.digest(&self.encode())
    }

    /// Names the key by something that cannot change: the hash of its public key, or for a secret key the dealing's id.
    pub fn key_identity(&self) -> String {
        self.public_key_hash.map_or_else(|| hex(&self.id.0), |hash| hex(&hash))
    }

    fn encode(&self) -> Vec<u8> {
        let fields = vec![
            (ID_FIELD, Value::Bytes(self.id.0.to_vec())),
            (LABEL_FIELD, Value::Bytes(self.label.as_bytes().to_vec())),
            (VERSION_FIELD, Value::Ulong(self.version)),
            (PUBLIC_KEY_HASH_FIELD, Value::Bytes(self.public_key_hash.map(Vec::from).unwrap_or_default())),
            (NEEDS_FIELD, Value::Ulong(self.needs as u64)),
            (FINGERPRINTS_FIELD, Value::Bytes(self.approvers.iter().flat_map(|one| one.0).collect())),
        ];
        Object::new(fields).encode().to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<DealingSummary> {
        let fields = Object::decode(bytes).ok()?;
        let (approvers, _) = fields.bytes(FINGERPRINTS_FIELD).as_chunks();
        let summary = DealingSummary {
            id: Id(fields.bytes(ID_FIELD).try_into().ok()?),
            label: cut_label(fields.bytes(LABEL_FIELD)),
            version: fields.number(VERSION_FIELD)?,
            public_key_hash: fields.bytes(PUBLIC_KEY_HASH_FIELD).try_into().ok(),
            needs: fields.number(NEEDS_FIELD)?.try_into().ok()?,
            approvers: approvers.iter().take(MAX_APPROVERS).copied().map(Fingerprint).collect(),
        };
        (summary.encode() == bytes).then_some(summary)
    }
}

impl Share {
    pub fn encode(&self) -> Secret {
        let summary = (SUMMARY_FIELD, Value::Bytes(self.summary.encode()));
        Object::new(vec![summary, (POINT_FIELD, Value::Secret(self.point.clone()))]).encode()
    }

    /// Fails with `EncryptedDataInvalid`. [`Dealing::check_share`] tells whether the result is a true share.
    pub fn decode(bytes: &[u8]) -> Result<Share> {
        let share = Object::decode(bytes).ok().and_then(|fields| {
            let summary = DealingSummary::decode(fields.bytes(SUMMARY_FIELD))?;
            Some(Share { summary, point: fields.bytes(POINT_FIELD).into() })
        });
        share.ok_or_else(|| Error::EncryptedDataInvalid.because("a share of a closed key is malformed"))
    }
}

impl Dealing {
    /// Splits `q` among the approvers of `key`.
    pub(super) fn new(q: &Secret, key: &Object, approvers: KeyApprovers, generation: u32) -> Result<Dealing> {
        let summary = DealingSummary {
            id: Id::random()?,
            label: cut_label(key.bytes(CKA_LABEL)),
            version: version::number(key),
            public_key_hash: public_key_hash(key),
            needs: approvers.needs,
            approvers: approvers.keys.iter().map(ApproverKey::fingerprint).collect(),
        };
        let mut shares = Vec::new();
        for (point, key) in
            shamir::split(q, approvers.needs, approvers.keys.len())?.into_iter().zip(&approvers.keys)
        {
            let plain = Share { summary: summary.clone(), point }.encode();
            let recipient = key.encryption_key().ok_or(Error::GeneralError)?;
            shares.push((hpke::seal(recipient, SHARE_HPKE_INFO, &[], &plain)?, Hash::Sha256.digest(&plain)));
        }
        Ok(Dealing { summary, approvers, generation, shares })
    }

    /// Returns the dealing of a closed key, in its stored or its open form.
    pub fn of(key: &Object) -> Result<Dealing> {
        Dealing::decode(key.bytes(CKA_STRONGROOM_DEALING))
    }

    pub fn encode(&self) -> Vec<u8> {
        let fields = vec![
            (SUMMARY_FIELD, Value::Bytes(self.summary.encode())),
            (KEYS_FIELD, encode_list(self.approvers.keys.iter().map(ApproverKey::to_bytes))),
            (SHARES_FIELD, encode_list(self.shares.iter().map(|(sealed, _)| sealed.clone()))),
            (SHARE_HASHES_FIELD, encode_list(self.shares.iter().map(|(_, hash)| hash.clone()))),
            (GENERATION_FIELD, Value::Ulong(self.generation.into())),
            (OFFICERS_FIELD, Value::Bytes(Vec::new())),
        ];
        Object::new(fields).encode().to_vec()
    }

    /// Fails with `DataInvalid` unless the dealing is well-formed and agrees with its own summary.
    pub fn decode(bytes: &[u8]) -> Result<Dealing> {
        let dealing = Object::decode(bytes).ok().and_then(|fields| Dealing::from_fields(&fields));
        dealing.ok_or_else(|| Error::DataInvalid.because("the list of a closed key's shares is malformed"))
    }

    fn from_fields(fields: &Object) -> Option<Dealing> {
        let summary = DealingSummary::decode(fields.bytes(SUMMARY_FIELD))?;
        let list =
            |field| decode_list(fields.get(field)?).filter(|list| list.len() == summary.approvers.len());
        let keys = list(KEYS_FIELD)?.into_iter().zip(&summary.approvers).map(|(key, fingerprint)| {
            ApproverKey::from_bytes(&key).ok().filter(|key| key.fingerprint() == *fingerprint)
        });
        Some(Dealing {
            approvers: KeyApprovers::new(summary.needs, keys.collect::<Option<_>>()?).ok()?,
            generation: fields.number(GENERATION_FIELD)?.try_into().ok()?,
            shares: list(SHARES_FIELD)?.into_iter().zip(list(SHARE_HASHES_FIELD)?).collect(),
            summary,
        })
    }

    /// Decrypts an approver's share. Fails with `ActionProhibited` if they have none, and with `EncryptedDataInvalid` if the
    /// share belongs to another key than this dealing claims.
    pub fn decrypt_share(&self, approver: &ApproverSecret) -> Result<Share> {
        let (sealed, _) = self.share_of(approver.public())?;
        let plain = approver
            .decrypt(SHARE_HPKE_INFO, &[], sealed)
            .map_err(|error| error.because("the approver's share cannot be decrypted"))?;
        let share = Share::decode(&plain)?;
        self.check_share(approver.public(), &share).map(|()| share)
    }

    /// Fails like [`Dealing::decrypt_share`] unless `share` is the one that this approver was dealt.
    pub fn check_share(&self, approver: &ApproverKey, share: &Share) -> Result<()> {
        let (_, hash) = self.share_of(approver)?;
        if share.summary == self.summary && Hash::Sha256.digest(&share.encode()) == *hash {
            return Ok(());
        }
        Err(Error::EncryptedDataInvalid.because("the share is not this approver's share of this key"))
    }

    fn share_of(&self, approver: &ApproverKey) -> Result<&(Vec<u8>, Vec<u8>)> {
        let share = self.approvers.keys.iter().zip(&self.shares).find(|(key, _)| *key == approver);
        share.map(|(_, share)| share).ok_or_else(|| {
            Error::ActionProhibited
                .because(format_args!("{} is not one of this key's approvers", approver.fingerprint()))
        })
    }
}

/// Returns the SHA-256 of a key's SubjectPublicKeyInfo, or `None` for a secret key.
pub fn public_key_hash(key: &Object) -> Option<[u8; 32]> {
    let info = Some(key.bytes(CKA_PUBLIC_KEY_INFO)).filter(|info| !info.is_empty())?;
    Hash::Sha256.digest(info).try_into().ok()
}

fn cut_label(label: &[u8]) -> String {
    String::from_utf8_lossy(label).chars().take(MAX_LABEL_CHARS).collect()
}

fn encode_list(items: impl Iterator<Item = Vec<u8>>) -> Value {
    Value::Template((0..).zip(items.map(Value::Bytes)).collect())
}

fn decode_list(list: &Value) -> Option<Vec<Vec<u8>>> {
    let Value::Template(items) = list else { return None };
    items.iter().map(|(_, item)| item.bytes().map(<[u8]>::to_vec)).collect()
}
