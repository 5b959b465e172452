//! ML-KEM (FIPS 203). RustCrypto expands seeds: AWS-LC's function for that is experimental, and its Rust crate lacks it
//! on some platforms. The FIPS module's crate has it everywhere, and the `fips` build uses it.

use super::ml_dsa::{Call, Handle};
use super::{check, not_null};
use crate::Secret;
use crate::ml_kem::{SHARED_SECRET_LENGTH, Set};
use aws_lc_sys as aws;
use std::ptr::null_mut;
use strongroom_base::error::{Code, Error, Result};

fn nid(set: Set) -> i32 {
    match set {
        Set::MlKem512 => aws::NID_MLKEM512,
        Set::MlKem768 => aws::NID_MLKEM768,
        Set::MlKem1024 => aws::NID_MLKEM1024,
    }
}

fn begin_generation(set: Set) -> Result<Call> {
    // SAFETY: the context is newly allocated.
    unsafe {
        let context = aws::EVP_PKEY_CTX_new_id(aws::EVP_PKEY_KEM, null_mut());
        let context = Call(not_null(context, Code::HostMemory)?);
        check(aws::EVP_PKEY_CTX_kem_set_params(context.get(), nid(set)), Code::FunctionFailed)?;
        check(aws::EVP_PKEY_keygen_init(context.get()), Code::FunctionFailed)?;
        Ok(context)
    }
}

/// Expands a 64-byte seed into a private key. Returns `AttributeValueInvalid` for any other length.
#[cfg(feature = "fips")]
fn expand(set: Set, seed: &[u8]) -> Result<Secret> {
    if seed.len() != crate::ml_kem::SEED {
        return Err(Error::AttributeValueInvalid);
    }
    let (mut key, mut given) = (null_mut(), seed.len());
    let (mut expanded, mut length) = (Secret::zeroed(set.private_length()), set.private_length());
    // SAFETY: the context and the generated key are newly allocated, and each pointer is passed with the length of its
    // slice.
    unsafe {
        let context = begin_generation(set)?;
        let made = aws::EVP_PKEY_keygen_deterministic(context.get(), &mut key, seed.as_ptr(), &mut given);
        check(made, Code::FunctionFailed)?;
        let key = Handle::new(not_null(key, Code::FunctionFailed)?);
        let read = aws::EVP_PKEY_get_raw_private_key(key.get(), expanded.as_mut_ptr(), &mut length);
        check(read, Code::FunctionFailed)?;
    }
    Ok(expanded)
}

pub struct PrivateKey {
    set: Set,
    key: Handle,
    expanded: Secret,
}

impl PrivateKey {
    /// Generates a key for one key exchange. It has no seed, and needs none of the checks of a stored key.
    pub fn generate_ephemeral(set: Set) -> Result<Self> {
        let (mut expanded, mut length) = (Secret::zeroed(set.private_length()), set.private_length());
        // SAFETY: the context and the generated key are newly allocated, and the pointer is passed with the length of its
        // buffer.
        let key = unsafe {
            let (context, mut key) = (begin_generation(set)?, null_mut());
            check(aws::EVP_PKEY_keygen(context.get(), &mut key), Code::FunctionFailed)?;
            let key = Handle::new(not_null(key, Code::FunctionFailed)?);
            check(
                aws::EVP_PKEY_get_raw_private_key(key.get(), expanded.as_mut_ptr(), &mut length),
                Code::FunctionFailed,
            )?;
            key
        };
        Ok(Self { set, key, expanded })
    }

    /// Expands a 64-byte seed. Returns `AttributeValueInvalid` for another length.
    pub fn from_seed(set: Set, seed: &[u8]) -> Result<Self> {
        #[cfg(feature = "fips")]
        let expanded = expand(set, seed)?;
        #[cfg(not(feature = "fips"))]
        let expanded = crate::portable::ml_kem::PrivateKey::from_seed(set, seed)?.expanded()?;
        Self::from_expanded(set, &expanded)
    }

    /// Parses an expanded key. Returns `AttributeValueInvalid` if its components are inconsistent.
    pub fn from_expanded(set: Set, expanded: &[u8]) -> Result<Self> {
        if expanded.len() != set.private_length() {
            return Err(Error::AttributeValueInvalid);
        }
        let public = set.embedded_public_key(expanded);
        // SAFETY: each pointer is passed with the length of its slice.
        let key = unsafe {
            let (start, length) = (public.as_ptr(), public.len());
            let key =
                aws::EVP_PKEY_kem_new_raw_key(nid(set), start, length, expanded.as_ptr(), expanded.len());
            Handle::new(not_null(key, Code::AttributeValueInvalid)?)
        };
        // Checks the encodings, the hash, and an encapsulation round trip.
        #[cfg(not(feature = "fips"))]
        // SAFETY: the key handle is valid.
        check(unsafe { aws::EVP_PKEY_kem_check_key(key.get()) }, Code::AttributeValueInvalid)?;
        // The FIPS version of AWS-LC cannot validate ML-KEM private keys, so RustCrypto validates the key instead.
        #[cfg(feature = "fips")]
        crate::portable::ml_kem::PrivateKey::from_expanded(set, expanded)?;
        Ok(Self { set, key, expanded: Secret::from(expanded) })
    }

    pub fn set(&self) -> Set {
        self.set
    }

    pub fn expanded(&self) -> Result<Secret> {
        Ok(self.expanded.clone())
    }

    pub fn public(&self) -> Result<Vec<u8>> {
        Ok(self.set.embedded_public_key(&self.expanded).to_vec())
    }

    /// Returns the shared secret. A modified ciphertext yields a different secret (implicit rejection); a wrong length
    /// is `EncryptedDataLenRange`.
    pub fn decapsulate(&self, ciphertext: &[u8]) -> Result<Secret> {
        if ciphertext.len() != self.set.ciphertext_length() {
            return Err(Error::EncryptedDataLenRange);
        }
        let (call, mut secret, mut length) =
            (self.key.call()?, Secret::zeroed(SHARED_SECRET_LENGTH), SHARED_SECRET_LENGTH);
        // SAFETY: the context belongs to a valid key, and each pointer is passed with the length of its buffer.
        let code = unsafe {
            let (input, size) = (ciphertext.as_ptr(), ciphertext.len());
            aws::EVP_PKEY_decapsulate(call.get(), secret.as_mut_ptr(), &mut length, input, size)
        };
        check(code, Code::FunctionFailed)?;
        Ok(secret)
    }
}

pub struct PublicKey {
    set: Set,
    key: Handle,
}

impl PublicKey {
    /// Parses a public key. Returns `AttributeValueInvalid` for a wrong length or unreduced coefficients.
    pub fn new(set: Set, public: &[u8]) -> Result<Self> {
        // SAFETY: the pointer and the length come from the same slice.
        let key = unsafe { aws::EVP_PKEY_kem_new_raw_public_key(nid(set), public.as_ptr(), public.len()) };
        let key = Handle::new(not_null(key, Code::AttributeValueInvalid)?);
        #[cfg(not(feature = "fips"))]
        // SAFETY: the context belongs to a valid key.
        check(unsafe { aws::EVP_PKEY_public_check(key.call()?.get()) }, Code::AttributeValueInvalid)?;
        #[cfg(feature = "fips")]
        crate::portable::ml_kem::PublicKey::new(set, public)?;
        Ok(Self { set, key })
    }

    pub fn set(&self) -> Set {
        self.set
    }

    /// Returns a ciphertext and the new shared secret that it encapsulates.
    pub fn encapsulate(&self) -> Result<(Vec<u8>, Secret)> {
        let (mut ciphertext, mut secret) =
            (vec![0; self.set.ciphertext_length()], Secret::zeroed(SHARED_SECRET_LENGTH));
        let (mut length, mut size) = (ciphertext.len(), SHARED_SECRET_LENGTH);
        let call: Call = self.key.call()?;
        // SAFETY: the context belongs to a valid key, and each pointer is passed with the length of its buffer.
        let code = unsafe {
            let (out, shared) = (ciphertext.as_mut_ptr(), secret.as_mut_ptr());
            aws::EVP_PKEY_encapsulate(call.get(), out, &mut length, shared, &mut size)
        };
        check(code, Code::FunctionFailed)?;
        Ok((ciphertext, secret))
    }
}
