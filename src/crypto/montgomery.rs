//! Key agreement with X25519 and X448 (RFC 7748). The build selects the backend for X25519. X448 always uses
//! RustCrypto, because AWS-LC does not implement it.

use super::ec::params_match_curve;
use super::{Secret, x25519};
use strongroom_base::error::{Error, Result};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Montgomery {
    X25519,
    X448,
}

impl Montgomery {
    pub const ALL: [Montgomery; 2] = [Montgomery::X25519, Montgomery::X448];

    /// Size of the field in bits: 255, 448.
    pub const fn bits(self) -> u32 {
        match self {
            Montgomery::X25519 => 255,
            Montgomery::X448 => 448,
        }
    }

    /// Returns the length in bytes of a private key, a public key and a shared secret: 32 or 56.
    pub const fn length(self) -> usize {
        self.bits().div_ceil(8) as usize
    }

    /// RFC 8410's OID, tag and length included (CKA_EC_PARAMS).
    pub const fn oid_der(self) -> &'static [u8] {
        match self {
            Montgomery::X25519 => &[0x06, 0x03, 0x2b, 0x65, 0x6e],
            Montgomery::X448 => &[0x06, 0x03, 0x2b, 0x65, 0x6f],
        }
    }

    /// Parses CKA_EC_PARAMS, which holds the curve's OID, or its name as a PrintableString.
    pub fn from_params(params: &[u8]) -> Option<Montgomery> {
        /// The name "curve25519" as OpenSC's pkcs11-tool 0.23 encodes it, with a length byte that is one too large.
        const OPENSC_CURVE25519: &[u8] = b"\x13\x0bcurve25519";
        if params == OPENSC_CURVE25519 {
            return Some(Montgomery::X25519);
        }
        let names: [&[&[u8]]; 2] = [&[b"curve25519", b"X25519"], &[b"curve448", b"X448"]];
        let mut curves = Montgomery::ALL.into_iter().zip(names);
        curves
            .find(|(curve, names)| params_match_curve(params, curve.oid_der(), names))
            .map(|(curve, _)| curve)
    }

    /// Computes the public key from a private key. Returns `AttributeValueInvalid` if the private key has the wrong
    /// length.
    pub fn public(self, private: &[u8]) -> Result<Vec<u8>> {
        Ok(match self {
            Montgomery::X25519 => x25519::public(as_array(private)?).to_vec(),
            Montgomery::X448 => {
                x448::x448_unchecked(*as_array(private)?, x448::X448_BASEPOINT_BYTES).to_vec()
            }
        })
    }

    /// Returns the shared secret. An all-zero result, caused by a small-order point, is `PublicKeyInvalid` (RFC 7748
    /// §6), as is a peer key of the wrong length.
    pub fn agree(self, private: &[u8], peer: &[u8]) -> Result<Secret> {
        let peer_of_curve = |_| Error::PublicKeyInvalid;
        match self {
            Montgomery::X25519 => x25519::agree(as_array(private)?, as_array(peer).map_err(peer_of_curve)?),
            Montgomery::X448 => {
                let peer = as_array(peer).map_err(peer_of_curve)?;
                let shared = Zeroizing::new(x448::x448_unchecked(*as_array(private)?, *peer));
                let zeros = bool::from(shared.ct_eq(&[0; 56]));
                if zeros { Err(Error::PublicKeyInvalid) } else { Ok(Secret::from(&shared[..])) }
            }
        }
    }
}

fn as_array<const LENGTH: usize>(bytes: &[u8]) -> Result<&[u8; LENGTH]> {
    bytes.try_into().map_err(|_| Error::AttributeValueInvalid)
}
