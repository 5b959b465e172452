//! Incremental digests and HMACs, built on RustCrypto's traits. AWS-LC computes SHA-1 and SHA-2 in a build that has it.

use crate::Hash;
use crate::roles::Probe;
use hmac::digest::Digest;
use hmac::digest::common::hazmat::SerializableState;
use hmac::digest::consts::{U20, U32, U48, U64};
use strongroom_base::error::{Error, Result};
use zeroize::{Zeroize, Zeroizing};

#[cfg(feature = "aws-lc")]
use super::aws_lc::sha;
#[cfg(not(feature = "aws-lc"))]
mod sha {
    pub(crate) use sha1::Sha1;
    pub(crate) use sha2::{Sha224, Sha256, Sha384, Sha512, Sha512_224, Sha512_256};
}

/// Invokes the macro `$work` with a table of all hashes. Each row has the `Hash` variant, the type that computes it,
/// and whether its state can be saved.
macro_rules! for_each_hash {
    ($work:ident) => {
        $work! {
            Sha1 => sha::Sha1, saved;
            Sha224 => sha::Sha224, saved;
            Sha256 => sha::Sha256, saved;
            Sha384 => sha::Sha384, saved;
            Sha512 => sha::Sha512, saved;
            Sha512_224 => sha::Sha512_224, saved;
            Sha512_256 => sha::Sha512_256, saved;
            Sha3_224 => sha3::Sha3_224, saved;
            Sha3_256 => sha3::Sha3_256, saved;
            Sha3_384 => sha3::Sha3_384, saved;
            Sha3_512 => sha3::Sha3_512, saved;
            Blake2b160 => blake2::Blake2b<U20>, unsaved;
            Blake2b256 => blake2::Blake2b<U32>, unsaved;
            Blake2b384 => blake2::Blake2b<U48>, unsaved;
            Blake2b512 => blake2::Blake2b<U64>, unsaved;
        }
    };
}

/// Saves running states as bytes, for hashes that offer it.
mod saved {
    use super::{Error, Result, SerializableState, Zeroizing};

    pub(crate) fn save(state: &impl SerializableState) -> Result<Zeroizing<Vec<u8>>> {
        Ok(Zeroizing::new(state.serialize().to_vec()))
    }

    pub(crate) fn load<S: SerializableState>(state: &mut S, saved: &[u8]) -> Result<()> {
        let saved = saved.try_into().map_err(|_| Error::SavedStateInvalid)?;
        *state = S::deserialize(saved).map_err(|_| Error::SavedStateInvalid)?;
        Ok(())
    }
}

/// Stubs for hashes whose state cannot be saved.
mod unsaved {
    use super::{Error, Result, Zeroizing};

    pub(crate) fn save<S>(_: &S) -> Result<Zeroizing<Vec<u8>>> {
        Err(Error::StateUnsaveable)
    }

    pub(crate) fn load<S>(_: &mut S, _: &[u8]) -> Result<()> {
        Err(Error::SavedStateInvalid)
    }
}

macro_rules! states {
    ($($name:ident => $type:ty, $saving:ident;)*) => {
        #[derive(Clone)]
        enum DigestState { $($name($type),)* }

        impl HashContext {
            pub fn new(hash: Hash) -> Self {
                HashContext { hash, state: match hash { $(Hash::$name => DigestState::$name(<$type>::new()),)* } }
            }

            fn absorb(&mut self, data: &[u8]) {
                match &mut self.state { $(DigestState::$name(state) => Digest::update(state, data),)* }
            }

            /// Writes the digest into `out`, exactly [`HashContext::length`] bytes, and resets the state.
            pub fn finish(&mut self, out: &mut [u8]) {
                match &mut self.state {
                    $(DigestState::$name(state) => out.copy_from_slice(&state.finalize_reset()),)*
                }
            }

            /// Serialises the running state for [`HashContext::load`] with the same hash and build. The bytes contain up to
            /// one block of plaintext input. Returns `StateUnsaveable` for BLAKE2b.
            pub fn save(&self) -> Result<Zeroizing<Vec<u8>>> {
                match &self.state { $(DigestState::$name(state) => $saving::save(state),)* }
            }

            /// Restores a state that [`HashContext::save`] produced. Returns `SavedStateInvalid` if the bytes are not a
            /// state of this hash. The caller must ensure that they are authentic.
            pub fn load(&mut self, saved: &[u8]) -> Result<()> {
                match &mut self.state { $(DigestState::$name(state) => $saving::load(state, saved),)* }
            }
        }
    };
}

for_each_hash!(states);

/// A running digest.
#[derive(Clone)]
pub struct HashContext {
    hash: Hash,
    state: DigestState,
}

impl HashContext {
    pub fn length(&self) -> usize {
        self.hash.length()
    }

    pub fn update(&mut self, data: &[u8]) {
        Probe::new("hash", &[]).message(data);
        self.absorb(data);
    }
}

/// The incremental digest operations that HMAC is built on.
pub trait IncrementalHash: Clone {
    fn length(&self) -> usize;
    fn update(&mut self, data: &[u8]);
    /// Writes the digest into `out`, which must have `length` bytes. The state must not be used afterwards, unless the
    /// implementation resets it.
    fn finish(&mut self, out: &mut [u8]);
}

impl IncrementalHash for HashContext {
    fn length(&self) -> usize {
        self.length()
    }
    fn update(&mut self, data: &[u8]) {
        self.absorb(data);
    }
    fn finish(&mut self, out: &mut [u8]) {
        self.finish(out);
    }
}

/// An incremental HMAC (FIPS 198-1): the keyed inner and outer digests. Cloning one skips the key setup. Unlike the
/// states of the crate `hmac`, it can be saved.
#[derive(Clone)]
pub struct Hmac<C = HashContext> {
    inner: C,
    outer: C,
    probe: Probe,
}

/// The block size of a hash, which is also the length of its HMAC key block.
const fn block_length(hash: Hash) -> usize {
    match hash {
        Hash::Sha1 | Hash::Sha224 | Hash::Sha256 => 64,
        Hash::Sha3_224 | Hash::Sha3_256 | Hash::Sha3_384 | Hash::Sha3_512 => 200 - 2 * hash.length(),
        _ => 128,
    }
}

impl<C: IncrementalHash> Hmac<C> {
    /// Creates an HMAC from a fresh digest `start`, whose block size `block` is at most 144 bytes.
    pub(crate) fn with_digest(start: &C, block: usize, key: &[u8]) -> Self {
        let probe = Probe::new("HMAC", key);
        let mut short = Zeroizing::new(Vec::new());
        if key.len() > block {
            let mut digest = start.clone();
            short.resize(digest.length(), 0);
            digest.update(key);
            digest.finish(&mut short);
        }
        let key = if short.is_empty() { key } else { &short };
        let keyed_digest = |mask: u8| {
            let mut padded = [mask; 144];
            padded.iter_mut().zip(key).for_each(|(byte, key)| *byte ^= key);
            let mut digest = start.clone();
            digest.update(&padded[..block]);
            padded.as_mut_slice().zeroize();
            digest
        };
        Hmac { inner: keyed_digest(0x36), outer: keyed_digest(0x5c), probe }
    }

    pub fn length(&self) -> usize {
        self.inner.length()
    }

    pub fn update(&mut self, data: &[u8]) {
        self.probe.message(data);
        self.inner.update(data);
    }

    /// Writes the whole MAC into `out`, exactly [`Hmac::length`] bytes.
    pub fn finish(mut self, out: &mut [u8]) {
        self.inner.finish(out);
        self.outer.update(out);
        self.outer.finish(out);
    }
}

impl Hmac {
    pub fn new(hash: Hash, key: &[u8]) -> Self {
        Hmac::with_digest(&HashContext::new(hash), block_length(hash), key)
    }

    /// One call for short inputs: HMAC-SHA-256 over the concatenation of `parts`.
    pub fn sha256(key: &[u8], parts: &[&[u8]]) -> [u8; 32] {
        let (mut state, mut out) = (Hmac::new(Hash::Sha256, key), [0; 32]);
        parts.iter().for_each(|part| state.update(part));
        state.finish(&mut out);
        out
    }

    /// Serialises the running state, like [`HashContext::save`]. The HMAC key is not included, so the state must be loaded
    /// into an HMAC with the same key.
    pub fn save(&self) -> Result<Zeroizing<Vec<u8>>> {
        self.inner.save()
    }

    /// Restores a saved state, like [`HashContext::load`].
    pub fn load(&mut self, saved: &[u8]) -> Result<()> {
        self.inner.load(saved)
    }
}
