//! ML-DSA (FIPS 204) over the message representative. AWS-LC makes only hedged signatures; RustCrypto makes the
//! deterministic ones, with the same key.

use super::{check, not_null, owned};
use crate::ml_dsa::{Representative, Set};
use crate::stack::with_enough_stack;
use crate::{Secret, portable};
use aws_lc_sys as aws;
use once_cell::sync::OnceCell;
use std::ptr::null_mut;
use strongroom_base::error::{Code, Error, Result};

owned!(
    /// An EVP_PKEY; immutable after it is made, so any thread may use it.
    Handle,
    aws::EVP_PKEY,
    aws::EVP_PKEY_free
);
owned!(
    /// An EVP_PKEY_CTX, for one call.
    Call,
    aws::EVP_PKEY_CTX,
    aws::EVP_PKEY_CTX_free
);

// SAFETY: AWS-LC reads an EVP_PKEY without changing it when signing and verifying; its count of
// references is atomic.
unsafe impl Send for Handle {}
// SAFETY: AWS-LC only reads an EVP_PKEY when signing and verifying, so threads can share it.
unsafe impl Sync for Handle {}

fn nid(set: Set) -> i32 {
    match set {
        Set::MlDsa44 => aws::NID_MLDSA44,
        Set::MlDsa65 => aws::NID_MLDSA65,
        Set::MlDsa87 => aws::NID_MLDSA87,
    }
}

impl Handle {
    /// Takes ownership of the key.
    pub(super) fn new(key: std::ptr::NonNull<aws::EVP_PKEY>) -> Self {
        Self(key)
    }

    /// Creates a private key from a seed or an expanded key, which are distinguished by length. For an expanded key,
    /// AWS-LC checks the coefficient ranges, t0 and the hash of the public key. Its FIPS version performs none of these
    /// checks.
    fn private(set: Set, bytes: &[u8]) -> Result<Self> {
        // SAFETY: the pointer and the length come from the same slice.
        let key = unsafe { aws::EVP_PKEY_pqdsa_new_raw_private_key(nid(set), bytes.as_ptr(), bytes.len()) };
        not_null(key, Code::AttributeValueInvalid).map(Self)
    }

    pub(super) fn call(&self) -> Result<Call> {
        // SAFETY: the key is valid, and the new context takes a reference to it.
        not_null(unsafe { aws::EVP_PKEY_CTX_new(self.get(), null_mut()) }, Code::HostMemory).map(Call)
    }
}

pub(crate) struct PrivateKey {
    set: Set,
    key: Handle,
    deterministic: OnceCell<portable::ml_dsa::PrivateKey>,
}

impl PrivateKey {
    /// Expands a 32-byte seed. Returns `AttributeValueInvalid` for another length.
    pub(crate) fn from_seed(set: Set, seed: &[u8]) -> Result<Self> {
        if seed.len() != crate::ml_dsa::SEED {
            return Err(Error::AttributeValueInvalid);
        }
        Ok(Self {
            set,
            key: with_enough_stack(|| Handle::private(set, seed))?,
            deterministic: OnceCell::new(),
        })
    }

    /// Parses an expanded key. Returns `AttributeValueInvalid` if its components are inconsistent.
    pub(crate) fn from_expanded(set: Set, expanded: &[u8]) -> Result<Self> {
        if expanded.len() != set.private_length() {
            return Err(Error::AttributeValueInvalid);
        }
        #[cfg(feature = "fips")]
        portable::ml_dsa::PrivateKey::from_expanded(set, expanded)?;
        Ok(Self {
            set,
            key: with_enough_stack(|| Handle::private(set, expanded))?,
            deterministic: OnceCell::new(),
        })
    }

    pub(crate) fn expanded(&self) -> Result<Secret> {
        let (mut out, mut length) = (Secret::zeroed(self.set.private_length()), self.set.private_length());
        // SAFETY: the key is valid, and `length` is the buffer's length.
        let code =
            unsafe { aws::EVP_PKEY_get_raw_private_key(self.key.get(), out.as_mut_ptr(), &mut length) };
        check(code, Code::FunctionFailed)?;
        Ok(out)
    }

    pub(crate) fn public(&self) -> Result<Vec<u8>> {
        let (mut out, mut length) = (vec![0; self.set.public_length()], self.set.public_length());
        // SAFETY: the key is valid, and `length` is the buffer's length.
        let code = unsafe { aws::EVP_PKEY_get_raw_public_key(self.key.get(), out.as_mut_ptr(), &mut length) };
        check(code, Code::FunctionFailed)?;
        Ok(out)
    }

    /// Signs a message representative into `signature`, which has the parameter set's signature length.
    pub(crate) fn sign(&self, mu: &Representative, deterministic: bool, signature: &mut [u8]) -> Result<()> {
        if deterministic {
            let again = || portable::ml_dsa::PrivateKey::from_checked(self.set, &self.expanded()?);
            return self.deterministic.get_or_try_init(again)?.sign(mu, true, signature);
        }
        let (call, mut length) = (self.key.call()?, signature.len());
        // SAFETY: the context belongs to a valid key, and each pointer is passed with the length of its slice.
        with_enough_stack(|| unsafe {
            check(aws::EVP_PKEY_sign_init(call.get()), Code::FunctionFailed)?;
            let (out, digest) = (signature.as_mut_ptr(), mu.as_ptr());
            check(aws::EVP_PKEY_sign(call.get(), out, &mut length, digest, mu.len()), Code::FunctionFailed)
        })
    }
}

pub(crate) struct PublicKey(Handle);

impl PublicKey {
    /// Parses a public key. Returns `AttributeValueInvalid` if its length does not match the parameter set.
    pub(crate) fn new(set: Set, public: &[u8]) -> Result<Self> {
        // SAFETY: the pointer and the length come from the same slice.
        let key = unsafe { aws::EVP_PKEY_pqdsa_new_raw_public_key(nid(set), public.as_ptr(), public.len()) };
        not_null(key, Code::AttributeValueInvalid).map(|key| Self(Handle(key)))
    }

    /// Verifies a signature, or returns `SignatureInvalid`.
    pub(crate) fn verify(&self, mu: &Representative, signature: &[u8]) -> Result<()> {
        let call = self.0.call()?;
        // SAFETY: the context belongs to a valid key, and each pointer is passed with the length of its slice.
        with_enough_stack(|| unsafe {
            check(aws::EVP_PKEY_verify_init(call.get()), Code::FunctionFailed)?;
            let (signature_start, length) = (signature.as_ptr(), signature.len());
            let code = aws::EVP_PKEY_verify(call.get(), signature_start, length, mu.as_ptr(), mu.len());
            check(code, Code::SignatureInvalid)
        })
    }
}
