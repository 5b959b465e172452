//! The benchmark tasks, and the mechanisms and inputs that they use.

use cryptoki_sys::*;
use pkcs11_tests::keys::P256;

#[derive(Clone, Copy, PartialEq)]
pub enum KeyPairType {
    Rsa(u64),
    P256,
    P384,
    Ed25519,
    MlDsa65,
}

/// An operation to measure. A `usize` is the length of its data in bytes.
#[derive(Clone, Copy, PartialEq)]
pub enum Task {
    Sign(KeyPairType),
    Verify(KeyPairType),
    /// ECDH with P-256.
    Agree,
    X25519,
    /// Decrypts with RSA-2048 and OAEP. The hash is SHA-1, the only one that SoftHSM2 supports for OAEP.
    DecryptOaep,
    /// Decapsulates a shared secret with ML-KEM-768.
    Decapsulate,
    /// Wraps a 32-byte AES key with CKM_AES_KEY_WRAP or CKM_AES_KEY_WRAP_KWP.
    WrapKey(CK_MECHANISM_TYPE),
    /// Unwraps a 32-byte AES key into a session key, with CKM_AES_KEY_WRAP or CKM_AES_KEY_WRAP_KWP.
    UnwrapKey(CK_MECHANISM_TYPE),
    /// Derives a 32-byte AES key from a 48-byte secret, by HKDF or SP 800-108 with SHA-256.
    Derive(CK_MECHANISM_TYPE),
    /// Encrypts this many bytes with AES-256-GCM.
    Encrypt(usize),
    /// Hashes this many bytes with SHA-256.
    Digest(usize),
    /// Computes HMAC-SHA-256 over this many bytes.
    Hmac(usize),
    Random(usize),
    /// Opens and closes a session.
    Session,
    SessionInfo,
}

pub const P384: &[u8] = b"\x06\x05\x2b\x81\x04\x00\x22";

impl KeyPairType {
    /// Returns the key generation mechanism and the signing mechanism.
    pub fn mechanisms(self) -> (CK_MECHANISM_TYPE, CK_MECHANISM_TYPE) {
        match self {
            KeyPairType::Rsa(_) => (CKM_RSA_PKCS_KEY_PAIR_GEN, CKM_RSA_PKCS),
            KeyPairType::P256 | KeyPairType::P384 => (CKM_EC_KEY_PAIR_GEN, CKM_ECDSA),
            KeyPairType::Ed25519 => (CKM_EC_EDWARDS_KEY_PAIR_GEN, CKM_EDDSA),
            KeyPairType::MlDsa65 => (CKM_ML_DSA_KEY_PAIR_GEN, CKM_ML_DSA),
        }
    }

    /// Returns the `CKA_EC_PARAMS` encodings to try for the curve. SoftHSM2 and Kryoptic need Ed25519 by name.
    pub fn curves(self) -> &'static [&'static [u8]] {
        match self {
            KeyPairType::P256 => &[P256],
            KeyPairType::P384 => &[P384],
            KeyPairType::Ed25519 => &[pkcs11_tests::keys::ED25519, b"\x13\x0cedwards25519"],
            KeyPairType::Rsa(_) | KeyPairType::MlDsa65 => &[],
        }
    }

    /// Returns the data to sign: a digest in the form that the mechanism expects.
    pub fn message(self) -> Vec<u8> {
        let sha256 = b"\x30\x31\x30\x0d\x06\x09\x60\x86\x48\x01\x65\x03\x04\x02\x01\x05\x00\x04\x20";
        match self {
            KeyPairType::Rsa(_) => [&sha256[..], &[7; 32]].concat(),
            KeyPairType::P384 => vec![7; 48],
            _ => vec![7; 32],
        }
    }
}
