//! The host's identity: the appliance user (AU), which AWS CloudHSM calls `app_user`.
//!
//! It has an Ed25519 key and no password, and cannot log in. Any process that can open the token file acts as the AU
//! when a role is needed and no user is logged in. It may verify the token's state and replicate encrypted records, but
//! cannot decrypt, use or manage anything (`policy.rs`).
//!
//! Its key signs the host's messages to other hosts. The audit log has a separate key, which moves with the log into
//! backups and onto new hosts. The AU key stays with its file, and every host generates a new one, so no two hosts
//! share an identity.

pub use strongroom_model::token::APPLIANCE_NAME as NAME;

use crate::audit::{Event, Note};
use crate::store::{Change, ReadRecords, Store};
use crate::token::Token;
use crate::token::records::user_keys;
use crate::token::transaction::{Durable, unless_full};
use strongroom_base::error::{Error, Result};
use strongroom_base::format::hex;
use strongroom_crypto::ed25519::PrivateKey;
use strongroom_crypto::{Hash, Secret, derive, hpke};
use strongroom_model::Id;

/// The row of the token's file with the seed of the host's key: nonce, AES-256-GCM ciphertext and tag. It is encrypted
/// under a secret of the token, and bound to the token's id.
const ROW: &str = "appliance";
const SECRET: &[u8] = b"appliance identity";

/// This host's identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appliance {
    /// Derived from the public key.
    pub id: Id,
    /// Ed25519.
    pub public: [u8; 32],
}

impl Appliance {
    pub(in crate::token) fn of(seed: &Secret) -> Result<Appliance> {
        let public = PrivateKey::new(seed)?.public();
        Ok(Appliance::named(public))
    }

    /// The identity with this public key.
    pub(in crate::token) fn named(public: [u8; 32]) -> Appliance {
        let mut id = Id::NONE;
        id.0.copy_from_slice(&Hash::Sha256.digest(&public)[..16]);
        Appliance { id, public }
    }

    /// Returns the SHA-256 of the public key, formatted for manual comparison.
    pub fn fingerprint(&self) -> String {
        format!("SHA256:{}", hex(&Hash::Sha256.digest(&self.public)))
    }
}

/// Generates and stores a new identity for this file.
pub fn make(change: &mut Change<'_>) -> Result<Appliance> {
    make_of(change, &PrivateKey::generate()?)
}

/// Stores an identity for this file from an existing seed.
pub(in crate::token) fn make_of(change: &mut Change<'_>, seed: &Secret) -> Result<Appliance> {
    let sealed = user_keys::wrap(&change.derived_secret(SECRET), &change.token_id().0, seed)?;
    change.set_local(ROW, &sealed)?;
    Appliance::of(seed)
}

/// Returns this file's identity within a transaction, generating one if there is none.
pub(in crate::token) fn own(change: &mut Change<'_>) -> Result<Appliance> {
    match seed(change)? {
        Some(seed) => Appliance::of(&seed),
        None => make(change),
    }
}

fn seed(records: &impl ReadRecords) -> Result<Option<Secret>> {
    let Some(sealed) = records.local(ROW)? else { return Ok(None) };
    let seed = user_keys::unwrap(&records.derived_secret(SECRET), &records.token_id().0, &sealed);
    seed.map(Some).map_err(|_| Error::DeviceError.because("this host's identity (AU) was altered"))
}

/// Derives a host's X25519 key pair from its seed. Other hosts use it to encrypt secrets for this one.
pub(in crate::token) fn receiving_pair(seed: &Secret) -> (Secret, [u8; 32]) {
    hpke::key_pair_of(&derive::hkdf_sha256(b"", seed, b"strongroom member receives", 32))
}

/// Returns this host's X25519 private key and its id. Fails with `DeviceError` if the file has no identity.
pub(in crate::token) fn receiving_key(change: &Change<'_>) -> Result<(Secret, Id)> {
    let seed = present_seed(change)?;
    Ok((receiving_pair(&seed).0, Appliance::of(&seed)?.id))
}

/// Returns this host's X25519 public key. Errors as for [`decryption_key`].
pub(in crate::token) fn receives(change: &Change<'_>) -> Result<[u8; 32]> {
    Ok(receiving_pair(&present_seed(change)?).1)
}

fn present_seed(change: &Change<'_>) -> Result<Secret> {
    seed(change)?.ok_or_else(|| Error::DeviceError.because("this host has no identity (AU)"))
}

/// This file's identity; `DeviceError` when it was altered. `None` after a restore by Strongroom 0.1.0, until an
/// officer logs in.
pub fn load(store: &Store) -> Result<Option<Appliance>> {
    seed(store)?.map(|seed| Appliance::of(&seed)).transpose()
}

/// The key that signs what this host sends.
pub fn signing_key(store: &Store) -> Result<Option<PrivateKey>> {
    seed(store)?.map(|seed| PrivateKey::new(&seed)).transpose()
}

impl Token {
    /// This host's identity. `None` and errors as for [`load`].
    pub fn appliance(&self) -> Result<Option<Appliance>> {
        load(&*self.store()?)
    }

    /// Makes an identity for a file that Strongroom 0.1.0 restored: that version made none.
    pub(in crate::token) fn give_appliance(&self, store: &Store) -> Result<()> {
        if store.read_only() || store.local(ROW)?.is_some() {
            return Ok(());
        }
        let written = self.write(store, Durable::OnDisk, |change| {
            if change.local(ROW)?.is_some() {
                return Ok(());
            }
            let made = make(change)?;
            change.enter(Note::of(Event::ApplianceMade).detail("appliance", made.fingerprint()))
        });
        unless_full(written)
    }
}
