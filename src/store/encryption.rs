//! Encryption of record bodies and audit lines, with keys derived from the token's key ring (`key_ring.rs`).
//!
//! A body is a 16-byte salt followed by the AES-256-GCM ciphertext and tag. The key is
//! HMAC(base key, "record" || salt) and the nonce is zero: every salt gives a fresh key, so no key and nonce pair
//! repeats. The associated data is the token id and all header fields; for an audit line, it is the token id, "audit"
//! and the sequence number (u64 LE). A private object restored by an officer is encrypted twice: see `restored.rs`.
#![deny(clippy::cast_possible_truncation)]

use super::account_generation::AccountGeneration;
use super::key_ring::{CachedRing, KeyRing};
use super::known_damage::DamageRecorder;
use super::verified_digest::VerifiedDigest;
use super::{BodyKey, Id, IndexTerm, Record, RecordHeader, restored};
use std::sync::Mutex;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::aes::GcmKey;
use strongroom_crypto::hash::{Hmac, KeyedHmac};
use strongroom_crypto::{Hash, Secret, derive};

const SALT_LENGTH: usize = 16;
const TAG_LENGTH: usize = 16;
const ZERO_NONCE: [u8; 12] = [0; 12];

/// The HKDF info string for deriving the key that encrypts record bodies.
pub(super) const BODY_KEY_INFO: &[u8] = b"strongroom record bodies";

/// All keys of an open token file: the file key, the token's secrets that it encrypts, and the keys derived from those
/// secrets.
pub struct StoreKeys {
    pub token: Id,
    /// The file key, which encrypts the token's secrets. The token file stores one wrapped copy for each key or
    /// passphrase that can open it.
    pub file: Secret,
    audit_key: Secret,
    index: KeyedHmac,
    pub digest: KeyedHmac,
    pub state: KeyedHmac,
    pub(super) list: KeyedHmac,
    pub(super) damage: DamageRecorder,
    pub(super) account_generation: AccountGeneration,
    /// The state digest as readers see it, and as the writer does, who is ahead of them until it commits. Whoever takes
    /// both locks takes the writer's first.
    pub(super) reader_digest: Mutex<VerifiedDigest>,
    pub(super) writer_digest: Mutex<VerifiedDigest>,
    /// The key for record bodies that must stay readable in every epoch (generation of cluster keys), such as cluster
    /// membership records.
    pub(super) epoch_independent_key: Secret,
    /// The HMAC key that authenticates the key slots, which are the wrapped copies of the file key.
    pub(crate) key_slot_mac_key: Secret,
    pub(super) initial_ring: CachedRing,
}

impl StoreKeys {
    pub fn new(token: Id, file: Secret, ring: KeyRing) -> StoreKeys {
        let subkey = |purpose: &[u8]| derive::hkdf_sha256(&token.0, &ring.root, purpose, 32);
        StoreKeys {
            audit_key: subkey(b"strongroom audit log"),
            index: KeyedHmac::new(&subkey(b"strongroom blind index")),
            digest: KeyedHmac::new(&subkey(b"strongroom state digest")),
            state: KeyedHmac::new(&subkey(b"strongroom state header")),
            list: KeyedHmac::new(&subkey(b"strongroom bucket lists")),
            damage: DamageRecorder::default(),
            account_generation: AccountGeneration::default(),
            reader_digest: Mutex::default(),
            writer_digest: Mutex::default(),
            epoch_independent_key: subkey(BODY_KEY_INFO),
            key_slot_mac_key: derive::hkdf_sha256(&token.0, &file, b"strongroom wrappings", 32),
            initial_ring: CachedRing::new(token, Vec::new(), ring),
            token,
            file,
        }
    }

    /// Generates the keys for a new token.
    pub fn random() -> Result<StoreKeys> {
        StoreKeys::for_new_file(Id::random()?, KeyRing::random()?)
    }

    /// Generates a new file key for a replica or restore of an existing token.
    pub(crate) fn for_new_file(token: Id, ring: KeyRing) -> Result<StoreKeys> {
        Ok(StoreKeys::new(token, Secret::random(32)?, ring))
    }

    fn purpose(&self, purpose: &str, epoch: Option<u32>) -> Option<Secret> {
        let ring = self.ring();
        let secret = match epoch {
            None => &ring.root,
            Some(number) => ring.epochs.get(&number)?,
        };
        Some(derive::hkdf_sha256(&self.token.0, secret, purpose.as_bytes(), 32))
    }

    /// Derives a 32-byte secret for `purpose` from the token's root secret, for use by other modules. Rotating the
    /// cluster keys does not change it.
    pub fn derive_secret(&self, purpose: &[u8]) -> Secret {
        let purpose = [b"strongroom above: ", purpose].concat();
        derive::hkdf_sha256(&self.token.0, &self.ring().root, &purpose, 32)
    }

    /// Computes the keyed hash under which a search term is stored in the index of the user `owner` (a blind index).
    pub fn index_entry(&self, owner: Id, (kind, value): &IndexTerm) -> [u8; 16] {
        let hash = self.index.sha256(&[&owner.0, &kind.to_le_bytes(), value]);
        let mut index_entry = [0; 16];
        index_entry.copy_from_slice(&hash[..16]);
        index_entry
    }
}

/// Serialises the header fields in a fixed order and width.
pub(crate) fn encode_record_header(header: &RecordHeader) -> [u8; 65] {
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

fn select_body_key<'a>(keys: &'a StoreKeys, header: &RecordHeader, key: BodyKey<'a>) -> Result<&'a Secret> {
    match key {
        BodyKey::Seal => keys.body_key_for(header).ok_or_else(|| {
            Error::DeviceError.because(format_args!(
                "record {} is encrypted with the key of epoch {} (a generation of cluster keys), which this token \
                 file does not have",
                header.id, header.epoch
            ))
        }),
        BodyKey::Data(key) => Ok(key),
    }
}

fn derive_record_cipher(base: &Secret, salt: &[u8]) -> Result<GcmKey> {
    #[cfg(any(test, feature = "testing"))]
    super::vfs::work_counter::count_cipher_call();
    GcmKey::new(&Secret::from(&Hmac::sha256(base, &[b"record", salt])[..]))
}

fn build_record_aad(keys: &StoreKeys, header: &RecordHeader) -> Vec<u8> {
    [&keys.token.0[..], &encode_record_header(header)].concat()
}

/// Encrypts the body of a record.
pub(crate) fn encrypt_record(
    keys: &StoreKeys,
    header: &RecordHeader,
    key: BodyKey<'_>,
    plain: &[u8],
) -> Result<Vec<u8>> {
    encrypt_bytes(select_body_key(keys, header, key)?, &build_record_aad(keys, header), plain)
}

/// Encrypts a record body deterministically, for re-encryption after a cluster key rotation. The salt is derived from
/// the header and content, so all hosts produce the same ciphertext for the same record.
pub(crate) fn encrypt_record_deterministic(
    keys: &StoreKeys,
    header: &RecordHeader,
    plain: &[u8],
) -> Result<Vec<u8>> {
    let (base, associated) = (select_body_key(keys, header, BodyKey::Seal)?, build_record_aad(keys, header));
    let mut salt = [0; SALT_LENGTH];
    let content = Hash::Sha256.digest(plain);
    salt.copy_from_slice(&Hmac::sha256(base, &[b"sealed again", &associated, &content])[..SALT_LENGTH]);
    encrypt_with_salt(base, salt, &associated, plain)
}

pub(super) fn encrypt_bytes(base: &Secret, associated: &[u8], plain: &[u8]) -> Result<Vec<u8>> {
    let mut salt = [0; SALT_LENGTH];
    strongroom_crypto::random::fill(&mut salt)?;
    encrypt_with_salt(base, salt, associated, plain)
}

fn encrypt_with_salt(
    base: &Secret,
    salt: [u8; SALT_LENGTH],
    associated: &[u8],
    plain: &[u8],
) -> Result<Vec<u8>> {
    let mut body = vec![0; SALT_LENGTH + plain.len() + TAG_LENGTH];
    body[..SALT_LENGTH].copy_from_slice(&salt);
    derive_record_cipher(base, &salt)?.seal(
        &ZERO_NONCE,
        associated,
        TAG_LENGTH,
        plain,
        &mut body[SALT_LENGTH..],
    )?;
    Ok(body)
}

/// Decrypts the body of a record. Returns `DeviceError` on failure.
pub(crate) fn decrypt_record(keys: &StoreKeys, record: &Record, key: BodyKey<'_>) -> Result<Secret> {
    match restored::inner_record(keys, record)? {
        Some(inner) => decrypt_outer_layer(keys, &inner, key),
        None => decrypt_outer_layer(keys, record, key),
    }
}

/// Decrypts a record body that is encrypted under a token-wide key rather than a per-object key. Returns `None` on
/// failure, without logging.
pub(crate) fn try_decrypt_record(keys: &StoreKeys, record: &Record) -> Option<Secret> {
    decrypt_bytes(keys.body_key_for(&record.header)?, &build_record_aad(keys, &record.header), &record.body)
}

/// Removes one layer of encryption from a record body. Most bodies have only one; a private object that an officer
/// restored from a backup has two.
pub(crate) fn decrypt_outer_layer(keys: &StoreKeys, record: &Record, key: BodyKey<'_>) -> Result<Secret> {
    let base = select_body_key(keys, &record.header, key)?;
    let opened = decrypt_bytes(base, &build_record_aad(keys, &record.header), &record.body);
    opened.ok_or_else(|| {
        Error::DeviceError.because(format_args!("record {} cannot be decrypted", record.header.id))
    })
}

pub(super) fn decrypt_bytes(base: &Secret, associated: &[u8], body: &[u8]) -> Option<Secret> {
    let (salt, sealed) = body.split_at_checked(SALT_LENGTH)?;
    let mut plain = Secret::zeroed(sealed.len().checked_sub(TAG_LENGTH)?);
    derive_record_cipher(base, salt)
        .ok()?
        .open(&ZERO_NONCE, associated, TAG_LENGTH, sealed, &mut plain)
        .ok()?;
    Some(plain)
}

/// Encrypts a message under a key derived for `purpose`. The key comes from the secret of the given epoch (generation
/// of cluster keys), or from the token's root secret if the epoch is `None`.
pub(crate) fn encrypt_for_purpose(
    keys: &StoreKeys,
    purpose: &str,
    epoch: Option<u32>,
    associated: &[u8],
    plain: &[u8],
) -> Result<Vec<u8>> {
    let unknown = || {
        Error::DeviceError
            .because("cannot encrypt: this token file does not have the key of the requested epoch (generation of cluster \
             keys)")
    };
    let key = keys.purpose(purpose, epoch).ok_or_else(unknown)?;
    encrypt_bytes(&key, &[&keys.token.0[..], associated].concat(), plain)
}

/// Decrypts the output of `encrypt_for_purpose`. Returns `None` on failure.
pub(crate) fn decrypt_for_purpose(
    keys: &StoreKeys,
    purpose: &str,
    epoch: Option<u32>,
    associated: &[u8],
    sealed: &[u8],
) -> Option<Secret> {
    decrypt_bytes(&keys.purpose(purpose, epoch)?, &[&keys.token.0[..], associated].concat(), sealed)
}

fn audit_line_aad(keys: &StoreKeys, sequence: u64) -> Vec<u8> {
    [&keys.token.0[..], b"audit", &sequence.to_le_bytes()].concat()
}

/// Encrypts a line of the audit log.
pub(crate) fn encrypt_audit_line(keys: &StoreKeys, sequence: u64, line: &[u8]) -> Result<Vec<u8>> {
    encrypt_bytes(&keys.audit_key, &audit_line_aad(keys, sequence), line)
}

/// Decrypts an audit line. Returns `None` if it does not authenticate with this sequence number.
pub(crate) fn decrypt_audit_line(keys: &StoreKeys, sequence: u64, body: &[u8]) -> Option<Vec<u8>> {
    decrypt_bytes(&keys.audit_key, &audit_line_aad(keys, sequence), body).map(|line| line.to_vec())
}
