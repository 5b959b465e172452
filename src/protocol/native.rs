//! The wire format between the PKCS#11 library and a service: framing and requests. See docs/specification/protocol.md. Integers are
//! little-endian, and C structures have the layout of 64-bit Linux.

use crate::admin::frame;
use crate::receive_buffer::{MAX_RETAINED_BUFFER_SIZE, ReceiveBuffer};
use cryptoki_sys::CK_RV;
use std::borrow::Cow;
use std::io::{self, Read};
use strongroom_base::AllocationCheck;
use strongroom_base::error::{Error, Result};

/// The version byte of this protocol. p11-kit's protocol uses much lower values.
pub const VERSION: u8 = 0x81;

/// The version bytes reserved for future versions of this protocol, which will use the same handshake. The range skips
/// 0x82, which selects the administration protocol.
const FUTURE_VERSIONS: std::ops::RangeInclusive<u8> = 0x83..=0x8f;

/// The first byte of a request to log a user out of all programs. The user's name follows. The response is the number
/// of logins ended, in decimal.
pub const LOGOUT_REQUEST_BYTE: u8 = 0xfe;

/// Negotiates the protocol version with a client: the older of the two. Returns `None` if the client speaks another
/// protocol.
pub fn negotiate_version(client_version: u8) -> Option<u8> {
    (client_version == VERSION || FUTURE_VERSIONS.contains(&client_version)).then_some(VERSION)
}

/// Checks the version byte that a service returned. The error is a human-readable message.
#[cfg(unix)]
pub fn check_version(version: u8) -> std::result::Result<(), &'static str> {
    match version {
        VERSION => Ok(()),
        _ if FUTURE_VERSIONS.contains(&version) => {
            Err("the service is newer than this library; update the library")
        }
        _ => Err("the peer is not a Strongroom service"),
    }
}

/// The prefix of a change notice: an extra message that tells the client that its call changed the token. The prefix
/// stands where a response has its return value. A read-your-writes token for the change follows.
pub const CHANGE_NOTICE: [u8; 8] = [0xff; 8];

/// The maximum length, in bytes, of the read-your-writes token that a host sends after a call has changed an object.
pub const MAX_WRITE_TOKEN_LENGTH: usize = 1024;

/// How long a host waits for another host's changes to replicate.
pub const CATCH_UP_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// The idempotency key of a call that creates objects. A retry with the same key creates no duplicates.
pub type IdempotencyKey = [u8; 16];

/// The reserved address that marks a request's idempotency key. A request lists the caller's buffers by memory address,
/// and the key is appended as one more buffer. No real buffer can have this address.
const IDEMPOTENCY_KEY_ADDRESS: u64 = u64::MAX - 15;
/// The reserved buffer address that marks the idempotency key of a request that was already sent to another host. A
/// first attempt uses `IDEMPOTENCY_KEY_ADDRESS`.
const RESENT_IDEMPOTENCY_KEY_ADDRESS: u64 = u64::MAX - 31;
/// The reserved buffer address with which a request asks for a trailer (extra metadata) in the response. The client
/// lists an empty buffer at this address, just before the idempotency key. Older services ignore it.
const TRAILER_REQUEST_ADDRESS: u64 = u64::MAX - 47;
/// The reserved buffer address with which a request asks for a prefetch. The buffer holds object handles, and comes
/// just before the one that asks for a trailer. Older services ignore it.
const PREFETCH_REQUEST_ADDRESS: u64 = u64::MAX - 63;

/// The credential with which a new connection joins a client's existing sessions and login at a service. It consists of
/// a number that identifies that server-side state, and a secret.
pub type ApplicationCredential = [u8; 24];

/// A buffer that a pointer argument of a PKCS#11 call refers to, identified by its address in the client's memory.
/// `content` is present only for input buffers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryRegion<'a> {
    pub address: u64,
    pub length: usize,
    pub content: Option<&'a [u8]>,
}

impl MemoryRegion<'_> {
    pub fn input(address: u64, content: &[u8]) -> MemoryRegion<'_> {
        MemoryRegion { address, length: content.len(), content: Some(content) }
    }

    pub fn output(address: u64, length: usize) -> MemoryRegion<'static> {
        MemoryRegion { address, length, content: None }
    }
}

/// A PKCS#11 call on the wire: function name, integer arguments and memory regions.
#[derive(Debug, PartialEq, Eq)]
pub struct Request<'a> {
    pub name: &'a str,
    pub words: Cow<'a, [u64]>,
    pub memory: Cow<'a, [MemoryRegion<'a>]>,
    pub idempotency_key: Option<IdempotencyKey>,
    /// Whether the request was already sent to another host, which did not respond. That host may have executed it, so
    /// this host must not create token objects with the same idempotency key.
    pub was_sent_elsewhere: bool,
    pub wants_trailer: bool,
    /// Asks the service to add prefetched data to the trailer. For C_GetAttributeValue, it lists the objects to
    /// prefetch. For other functions, it is empty.
    pub prefetch: Option<Vec<u64>>,
}

/// The typical size of a message without its data: name, arguments and region headers.
const MESSAGE_OVERHEAD: usize = 256;

/// A buffer of consecutive outgoing messages. Strongroom's global allocator zeroizes the buffer when it is freed.
#[derive(Default)]
pub struct MessageWriter {
    bytes: Vec<u8>,
    /// The offset in `bytes` at which the most recent message begins.
    last: usize,
}

impl MessageWriter {
    /// Reserves capacity for messages that carry `memory` bytes of data. Returns `HostMemory` if that fails.
    pub fn reserve(&mut self, memory: usize, check_allocation: AllocationCheck) -> Result<()> {
        /// The maximum data length of one message, in bytes. It keeps the whole message's length within the 32-bit
        /// length prefix.
        const MAX_DATA_LENGTH: usize = u32::MAX as usize / 2;
        if memory > MAX_DATA_LENGTH {
            return Err(Error::HostMemory);
        }
        if memory > MAX_RETAINED_BUFFER_SIZE {
            check_allocation(memory)?;
        }
        self.bytes.try_reserve(memory.saturating_add(MESSAGE_OVERHEAD)).map_err(|_| Error::HostMemory)
    }

    /// Like [`MessageWriter::reserve`], for memory that is small or was reserved before.
    pub fn grow(&mut self, memory: usize) {
        self.bytes.reserve(memory + MESSAGE_OVERHEAD / 2);
    }

    /// Overwrites the first argument of every request, normally with the current server-side session handle.
    #[cfg(unix)]
    pub fn set_first_argument(&mut self, first: u64) {
        let mut rest = &mut self.bytes[..];
        while let Ok(length) = MessageReader(rest).count() {
            let (message, others) = rest.split_at_mut((PREFIX_LENGTH + length).min(rest.len()));
            let name = MessageReader(&message[PREFIX_LENGTH..]).bytes().map_or(0, <[u8]>::len);
            // The first argument follows the message length, the name's length, the name and the argument count.
            if let Some(argument) =
                message.get_mut(PREFIX_LENGTH + 4 + name + 4..).and_then(|rest| rest.first_chunk_mut::<8>())
            {
                *argument = first.to_le_bytes();
            }
            rest = others;
        }
    }

    /// Appends bytes without a length prefix, such as messages that are already encoded.
    pub fn raw(&mut self, written: &[u8]) {
        self.bytes.extend_from_slice(written);
    }

    /// Begins a message.
    pub fn begin(&mut self) {
        self.last = self.bytes.len();
        self.bytes.extend_from_slice(&[0; PREFIX_LENGTH]);
    }

    /// Finishes the current message by filling in its length prefix.
    pub fn end(&mut self) {
        let (_, last) = self.bytes.split_at_mut(self.last);
        let length = (last.len() - PREFIX_LENGTH) as u32;
        last[..PREFIX_LENGTH].copy_from_slice(&length.to_le_bytes());
    }

    /// Inserts a message before the last finished one.
    pub fn insert_before_last(&mut self, message: &[u8]) {
        self.bytes(message);
        self.bytes[self.last..].rotate_right(PREFIX_LENGTH + message.len());
    }

    /// Returns the bytes of all messages written so far.
    pub fn written(&self) -> &[u8] {
        &self.bytes
    }

    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// Zeroizes and removes all messages. A small buffer is kept for reuse.
    pub fn clear(&mut self) {
        if self.bytes.capacity() > MAX_RETAINED_BUFFER_SIZE {
            // The allocator wipes it.
            self.bytes = Vec::new();
        }
        self.bytes.fill(0);
        self.bytes.clear();
    }

    pub fn word(&mut self, word: u64) {
        self.bytes.extend_from_slice(&word.to_le_bytes());
    }

    pub fn count(&mut self, count: usize) {
        self.bytes.extend_from_slice(&(count as u32).to_le_bytes());
    }

    pub fn bytes(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.bytes.extend_from_slice(bytes);
    }

    /// Encodes one of a call's buffers: its address, followed by the content of an input buffer or the length of an
    /// output buffer.
    pub fn memory(&mut self, memory: MemoryRegion<'_>) {
        let mut header = [memory.content.is_some().into(); 13];
        header[..8].copy_from_slice(&memory.address.to_le_bytes());
        header[9..]
            .copy_from_slice(&(memory.content.map_or(memory.length, <[u8]>::len) as u32).to_le_bytes());
        self.raw(&header);
        if let Some(content) = memory.content {
            self.raw(content);
        }
    }

    /// Writes the response to a call that was not executed. Returns its error code.
    pub fn write_error(&mut self, error: &Error) -> CK_RV {
        let code: CK_RV = error.rv();
        self.word(code as u64);
        self.count(0);
        code
    }
}

/// The maximum number of arguments, and of buffers, in one request. Each attribute in a template counts as two buffers.
const MAX_LIST_ITEMS: usize = 10_000;

/// A cursor over the unread part of a message. Its methods return `DataInvalid` for truncated or malformed input.
#[derive(Clone, Copy)]
pub struct MessageReader<'a>(pub &'a [u8]);

impl<'a> MessageReader<'a> {
    fn take(&mut self, length: usize) -> Result<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length).ok_or(Error::DataInvalid)?;
        self.0 = rest;
        Ok(taken)
    }

    pub fn byte(&mut self) -> Result<u8> {
        Ok(self.take(1)?[0])
    }

    pub fn word(&mut self) -> Result<u64> {
        let bytes = self.take(8)?;
        bytes.try_into().map(u64::from_le_bytes).map_err(|_| Error::DataInvalid)
    }

    pub fn count(&mut self) -> Result<usize> {
        let bytes = self.take(4)?;
        bytes.try_into().map(|bytes| u32::from_le_bytes(bytes) as usize).map_err(|_| Error::DataInvalid)
    }

    pub fn bytes(&mut self) -> Result<&'a [u8]> {
        let length = self.count()?;
        self.take(length)
    }

    /// Reads a list whose items take at least `min_item_size` bytes each. Returns `HostMemory` if it has too many
    /// items.
    fn list<T>(&mut self, min_item_size: usize, one: impl Fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let count = self.count()?;
        if count > self.0.len() / min_item_size {
            return Err(Error::DataInvalid);
        }
        if count > MAX_LIST_ITEMS {
            return Err(Error::HostMemory);
        }
        let mut all = Vec::with_capacity(count);
        for _ in 0..count {
            all.push(one(self)?);
        }
        Ok(all)
    }

    fn memory_region(&mut self) -> Result<MemoryRegion<'a>> {
        let address = self.word()?;
        if self.byte()? == 0 {
            return Ok(MemoryRegion { address, length: self.count()?, content: None });
        }
        Ok(MemoryRegion::input(address, self.bytes()?))
    }
}

impl<'a> Request<'a> {
    /// Creates a request without an idempotency key.
    pub fn new(
        name: &'a str,
        words: impl Into<Cow<'a, [u64]>>,
        memory: impl Into<Cow<'a, [MemoryRegion<'a>]>>,
    ) -> Request<'a> {
        Request {
            name,
            words: words.into(),
            memory: memory.into(),
            idempotency_key: None,
            was_sent_elsewhere: false,
            wants_trailer: false,
            prefetch: None,
        }
    }

    /// The total size of the input data, in bytes.
    pub fn input_length(&self) -> usize {
        self.memory.iter().filter_map(|one| one.content).map(<[u8]>::len).sum()
    }

    /// The content of the first input region.
    pub fn first_input(&self) -> Option<&'a [u8]> {
        self.memory.iter().find_map(|one| one.content)
    }

    /// Appends the request to `to` as one message.
    pub fn write(&self, to: &mut MessageWriter) {
        to.begin();
        to.bytes(self.name.as_bytes());
        to.count(self.words.len());
        self.words.iter().for_each(|word| to.word(*word));
        let extensions = [self.prefetch.is_some(), self.wants_trailer, self.idempotency_key.is_some()];
        to.count(self.memory.len() + extensions.into_iter().map(usize::from).sum::<usize>());
        self.memory.iter().for_each(|one| to.memory(*one));
        if let Some(handles) = &self.prefetch {
            let handles: Vec<u8> = handles.iter().flat_map(|handle| handle.to_le_bytes()).collect();
            to.memory(MemoryRegion::input(PREFETCH_REQUEST_ADDRESS, &handles));
        }
        if self.wants_trailer {
            to.memory(MemoryRegion::output(TRAILER_REQUEST_ADDRESS, 0));
        }
        if let Some(key) = &self.idempotency_key {
            let address = if self.was_sent_elsewhere {
                RESENT_IDEMPOTENCY_KEY_ADDRESS
            } else {
                IDEMPOTENCY_KEY_ADDRESS
            };
            to.memory(MemoryRegion::input(address, key));
        }
        to.end();
    }

    /// Parses a request. Output buffers are not allocated here; the server checks later whether there is memory for
    /// them.
    pub fn read(message: &'a [u8]) -> Result<Request<'a>> {
        let mut reader = MessageReader(message);
        let name = std::str::from_utf8(reader.bytes()?).map_err(|_| Error::DataInvalid)?;
        let words = reader.list(8, MessageReader::word)?;
        let mut memory = reader.list(13, MessageReader::memory_region)?;
        let last = memory
            .pop_if(|last| [IDEMPOTENCY_KEY_ADDRESS, RESENT_IDEMPOTENCY_KEY_ADDRESS].contains(&last.address));
        let was_sent_elsewhere = last.is_some_and(|last| last.address == RESENT_IDEMPOTENCY_KEY_ADDRESS);
        let idempotency_key = last.and_then(|last| last.content?.try_into().ok());
        let wants_trailer = memory.pop_if(|last| last.address == TRAILER_REQUEST_ADDRESS).is_some();
        let prefetch = memory.pop_if(|last| last.address == PREFETCH_REQUEST_ADDRESS).map(|last| {
            let handles = last.content.unwrap_or_default().as_chunks().0.iter();
            handles.take(MAX_LIST_ITEMS).map(|handle| u64::from_le_bytes(*handle)).collect()
        });
        if reader.0.is_empty() {
            Ok(Request {
                name,
                words: words.into(),
                memory: memory.into(),
                idempotency_key,
                was_sent_elsewhere,
                wants_trailer,
                prefetch,
            })
        } else {
            Err(Error::DataInvalid)
        }
    }
}

/// The size of a message's length prefix, in bytes. The length does not include the prefix.
const PREFIX_LENGTH: usize = 4;

impl ReceiveBuffer {
    /// Reads the next message, without its length prefix. Returns `None` if the peer closed the connection between
    /// messages. A message that exceeds `max_length` or the available memory is skipped and yields `HostMemory`; the
    /// next one can still be read.
    pub fn read_message(
        &mut self,
        mut from: impl Read,
        max_length: usize,
    ) -> io::Result<Option<Result<&[u8]>>> {
        if !self.fill_to(&mut from, PREFIX_LENGTH)? {
            return Ok(None);
        }
        // Use a saturating addition, because the sum could overflow on 32-bit platforms.
        let length = frame::announced_length(self.buffered()).unwrap_or(0).saturating_add(PREFIX_LENGTH);
        let is_received = self.fill_or_discard(from, length, max_length.saturating_add(PREFIX_LENGTH))?;
        Ok(Some(if is_received { Ok(&self.take(length)[PREFIX_LENGTH..]) } else { Err(Error::HostMemory) }))
    }

    /// Whether a complete message is already buffered.
    pub fn has_message(&self) -> bool {
        frame::is_complete(self.buffered())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::ErrorKind;
    use strongroom_base::seeded_rng::SeededRng;

    const MAX_LENGTH: usize = 1 << 16;

    fn written() -> Vec<u8> {
        let read = MemoryRegion { address: 0x1000, length: 3, content: Some(&[1, 2, 3]) };
        let output = MemoryRegion { address: 0x2000, length: 64, content: None };
        let mut call = MessageWriter::default();
        Request::new("C_Sign", vec![7, 0x1000], vec![read, output]).write(&mut call);
        call.written().to_vec()
    }

    /// Libraries and services of different versions must interoperate, so this encoding must never change.
    #[test]
    fn request_encoding_is_stable() {
        let text = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let expected = [
            "3f000000",
            "06000000435f5369676e",
            "0200000007000000000000000010000000000000",
            "02000000",
            "00100000000000000103000000010203",
            "00200000000000000040000000",
        ];
        assert_eq!(text(&written()), expected.concat());
    }

    #[test]
    fn truncated_or_padded_request_is_rejected() {
        let message = &written()[4..];
        let request = Request::read(message).expect("a request");
        assert_eq!((request.name, &request.words[..]), ("C_Sign", &[7, 0x1000][..]));
        let read = MemoryRegion { address: 0x1000, length: 3, content: Some(&[1, 2, 3]) };
        let output = MemoryRegion { address: 0x2000, length: 64, content: None };
        assert_eq!(*request.memory, [read, output]);
        for length in 0..message.len() {
            assert_eq!(Request::read(&message[..length]), Err(Error::DataInvalid), "{length} bytes");
        }
        assert_eq!(Request::read(&[message, &[0]].concat()), Err(Error::DataInvalid));
    }

    #[test]
    fn idempotency_key_round_trips_and_session_can_be_replaced() {
        let message = written();
        let request =
            Request { idempotency_key: Some([9; 16]), ..Request::read(&message[4..]).expect("a request") };
        let mut calls = MessageWriter::default();
        request.write(&mut calls);
        request.write(&mut calls);
        calls.set_first_argument(8);
        let length = calls.written().len() / 2;
        for message in calls.written().chunks(length) {
            let read = Request::read(&message[4..]).expect("a request");
            assert_eq!(
                (read.idempotency_key, &read.words[..], read.memory.len()),
                (Some([9; 16]), &[8, 0x1000][..], 2)
            );
        }
    }

    #[test]
    fn list_count_beyond_message_length_is_rejected() {
        let mut call = MessageWriter::default();
        call.begin();
        call.bytes(b"C_Sign");
        call.count(u32::MAX as usize);
        call.end();
        assert_eq!(Request::read(&call.written()[4..]), Err(Error::DataInvalid));
    }

    /// Parsing a randomly mutated request terminates, and yields no more content than the message has.
    #[test]
    fn mutated_requests_stay_within_bounds() {
        let mut rng = SeededRng(24);
        for _ in 0..20_000 {
            let mut message = written().split_off(4);
            for _ in 0..=rng.next_below(3) {
                let index = rng.next_below(message.len());
                message[index] = rng.next_below(256) as u8;
            }
            if let Ok(request) = Request::read(&message) {
                let content = request.memory.iter().filter_map(|one| one.content);
                assert!(content.map(<[u8]>::len).sum::<usize>() <= message.len());
            }
        }
    }

    #[test]
    fn consecutive_messages_are_read_in_order() {
        let mut all = MessageWriter::default();
        all.raw(&written());
        all.begin();
        all.end();
        let all = all.written();
        assert_eq!(all, [&written()[..], &[0; 4]].concat());
        let (mut from, mut incoming) = (all, ReceiveBuffer::new(|_| Ok(())));
        assert!(!incoming.has_message());
        assert_eq!(
            incoming.read_message(&mut from, MAX_LENGTH).expect("a message"),
            Some(Ok(&written()[4..]))
        );
        assert!(incoming.has_message());
        assert_eq!(incoming.read_message(&mut from, MAX_LENGTH).expect("a message"), Some(Ok(&[][..])));
        assert_eq!(incoming.read_message(&mut from, MAX_LENGTH).expect("the end"), None);
        let cut = ReceiveBuffer::new(|_| Ok(()))
            .read_message(&all[..40], MAX_LENGTH)
            .expect_err("half a message")
            .kind();
        assert_eq!(cut, ErrorKind::UnexpectedEof);
    }

    #[test]
    fn oversized_message_is_skipped() {
        let all = [written(), vec![1, 0, 0, 0, 9]].concat();
        let (mut from, mut incoming) = (&all[..], ReceiveBuffer::new(|_| Ok(())));
        assert_eq!(incoming.read_message(&mut from, 62).expect("a message"), Some(Err(Error::HostMemory)));
        assert_eq!(incoming.read_message(&mut from, 62).expect("a message"), Some(Ok(&[9][..])));
    }
}
