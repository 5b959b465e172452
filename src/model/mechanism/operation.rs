//! The traits by which `session`, which has the one life cycle of operations, runs any mechanism, and implementations
//! that most mechanisms share.
//!
//! `session` asks for lengths before bytes are written, so that a length query or a buffer that is too small never
//! changes a running operation. All mechanisms work in parts; those that need their input in one piece collect it.

use super::Params;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_crypto::hash::{Context, Hash};
use strongroom_crypto::resumable::Resumable;
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

/// Encrypt, decrypt, digest or sign.
pub trait Transform: Send {
    /// The most bytes `update` would give for `input` more bytes now (0 for digest and sign).
    fn update_length(&self, _input: usize) -> usize {
        0
    }
    /// Takes `input`, writes to `out` (at least `update_length` bytes), answers how many.
    fn update(&mut self, input: &[u8], out: &mut [u8]) -> Result<usize>;
    /// The most bytes `finish` would give now.
    fn finish_length(&self) -> usize;
    /// Ends the operation; `out` has at least `finish_length` bytes.
    fn finish(&mut self, out: &mut [u8]) -> Result<usize>;
    /// The most bytes `one_shot` would give for `input` bytes.
    fn one_shot_length(&self, _input: usize) -> usize {
        self.finish_length()
    }
    /// The whole operation at once, without `update` before it. `input` and `out` do not overlap.
    fn one_shot(&mut self, input: &[u8], out: &mut [u8]) -> Result<usize> {
        let written = self.update(input, out)?;
        Ok(written + self.finish(&mut out[written..])?)
    }
    /// By how many bytes the result may be shorter than `one_shot_length` and `finish_length` say, because padding
    /// goes. Unless this is 0, `finish` can be repeated, and `one_shot` after `begin_anew`.
    fn padding(&self) -> usize {
        0
    }
    /// Takes back a `one_shot` whose result was too long for the caller.
    fn begin_anew(&mut self) -> Result<()> {
        Ok(())
    }
    /// Verifies a part of data that comes twice. For decryptions that give nothing before their end: after
    /// [`Transform::checked`], `update` gives what is in the same parts.
    fn check(&mut self, _part: &[u8]) -> Result<()> {
        Err(Error::FunctionNotSupported)
    }
    /// Verifies the tag, after the last part.
    fn checked(&mut self, _tag: &[u8]) -> Result<()> {
        Err(Error::FunctionNotSupported)
    }
    /// Called after the end. Wipes what the run left, and returns whether [`Transform::restart`] may be tried.
    fn rest(&mut self) -> bool {
        false
    }
    /// Starts again after `rest`, as if built anew with the same key. Returns false, and takes nothing from the
    /// parameters, if it cannot run with them.
    fn restart(&mut self, _params: &mut Params) -> bool {
        false
    }
    /// The state that changes from part to part, if C_GetOperationState can save it.
    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        None
    }
}

/// Verify.
pub trait Verifier: Send {
    fn update(&mut self, data: &[u8]) -> Result<()>;
    /// `SignatureInvalid`, or `SignatureLenRange`.
    fn finish(&mut self, signature: &[u8]) -> Result<()>;
    fn one_shot(&mut self, data: &[u8], signature: &[u8]) -> Result<()> {
        self.update(data)?;
        self.finish(signature)
    }
    /// As for [`Transform::resumable`].
    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        None
    }
}

/// A cipher that gives as many bytes as it takes, at once: CTR and the like.
pub struct Stream<F>(pub F);

impl<F: FnMut(&[u8], &mut [u8]) -> Result<()> + Send> Transform for Stream<F> {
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

/// The most bytes that a mechanism which needs its input whole collects over several parts.
const COLLECT_AT_MOST: usize = 1 << 30;

pub(super) fn collect(parts: &mut Zeroizing<Vec<u8>>, more: &[u8]) -> Result<()> {
    if parts.len() + more.len() > COLLECT_AT_MOST {
        return Err(Error::DataLenRange);
    }
    parts.try_reserve(more.len()).map_err(|_| Error::HostMemory)?;
    parts.extend_from_slice(more);
    Ok(())
}

/// A mechanism that takes its input in one piece. `length` gives the output's length for an input's length; `work` does
/// the work.
pub struct Whole<L, W> {
    length: L,
    work: W,
    parts: Zeroizing<Vec<u8>>,
    padding: usize,
}

impl<L: Fn(usize) -> usize + Send, W: FnMut(&[u8], &mut [u8]) -> Result<usize> + Send> Whole<L, W> {
    pub fn new(length: L, work: W) -> Self {
        Self { length, work, parts: Zeroizing::default(), padding: 0 }
    }

    /// For `work` that removes up to `padding` bytes more than `length` does. It may run more than once.
    pub fn unpadding(padding: usize, length: L, work: W) -> Self {
        Self { padding, ..Self::new(length, work) }
    }
}

impl<L: Fn(usize) -> usize + Send, W: FnMut(&[u8], &mut [u8]) -> Result<usize> + Send> Transform
    for Whole<L, W>
{
    fn update(&mut self, input: &[u8], _: &mut [u8]) -> Result<usize> {
        collect(&mut self.parts, input).map(|()| 0)
    }
    fn finish_length(&self) -> usize {
        (self.length)(self.parts.len())
    }
    fn finish(&mut self, out: &mut [u8]) -> Result<usize> {
        (self.work)(&self.parts, out)
    }
    fn one_shot_length(&self, input: usize) -> usize {
        (self.length)(input)
    }
    fn one_shot(&mut self, input: &[u8], out: &mut [u8]) -> Result<usize> {
        (self.work)(input, out)
    }
    fn padding(&self) -> usize {
        self.padding
    }
}

/// A verification that takes its data in one piece.
pub struct WholeVerify<W> {
    work: W,
    parts: Zeroizing<Vec<u8>>,
}

impl<W: FnMut(&[u8], &[u8]) -> Result<()> + Send> WholeVerify<W> {
    pub fn new(work: W) -> Self {
        Self { work, parts: Zeroizing::default() }
    }
}

impl<W: FnMut(&[u8], &[u8]) -> Result<()> + Send> Verifier for WholeVerify<W> {
    fn update(&mut self, data: &[u8]) -> Result<()> {
        collect(&mut self.parts, data)
    }
    fn finish(&mut self, signature: &[u8]) -> Result<()> {
        (self.work)(&self.parts, signature)
    }
    fn one_shot(&mut self, data: &[u8], signature: &[u8]) -> Result<()> {
        (self.work)(data, signature)
    }
}

/// A signature over a digest: hash first, then the work on the digest.
pub struct HashThen<W> {
    context: Context,
    length: usize,
    work: W,
}

impl<W: FnMut(&[u8], &mut [u8]) -> Result<()> + Send> HashThen<W> {
    pub fn new(hash: Hash, length: usize, work: W) -> Self {
        Self { context: Context::new(hash), length, work }
    }
}

/// The digest of all data so far, and its length. It is on the stack: no hash gives more than 64 bytes.
fn digest(context: &mut Context) -> ([u8; 64], usize) {
    let (mut digest, length) = ([0; 64], context.length());
    context.finish(&mut digest[..length]);
    (digest, length)
}

impl<W: FnMut(&[u8], &mut [u8]) -> Result<()> + Send> Transform for HashThen<W> {
    fn update(&mut self, input: &[u8], _: &mut [u8]) -> Result<usize> {
        self.context.update(input);
        Ok(0)
    }
    fn finish_length(&self) -> usize {
        self.length
    }
    fn finish(&mut self, out: &mut [u8]) -> Result<usize> {
        let (digest, length) = digest(&mut self.context);
        (self.work)(&digest[..length], &mut out[..self.length])?;
        Ok(self.length)
    }
    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        Some(&mut self.context)
    }
}

/// The verification of a signature over a digest.
pub struct HashThenVerify<W> {
    context: Context,
    work: W,
}

impl<W: FnMut(&[u8], &[u8]) -> Result<()> + Send> HashThenVerify<W> {
    pub fn new(hash: Hash, work: W) -> Self {
        Self { context: Context::new(hash), work }
    }
}

impl<W: FnMut(&[u8], &[u8]) -> Result<()> + Send> Verifier for HashThenVerify<W> {
    fn update(&mut self, data: &[u8]) -> Result<()> {
        self.context.update(data);
        Ok(())
    }
    fn finish(&mut self, signature: &[u8]) -> Result<()> {
        let (digest, length) = digest(&mut self.context);
        (self.work)(&digest[..length], signature)
    }
    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        Some(&mut self.context)
    }
}

/// Compares two MACs in constant time.
fn same(expected: &[u8], signature: &[u8]) -> Result<()> {
    if signature.len() != expected.len() {
        return Err(Error::SignatureLenRange);
    }
    if bool::from(expected.ct_eq(signature)) { Ok(()) } else { Err(Error::SignatureInvalid) }
}

/// A MAC is verified by making it again and comparing in constant time.
pub struct MacVerify(pub Box<dyn Transform>);

impl Verifier for MacVerify {
    fn update(&mut self, data: &[u8]) -> Result<()> {
        self.0.update(data, &mut []).map(drop)
    }
    fn finish(&mut self, signature: &[u8]) -> Result<()> {
        let mut expected = Secret::zeroed(self.0.finish_length());
        self.0.finish(&mut expected)?;
        same(&expected, signature)
    }
    fn one_shot(&mut self, data: &[u8], signature: &[u8]) -> Result<()> {
        let mut expected = Secret::zeroed(self.0.finish_length());
        self.0.one_shot(data, &mut expected)?;
        same(&expected, signature)
    }
    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        self.0.resumable()
    }
}

/// Runs a transform over all of `input` and returns the output, for wrapping and unwrapping.
pub fn run(mut transform: Box<dyn Transform>, input: &[u8]) -> Result<Secret> {
    let mut out = Secret::zeroed(transform.one_shot_length(input.len()));
    let written = transform.one_shot(input, &mut out)?;
    out.truncate(written);
    Ok(out)
}
