//! Encryption of record bodies and audit lines, with keys derived from the token's key ring (`ring`).
//!
//! A body is a 16-byte salt followed by the AES-256-GCM ciphertext and tag. The key is HMAC(base key, salt) and the
//! nonce is zero: every salt gives a fresh key, so no key and nonce pair repeats. The associated data is the token id
//! and all header fields; for an audit line, it is the token id, "audit" and the sequence number (u64 LE). A private
//! object restored by an officer is encrypted twice: see `restored.rs`.

use super::change::People;
use super::ring::{Known, Ring};
use super::{BodyKey, Header, Id, Record, Term, restored};
use strongroom_base::error::{Error, Result};
use strongroom_crypto::aes::GcmKey;
use strongroom_crypto::hash::{Hmac, KeyedHmac};
use strongroom_crypto::{Hash, Secret, derive};

const SALT: usize = 16;
const TAG: usize = 16;
const NONCE: [u8; 12] = [0; 12];

/// The HKDF info string for deriving the record body key from an epoch's secret.
pub(super) const BODIES: &[u8] = b"strongroom record bodies";

/// The file key, the token's secrets, and the keys derived from them.
pub struct Keys {
    pub token: Id,
    /// The file key, which each seal wraps.
    pub file: Secret,
    log: Secret,
    index: KeyedHmac,
    pub digest: KeyedHmac,
    pub state: KeyedHmac,
    pub(super) people: People,
    /// The body key for records that belong to no epoch.
    pub(super) standing: Secret,
    /// The HMAC key that authenticates key slots.
    pub wrappings: Secret,
    pub(super) first: Known,
}

impl Keys {
    pub fn new(token: Id, file: Secret, ring: Ring) -> Keys {
        let sub = |purpose: &[u8]| derive::hkdf_sha256(&token.0, &ring.root, purpose, 32);
        Keys {
            log: sub(b"strongroom audit log"),
            index: KeyedHmac::new(&sub(b"strongroom blind index")),
            digest: KeyedHmac::new(&sub(b"strongroom state digest")),
            state: KeyedHmac::new(&sub(b"strongroom state header")),
            people: People::default(),
            standing: sub(BODIES),
            wrappings: derive::hkdf_sha256(&token.0, &file, b"strongroom wrappings", 32),
            first: Known::new(token, Vec::new(), ring),
            token,
            file,
        }
    }

    /// Generates the keys for a new token.
    pub fn random() -> Result<Keys> {
        Keys::of_new_file(Id::random()?, Ring::random()?)
    }

    /// Generates a new file key for a replica or restore of an existing token.
    pub fn of_new_file(token: Id, ring: Ring) -> Result<Keys> {
        Ok(Keys::new(token, Secret::random(32)?, ring))
    }

    fn purpose(&self, purpose: &str, epoch: Option<u32>) -> Option<Secret> {
        let ring = self.ring();
        let secret = match epoch {
            None => &ring.root,
            Some(number) => ring.epochs.get(&number)?,
        };
        Some(derive::hkdf_sha256(&self.token.0, secret, purpose.as_bytes(), 32))
    }

    /// Derives a secret for use outside `store`. It is the same in all epochs.
    pub fn derived(&self, purpose: &[u8]) -> Secret {
        let purpose = [b"strongroom above: ", purpose].concat();
        derive::hkdf_sha256(&self.token.0, &self.ring().root, &purpose, 32)
    }

    /// Computes the blind index entry for a term in an owner's scope.
    pub fn term(&self, owner: Id, (kind, value): &Term) -> [u8; 16] {
        let hash = self.index.sha256(&[&owner.0, &kind.to_le_bytes(), value]);
        let mut term = [0; 16];
        term.copy_from_slice(&hash[..16]);
        term
    }
}

/// Serialises the header fields in a fixed order and width.
pub fn header_bytes(header: &Header) -> [u8; 65] {
    let mut out = [0; 65];
    out[0] = header.kind as u8;
    out[1..17].copy_from_slice(&header.id.0);
    out[17..25].copy_from_slice(&header.version.to_le_bytes());
    out[25..29].copy_from_slice(&header.epoch.to_le_bytes());
    out[29..45].copy_from_slice(&header.author.0);
    out[45..61].copy_from_slice(&header.owner.0);
    out[61..65].copy_from_slice(&header.flags.to_le_bytes());
    out
}

fn base<'a>(keys: &'a Keys, header: &Header, key: BodyKey<'a>) -> Result<&'a Secret> {
    match key {
        BodyKey::Seal => keys.bodies(header).ok_or_else(|| {
            Error::DeviceError.because(format_args!(
                "record {} belongs to epoch {}, whose key this file does not have",
                header.id, header.epoch
            ))
        }),
        BodyKey::Data(key) => Ok(key),
    }
}

fn salted(base: &Secret, salt: &[u8]) -> Result<GcmKey> {
    GcmKey::new(&Secret::from(&Hmac::sha256(base, &[b"record", salt])[..]))
}

fn associated(keys: &Keys, header: &Header) -> Vec<u8> {
    [&keys.token.0[..], &header_bytes(header)].concat()
}

/// Encrypts the body of a record.
pub fn seal(keys: &Keys, header: &Header, key: BodyKey<'_>, plain: &[u8]) -> Result<Vec<u8>> {
    seal_bytes(base(keys, header, key)?, &associated(keys, header), plain)
}

/// Re-encrypts a body for a new epoch. The salt is derived from the header and content, so that all hosts produce the
/// same ciphertext for the same record, while different inputs get different salts.
pub fn seal_again(keys: &Keys, header: &Header, plain: &[u8]) -> Result<Vec<u8>> {
    let (base, associated) = (base(keys, header, BodyKey::Seal)?, associated(keys, header));
    let mut salt = [0; SALT];
    let content = Hash::Sha256.digest(plain);
    salt.copy_from_slice(&Hmac::sha256(base, &[b"sealed again", &associated, &content])[..SALT]);
    seal_salted(base, salt, &associated, plain)
}

pub(super) fn seal_bytes(base: &Secret, associated: &[u8], plain: &[u8]) -> Result<Vec<u8>> {
    let mut salt = [0; SALT];
    strongroom_crypto::random::fill(&mut salt)?;
    seal_salted(base, salt, associated, plain)
}

fn seal_salted(base: &Secret, salt: [u8; SALT], associated: &[u8], plain: &[u8]) -> Result<Vec<u8>> {
    let mut body = vec![0; SALT + plain.len() + TAG];
    body[..SALT].copy_from_slice(&salt);
    salted(base, &salt)?.seal(&NONCE, associated, TAG, plain, &mut body[SALT..])?;
    Ok(body)
}

/// Decrypts the body of a record. Returns `DeviceError` on failure.
pub fn open(keys: &Keys, record: &Record, key: BodyKey<'_>) -> Result<Secret> {
    match restored::inner(keys, record)? {
        Some(inner) => open_once(keys, &inner, key),
        None => open_once(keys, record, key),
    }
}

/// Like `decrypt_record`, for a body under one of the token's own keys, but does not log failures.
pub fn tried(keys: &Keys, record: &Record) -> Option<Secret> {
    open_bytes(keys.bodies(&record.header)?, &associated(keys, &record.header), &record.body)
}

/// Like `decrypt_record`, but removes only the outer layer of a double-encrypted body.
pub fn open_once(keys: &Keys, record: &Record, key: BodyKey<'_>) -> Result<Secret> {
    let base = base(keys, &record.header, key)?;
    let opened = open_bytes(base, &associated(keys, &record.header), &record.body);
    opened
        .ok_or_else(|| Error::DeviceError.because(format_args!("record {} cannot be decrypted", record.header.id)))
}

pub(super) fn open_bytes(base: &Secret, associated: &[u8], body: &[u8]) -> Option<Secret> {
    let (salt, sealed) = body.split_at_checked(SALT)?;
    let mut plain = Secret::zeroed(sealed.len().checked_sub(TAG)?);
    salted(base, salt).ok()?.open(&NONCE, associated, TAG, sealed, &mut plain).ok()?;
    Some(plain)
}

/// Encrypts a message for every host that has the given epoch's secret, or the root secret if the epoch is `None`. Each
/// purpose uses a separate key.
pub fn seal_for(
    keys: &Keys,
    (purpose, epoch): (&str, Option<u32>),
    associated: &[u8],
    plain: &[u8],
) -> Result<Vec<u8>> {
    let unknown = || Error::DeviceError.because("an epoch whose key this file does not have");
    let key = keys.purpose(purpose, epoch).ok_or_else(unknown)?;
    seal_bytes(&key, &[&keys.token.0[..], associated].concat(), plain)
}

/// Decrypts the output of `seal_for`. Returns `None` on failure.
pub fn open_for(
    keys: &Keys,
    (purpose, epoch): (&str, Option<u32>),
    associated: &[u8],
    sealed: &[u8],
) -> Option<Secret> {
    open_bytes(&keys.purpose(purpose, epoch)?, &[&keys.token.0[..], associated].concat(), sealed)
}

fn associated_with_line(keys: &Keys, sequence: u64) -> Vec<u8> {
    [&keys.token.0[..], b"audit", &sequence.to_le_bytes()].concat()
}

/// Encrypts a line of the audit log.
pub fn seal_line(keys: &Keys, sequence: u64, line: &[u8]) -> Result<Vec<u8>> {
    seal_bytes(&keys.log, &associated_with_line(keys, sequence), line)
}

/// Decrypts an audit line. Returns `None` if it does not authenticate with this sequence number.
pub fn open_line(keys: &Keys, sequence: u64, body: &[u8]) -> Option<Vec<u8>> {
    open_bytes(&keys.log, &associated_with_line(keys, sequence), body).map(|line| line.to_vec())
}
