//! ECDSA and ECDH on short Weierstrass curves through RustCrypto. A build with AWS-LC uses only secp256k1 from here. In
//! that build, `cfg` attributes exclude the other curves except in tests, because the linker cannot tell that they are
//! unused.

use crate::{Curve, Secret};
use ecdsa::signature::hazmat::{PrehashSigner, PrehashVerifier};
use ecdsa::{Signature, SigningKey, VerifyingKey};
use p256::elliptic_curve::{self, ecdh, sec1::ToSec1Point};
use strongroom_base::error::{Error, Result};

macro_rules! curves {
    ($($(#[$when:meta])* $name:ident => $curve:ty,)*) => {
        /// A parsed private key, ready to use.
        pub enum PrivateKey {
            $($(#[$when])* $name(SigningKey<$curve>, elliptic_curve::SecretKey<$curve>),)*
        }

        /// A parsed and validated public key, ready to use.
        pub enum PublicKey {
            $($(#[$when])* $name(VerifyingKey<$curve>, elliptic_curve::PublicKey<$curve>),)*
        }

        impl PrivateKey {
            /// Parses a private scalar, which may be short or have leading zeros. Returns `AttributeValueInvalid`
            /// outside 1..n.
            pub fn new(curve: Curve, scalar: &[u8]) -> Result<Self> {
                let scalar = pad_scalar(curve, scalar)?;
                match curve {
                    $($(#[$when])* Curve::$name => {
                        let key = elliptic_curve::SecretKey::from_slice(&scalar);
                        let key = key.map_err(|_| Error::AttributeValueInvalid)?;
                        Ok(Self::$name(SigningKey::from(&key), key))
                    })*
                    _ => Err(Error::CurveNotSupported),
                }
            }

            /// The public point, uncompressed (0x04 || x || y).
            pub fn public_point(&self) -> Result<Vec<u8>> {
                Ok(match self {
                    $($(#[$when])* Self::$name(_, key) => key.public_key().to_sec1_point(false).as_bytes().to_vec(),)*
                })
            }

            /// ECDSA over a prehash of any length; `signature` is r || s, 2 * field_length bytes.
            pub fn sign(&self, prehash: &[u8], signature: &mut [u8]) -> Result<()> {
                match self {
                    $($(#[$when])* Self::$name(key, _) => {
                        let prehash = normalize_prehash(prehash, Curve::$name);
                        let made: Signature<$curve> =
                            key.sign_prehash(&prehash).map_err(|e| Error::FunctionFailed.because(e))?;
                        write(signature, &made.to_bytes())
                    })*
                }
            }

            /// ECDH: the x coordinate of the shared point, field_length bytes.
            pub fn agree(&self, peer: &[u8]) -> Result<Secret> {
                match self {
                    $($(#[$when])* Self::$name(_, key) => {
                        let peer = elliptic_curve::PublicKey::<$curve>::from_sec1_bytes(peer);
                        let peer = peer.map_err(|_| Error::PublicKeyInvalid)?;
                        let shared = ecdh::diffie_hellman(key.to_nonzero_scalar(), peer.as_affine());
                        Ok(Secret::from(&shared.raw_secret_bytes()[..]))
                    })*
                }
            }
        }

        impl PublicKey {
            /// Parses a compressed or uncompressed point. Returns `AttributeValueInvalid` if it is not on the curve, or
            /// is infinity.
            pub fn new(curve: Curve, point: &[u8]) -> Result<Self> {
                match curve {
                    $($(#[$when])* Curve::$name => {
                        let key = elliptic_curve::PublicKey::from_sec1_bytes(point);
                        let key = key.map_err(|_| Error::AttributeValueInvalid)?;
                        Ok(Self::$name(VerifyingKey::from(&key), key))
                    })*
                    _ => Err(Error::CurveNotSupported),
                }
            }

            /// Returns the uncompressed point (0x04 || x || y).
            pub fn point(&self) -> Vec<u8> {
                match self {
                    $($(#[$when])* Self::$name(_, key) => key.to_sec1_point(false).as_bytes().to_vec(),)*
                }
            }

            /// Verifies an ECDSA signature. Fails with `SignatureInvalid`, or `SignatureLenRange` if it is not `2 *
            /// field_length` bytes.
            pub fn verify(&self, prehash: &[u8], signature: &[u8]) -> Result<()> {
                match self {
                    $($(#[$when])* Self::$name(key, _) => {
                        if signature.len() != 2 * Curve::$name.field_length() {
                            return Err(Error::SignatureLenRange);
                        }
                        let signature =
                            Signature::from_slice(signature).map_err(|_| Error::SignatureInvalid)?;
                        // Normalise to low-s form first: `k256` rejects signatures with a high s, following Bitcoin,
                        // although standard ECDSA accepts both.
                        let signature = signature.normalize_s();
                        key.verify_prehash(&normalize_prehash(prehash, Curve::$name), &signature)
                            .map_err(|_| Error::SignatureInvalid)
                    })*
                }
            }
        }
    };
}

curves! {
    Secp256k1 => k256::Secp256k1,
    #[cfg(any(test, not(feature = "aws-lc")))]
    P224 => p224::NistP224,
    #[cfg(any(test, not(feature = "aws-lc")))]
    P256 => p256::NistP256,
    #[cfg(any(test, not(feature = "aws-lc")))]
    P384 => p384::NistP384,
    #[cfg(any(test, not(feature = "aws-lc")))]
    P521 => p521::NistP521,
    #[cfg(any(test, not(feature = "aws-lc")))]
    BrainpoolP256 => bp256::BrainpoolP256r1,
    #[cfg(any(test, not(feature = "aws-lc")))]
    BrainpoolP384 => bp384::BrainpoolP384r1,
}

impl PrivateKey {
    /// Generates a random private scalar of `field_length` bytes, by rejection sampling.
    pub fn generate(curve: Curve) -> Result<Secret> {
        loop {
            let mut scalar = Secret::zeroed(curve.field_length());
            crate::portable::random::fill(&mut scalar)?;
            if curve == Curve::P521 {
                scalar[0] &= 1;
            }
            if Self::new(curve, &scalar).is_ok() {
                return Ok(scalar);
            }
        }
    }
}

/// Pads or trims the leading zeros of a private scalar to make it `field_length` bytes long. Returns
/// `AttributeValueInvalid` if it is too large.
fn pad_scalar(curve: Curve, scalar: &[u8]) -> Result<Secret> {
    let length = curve.field_length();
    let cut = scalar.len().saturating_sub(length);
    if scalar[..cut].iter().any(|b| *b != 0) {
        return Err(Error::AttributeValueInvalid);
    }
    let mut out = Secret::zeroed(length);
    let scalar = &scalar[cut..];
    out[length - scalar.len()..].copy_from_slice(scalar);
    Ok(out)
}

/// Pads or truncates a digest to the field length. RustCrypto rejects a digest shorter than half the field, so a short
/// one is left-padded with zeros, which preserves its value.
fn normalize_prehash(prehash: &[u8], curve: Curve) -> std::borrow::Cow<'_, [u8]> {
    let length = curve.field_length();
    if prehash.len() >= length {
        return leftmost_bits(&prehash[..length], curve).into();
    }
    let mut padded = vec![0; length - prehash.len()];
    padded.extend_from_slice(prehash);
    padded.into()
}

/// Truncates a digest to the bit length of the group order, keeping the leftmost bits. This matters for P-521, where 66
/// bytes are seven bits too many.
fn leftmost_bits(prehash: &[u8], curve: Curve) -> Vec<u8> {
    let shift = 8 * prehash.len() as u32 - curve.bits();
    let mut carry = 0u16;
    let shifted = prehash.iter().map(|byte| {
        let wide = carry << 8 | u16::from(*byte);
        carry = wide & ((1 << shift) - 1);
        (wide >> shift) as u8
    });
    shifted.collect()
}

fn write(out: &mut [u8], bytes: &[u8]) -> Result<()> {
    if out.len() != bytes.len() {
        return Err(Error::GeneralError);
    }
    out.copy_from_slice(bytes);
    Ok(())
}
