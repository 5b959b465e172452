//! Derives a key by hashing a base key (PKCS#11 3.2 §6.20.5 and the corresponding sections for other hashes; §6.32 for
//! SHAKE). Hashing is one-way, so the new key reveals nothing about the base key. The digest is truncated to the length
//! of the new key.

use super::kdf::BASE_KEY_TYPES;
use super::secret::MAX_SECRET_LENGTH;
use super::{Mechanism, ParamShape, row};
use crate::flows::whole_message;
use strongroom_crypto::Hash;

const KEY_SIZE_RANGE: (u64, u64) = (1, MAX_SECRET_LENGTH);

macro_rules! hashed {
    ($id:ident, $hash:ident) => {
        row!($id, ParamShape::None, BASE_KEY_TYPES, KEY_SIZE_RANGE, false,
            derive: |call| Ok(whole_message::digest(call, Hash::$hash)))
    };
}

/// Defines a SHAKE derivation mechanism. If the template specifies no key length, the default is twice the function's
/// security strength.
macro_rules! shake {
    ($id:ident, $function:ident, $usual:expr) => {
        row!($id, ParamShape::None, BASE_KEY_TYPES, KEY_SIZE_RANGE, false,
            derive: |call| Ok(whole_message::$function(call, call.length.unwrap_or($usual))))
    };
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    hashed!(CKM_SHA1_KEY_DERIVATION, Sha1),
    hashed!(CKM_SHA224_KEY_DERIVATION, Sha224),
    hashed!(CKM_SHA256_KEY_DERIVATION, Sha256),
    hashed!(CKM_SHA384_KEY_DERIVATION, Sha384),
    hashed!(CKM_SHA512_KEY_DERIVATION, Sha512),
    hashed!(CKM_SHA512_224_KEY_DERIVATION, Sha512_224),
    hashed!(CKM_SHA512_256_KEY_DERIVATION, Sha512_256),
    hashed!(CKM_SHA3_224_KEY_DERIVATION, Sha3_224),
    hashed!(CKM_SHA3_256_KEY_DERIVATION, Sha3_256),
    hashed!(CKM_SHA3_384_KEY_DERIVATION, Sha3_384),
    hashed!(CKM_SHA3_512_KEY_DERIVATION, Sha3_512),
    hashed!(CKM_BLAKE2B_160_KEY_DERIVE, Blake2b160),
    hashed!(CKM_BLAKE2B_256_KEY_DERIVE, Blake2b256),
    hashed!(CKM_BLAKE2B_384_KEY_DERIVE, Blake2b384),
    hashed!(CKM_BLAKE2B_512_KEY_DERIVE, Blake2b512),
    shake!(CKM_SHAKE_128_KEY_DERIVATION, shake128, 32),
    shake!(CKM_SHAKE_256_KEY_DERIVATION, shake256, 64),
];
