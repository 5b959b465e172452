//! ECDSA and ECDH on short Weierstrass curves through RustCrypto. A build with AWS-LC uses only secp256k1 from here. In
//! that build, `cfg` attributes exclude the other curves except in tests, because the linker cannot tell that they are
//! unused.

use crate::{Curve, Secret};
use ecdsa::signature::hazmat::{PrehashSigner, PrehashVerifier, RandomizedPrehashSigner};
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
                        // Releases up to 0.6.0 gave different P-521 digests one deterministic nonce (SECURITY.md). A new
                        // signature with a nonce that they have used would reveal the key.
                        let made = match Curve::$name {
                            Curve::P521 => key.sign_prehash_with_rng(&mut getrandom::SysRng, prehash),
                            _ => key.sign_prehash(prehash),
                        };
                        let made: Signature<$curve> = made.map_err(|e| Error::FunctionFailed.because(e))?;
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
                        key.verify_prehash(prehash, &signature).map_err(|_| Error::SignatureInvalid)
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

fn write(out: &mut [u8], bytes: &[u8]) -> Result<()> {
    if out.len() != bytes.len() {
        return Err(Error::GeneralError);
    }
    out.copy_from_slice(bytes);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_p521_digests_never_share_a_nonce() {
        let key = PrivateKey::new(Curve::P521, &[7; 65]).unwrap();
        let r_of = |last| {
            let mut signature = [0; 132];
            key.sign(&[&[9; 63][..], &[last]].concat(), &mut signature).unwrap();
            signature[..66].to_vec()
        };
        assert_ne!(r_of(1), r_of(2));
        assert_ne!(r_of(1), r_of(1));
    }
}
