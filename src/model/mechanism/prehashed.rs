//! Extracts the digest from signature input that the caller has already hashed, so that the audit log can record the
//! digest.

use super::Mechanism;
use cryptoki_sys::*;
use strongroom_crypto::Hash;

/// The maximum length, in bytes, of signature input in which [`extract_digest`] can recognise a digest.
pub const MAX_PREHASHED_INPUT_LENGTH: usize = 128;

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
