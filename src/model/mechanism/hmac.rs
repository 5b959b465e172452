//! HMAC, full-length or truncated (PKCS#11 3.2 §6.19 to §6.35). Keys are generic secrets, or have the HMAC key type of
//! the hash. The BLAKE2b mechanisms also compute HMAC rather than keyed BLAKE2b, as their names and the drafts of the
//! next PKCS#11 version say.

use super::operation::MacVerifier;
use super::secret::MAX_SECRET_LENGTH;
use super::{Key, Mechanism, ParamShape, Params, Transform, row};
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::hash::{Hash, Hmac};
use strongroom_crypto::resumable::Resumable;

struct HmacOperation {
    key: Arc<Key>,
    hash: Hash,
    length: usize,
    /// Whether this is a `_HMAC_GENERAL` mechanism, which truncates the MAC to the length given in its parameter.
    truncate: bool,
    /// The HMAC state of a multi-part operation. `None` until the first part arrives.
    parts: Option<Box<Hmac>>,
}

/// Returns the length of the MAC in bytes, or `None` if the parameter is not valid for the mechanism.
fn length(hash: Hash, truncate: bool, params: &Params) -> Option<usize> {
    match params {
        Params::MacLength(length) if truncate && (1..=hash.length()).contains(length) => Some(*length),
        Params::None if !truncate => Some(hash.length()),
        _ => None,
    }
}

impl HmacOperation {
    fn parts(&mut self) -> &mut Hmac {
        self.parts.get_or_insert_with(|| Box::new(self.key.hmac(self.hash)))
    }

    /// Computes the full MAC with `finish`, and writes it to `out` truncated to the requested length.
    fn truncate(&self, out: &mut [u8], finish: impl FnOnce(&mut [u8])) -> usize {
        let mut mac = [0; 64];
        finish(&mut mac[..self.hash.length()]);
        out[..self.length].copy_from_slice(&mac[..self.length]);
        self.length
    }
}

impl Transform for HmacOperation {
    fn update(&mut self, input: &[u8], _: &mut [u8]) -> Result<usize> {
        self.parts().update(input);
        Ok(0)
    }
    fn finish_length(&self) -> usize {
        self.length
    }
    fn finish(&mut self, out: &mut [u8]) -> Result<usize> {
        self.parts();
        let parts = self.parts.take().ok_or(Error::GeneralError)?;
        Ok(self.truncate(out, |mac| parts.finish(mac)))
    }
    fn one_shot(&mut self, input: &[u8], out: &mut [u8]) -> Result<usize> {
        let mut state = self.key.hmac(self.hash);
        state.update(input);
        Ok(self.truncate(out, |mac| state.finish(mac)))
    }
    fn clear(&mut self) -> bool {
        self.parts = None;
        true
    }
    fn restart(&mut self, params: &mut Params) -> bool {
        length(self.hash, self.truncate, params) == Some(self.length)
    }
    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        Some(self.parts())
    }
}

fn start_hmac(hash: Hash, truncate: bool, key: Arc<Key>, params: Params) -> Result<Box<dyn Transform>> {
    let length = length(hash, truncate, &params).ok_or(Error::MechanismParamInvalid)?;
    Ok(Box::new(HmacOperation { key, hash, length, truncate, parts: None }))
}

const KEY_SIZE_RANGE: (u64, u64) = (1, MAX_SECRET_LENGTH);

macro_rules! hmac {
    ($whole:ident, $general:ident, $hash:ident, $key_type:ident, $approved:expr) => {
        [
            row!($whole, ParamShape::None, &[CKK_GENERIC_SECRET, $key_type], KEY_SIZE_RANGE, $approved,
                sign: |key, params| start_hmac(Hash::$hash, false, key, params),
                verify: |key, params| Ok(Box::new(MacVerifier(start_hmac(Hash::$hash, false, key, params)?)))),
            row!($general, ParamShape::MacLength, &[CKK_GENERIC_SECRET, $key_type], KEY_SIZE_RANGE, $approved,
                sign: |key, params| start_hmac(Hash::$hash, true, key, params),
                verify: |key, params| Ok(Box::new(MacVerifier(start_hmac(Hash::$hash, true, key, params)?)))),
        ]
    };
}

pub(crate) const MECHANISMS: &[Mechanism] = const {
    &[
        hmac!(CKM_SHA_1_HMAC, CKM_SHA_1_HMAC_GENERAL, Sha1, CKK_SHA_1_HMAC, true),
        hmac!(CKM_SHA224_HMAC, CKM_SHA224_HMAC_GENERAL, Sha224, CKK_SHA224_HMAC, true),
        hmac!(CKM_SHA256_HMAC, CKM_SHA256_HMAC_GENERAL, Sha256, CKK_SHA256_HMAC, true),
        hmac!(CKM_SHA384_HMAC, CKM_SHA384_HMAC_GENERAL, Sha384, CKK_SHA384_HMAC, true),
        hmac!(CKM_SHA512_HMAC, CKM_SHA512_HMAC_GENERAL, Sha512, CKK_SHA512_HMAC, true),
        hmac!(CKM_SHA512_224_HMAC, CKM_SHA512_224_HMAC_GENERAL, Sha512_224, CKK_SHA512_224_HMAC, true),
        hmac!(CKM_SHA512_256_HMAC, CKM_SHA512_256_HMAC_GENERAL, Sha512_256, CKK_SHA512_256_HMAC, true),
        hmac!(CKM_SHA3_224_HMAC, CKM_SHA3_224_HMAC_GENERAL, Sha3_224, CKK_SHA3_224_HMAC, true),
        hmac!(CKM_SHA3_256_HMAC, CKM_SHA3_256_HMAC_GENERAL, Sha3_256, CKK_SHA3_256_HMAC, true),
        hmac!(CKM_SHA3_384_HMAC, CKM_SHA3_384_HMAC_GENERAL, Sha3_384, CKK_SHA3_384_HMAC, true),
        hmac!(CKM_SHA3_512_HMAC, CKM_SHA3_512_HMAC_GENERAL, Sha3_512, CKK_SHA3_512_HMAC, true),
        hmac!(CKM_BLAKE2B_160_HMAC, CKM_BLAKE2B_160_HMAC_GENERAL, Blake2b160, CKK_BLAKE2B_160_HMAC, false),
        hmac!(CKM_BLAKE2B_256_HMAC, CKM_BLAKE2B_256_HMAC_GENERAL, Blake2b256, CKK_BLAKE2B_256_HMAC, false),
        hmac!(CKM_BLAKE2B_384_HMAC, CKM_BLAKE2B_384_HMAC_GENERAL, Blake2b384, CKK_BLAKE2B_384_HMAC, false),
        hmac!(CKM_BLAKE2B_512_HMAC, CKM_BLAKE2B_512_HMAC_GENERAL, Blake2b512, CKK_BLAKE2B_512_HMAC, false),
    ]
}
.as_flattened();
