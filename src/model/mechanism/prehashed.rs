//! Extracts the digest from signature input that the caller has already hashed, so that the audit log can record the
//! digest, and an opening can be limited to one.

use super::Mechanism;
use cryptoki_sys::*;
use strongroom_crypto::Hash;

/// The maximum length, in bytes, of signature input in which [`extract_digest`] can recognise a digest.
pub const MAX_PREHASHED_INPUT_LENGTH: usize = 128;

/// What a signature mechanism takes as its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignedInput {
    /// A digest, which [`extract_digest`] finds.
    Digest,
    Message,
}

/// Returns what a mechanism signs, if its signature can be tied to one message. That is not so for raw input, or for a
/// hash function that is weaker than SHA-256.
pub fn signed_input(mechanism: &Mechanism) -> Option<SignedInput> {
    match mechanism.id {
        CKM_ECDSA | CKM_RSA_PKCS | CKM_RSA_PKCS_PSS | CKM_HASH_ML_DSA | CKM_HASH_SLH_DSA => {
            Some(SignedInput::Digest)
        }
        CKM_ECDSA_SHA256
        | CKM_ECDSA_SHA384
        | CKM_ECDSA_SHA512
        | CKM_SHA256_RSA_PKCS
        | CKM_SHA384_RSA_PKCS
        | CKM_SHA512_RSA_PKCS
        | CKM_SHA256_RSA_PKCS_PSS
        | CKM_SHA384_RSA_PKCS_PSS
        | CKM_SHA512_RSA_PKCS_PSS
        | CKM_EDDSA
        | CKM_ML_DSA
        | CKM_SLH_DSA => Some(SignedInput::Message),
        _ => None,
    }
}

/// Returns the digest in a signature's `input`, which is either a bare digest or a DigestInfo (RFC 8017 §9.2). Returns
/// `None` if the mechanism signs whole messages, or if the input cannot be a digest.
pub fn extract_digest<'a>(mechanism: &Mechanism, input: &'a [u8]) -> Option<&'a [u8]> {
    Hash::ALL.into_iter().find_map(|hash| {
        let digest = match mechanism.id {
            CKM_ECDSA | CKM_RSA_PKCS_PSS | CKM_HASH_ML_DSA | CKM_HASH_SLH_DSA => input,
            CKM_RSA_PKCS => input.strip_prefix(hash.digest_info_prefix())?,
            _ => return None,
        };
        (digest.len() == hash.length()).then_some(digest)
    })
}
