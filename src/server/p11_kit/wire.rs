//! Encoding of integers and byte arrays in the p11-kit protocol. All input is untrusted, so every length is checked.

use cryptoki_sys::{CK_RV, CK_ULONG};
use std::ptr::null_mut;
use strongroom_base::error::Error;
use zeroize::{Zeroize, Zeroizing};

/// The reason why a request is not executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestError {
    /// The request breaks the protocol, so nothing that follows can be trusted. The connection ends.
    Malformed,
    /// The call fails with this return code, and the connection stays open.
    Rejected(CK_RV),
}

impl From<Error> for RequestError {
    fn from(error: Error) -> RequestError {
        RequestError::Rejected(error.rv())
    }
}

pub(crate) type Result<T> = std::result::Result<T, RequestError>;

/// The array length that encodes NULL.
const NULL_ARRAY_LENGTH: u32 = u32::MAX;
/// The smallest array length that p11-kit rejects.
pub(crate) const ARRAY_LENGTH_LIMIT: usize = 0x7fff_ffff;

/// A cursor over the unread part of a request.
#[derive(Clone, Copy)]
pub(crate) struct RpcReader<'a>(&'a [u8]);

/// A pointer-and-length argument. `bytes` is `None` if the pointer was NULL.
pub(crate) struct ByteArgument<'a> {
    pub bytes: Option<&'a [u8]>,
    pub length: CK_ULONG,
}

impl ByteArgument<'_> {
    /// Returns the pointer for a C function, which must not write through it.
    pub(crate) fn pointer(&self) -> *mut u8 {
        self.bytes.map_or(null_mut(), |bytes| bytes.as_ptr().cast_mut())
    }
}

impl<'a> RpcReader<'a> {
    pub(crate) fn new(request: &'a [u8]) -> RpcReader<'a> {
        RpcReader(request)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn take(&mut self, count: usize) -> Result<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count).ok_or(RequestError::Malformed)?;
        self.0 = rest;
        Ok(taken)
    }

    fn take_array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (taken, rest) = self.0.split_first_chunk().ok_or(RequestError::Malformed)?;
        self.0 = rest;
        Ok(*taken)
    }

    pub(crate) fn byte(&mut self) -> Result<u8> {
        self.take_array().map(|[byte]| byte)
    }

    /// Reads a 32-bit integer, used for lengths, counts and types.
    pub(crate) fn uint32(&mut self) -> Result<u32> {
        self.take_array().map(u32::from_be_bytes)
    }

    /// Reads a 64-bit `CK_ULONG`.
    pub(crate) fn number(&mut self) -> Result<CK_ULONG> {
        self.take_array().map(|bytes| u64::from_be_bytes(bytes) as CK_ULONG)
    }

    /// Reads `count` values of type `CK_ULONG`. The count is checked against the input before memory is allocated.
    pub(crate) fn numbers(&mut self, count: u32) -> Result<Vec<CK_ULONG>> {
        const ULONG_WIRE_SIZE: usize = size_of::<u64>();
        let bytes =
            self.take((count as usize).checked_mul(ULONG_WIRE_SIZE).ok_or(RequestError::Malformed)?)?;
        let mut numbers = RpcReader(bytes);
        (0..count).map(|_| numbers.number()).collect()
    }

    /// Reads a length-prefixed byte array, or `None` for NULL.
    pub(crate) fn array(&mut self) -> Result<Option<&'a [u8]>> {
        match self.uint32()? {
            NULL_ARRAY_LENGTH => Ok(None),
            length => self.take(length as usize).map(Some),
        }
    }

    /// Reads a pointer-and-length argument. On the wire it is a flag byte, followed by the byte array if the pointer
    /// was not NULL, or only by the length if it was NULL.
    pub(crate) fn data(&mut self) -> Result<ByteArgument<'a>> {
        if self.byte()? == 0 {
            return Ok(ByteArgument { bytes: None, length: self.uint32()? as CK_ULONG });
        }
        let bytes = self.array()?;
        Ok(ByteArgument { bytes, length: bytes.map_or(0, <[u8]>::len) as CK_ULONG })
    }
}

/// A response being built. When the buffer grows, the old one is wiped.
#[derive(Default)]
pub(crate) struct RpcWriter(Zeroizing<Vec<u8>>);

impl RpcWriter {
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }

    /// Truncates the response to `length` bytes, wiping the rest.
    pub(crate) fn truncate(&mut self, length: usize) {
        if let Some(rest) = self.0.get_mut(length..) {
            rest.zeroize();
            self.0.truncate(length);
        }
    }

    /// Frees the buffer if an unusually large response grew it beyond `max_capacity`.
    pub(crate) fn shrink(&mut self, max_capacity: usize) {
        if self.0.capacity() > max_capacity {
            self.0 = Zeroizing::default();
        }
    }

    pub(crate) fn raw(&mut self, bytes: &[u8]) {
        const MIN_CAPACITY: usize = 512;
        let needed = self.0.len() + bytes.len();
        if needed > self.0.capacity() {
            let mut larger =
                Zeroizing::new(Vec::with_capacity(needed.max(2 * self.0.len()).max(MIN_CAPACITY)));
            larger.extend_from_slice(&self.0);
            self.0 = larger;
        }
        self.0.extend_from_slice(bytes);
    }

    pub(crate) fn byte(&mut self, byte: u8) {
        self.raw(&[byte]);
    }

    /// Writes a length, count or type as a big-endian 32-bit integer. The server never has a value that exceeds 32
    /// bits.
    pub(crate) fn uint32(&mut self, number: usize) {
        self.raw(&(number as u32).to_be_bytes());
    }

    pub(crate) fn number(&mut self, number: CK_ULONG) {
        self.raw(&number.to_be_bytes());
    }

    pub(crate) fn array(&mut self, bytes: Option<&[u8]>) {
        self.uint32(bytes.map_or(NULL_ARRAY_LENGTH as usize, <[u8]>::len));
        self.raw(bytes.unwrap_or_default());
    }
}
