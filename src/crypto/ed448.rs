//! Ed448 and Ed448ph (RFC 8032 §5.2), each with a context or without. RustCrypto computes them in every build, because
//! AWS-LC has neither.

use super::EdScheme;
use ed448_goldilocks::elliptic_curve::Group;
use ed448_goldilocks::shake::Shake256;
use ed448_goldilocks::shake::digest::Update;
use ed448_goldilocks::{PreHasherXof, Signature, SigningKey, VerifyingKey};
use strongroom_base::error::{Error, Result};

/// The length in bytes of a seed, and of a public key.
pub(crate) const KEY_LENGTH: usize = 57;
pub(crate) const SIGNATURE_LENGTH: usize = 114;

pub struct PrivateKey(SigningKey);
pub struct PublicKey(VerifyingKey);

fn prehash(message: &[u8]) -> PreHasherXof<Shake256> {
    Shake256::default().chain(message).into()
}

/// Returns whether a point has the canonical encoding of RFC 8032 §5.2.3: unused bits are zero, and y is below p.
/// `ed448_goldilocks` also accepts other encodings.
fn is_canonical(point: &[u8; KEY_LENGTH]) -> bool {
    // 2^448 - 2^224 - 1, little-endian.
    let prime: [u8; KEY_LENGTH - 1] = std::array::from_fn(|index| if index == 28 { 0xfe } else { 0xff });
    let [y @ .., last] = point;
    last & 0x7f == 0 && y.iter().rev().lt(prime.iter().rev())
}

impl PrivateKey {
    /// Creates a key from a seed. Returns `AttributeValueInvalid` if the seed has the wrong length.
    pub fn new(seed: &[u8]) -> Result<Self> {
        SigningKey::try_from(seed).map(Self).map_err(|_| Error::AttributeValueInvalid)
    }

    pub fn public(&self) -> [u8; KEY_LENGTH] {
        self.0.verifying_key().to_bytes()
    }

    /// Signs a message under the given scheme. Returns `MechanismParamInvalid` for a context of more than 255 bytes.
    pub fn sign_as(
        &self,
        scheme: &EdScheme,
        message: &[u8],
        signature: &mut [u8; SIGNATURE_LENGTH],
    ) -> Result<()> {
        let made = match scheme {
            EdScheme::Pure => Ok(self.0.sign_raw(message)),
            EdScheme::Context(context) => self.0.sign_ctx(context, message),
            EdScheme::Prehash(context) => self.0.sign_prehashed(Some(context), prehash(message)),
        };
        *signature = made.map_err(|_| Error::MechanismParamInvalid)?.to_bytes();
        Ok(())
    }
}

impl PublicKey {
    /// Parses a public key. Returns `AttributeValueInvalid` if it is not a point on the curve, or has small order,
    /// which would let anyone forge signatures.
    pub fn new(public: &[u8]) -> Result<Self> {
        let public: &[u8; KEY_LENGTH] = public.try_into().map_err(|_| Error::AttributeValueInvalid)?;
        if !is_canonical(public) {
            return Err(Error::AttributeValueInvalid);
        }
        let key = VerifyingKey::from_bytes(public).map_err(|_| Error::AttributeValueInvalid)?;
        let of_small_order = key.to_edwards().double().double().is_identity();
        if bool::from(of_small_order) { Err(Error::AttributeValueInvalid) } else { Ok(Self(key)) }
    }

    /// Verifies a signature. Fails with `SignatureInvalid` or `SignatureLenRange`.
    pub fn verify_as(&self, scheme: &EdScheme, message: &[u8], signature: &[u8]) -> Result<()> {
        let signature: &[u8; SIGNATURE_LENGTH] =
            signature.try_into().map_err(|_| Error::SignatureLenRange)?;
        if !signature.first_chunk().is_some_and(is_canonical) {
            return Err(Error::SignatureInvalid);
        }
        let signature = Signature::from_bytes(signature);
        match scheme {
            EdScheme::Pure => self.0.verify_raw(&signature, message),
            // `ed448_goldilocks` rejects a context longer than 255 bytes when signing but not when verifying, so reject
            // it here.
            EdScheme::Context(context) | EdScheme::Prehash(context) if context.len() > 255 => {
                return Err(Error::MechanismParamInvalid);
            }
            EdScheme::Context(context) => self.0.verify_ctx(&signature, context, message),
            EdScheme::Prehash(context) => {
                self.0.verify_prehashed(&signature, Some(context), prehash(message))
            }
        }
        .map_err(|_| Error::SignatureInvalid)
    }
}
