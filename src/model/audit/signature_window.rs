//! How a `use` entry identifies a signature without revealing it, since some programs derive secrets from signatures.
//!
//! The entry describes a window of 24 bytes of the signature. File formats store these bytes verbatim, and they differ
//! for different messages. The window's first four bytes are what a scan looks for, and its hash confirms a match.

use super::{AuditEntry, hash_line};
use crate::mechanism::Mechanism;
use cryptoki_sys::*;
use strongroom_base::format::{from_hex, hex};

pub const WINDOW_LENGTH: usize = 24;

const START_DETAIL: &str = "window_start";
const HASH_DETAIL: &str = "window_sha256";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SignatureWindow {
    pub start: [u8; 4],
    /// The SHA-256 of the window.
    pub hash: [u8; 32],
}

impl SignatureWindow {
    /// Describes a signature by a private key. Raw RSA gets no window: its input may be blinded, so that the signature
    /// which the caller obtains is not the one that the token has seen.
    pub fn of(mechanism: &Mechanism, signature: &[u8]) -> Option<SignatureWindow> {
        let window: &[u8; WINDOW_LENGTH] = match mechanism.keys {
            _ if mechanism.id == CKM_RSA_X_509 => return None,
            // Encodings of integers drop leading zeros, and a signer may replace ECDSA's s by its negative.
            [CKK_RSA] => signature.last_chunk()?,
            [CKK_EC] => signature[..signature.len() / 2].last_chunk()?,
            // The ends of Ed448 and ML-DSA signatures are nearly constant.
            _ => signature.first_chunk()?,
        };
        Some(SignatureWindow { start: *window.first_chunk()?, hash: hash_line(window) })
    }

    /// Returns the names and values of the entry's details.
    pub fn to_details(self) -> [(&'static str, String); 2] {
        [(START_DETAIL, hex(&self.start)), (HASH_DETAIL, hex(&self.hash))]
    }

    pub fn from_entry(entry: &AuditEntry) -> Option<SignatureWindow> {
        let bytes = |name| from_hex(entry.detail(name)?);
        Some(SignatureWindow {
            start: bytes(START_DETAIL)?.try_into().ok()?,
            hash: bytes(HASH_DETAIL)?.try_into().ok()?,
        })
    }
}
