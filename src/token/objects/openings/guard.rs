//! Ties a running operation to the opening under which it began. The operation ends with that opening, even if the key
//! is opened again, and counts as one use when it first produces a result. Init calls and length queries are free.

use super::opening::{Opening, RunningUse};
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_base::format::hex;
use strongroom_crypto::hash::{Hash, HashContext};
use strongroom_crypto::resumable::Resumable;
use strongroom_model::mechanism::prehashed::{self, SignedInput};
use strongroom_model::mechanism::{Mechanism, Transform, Verifier};

/// Returns the hash function whose digests have this length, among those that an opening can name.
pub(super) fn hash_of_digest(digest: &[u8]) -> Option<Hash> {
    [Hash::Sha256, Hash::Sha384, Hash::Sha512].into_iter().find(|hash| hash.length() == digest.len())
}

/// What is needed to compare a signature's input with the approved digest.
enum DigestCheck {
    /// The caller has hashed the message. Holds the input, up to one byte more than a digest's encoding can have.
    Prehashed(&'static Mechanism, Vec<u8>),
    /// The mechanism signs a whole message.
    Message(Box<HashContext>),
}

impl DigestCheck {
    /// Fails for a mechanism whose signature could also be valid for a message with another digest.
    fn new(mechanism: &'static Mechanism, digest: &[u8]) -> Result<DigestCheck> {
        match prehashed::signed_input(mechanism) {
            Some(SignedInput::Digest) => Ok(DigestCheck::Prehashed(mechanism, Vec::new())),
            Some(SignedInput::Message) => {
                let hash = hash_of_digest(digest).ok_or(Error::GeneralError)?;
                Ok(DigestCheck::Message(Box::new(HashContext::new(hash))))
            }
            None => Err(Error::MechanismInvalid.because(format_args!(
                "the key is open for one digest, which {} cannot sign",
                mechanism.name
            ))),
        }
    }

    fn update(&mut self, input: &[u8]) {
        match self {
            DigestCheck::Prehashed(_, kept) => {
                let capacity = prehashed::MAX_PREHASHED_INPUT_LENGTH + 1 - kept.len();
                kept.extend_from_slice(&input[..input.len().min(capacity)]);
            }
            DigestCheck::Message(hash) => hash.update(input),
        }
    }

    fn check(&mut self, approved: &[u8]) -> Result<()> {
        let found = match self {
            DigestCheck::Prehashed(mechanism, input) => {
                prehashed::extract_digest(mechanism, input).map(Vec::from)
            }
            DigestCheck::Message(hash) => {
                let mut digest = vec![0; approved.len()];
                hash.finish(&mut digest);
                Some(digest)
            }
        };
        if found.as_deref() == Some(approved) {
            return Ok(());
        }
        let found = found.map_or("input that is no digest".to_owned(), |found| hex(&found));
        Err(Error::KeyFunctionNotPermitted
            .because(format_args!("the key is open only for the digest {}, not for {found}", hex(approved))))
    }
}

/// The state of an operation that uses an open key.
pub struct OpeningGuard {
    opening: Arc<Opening>,
    digest_check: Option<DigestCheck>,
    /// Whether steps before the last one have output.
    is_cipher: bool,
    counted: Option<RunningUse>,
}

impl OpeningGuard {
    pub fn new(opening: &Arc<Opening>, mechanism: &'static Mechanism, usage: u64) -> Result<OpeningGuard> {
        let digest_check = opening.terms.digest.as_ref().map(|digest| DigestCheck::new(mechanism, digest));
        Ok(OpeningGuard {
            opening: Arc::clone(opening),
            digest_check: digest_check.transpose()?,
            is_cipher: matches!(usage, CKA_ENCRYPT | CKA_DECRYPT),
            counted: None,
        })
    }

    /// Must precede each step that uses the key. A signature over another digest is refused without being counted.
    fn admit(&mut self, input: &[u8], is_last: bool) -> Result<()> {
        self.opening.check_open()?;
        if let (Some(check), Some(approved)) = (&mut self.digest_check, &self.opening.terms.digest) {
            check.update(input);
            if is_last {
                check.check(approved)?;
            }
        }
        if (is_last || self.is_cipher) && self.counted.is_none() {
            self.counted = Some(self.opening.begin_use()?);
        }
        Ok(())
    }

    /// Returns whether the operation could be repeated, by a saved state or a short buffer, without being counted.
    fn must_run_once(&self) -> bool {
        self.opening.terms.is_limited()
    }
}

/// A mechanism's running operation, which can be tied to an opening.
pub trait Guardable {
    fn guarded_by(self, guard: OpeningGuard) -> Self;
}

struct Guarded<T>(T, OpeningGuard);

impl Guardable for Box<dyn Transform> {
    fn guarded_by(self, guard: OpeningGuard) -> Self {
        Box::new(Guarded(self, guard))
    }
}

impl Guardable for Box<dyn Verifier> {
    fn guarded_by(self, guard: OpeningGuard) -> Self {
        Box::new(Guarded(self, guard))
    }
}

// `clear`, `restart` and `as_gcm_encryption` keep their defaults, so that no fast path bypasses the guard.
impl Transform for Guarded<Box<dyn Transform>> {
    fn update_length(&self, input: usize) -> usize {
        self.0.update_length(input)
    }

    fn update(&mut self, input: &[u8], out: &mut [u8]) -> Result<usize> {
        self.1.admit(input, false)?;
        self.0.update(input, out)
    }

    fn finish_length(&self) -> usize {
        self.0.finish_length()
    }

    fn finish(&mut self, out: &mut [u8]) -> Result<usize> {
        self.1.admit(&[], true)?;
        self.0.finish(out)
    }

    fn one_shot_length(&self, input: usize) -> usize {
        self.0.one_shot_length(input)
    }

    fn one_shot(&mut self, input: &[u8], out: &mut [u8]) -> Result<usize> {
        self.1.admit(input, true)?;
        self.0.one_shot(input, out)
    }

    fn padding(&self) -> usize {
        if self.1.must_run_once() { 0 } else { self.0.padding() }
    }

    fn rewind(&mut self) -> Result<()> {
        self.0.rewind()
    }

    fn authenticate_part(&mut self, part: &[u8]) -> Result<()> {
        self.1.admit(part, false)?;
        self.0.authenticate_part(part)
    }

    fn verify_tag(&mut self, tag: &[u8]) -> Result<()> {
        self.1.admit(&[], false)?;
        self.0.verify_tag(tag)
    }

    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        if self.1.must_run_once() { None } else { self.0.resumable() }
    }
}

impl Verifier for Guarded<Box<dyn Verifier>> {
    fn update(&mut self, data: &[u8]) -> Result<()> {
        self.1.admit(data, false)?;
        self.0.update(data)
    }

    fn finish(&mut self, signature: &[u8]) -> Result<()> {
        self.1.admit(&[], true)?;
        self.0.finish(signature)
    }

    fn one_shot(&mut self, data: &[u8], signature: &[u8]) -> Result<()> {
        self.1.admit(data, true)?;
        self.0.one_shot(data, signature)
    }

    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        if self.1.must_run_once() { None } else { self.0.resumable() }
    }
}
