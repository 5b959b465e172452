//! Ed25519, Ed25519ctx and Ed25519ph (RFC 8032).

pub use crate::portable::ed25519::{Signed, verify_all};

use super::check;
use crate::{EdScheme, Secret};
use strongroom_base::error::{Code, Error, Result};

/// The seed followed by the public key, as AWS-LC expects.
pub struct PrivateKey(Secret);
pub struct PublicKey([u8; 32]);

impl PrivateKey {
    /// A new random seed, 32 bytes.
    pub fn generate() -> Result<Secret> {
        Secret::random(32)
    }
    /// Creates a key from a 32-byte seed. Returns `AttributeValueInvalid` for any other length.
    pub fn new(seed: &[u8]) -> Result<Self> {
        if seed.len() != 32 {
            return Err(Error::AttributeValueInvalid);
        }
        let (mut public, mut private) = ([0; 32], Secret::zeroed(64));
        // SAFETY: the public key has 32 bytes, the private key 64 and the seed 32, as AWS-LC requires.
        unsafe {
            aws_lc_sys::ED25519_keypair_from_seed(public.as_mut_ptr(), private.as_mut_ptr(), seed.as_ptr());
        }
        Ok(Self(private))
    }
    pub fn public(&self) -> [u8; 32] {
        let mut public = [0; 32];
        public.copy_from_slice(&self.0[32..]);
        public
    }
    /// Signs with pure Ed25519.
    pub fn sign(&self, message: &[u8], signature: &mut [u8; 64]) -> Result<()> {
        self.sign_as(&EdScheme::Pure, message, signature)
    }
    pub fn sign_as(&self, scheme: &EdScheme, message: &[u8], signature: &mut [u8; 64]) -> Result<()> {
        let (out, data, length, key) =
            (signature.as_mut_ptr(), message.as_ptr(), message.len(), self.0.as_ptr());
        // SAFETY: the key and the signature have 64 bytes each, and every other pointer is passed with the length of
        // its slice.
        let code = unsafe {
            match scheme {
                EdScheme::Pure => aws_lc_sys::ED25519_sign(out, data, length, key),
                EdScheme::Context(context) => {
                    aws_lc_sys::ED25519ctx_sign(out, data, length, key, context.as_ptr(), context.len())
                }
                EdScheme::Prehash(context) => {
                    aws_lc_sys::ED25519ph_sign(out, data, length, key, context.as_ptr(), context.len())
                }
            }
        };
        check(code, Code::FunctionFailed)
    }
}

impl PublicKey {
    /// Parses a 32-byte point on the curve, or returns `AttributeValueInvalid`.
    pub fn new(public: &[u8]) -> Result<Self> {
        // AWS-LC checks the point only when it verifies; the portable parser checks it now.
        crate::portable::ed25519::PublicKey::new(public)?;
        public.try_into().map(Self).map_err(|_| Error::AttributeValueInvalid)
    }
    /// Verifies a pure Ed25519 signature. Fails with `SignatureInvalid`, or `SignatureLenRange` if it is not 64 bytes.
    pub fn verify(&self, message: &[u8], signature: &[u8]) -> Result<()> {
        self.verify_as(&EdScheme::Pure, message, signature)
    }
    /// Verifies a signature under the given scheme, with the same errors as [`PublicKey::verify`].
    pub fn verify_as(&self, scheme: &EdScheme, message: &[u8], signature: &[u8]) -> Result<()> {
        if signature.len() != 64 {
            return Err(Error::SignatureLenRange);
        }
        let (data, length, sig, key) = (message.as_ptr(), message.len(), signature.as_ptr(), self.0.as_ptr());
        // SAFETY: the signature has 64 bytes and the key 32, and every other pointer is passed with the length of its
        // slice.
        let code = unsafe {
            match scheme {
                EdScheme::Pure => aws_lc_sys::ED25519_verify(data, length, sig, key),
                EdScheme::Context(context) => {
                    aws_lc_sys::ED25519ctx_verify(data, length, sig, key, context.as_ptr(), context.len())
                }
                EdScheme::Prehash(context) => {
                    aws_lc_sys::ED25519ph_verify(data, length, sig, key, context.as_ptr(), context.len())
                }
            }
        };
        check(code, Code::SignatureInvalid)
    }
}
