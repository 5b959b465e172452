//! HSS signature verification (RFC 8554, SP 800-208) for LMS trees of height 5 and 10, with 32-byte SHA-256 hashes. The
//! crate `lms-signature` verifies single trees; the hierarchy (§6) is implemented here. Signing is not supported: an
//! HSS signer must never reuse its state, and copying, backing up or replicating a token would duplicate that state.

use lms_signature::lms::{LmsMode, LmsSha256M32H5, LmsSha256M32H10, Signature, VerifyingKey};
use lms_signature::ots::{LmsOtsSha256N32W1, LmsOtsSha256N32W2, LmsOtsSha256N32W4, LmsOtsSha256N32W8};
use signature::Verifier;
use strongroom_base::error::{Error, Result};

/// The length of an LMS public key in bytes. An HSS public key is the number of levels, followed by an LMS public key.
const LMS_PUBLIC_LENGTH: usize = 56;
pub const PUBLIC_KEY_LENGTH: usize = 4 + LMS_PUBLIC_LENGTH;
/// The maximum number of levels in an HSS hierarchy (RFC 8554 §6).
const MAX_LEVELS: u32 = 8;

/// Verifies an LMS signature, given the tree's public key, the message and the signature.
type VerifyLms = fn(&[u8], &[u8], &[u8]) -> bool;

fn check<Mode: LmsMode>(public: &[u8], message: &[u8], signature: &[u8]) -> bool {
    let public = VerifyingKey::<Mode>::try_from(public).ok();
    public
        .zip(Signature::<Mode>::try_from(signature).ok())
        .is_some_and(|(public, signature)| public.verify(message, &signature).is_ok())
}

/// Returns the verifier and the signature length in bytes for an LMS and LM-OTS type.
fn verifier_for_types(lms_type: u32, lmots_type: u32) -> Option<(VerifyLms, usize)> {
    macro_rules! with {
        ($mode:ident) => {
            match lmots_type {
                1 => check::<$mode<LmsOtsSha256N32W1>>,
                2 => check::<$mode<LmsOtsSha256N32W2>>,
                3 => check::<$mode<LmsOtsSha256N32W4>>,
                _ => check::<$mode<LmsOtsSha256N32W8>>,
            }
        };
    }
    // The number of hash chains in a one-time signature (p in §4.1). The randomiser C before them is not counted.
    let chains = [265, 133, 67, 34][(lmots_type as usize).checked_sub(1).filter(|index| *index < 4)?];
    let (check, height): (VerifyLms, _) = match lms_type {
        5 => (with!(LmsSha256M32H5), 5),
        6 => (with!(LmsSha256M32H10), 10),
        _ => return None,
    };
    Some((check, 12 + 32 * (1 + chains + height)))
}

fn read_u32(bytes: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(*bytes.first_chunk()?))
}

/// An HSS public key. The numeric fields have the values of the corresponding PKCS#11 attributes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublicKey {
    pub levels: u32,
    pub lms_type: u32,
    pub lmots_type: u32,
    tree: [u8; LMS_PUBLIC_LENGTH],
}

impl PublicKey {
    /// Parses a public key. Returns `AttributeValueInvalid` for a wrong length, or an unsupported tree type or number
    /// of levels.
    pub fn new(bytes: &[u8]) -> Result<Self> {
        let parse = || {
            let (levels, public): (_, [u8; LMS_PUBLIC_LENGTH]) =
                (read_u32(bytes)?, bytes.get(4..)?.try_into().ok()?);
            let (lms_type, lmots_type) = (read_u32(&public)?, read_u32(&public[4..])?);
            verifier_for_types(lms_type, lmots_type)?;
            (1..=MAX_LEVELS).contains(&levels).then_some(Self { levels, lms_type, lmots_type, tree: public })
        };
        parse().ok_or(Error::AttributeValueInvalid)
    }

    /// Verifies a signature. Fails with `SignatureInvalid`, or with `SignatureLenRange` if the signature's length does
    /// not match the tree types.
    pub fn verify(&self, message: &[u8], signature: &[u8]) -> Result<()> {
        let below = read_u32(signature).ok_or(Error::SignatureLenRange)?;
        if below != self.levels - 1 {
            return Err(Error::SignatureInvalid);
        }
        let (mut tree, mut rest) = (&self.tree[..], &signature[4..]);
        for _ in 0..below {
            let (signed, next) = split_signature(tree, rest)?;
            let (public, next) = next.split_at_checked(LMS_PUBLIC_LENGTH).ok_or(Error::SignatureLenRange)?;
            verify(tree, public, signed)?;
            (tree, rest) = (public, next);
        }
        match split_signature(tree, rest)? {
            (signed, []) => verify(tree, message, signed),
            _ => Err(Error::SignatureLenRange),
        }
    }
}

fn verifier_for_key(public: &[u8]) -> Result<(VerifyLms, usize)> {
    let types = read_u32(public).zip(public.get(4..).and_then(read_u32));
    types.and_then(|(lms, lmots)| verifier_for_types(lms, lmots)).ok_or(Error::SignatureInvalid)
}

/// Splits off the leading LMS signature for this public key, and returns it with the remaining bytes.
fn split_signature<'a>(public: &[u8], signature: &'a [u8]) -> Result<(&'a [u8], &'a [u8])> {
    signature.split_at_checked(verifier_for_key(public)?.1).ok_or(Error::SignatureLenRange)
}

fn verify(public: &[u8], message: &[u8], signature: &[u8]) -> Result<()> {
    if verifier_for_key(public)?.0(public, message, signature) {
        Ok(())
    } else {
        Err(Error::SignatureInvalid)
    }
}
