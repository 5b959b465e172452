//! EdDSA keys (RFC 8032): common types for Ed25519, whose backend the build selects, and Ed448.

use super::ec::params_match_curve;
use super::{EdScheme, Secret, ed448, ed25519};
use strongroom_base::error::{Error, Result};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Edwards {
    Ed25519,
    Ed448,
}

impl Edwards {
    pub const ALL: [Edwards; 2] = [Edwards::Ed25519, Edwards::Ed448];

    /// Size of the field in bits: 255, 448.
    pub const fn bits(self) -> u32 {
        match self {
            Edwards::Ed25519 => 255,
            Edwards::Ed448 => 448,
        }
    }

    /// Returns the length in bytes of a seed and of a public key: 32 or 57.
    pub const fn length(self) -> usize {
        match self {
            Edwards::Ed25519 => 32,
            Edwards::Ed448 => ed448::KEY_LENGTH,
        }
    }

    /// Returns the length of a signature in bytes: 64 or 114.
    pub const fn signature_length(self) -> usize {
        2 * self.length()
    }

    /// RFC 8410's OID, tag and length included (CKA_EC_PARAMS).
    pub const fn oid_der(self) -> &'static [u8] {
        match self {
            Edwards::Ed25519 => &[0x06, 0x03, 0x2b, 0x65, 0x70],
            Edwards::Ed448 => &[0x06, 0x03, 0x2b, 0x65, 0x71],
        }
    }

    /// Parses CKA_EC_PARAMS, which holds the curve's OID, or its name as a PrintableString.
    pub fn from_params(params: &[u8]) -> Option<Edwards> {
        let names: [&[&[u8]]; 2] = [&[b"edwards25519", b"Ed25519"], &[b"edwards448", b"Ed448"]];
        let mut curves = Edwards::ALL.into_iter().zip(names);
        curves
            .find(|(curve, names)| params_match_curve(params, curve.oid_der(), names))
            .map(|(curve, _)| curve)
    }
}

#[allow(clippy::large_enum_variant)] // Few keys are in use at a time, so the size costs little.
pub enum PrivateKey {
    Ed25519(ed25519::PrivateKey),
    Ed448(ed448::PrivateKey),
}

#[allow(clippy::large_enum_variant)] // Few keys are in use at a time, so the large variant wastes little memory.
pub enum PublicKey {
    Ed25519(ed25519::PublicKey),
    Ed448(ed448::PublicKey),
}

impl PrivateKey {
    /// Creates a key from a seed. Returns `AttributeValueInvalid` if the seed has the wrong length for the curve.
    pub fn new(curve: Edwards, seed: &[u8]) -> Result<Self> {
        match curve {
            Edwards::Ed25519 => ed25519::PrivateKey::new(seed).map(Self::Ed25519),
            Edwards::Ed448 => ed448::PrivateKey::new(seed).map(Self::Ed448),
        }
    }

    /// A new random seed.
    pub fn generate(curve: Edwards) -> Result<Secret> {
        Secret::random(curve.length())
    }

    pub fn public(&self) -> Vec<u8> {
        match self {
            Self::Ed25519(key) => key.public().to_vec(),
            Self::Ed448(key) => key.public().to_vec(),
        }
    }

    /// Signs `message` under the given EdDSA scheme. `signature` must have [`Edwards::signature_length`] bytes.
    pub fn sign_as(&self, scheme: &EdScheme, message: &[u8], signature: &mut [u8]) -> Result<()> {
        match self {
            Self::Ed25519(key) => {
                let signature = signature.try_into().map_err(|_| Error::GeneralError)?;
                key.sign_as(scheme, message, signature)
            }
            Self::Ed448(key) => {
                let signature = signature.try_into().map_err(|_| Error::GeneralError)?;
                key.sign_as(scheme, message, signature)
            }
        }
    }
}

impl PublicKey {
    /// Parses a public key. Returns `AttributeValueInvalid` unless it is a point on the curve and not of small order.
    pub fn new(curve: Edwards, public: &[u8]) -> Result<Self> {
        match curve {
            Edwards::Ed25519 => ed25519::PublicKey::new(public).map(Self::Ed25519),
            Edwards::Ed448 => ed448::PublicKey::new(public).map(Self::Ed448),
        }
    }

    /// Verifies a signature. Fails with `SignatureInvalid` or `SignatureLenRange`.
    pub fn verify_as(&self, scheme: &EdScheme, message: &[u8], signature: &[u8]) -> Result<()> {
        match self {
            Self::Ed25519(key) => key.verify_as(scheme, message, signature),
            Self::Ed448(key) => key.verify_as(scheme, message, signature),
        }
    }
}
