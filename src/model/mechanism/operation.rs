//! The traits through which a session runs any cryptographic operation, and implementations that most mechanisms share.
//!
//! The session asks for the output length before any output is written, so a length query or a buffer that is too small
//! never changes a running operation. All mechanisms accept multi-part input; those that need it in one piece buffer
//! it.

use super::{GcmEncryption, Params};
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_crypto::guarded::heap;
use strongroom_crypto::hash::{Hash, HashContext};
use strongroom_crypto::resumable::Resumable;
use subtle::ConstantTimeEq;

/// A running encryption, decryption, digest or signing operation.
pub trait Transform: Send {
    /// Returns the maximum number of bytes that `update` writes for an input of the given length (0 for digests and
    /// signatures).
    fn update_length(&self, _input: usize) -> usize {
        0
    }
    /// Processes `input` into `out` (at least `update_length` bytes), and returns the number of bytes written.
    fn update(&mut self, input: &[u8], out: &mut [u8]) -> Result<usize>;
    /// The maximum output of `finish` in the current state.
    fn finish_length(&self) -> usize;
    /// Ends the operation; `out` has at least `finish_length` bytes.
    fn finish(&mut self, out: &mut [u8]) -> Result<usize>;
    /// The maximum output of `one_shot` for `input` bytes. For a signature or digest it must not depend on the input,
    /// because remote clients reuse it.
    fn one_shot_length(&self, _input: usize) -> usize {
        self.finish_length()
    }
    /// Runs the operation in a single part, with no preceding `update`. `input` and `out` do not overlap.
    fn one_shot(&mut self, input: &[u8], out: &mut [u8]) -> Result<usize> {
        let written = self.update(input, out)?;
        Ok(written + self.finish(&mut out[written..])?)
    }
    /// Returns the maximum number of padding bytes that decryption may remove, by which the real output can be shorter
    /// than `one_shot_length` or `finish_length`. If it is not 0, `finish` can be called again, and so can `one_shot`
    /// after `rewind`.
    fn padding(&self) -> usize {
        0
    }
    /// Undoes a `one_shot` whose output did not fit the caller's buffer.
    fn rewind(&mut self) -> Result<()> {
        Ok(())
    }
    /// Authenticates a part in the first pass of a two-pass decryption. After [`Transform::verify_tag`], `update`
    /// decrypts the same parts.
    fn authenticate_part(&mut self, _part: &[u8]) -> Result<()> {
        Err(Error::FunctionNotSupported)
    }
    /// Verifies the authentication tag at the end of the first pass of a two-pass decryption.
    fn verify_tag(&mut self, _tag: &[u8]) -> Result<()> {
        Err(Error::FunctionNotSupported)
    }
    /// Wipes the state of a finished operation, and returns whether [`Transform::restart`] may be tried.
    fn clear(&mut self) -> bool {
        false
    }
    /// Restarts the operation after `clear`, with the same key and new parameters. Returns false, and leaves the
    /// parameters unchanged, if the operation cannot be reused with them.
    fn restart(&mut self, _params: &mut Params) -> bool {
        false
    }
    /// Returns the operation as an AES-GCM encryption, if it is one, for the session's fast path.
    fn as_gcm_encryption(&mut self) -> Option<&mut GcmEncryption> {
        None
    }
    /// Returns the operation's intermediate state, or `None` if C_GetOperationState cannot save it.
    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        None
    }
}

/// A running verification of a signature or MAC.
pub trait Verifier: Send {
    fn update(&mut self, data: &[u8]) -> Result<()>;
    /// Verifies the signature over the data so far. Fails with `SignatureInvalid` or `SignatureLenRange`.
    fn finish(&mut self, signature: &[u8]) -> Result<()>;
    fn one_shot(&mut self, data: &[u8], signature: &[u8]) -> Result<()> {
        self.update(data)?;
        self.finish(signature)
    }
    /// Returns the verification's intermediate state, or `None` if C_GetOperationState cannot save it.
    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        None
    }
}

/// A stream cipher such as CTR, whose output is immediate and as long as its input.
pub struct StreamMode<F>(pub F);

impl<F: FnMut(&[u8], &mut [u8]) -> Result<()> + Send> Transform for StreamMode<F> {
    fn update_length(&self, input: usize) -> usize {
        input
    }
    fn update(&mut self, input: &[u8], out: &mut [u8]) -> Result<usize> {
        (self.0)(input, &mut out[..input.len()])?;
        Ok(input.len())
    }
    fn finish_length(&self) -> usize {
        0
    }
    fn finish(&mut self, _: &mut [u8]) -> Result<usize> {
        Ok(0)
    }
    fn one_shot_length(&self, input: usize) -> usize {
        input
    }
}

/// The maximum number of bytes buffered for a mechanism that needs its input in one piece.
const MAX_BUFFERED_INPUT: usize = 1 << 30;

pub(super) fn buffer_input(parts: &mut Vec<u8>, more: &[u8]) -> Result<()> {
    if parts.len() + more.len() > MAX_BUFFERED_INPUT {
        return Err(Error::DataLenRange);
    }
    if parts.len() + more.len() > parts.capacity() {
        let capacity = (parts.len() + more.len()).max(2 * parts.capacity());
        heap::check_large_allocation(capacity)?;
        parts.try_reserve_exact(capacity - parts.len()).map_err(|_| Error::HostMemory)?;
    }
    parts.extend_from_slice(more);
    Ok(())
}

/// Adapts a single-part function to multi-part input by buffering. `length` maps an input length to the output length,
/// and `f` computes the output.
pub(crate) struct BufferedTransform<L, W> {
    length: L,
    f: W,
    parts: Vec<u8>,
    padding: usize,
}

impl<L: Fn(usize) -> usize + Send, W: FnMut(&[u8], &mut [u8]) -> Result<usize> + Send>
    BufferedTransform<L, W>
{
    pub(crate) fn new(length: L, f: W) -> Self {
        Self { length, f, parts: Vec::new(), padding: 0 }
    }

    /// Like `new`, but for a function `f` that removes padding, so that its output may be up to `padding` bytes shorter
    /// than `length` predicts. `f` may be called more than once.
    pub(crate) fn with_padding_removal(padding: usize, length: L, f: W) -> Self {
        Self { padding, ..Self::new(length, f) }
    }
}

impl<L: Fn(usize) -> usize + Send, W: FnMut(&[u8], &mut [u8]) -> Result<usize> + Send> Transform
    for BufferedTransform<L, W>
{
    fn update(&mut self, input: &[u8], _: &mut [u8]) -> Result<usize> {
        buffer_input(&mut self.parts, input).map(|()| 0)
    }
    fn finish_length(&self) -> usize {
        (self.length)(self.parts.len())
    }
    fn finish(&mut self, out: &mut [u8]) -> Result<usize> {
        (self.f)(&self.parts, out)
    }
    fn one_shot_length(&self, input: usize) -> usize {
        (self.length)(input)
    }
    fn one_shot(&mut self, input: &[u8], out: &mut [u8]) -> Result<usize> {
        (self.f)(input, out)
    }
    fn padding(&self) -> usize {
        self.padding
    }
}

/// A verifier that buffers multi-part input, for algorithms that need the whole message at once.
pub(crate) struct BufferedVerifier<W> {
    f: W,
    parts: Vec<u8>,
}

impl<W: FnMut(&[u8], &[u8]) -> Result<()> + Send> BufferedVerifier<W> {
    pub(crate) fn new(f: W) -> Self {
        Self { f, parts: Vec::new() }
    }
}

impl<W: FnMut(&[u8], &[u8]) -> Result<()> + Send> Verifier for BufferedVerifier<W> {
    fn update(&mut self, data: &[u8]) -> Result<()> {
        buffer_input(&mut self.parts, data)
    }
    fn finish(&mut self, signature: &[u8]) -> Result<()> {
        (self.f)(&self.parts, signature)
    }
    fn one_shot(&mut self, data: &[u8], signature: &[u8]) -> Result<()> {
        (self.f)(data, signature)
    }
}

/// A hash-then-sign operation: hashes the input, then passes the digest to `f`.
pub(crate) struct HashThenSign<W> {
    context: HashContext,
    length: usize,
    f: W,
}

impl<W: FnMut(&[u8], &mut [u8]) -> Result<()> + Send> HashThenSign<W> {
    pub(crate) fn new(hash: Hash, length: usize, f: W) -> Self {
        Self { context: HashContext::new(hash), length, f }
    }
}

/// Returns the digest of all data so far, and its length. The digest fits a stack array, because no hash outputs more
/// than 64 bytes.
fn digest(context: &mut HashContext) -> ([u8; 64], usize) {
    let (mut digest, length) = ([0; 64], context.length());
    context.finish(&mut digest[..length]);
    (digest, length)
}

impl<W: FnMut(&[u8], &mut [u8]) -> Result<()> + Send> Transform for HashThenSign<W> {
    fn update(&mut self, input: &[u8], _: &mut [u8]) -> Result<usize> {
        self.context.update(input);
        Ok(0)
    }
    fn finish_length(&self) -> usize {
        self.length
    }
    fn finish(&mut self, out: &mut [u8]) -> Result<usize> {
        let (digest, length) = digest(&mut self.context);
        (self.f)(&digest[..length], &mut out[..self.length])?;
        Ok(self.length)
    }
    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        Some(&mut self.context)
    }
}

/// A hash-then-verify operation: hashes the input, then passes the digest and the signature to `f`.
pub(crate) struct HashThenVerify<W> {
    context: HashContext,
    f: W,
}

impl<W: FnMut(&[u8], &[u8]) -> Result<()> + Send> HashThenVerify<W> {
    pub(crate) fn new(hash: Hash, f: W) -> Self {
        Self { context: HashContext::new(hash), f }
    }
}

impl<W: FnMut(&[u8], &[u8]) -> Result<()> + Send> Verifier for HashThenVerify<W> {
    fn update(&mut self, data: &[u8]) -> Result<()> {
        self.context.update(data);
        Ok(())
    }
    fn finish(&mut self, signature: &[u8]) -> Result<()> {
        let (digest, length) = digest(&mut self.context);
        (self.f)(&digest[..length], signature)
    }
    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        Some(&mut self.context)
    }
}

/// Compares two MACs in constant time.
fn compare_macs(expected: &[u8], signature: &[u8]) -> Result<()> {
    if signature.len() != expected.len() {
        return Err(Error::SignatureLenRange);
    }
    if bool::from(expected.ct_eq(signature)) { Ok(()) } else { Err(Error::SignatureInvalid) }
}

/// Verifies a MAC by recomputing it and comparing in constant time.
pub(crate) struct MacVerifier(pub Box<dyn Transform>);

impl Verifier for MacVerifier {
    fn update(&mut self, data: &[u8]) -> Result<()> {
        self.0.update(data, &mut []).map(drop)
    }
    fn finish(&mut self, signature: &[u8]) -> Result<()> {
        let mut expected = Secret::zeroed(self.0.finish_length());
        self.0.finish(&mut expected)?;
        compare_macs(&expected, signature)
    }
    fn one_shot(&mut self, data: &[u8], signature: &[u8]) -> Result<()> {
        let mut expected = Secret::zeroed(self.0.finish_length());
        self.0.one_shot(data, &mut expected)?;
        compare_macs(&expected, signature)
    }
    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        self.0.resumable()
    }
}

/// Runs a transform over all of `input` and returns the output, for wrapping and unwrapping.
pub(crate) fn run_transform(mut transform: Box<dyn Transform>, input: &[u8]) -> Result<Secret> {
    let mut out = Secret::zeroed(transform.one_shot_length(input.len()));
    let written = transform.one_shot(input, &mut out)?;
    out.truncate(written);
    Ok(out)
}
