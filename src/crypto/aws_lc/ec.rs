//! ECDSA and ECDH through AWS-LC, on P-224, P-256, P-384, P-521 and the brainpool curves. For secp256k1, which the
//! `portable` backend implements, this module returns `CurveNotSupported`.

use super::big::{Big, write_padded};
use super::{brainpool, check, not_null, owned};
use crate::{Curve, Secret};
use aws_lc_sys as aws;
use std::ptr::{null, null_mut};
use strongroom_base::error::{Code, Error, Result};

owned!(
    /// An EC_KEY; immutable after it is made, so any thread may use it.
    Handle,
    aws::EC_KEY,
    aws::EC_KEY_free
);
owned!(
    /// An EC_POINT.
    Point,
    aws::EC_POINT,
    aws::EC_POINT_free
);
owned!(
    /// An ECDSA_SIG.
    Pair,
    aws::ECDSA_SIG,
    aws::ECDSA_SIG_free
);

// SAFETY: AWS-LC reads an EC_KEY without changing it when signing, verifying and agreeing.
unsafe impl Send for Handle {}
// SAFETY: AWS-LC only reads an EC_KEY during ECDSA and ECDH, so threads can share it.
unsafe impl Sync for Handle {}

impl Handle {
    fn new(curve: Curve) -> Result<Self> {
        if let Some(group) = brainpool::group(curve)? {
            // SAFETY: the new key is checked for NULL, and takes its own reference to the group.
            unsafe {
                let key = Self(not_null(aws::EC_KEY_new(), Code::HostMemory)?);
                check(aws::EC_KEY_set_group(key.get(), group.get()), Code::HostMemory)?;
                return Ok(key);
            }
        }
        let nid = match curve {
            Curve::P224 => aws::NID_secp224r1,
            Curve::P256 => aws::NID_X9_62_prime256v1,
            Curve::P384 => aws::NID_secp384r1,
            Curve::P521 => aws::NID_secp521r1,
            _ => return Err(Error::CurveNotSupported),
        };
        // SAFETY: the call only allocates a key, and the result is checked for NULL.
        not_null(unsafe { aws::EC_KEY_new_by_curve_name(nid) }, Code::HostMemory).map(Self)
    }

    fn group(&self) -> *const aws::EC_GROUP {
        // SAFETY: the key is valid, and owns the returned group.
        unsafe { aws::EC_KEY_get0_group(self.get()) }
    }

    /// Decodes a point on this key's curve, or returns `error`.
    fn point(&self, encoded: &[u8], error: Code) -> Result<Point> {
        // Reject X9.62's hybrid point form. RustCrypto rejects it too, and PKCS#11 does not have it.
        if matches!(encoded.first(), Some(6 | 7)) {
            return Err(Error::new(error));
        }
        // SAFETY: the handles are valid, and the length is that of the slice. `EC_POINT_oct2point` rejects points that
        // are not on the curve.
        unsafe {
            let point = Point(not_null(aws::EC_POINT_new(self.group()), Code::HostMemory)?);
            let (bytes, length) = (encoded.as_ptr(), encoded.len());
            check(aws::EC_POINT_oct2point(self.group(), point.get(), bytes, length, null_mut()), error)?;
            check(1 - aws::EC_POINT_is_at_infinity(self.group(), point.get()), error)?;
            Ok(point)
        }
    }

    /// The public point, uncompressed.
    fn public_point(&self, curve: Curve) -> Vec<u8> {
        let mut out = vec![0; 1 + 2 * curve.field_length()];
        // SAFETY: the key is valid and has a public point, and the buffer has the length of an uncompressed point.
        unsafe {
            let point = aws::EC_KEY_get0_public_key(self.get());
            let form = aws::point_conversion_form_t::POINT_CONVERSION_UNCOMPRESSED;
            aws::EC_POINT_point2oct(self.group(), point, form, out.as_mut_ptr(), out.len(), null_mut());
        }
        out
    }
}

/// A parsed private key, ready to use.
pub struct PrivateKey {
    key: Handle,
    curve: Curve,
}

/// A parsed and validated public key, ready to use.
pub struct PublicKey {
    key: Handle,
    curve: Curve,
}

impl PrivateKey {
    /// Generates a random private scalar of `field_length` bytes.
    pub fn generate(curve: Curve) -> Result<Secret> {
        let key = Handle::new(curve)?;
        let mut scalar = Secret::zeroed(curve.field_length());
        // SAFETY: the key is valid, and its private scalar is read only after generation has succeeded.
        unsafe {
            // `EC_KEY_generate_key_fips` also runs the pairwise consistency test that FIPS requires.
            let fips = cfg!(feature = "fips") && brainpool::group(curve)?.is_none();
            let generate = if fips { aws::EC_KEY_generate_key_fips } else { aws::EC_KEY_generate_key };
            check(generate(key.get()), Code::FunctionFailed)?;
            write_padded(aws::EC_KEY_get0_private_key(key.get()), &mut scalar)?;
        }
        Ok(scalar)
    }

    /// Parses a private scalar, which may be short or have leading zeros. Returns `AttributeValueInvalid` outside 1..n.
    pub fn new(curve: Curve, scalar: &[u8]) -> Result<Self> {
        let key = Handle::new(curve)?;
        let number = Big::from_bytes(scalar)?;
        // SAFETY: the handles are valid, and the setters copy their arguments.
        unsafe {
            check(1 - aws::BN_is_zero(number.get()), Code::AttributeValueInvalid)?;
            check(aws::EC_KEY_set_private_key(key.get(), number.get()), Code::AttributeValueInvalid)?;
            let point = Point(not_null(aws::EC_POINT_new(key.group()), Code::HostMemory)?);
            let made = aws::EC_POINT_mul(key.group(), point.get(), number.get(), null(), null(), null_mut());
            check(made, Code::AttributeValueInvalid)?;
            check(aws::EC_KEY_set_public_key(key.get(), point.get()), Code::AttributeValueInvalid)?;
        }
        Ok(Self { key, curve })
    }

    /// The public point, uncompressed (0x04 || x || y).
    pub fn public_point(&self) -> Result<Vec<u8>> {
        Ok(self.key.public_point(self.curve))
    }

    /// ECDSA over a prehash of any length; `signature` is r || s, 2 * field_length bytes.
    pub fn sign(&self, prehash: &[u8], signature: &mut [u8]) -> Result<()> {
        let length = self.curve.field_length();
        if signature.len() != 2 * length {
            return Err(Error::GeneralError);
        }
        // SAFETY: the key is valid, and r and s are read while the signature that owns them is alive.
        unsafe {
            let made = aws::ECDSA_do_sign(prehash.as_ptr(), prehash.len(), self.key.get());
            let pair = Pair(not_null(made, Code::FunctionFailed)?);
            let (r, s) = signature.split_at_mut(length);
            write_padded(aws::ECDSA_SIG_get0_r(pair.get()), r)?;
            write_padded(aws::ECDSA_SIG_get0_s(pair.get()), s)
        }
    }

    /// ECDH: the x coordinate of the shared point, field_length bytes.
    pub fn agree(&self, peer: &[u8]) -> Result<Secret> {
        let point = self.key.point(peer, Code::PublicKeyInvalid)?;
        let mut shared = Secret::zeroed(self.curve.field_length());
        // SAFETY: the handles are valid, and the output has the length of a field element.
        let written = unsafe {
            aws::ECDH_compute_key(shared.as_mut_ptr().cast(), shared.len(), point.get(), self.key.get(), None)
        };
        check(i32::from(written == shared.len() as i32), Code::FunctionFailed)?;
        Ok(shared)
    }
}

impl PublicKey {
    /// Parses a compressed or uncompressed point. Returns `AttributeValueInvalid` if it is not on the curve, or is
    /// infinity.
    pub fn new(curve: Curve, point: &[u8]) -> Result<Self> {
        let key = Handle::new(curve)?;
        let point = key.point(point, Code::AttributeValueInvalid)?;
        // SAFETY: both handles are valid, and the setter copies the point.
        check(unsafe { aws::EC_KEY_set_public_key(key.get(), point.get()) }, Code::AttributeValueInvalid)?;
        Ok(Self { key, curve })
    }

    /// Returns the uncompressed point (0x04 || x || y).
    pub fn point(&self) -> Vec<u8> {
        self.key.public_point(self.curve)
    }

    /// Verifies an ECDSA signature. Fails with `SignatureInvalid`, or `SignatureLenRange` if it is not `2 *
    /// field_length` bytes.
    pub fn verify(&self, prehash: &[u8], signature: &[u8]) -> Result<()> {
        let length = self.curve.field_length();
        if signature.len() != 2 * length {
            return Err(Error::SignatureLenRange);
        }
        let (r, s) = signature.split_at(length);
        let (r, s) = (Big::from_bytes(r)?, Big::from_bytes(s)?);
        // SAFETY: live handles; set0 takes ownership of both numbers when it returns 1, which it always does for
        // non-NULL numbers.
        unsafe {
            let pair = Pair(not_null(aws::ECDSA_SIG_new(), Code::HostMemory)?);
            check(aws::ECDSA_SIG_set0(pair.get(), r.release(), s.release()), Code::GeneralError)?;
            let verified = aws::ECDSA_do_verify(prehash.as_ptr(), prehash.len(), pair.get(), self.key.get());
            check(verified, Code::SignatureInvalid)
        }
    }
}
