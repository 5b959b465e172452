//! ECDSA and ECDH keys on short Weierstrass curves, dispatching to the faster backend for each curve. secp256k1 always
//! uses the portable backend, and the other curves the build's default. RustCrypto has no brainpoolP320r1 or
//! brainpoolP512r1, so a build without AWS-LC lacks them.

use super::{Secret, portable};
use strongroom_base::error::Result;

#[cfg(feature = "aws-lc")]
use super::aws_lc::ec as chosen;
#[cfg(not(feature = "aws-lc"))]
use super::portable::ec as chosen;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Curve {
    P224,
    P256,
    P384,
    P521,
    Secp256k1,
    /// brainpoolP256r1 (RFC 5639). The other brainpool variants are also the `r1` curves.
    BrainpoolP256,
    BrainpoolP320,
    BrainpoolP384,
    BrainpoolP512,
}

impl Curve {
    /// The curves of this build.
    pub const ALL: [Curve; if cfg!(feature = "aws-lc") { 9 } else { 7 }] = [
        Curve::P224,
        Curve::P256,
        Curve::P384,
        Curve::P521,
        Curve::Secp256k1,
        Curve::BrainpoolP256,
        Curve::BrainpoolP384,
        #[cfg(feature = "aws-lc")]
        Curve::BrainpoolP320,
        #[cfg(feature = "aws-lc")]
        Curve::BrainpoolP512,
    ];

    /// The name in messages and command-line options.
    pub const fn name(self) -> &'static str {
        match self {
            Curve::P224 => "P-224",
            Curve::P256 => "P-256",
            Curve::P384 => "P-384",
            Curve::P521 => "P-521",
            Curve::Secp256k1 => "secp256k1",
            Curve::BrainpoolP256 => "brainpoolP256r1",
            Curve::BrainpoolP320 => "brainpoolP320r1",
            Curve::BrainpoolP384 => "brainpoolP384r1",
            Curve::BrainpoolP512 => "brainpoolP512r1",
        }
    }

    /// Size of the field in bits: 224, 256, 320, 384, 512, 521.
    pub const fn bits(self) -> u32 {
        match self {
            Curve::P224 => 224,
            Curve::P256 | Curve::Secp256k1 | Curve::BrainpoolP256 => 256,
            Curve::BrainpoolP320 => 320,
            Curve::P384 | Curve::BrainpoolP384 => 384,
            Curve::BrainpoolP512 => 512,
            Curve::P521 => 521,
        }
    }

    /// Length of a field element and of a scalar in bytes: 28, 32, 40, 48, 64, 66.
    pub const fn field_length(self) -> usize {
        self.bits().div_ceil(8) as usize
    }

    /// DER OBJECT IDENTIFIER of the named curve, tag and length included (CKA_EC_PARAMS).
    pub const fn oid_der(self) -> &'static [u8] {
        match self {
            Curve::P224 => &[0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x21],
            Curve::P256 => &[0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07],
            Curve::P384 => &[0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x22],
            Curve::P521 => &[0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x23],
            Curve::Secp256k1 => &[0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x0a],
            Curve::BrainpoolP256 => &[0x06, 0x09, 0x2b, 0x24, 0x03, 0x03, 0x02, 0x08, 0x01, 0x01, 0x07],
            Curve::BrainpoolP320 => &[0x06, 0x09, 0x2b, 0x24, 0x03, 0x03, 0x02, 0x08, 0x01, 0x01, 0x09],
            Curve::BrainpoolP384 => &[0x06, 0x09, 0x2b, 0x24, 0x03, 0x03, 0x02, 0x08, 0x01, 0x01, 0x0b],
            Curve::BrainpoolP512 => &[0x06, 0x09, 0x2b, 0x24, 0x03, 0x03, 0x02, 0x08, 0x01, 0x01, 0x0d],
        }
    }

    const fn names(self) -> &'static [&'static [u8]] {
        match self {
            Curve::P224 => &[b"secp224r1", b"P-224"],
            Curve::P256 => &[b"secp256r1", b"prime256v1", b"P-256"],
            Curve::P384 => &[b"secp384r1", b"P-384"],
            Curve::P521 => &[b"secp521r1", b"P-521"],
            Curve::Secp256k1 => &[b"secp256k1"],
            Curve::BrainpoolP256 => &[b"brainpoolP256r1"],
            Curve::BrainpoolP320 => &[b"brainpoolP320r1"],
            Curve::BrainpoolP384 => &[b"brainpoolP384r1"],
            Curve::BrainpoolP512 => &[b"brainpoolP512r1"],
        }
    }

    /// Parses CKA_EC_PARAMS, which holds the curve's DER OID, or its name as a PrintableString (`secp256r1`,
    /// `prime256v1`).
    pub fn from_params(der: &[u8]) -> Option<Curve> {
        Curve::ALL.into_iter().find(|curve| params_match_curve(der, curve.oid_der(), curve.names()))
    }
}

/// Whether a CKA_EC_PARAMS is this OID or, as a PrintableString, one of these names.
pub(super) fn params_match_curve(params: &[u8], oid: &[u8], names: &[&[u8]]) -> bool {
    let named = |name: &&[u8]| {
        params.len() == name.len() + 2
            && params.starts_with(&[0x13, name.len() as u8])
            && params.ends_with(name)
    };
    params == oid || names.iter().any(named)
}

/// A parsed private key, ready to use.
#[allow(clippy::large_enum_variant)] // Boxing the large variant would slow down every signature.
pub enum PrivateKey {
    Chosen(chosen::PrivateKey),
    Portable(portable::ec::PrivateKey),
}

/// A parsed and validated public key, ready to use.
#[allow(clippy::large_enum_variant)] // Not boxed, to avoid an indirection in every operation.
pub enum PublicKey {
    Chosen(chosen::PublicKey),
    Portable(portable::ec::PublicKey),
}

impl PrivateKey {
    /// Generates a random private scalar of [`Curve::field_length`] bytes.
    pub fn generate(curve: Curve) -> Result<Secret> {
        match curve {
            Curve::Secp256k1 => portable::ec::PrivateKey::generate(curve),
            _ => chosen::PrivateKey::generate(curve),
        }
    }

    /// Parses a private scalar, which may be short or have leading zeros. Returns `AttributeValueInvalid` outside 1..n.
    pub fn new(curve: Curve, scalar: &[u8]) -> Result<Self> {
        Ok(match curve {
            Curve::Secp256k1 => Self::Portable(portable::ec::PrivateKey::new(curve, scalar)?),
            _ => Self::Chosen(chosen::PrivateKey::new(curve, scalar)?),
        })
    }

    /// The public point, uncompressed (0x04 || x || y).
    pub fn public_point(&self) -> Result<Vec<u8>> {
        match self {
            Self::Chosen(key) => key.public_point(),
            Self::Portable(key) => key.public_point(),
        }
    }

    /// ECDSA over a prehash of any length (empty included; left-truncated to the order's bits).
    /// `signature` is r || s, 2 * field_length bytes.
    pub fn sign(&self, prehash: &[u8], signature: &mut [u8]) -> Result<()> {
        match self {
            Self::Chosen(key) => key.sign(prehash, signature),
            Self::Portable(key) => key.sign(prehash, signature),
        }
    }

    /// ECDH: the x coordinate of the shared point, field_length bytes. `peer` is an uncompressed
    /// or compressed point; anything not on the curve is `PublicKeyInvalid`.
    pub fn agree(&self, peer: &[u8]) -> Result<Secret> {
        match self {
            Self::Chosen(key) => key.agree(peer),
            Self::Portable(key) => key.agree(peer),
        }
    }
}

impl PublicKey {
    /// Parses a compressed or uncompressed point. Returns `AttributeValueInvalid` if it is not on the curve, or is
    /// infinity.
    pub fn new(curve: Curve, point: &[u8]) -> Result<Self> {
        Ok(match curve {
            Curve::Secp256k1 => Self::Portable(portable::ec::PublicKey::new(curve, point)?),
            _ => Self::Chosen(chosen::PublicKey::new(curve, point)?),
        })
    }

    /// Returns the uncompressed point.
    pub fn point(&self) -> Vec<u8> {
        match self {
            Self::Chosen(key) => key.point(),
            Self::Portable(key) => key.point(),
        }
    }

    /// Verifies an ECDSA signature. Fails with `SignatureInvalid`, or `SignatureLenRange` if it is not `2 *
    /// field_length` bytes.
    pub fn verify(&self, prehash: &[u8], signature: &[u8]) -> Result<()> {
        match self {
            Self::Chosen(key) => key.verify(prehash, signature),
            Self::Portable(key) => key.verify(prehash, signature),
        }
    }
}
