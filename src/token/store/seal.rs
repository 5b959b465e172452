//! The only place that encrypts and decrypts record bodies and lines of the audit log, with keys derived from the
//! token's secrets (`ring`).
//!
//! A body has a salt (16 bytes), then AES-256-GCM ciphertext and tag. The key is HMAC(base key, salt) and the nonce is
//! zero: each salt makes a key of its own, so no nonce can repeat. Associated data: the token's id and every field of
//! the clear header; for a line, the token's id, "audit" and its sequence (u64 LE). A private object that an officer
//! brought back is encrypted twice: see `restored.rs`.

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

/// The derivation string for the key of record bodies, which is derived from an epoch's secret.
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
    /// The key for bodies of records that belong to no epoch.
    pub(super) standing: Secret,
    /// The HMAC key for the rows of the wrappings.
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

    /// The keys of a new token.
    pub fn random() -> Result<Keys> {
        Keys::of_new_file(Id::random()?, Ring::random()?)
    }

    /// The keys of a new file for a token that exists elsewhere.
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

    /// A secret for a purpose outside of `store`. It is the same in all epochs.
    pub fn derived(&self, purpose: &[u8]) -> Secret {
        let purpose = [b"strongroom above: ", purpose].concat();
        derive::hkdf_sha256(&self.token.0, &self.ring().root, &purpose, 32)
    }

    /// The blind index entry of a term in an owner's scope.
    pub fn term(&self, owner: Id, (kind, value): &Term) -> [u8; 16] {
        let hash = self.index.sha256(&[&owner.0, &kind.to_le_bytes(), value]);
        let mut term = [0; 16];
        term.copy_from_slice(&hash[..16]);
        term
    }
}

/// The header fields in a fixed order and width.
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
                "record {} is of epoch {}, whose key this file does not have",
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

/// Encrypts a body that was encrypted under another epoch before. The salt is derived from the content, so that all
/// hosts of a cluster make the same bytes of the same record. Other content, or another header, has another salt.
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

/// Decrypts the body of a record. `DeviceError` if it does not decrypt.
pub fn open(keys: &Keys, record: &Record, key: BodyKey<'_>) -> Result<Secret> {
    match restored::inner(keys, record)? {
        Some(inner) => open_once(keys, &inner, key),
        None => open_once(keys, record, key),
    }
}

/// As `open`, for a body under one of the token's own keys, but logs nothing when it fails.
pub fn tried(keys: &Keys, record: &Record) -> Option<Secret> {
    open_bytes(keys.bodies(&record.header)?, &associated(keys, &record.header), &record.body)
}

/// As `open`, but removes only the outer encryption of a body that is encrypted twice.
pub fn open_once(keys: &Keys, record: &Record, key: BodyKey<'_>) -> Result<Secret> {
    let base = base(keys, &record.header, key)?;
    let opened = open_bytes(base, &associated(keys, &record.header), &record.body);
    opened
        .ok_or_else(|| Error::DeviceError.because(format_args!("record {} does not open", record.header.id)))
}

pub(super) fn open_bytes(base: &Secret, associated: &[u8], body: &[u8]) -> Option<Secret> {
    let (salt, sealed) = body.split_at_checked(SALT)?;
    let mut plain = Secret::zeroed(sealed.len().checked_sub(TAG)?);
    salted(base, salt).ok()?.open(&NONCE, associated, TAG, sealed, &mut plain).ok()?;
    Some(plain)
}

/// Encrypts other data for every host that has an epoch's secret, or (`None`) the root secret. Each purpose has a key
/// of its own.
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

/// Decrypts what `seal_for` encrypted; `None` if it does not decrypt.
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

/// Decrypts a line of the audit log; `None` if it is not the one with this number.
pub fn open_line(keys: &Keys, sequence: u64, body: &[u8]) -> Option<Vec<u8>> {
    open_bytes(&keys.log, &associated_with_line(keys, sequence), body).map(|line| line.to_vec())
}
