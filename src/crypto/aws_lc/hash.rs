//! Incremental digests and HMACs through the FIPS module, for the `fips` build. Their states cannot be saved. BLAKE2b,
//! which the module lacks, comes from RustCrypto.

use super::kdf::kind;
use super::owned;
use crate::{Hash, running};
use aws_lc_sys as aws;
use std::alloc::{Layout, handle_alloc_error};
use std::ptr::{NonNull, null_mut};
use strongroom_base::error::{Error, Result};
use zeroize::Zeroizing;

owned!(
    /// An EVP_MD_CTX.
    Digesting,
    aws::EVP_MD_CTX,
    aws::EVP_MD_CTX_free
);
owned!(
    /// An HMAC_CTX.
    Authenticating,
    aws::HMAC_CTX,
    aws::HMAC_CTX_free
);

// SAFETY: the contexts hold no thread-local state, and AWS-LC copies from one without changing it.
unsafe impl Send for Digesting {}
// SAFETY: a shared digest context is only copied, which does not modify it.
unsafe impl Sync for Digesting {}
// SAFETY: an HMAC context holds no thread-local state.
unsafe impl Send for Authenticating {}
// SAFETY: a shared HMAC context is only copied, which does not modify it.
unsafe impl Sync for Authenticating {}

/// Checks a handle that AWS-LC allocated. Aborts if out of memory, as Rust's allocator does.
fn made<T>(handle: *mut T) -> NonNull<T> {
    NonNull::new(handle).unwrap_or_else(|| handle_alloc_error(Layout::new::<[u64; 8]>()))
}

/// Checks the result of a call that can fail only for lack of memory.
fn done(code: std::os::raw::c_int) {
    if code != 1 {
        handle_alloc_error(Layout::new::<[u64; 8]>());
    }
}

#[allow(clippy::large_enum_variant, reason = "a box would put secret state on the ordinary heap")]
enum DigestState {
    Module(Digesting, *const aws::EVP_MD),
    Blake2b(running::HashContext),
}

// SAFETY: the raw pointer refers to a static digest description, which never changes.
unsafe impl Send for DigestState {}
// SAFETY: the raw pointer refers to an immutable static digest description, so threads can share it.
unsafe impl Sync for DigestState {}

/// A running digest.
pub struct HashContext {
    hash: Hash,
    state: DigestState,
}

impl Clone for HashContext {
    fn clone(&self) -> Self {
        let state = match &self.state {
            DigestState::Blake2b(state) => DigestState::Blake2b(state.clone()),
            DigestState::Module(from, kind) => {
                // SAFETY: the target context is newly allocated, and the source context is valid.
                let copy = unsafe {
                    let copy = Digesting(made(aws::EVP_MD_CTX_new()));
                    done(aws::EVP_MD_CTX_copy_ex(copy.get(), from.get()));
                    copy
                };
                DigestState::Module(copy, *kind)
            }
        };
        HashContext { hash: self.hash, state }
    }
}

impl HashContext {
    pub fn new(hash: Hash) -> Self {
        let state = match kind(hash) {
            None => DigestState::Blake2b(running::HashContext::new(hash)),
            // SAFETY: the context is newly allocated, and the digest description is static.
            Some(kind) => unsafe {
                let context = Digesting(made(aws::EVP_MD_CTX_new()));
                done(aws::EVP_DigestInit_ex(context.get(), kind, null_mut()));
                DigestState::Module(context, kind)
            },
        };
        HashContext { hash, state }
    }

    pub fn length(&self) -> usize {
        self.hash.length()
    }

    pub fn update(&mut self, data: &[u8]) {
        match &mut self.state {
            DigestState::Blake2b(state) => state.update(data),
            // SAFETY: the context is valid, and the pointer and the length come from the same slice.
            DigestState::Module(context, _) => unsafe {
                done(aws::EVP_DigestUpdate(context.get(), data.as_ptr().cast(), data.len()));
            },
        }
    }

    /// Writes the digest into `out`, exactly [`HashContext::length`] bytes, and resets the state.
    pub fn finish(&mut self, out: &mut [u8]) {
        assert_eq!(out.len(), self.hash.length(), "a digest's length");
        match &mut self.state {
            DigestState::Blake2b(state) => state.finish(out),
            // SAFETY: the context is valid, and `out` has the digest's length.
            DigestState::Module(context, kind) => unsafe {
                done(aws::EVP_DigestFinal_ex(context.get(), out.as_mut_ptr(), null_mut()));
                done(aws::EVP_DigestInit_ex(context.get(), *kind, null_mut()));
            },
        }
    }

    /// Always returns `StateUnsaveable`, because the FIPS module cannot export a digest's state.
    pub fn save(&self) -> Result<Zeroizing<Vec<u8>>> {
        Err(Error::StateUnsaveable)
    }

    /// Always returns `SavedStateInvalid`, because the FIPS module cannot import a digest's state.
    pub fn load(&mut self, _: &[u8]) -> Result<()> {
        Err(Error::SavedStateInvalid)
    }
}

#[allow(clippy::large_enum_variant, reason = "a box would put secret state on the ordinary heap")]
enum HmacState {
    Module(Authenticating),
    Blake2b(running::Hmac),
}

/// A running HMAC (FIPS 198-1). Clone a keyed one to skip the key set-up.
pub struct Hmac {
    hash: Hash,
    state: HmacState,
}

impl Clone for Hmac {
    fn clone(&self) -> Self {
        let state = match &self.state {
            HmacState::Blake2b(state) => HmacState::Blake2b(state.clone()),
            // SAFETY: the target context is newly allocated, and the source context is valid.
            HmacState::Module(from) => unsafe {
                let copy = Authenticating(made(aws::HMAC_CTX_new()));
                done(aws::HMAC_CTX_copy_ex(copy.get(), from.get()));
                HmacState::Module(copy)
            },
        };
        Hmac { hash: self.hash, state }
    }
}

impl Hmac {
    pub fn new(hash: Hash, key: &[u8]) -> Self {
        let state = match kind(hash) {
            None => HmacState::Blake2b(running::Hmac::new(hash, key)),
            // SAFETY: a new context, a valid digest type, and the key's real length, which may be zero.
            Some(kind) => unsafe {
                let context = Authenticating(made(aws::HMAC_CTX_new()));
                done(aws::HMAC_Init_ex(context.get(), key.as_ptr().cast(), key.len(), kind, null_mut()));
                HmacState::Module(context)
            },
        };
        Hmac { hash, state }
    }

    pub fn length(&self) -> usize {
        self.hash.length()
    }

    pub fn update(&mut self, data: &[u8]) {
        match &mut self.state {
            HmacState::Blake2b(state) => state.update(data),
            // SAFETY: the context is valid, and the pointer and the length come from the same slice.
            HmacState::Module(context) => unsafe {
                done(aws::HMAC_Update(context.get(), data.as_ptr(), data.len()));
            },
        }
    }

    /// Writes the whole MAC into `out`, exactly [`Hmac::length`] bytes.
    pub fn finish(self, out: &mut [u8]) {
        assert_eq!(out.len(), self.hash.length(), "a MAC's length");
        match self.state {
            HmacState::Blake2b(state) => state.finish(out),
            // SAFETY: the context is valid, and `out` has the MAC's length.
            HmacState::Module(context) => unsafe {
                done(aws::HMAC_Final(context.get(), out.as_mut_ptr(), null_mut()));
            },
        }
    }

    /// Always returns `StateUnsaveable`, because the FIPS module cannot export an HMAC's state.
    pub fn save(&self) -> Result<Zeroizing<Vec<u8>>> {
        Err(Error::StateUnsaveable)
    }

    /// Always returns `SavedStateInvalid`, because the FIPS module cannot import an HMAC's state.
    pub fn load(&mut self, _: &[u8]) -> Result<()> {
        Err(Error::SavedStateInvalid)
    }

    /// One call for short inputs: HMAC-SHA-256 over the concatenation of `parts`.
    pub fn sha256(key: &[u8], parts: &[&[u8]]) -> [u8; 32] {
        let (mut state, mut out) = (Hmac::new(Hash::Sha256, key), [0; 32]);
        parts.iter().for_each(|part| state.update(part));
        state.finish(&mut out);
        out
    }
}
