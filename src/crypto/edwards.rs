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

    /// Bytes of a seed and of a public key: 32, 57.
    pub const fn length(self) -> usize {
        match self {
            Edwards::Ed25519 => 32,
            Edwards::Ed448 => ed448::KEY_LENGTH,
        }
    }

    /// Bytes of a signature: 64, 114.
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

    /// From CKA_EC_PARAMS: the OID, or the curve's name as a PrintableString.
    pub fn from_params(params: &[u8]) -> Option<Edwards> {
        let names: [&[&[u8]]; 2] = [&[b"edwards25519", b"Ed25519"], &[b"edwards448", b"Ed448"]];
        let mut curves = Edwards::ALL.into_iter().zip(names);
        curves
            .find(|(curve, names)| params_match_curve(params, curve.oid_der(), names))
            .map(|(curve, _)| curve)
    }
}

#[allow(clippy::large_enum_variant)] // One for each key in use: few, so the size costs little.
pub enum PrivateKey {
    Ed25519(ed25519::PrivateKey),
    Ed448(ed448::PrivateKey),
}

#[allow(clippy::large_enum_variant)] // As above.
pub enum PublicKey {
    Ed25519(ed25519::PublicKey),
    Ed448(ed448::PublicKey),
}

impl PrivateKey {
    /// From the seed; another length than the curve's is `AttributeValueInvalid`.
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

    /// `signature` has [`Edwards::signature_length`] bytes.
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
