//! The framing of the protocol between the library and a service, and its requests. docs/protocol.md describes it. Numbers are
//! little-endian, and C structures are those of 64-bit Linux.

use crate::transport::incoming::{Incoming, KEPT};
use cryptoki_sys::CK_RV;
use std::io::{self, Read};
use strongroom_base::RoomFor;
use strongroom_base::error::{Error, Result};

/// The version of this protocol. Those of p11-kit's protocol are far below.
pub const VERSION: u8 = 0x81;

/// What newer versions will say. The greeting is the same in all versions. 0x82 is left to another protocol.
const NEWER: std::ops::RangeInclusive<u8> = 0x83..=0x8f;

/// The first byte of a connection that ends the logins of a user, whose name follows. The answer is their number, in decimal.
pub const LOG_OUT: u8 = 0xfe;

/// The version that a service and a client speak that says this one: the older of both. `None`: the client speaks another
/// protocol.
pub fn agreed(theirs: u8) -> Option<u8> {
    (theirs == VERSION || NEWER.contains(&theirs)).then_some(VERSION)
}

/// Checks what a service answered. The error is for people.
pub fn check(answered: u8) -> std::result::Result<(), &'static str> {
    match answered {
        VERSION => Ok(()),
        _ if NEWER.contains(&answered) => Err("it is newer than this library, which must be updated"),
        _ => Err("it is no service of Strongroom"),
    }
}

/// What a notice has in the place of a return value. Marks follow: they name what the call changed in the token.
pub const CHANGED: [u8; 8] = [0xff; 8];

/// The most bytes of marks in one notice.
pub const MOST_MARKS: usize = 1024;

/// How long a host waits for what another one changed.
pub const CATCHING_UP: std::time::Duration = std::time::Duration::from_secs(2);

/// A number for one call that makes objects. A call that is made again with the same number makes nothing twice.
pub type Number = [u8; 16];

/// A call's number is written as its last memory, at this address, which no memory has.
const NUMBER: u64 = u64::MAX - 15;
/// The address instead, if the call went to another host before.
const NUMBER_SENT_ELSEWHERE: u64 = u64::MAX - 31;
/// Empty memory at this address, just before the number, asks for a trailer in the response. Older services ignore it.
const WANTS_TRAILER: u64 = u64::MAX - 47;

/// An application: its number, and a secret that lets further connections join it.
pub type Application = [u8; 24];

/// Memory of the client: with its content if the function reads it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Given<'a> {
    pub address: u64,
    pub length: usize,
    pub content: Option<&'a [u8]>,
}

/// A call, as the client writes it and the service reads it.
#[derive(Debug, PartialEq, Eq)]
pub struct Request<'a> {
    pub name: &'a str,
    pub words: Vec<u64>,
    pub memory: Vec<Given<'a>>,
    pub number: Option<Number>,
    /// Another host got this number and did not answer. This one makes nothing for the token under it.
    pub was_sent_elsewhere: bool,
    pub wants_trailer: bool,
}

/// Messages that are being written, one behind the other. The heap wipes them, as all memory that is freed.
#[derive(Default)]
pub struct Writer {
    bytes: Vec<u8>,
    /// Where the last message begins.
    last: usize,
}

impl Writer {
    /// Makes room for messages with so many bytes of memory. `HostMemory` if there is none.
    pub fn reserve(&mut self, memory: usize, room_for: RoomFor) -> Result<()> {
        /// What a usual call has besides: its name, its arguments, and where its memory is.
        const REST: usize = 256;
        /// A message has 32 bits for its length.
        const MOST: usize = u32::MAX as usize / 2;
        if memory > MOST {
            return Err(Error::HostMemory);
        }
        if memory > KEPT {
            room_for(memory)?;
        }
        self.bytes.try_reserve(memory.saturating_add(REST)).map_err(|_| Error::HostMemory)
    }

    /// Puts another first argument into all calls: the handle that their session has now.
    pub fn address(&mut self, first: u64) {
        let mut rest = &mut self.bytes[..];
        while let Ok(length) = Reader(rest).count() {
            let (message, others) = rest.split_at_mut((HEAD + length).min(rest.len()));
            let name = Reader(&message[HEAD..]).bytes().map_or(0, <[u8]>::len);
            // Before the first argument are the lengths of message and name, the name, and the number of arguments.
            if let Some(place) =
                message.get_mut(HEAD + 4 + name + 4..).and_then(|rest| rest.first_chunk_mut::<8>())
            {
                *place = first.to_le_bytes();
            }
            rest = others;
        }
    }

    /// Adds bytes without their length, such as messages that were written before.
    pub fn raw(&mut self, written: &[u8]) {
        self.bytes.extend_from_slice(written);
    }

    /// Begins a message.
    pub fn begin(&mut self) {
        self.last = self.bytes.len();
        self.bytes.extend_from_slice(&[0; HEAD]);
    }

    /// Ends the message that began last.
    pub fn end(&mut self) {
        let (_, last) = self.bytes.split_at_mut(self.last);
        let length = (last.len() - HEAD) as u32;
        last[..HEAD].copy_from_slice(&length.to_le_bytes());
    }

    /// Puts a message before the one that ended last.
    pub fn put_before_last(&mut self, message: &[u8]) {
        self.bytes(message);
        self.bytes[self.last..].rotate_right(HEAD + message.len());
    }

    /// All messages.
    pub fn written(&self) -> &[u8] {
        &self.bytes
    }

    /// Wipes all messages. A busy connection keeps some of the memory.
    pub fn clear(&mut self) {
        self.bytes.fill(0);
        self.bytes.clear();
        if self.bytes.capacity() > KEPT {
            self.bytes = Vec::new();
        }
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

    /// Adds memory that the function reads, or only its length.
    pub fn memory(&mut self, memory: Given<'_>) {
        self.word(memory.address);
        self.bytes.push(memory.content.is_some().into());
        match memory.content {
            Some(content) => self.bytes(content),
            None => self.count(memory.length),
        }
    }

    /// The answer to a call that was not carried out. Returns its return value.
    pub fn refuse(&mut self, error: Error) -> CK_RV {
        let code: CK_RV = error.code();
        self.word(code as u64);
        self.count(0);
        code
    }
}

/// The most arguments or places in memory that a call may have. An attribute has two places.
const MOST_ITEMS: usize = 10_000;

/// The rest of a message that is being read. `DataInvalid` for one that is too short or makes no sense.
#[derive(Clone, Copy)]
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, length: usize) -> Result<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length).ok_or(Error::DataInvalid)?;
        self.0 = rest;
        Ok(taken)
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

    /// A list whose items have at least `least` bytes each. `HostMemory` for one that is too long.
    fn list<T>(&mut self, least: usize, one: impl Fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let count = self.count()?;
        if count > self.0.len() / least {
            return Err(Error::DataInvalid);
        }
        if count > MOST_ITEMS {
            return Err(Error::HostMemory);
        }
        let mut all = Vec::with_capacity(count);
        for _ in 0..count {
            all.push(one(self)?);
        }
        Ok(all)
    }

    fn given(&mut self) -> Result<Given<'a>> {
        let address = self.word()?;
        if self.take(1)? == [0] {
            return Ok(Given { address, length: self.count()?, content: None });
        }
        let content = self.bytes()?;
        Ok(Given { address, length: content.len(), content: Some(content) })
    }
}

impl<'a> Request<'a> {
    /// A call without a number.
    pub fn new(name: &'a str, words: Vec<u64>, memory: Vec<Given<'a>>) -> Request<'a> {
        Request { name, words, memory, number: None, was_sent_elsewhere: false, wants_trailer: false }
    }

    /// How many bytes of memory the function reads.
    pub fn content(&self) -> usize {
        self.memory.iter().filter_map(|one| one.content).map(<[u8]>::len).sum()
    }

    /// The first memory that the function reads.
    pub fn first_content(&self) -> Option<&'a [u8]> {
        self.memory.iter().find_map(|one| one.content)
    }

    /// Adds the call as a message.
    pub fn write(&self, to: &mut Writer) {
        to.begin();
        to.bytes(self.name.as_bytes());
        to.count(self.words.len());
        self.words.iter().for_each(|word| to.word(*word));
        let number = self.number.as_ref();
        let address = if self.was_sent_elsewhere { NUMBER_SENT_ELSEWHERE } else { NUMBER };
        let number = number.map(|number| Given { address, length: number.len(), content: Some(number) });
        let trailer =
            self.wants_trailer.then_some(Given { address: WANTS_TRAILER, length: 0, content: None });
        to.count(self.memory.len() + trailer.iter().len() + number.iter().len());
        self.memory.iter().chain(&trailer).chain(&number).for_each(|one| to.memory(*one));
        to.end();
    }

    /// Reads a message. Room for results is no part of it: `space` finds out whether there is memory for that.
    pub fn read(message: &'a [u8]) -> Result<Request<'a>> {
        let mut reader = Reader(message);
        let name = std::str::from_utf8(reader.bytes()?).map_err(|_| Error::DataInvalid)?;
        let words = reader.list(8, Reader::word)?;
        let mut memory = reader.list(13, Reader::given)?;
        let last = memory.pop_if(|last| [NUMBER, NUMBER_SENT_ELSEWHERE].contains(&last.address));
        let was_sent_elsewhere = last.is_some_and(|last| last.address == NUMBER_SENT_ELSEWHERE);
        let number = last.and_then(|last| last.content?.try_into().ok());
        let wants_trailer = memory.pop_if(|last| last.address == WANTS_TRAILER).is_some();
        if reader.0.is_empty() {
            Ok(Request { name, words, memory, number, was_sent_elsewhere, wants_trailer })
        } else {
            Err(Error::DataInvalid)
        }
    }
}

/// How many bytes a message begins with: the length of the rest.
const HEAD: usize = 4;

impl Incoming {
    /// The next message, without its length. `None` if the other side hung up between two messages. `HostMemory` for one
    /// that is longer than `most` or than there is memory: it was thrown away, and the next one can be read.
    pub fn message(&mut self, mut from: impl Read, most: usize) -> io::Result<Option<Result<&[u8]>>> {
        if !self.wait_for(&mut from, HEAD)? {
            return Ok(None);
        }
        // Where usize has 32 bits, a plain sum would overflow.
        let length = self.announced().saturating_add(HEAD);
        let came = self.wait_for_whole(from, length, most.saturating_add(HEAD))?;
        Ok(Some(if came { Ok(&self.take(length)[HEAD..]) } else { Err(Error::HostMemory) }))
    }

    /// Tells if a whole message came already.
    pub fn has_message(&self) -> bool {
        self.here().len() >= HEAD && self.here().len() - HEAD >= self.announced()
    }

    fn announced(&self) -> usize {
        self.here().first_chunk().map_or(0, |head| u32::from_le_bytes(*head) as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::ErrorKind;
    use strongroom_base::dice::Dice;

    const MOST: usize = 1 << 16;

    fn written() -> Vec<u8> {
        let read = Given { address: 0x1000, length: 3, content: Some(&[1, 2, 3]) };
        let room = Given { address: 0x2000, length: 64, content: None };
        let mut call = Writer::default();
        Request::new("C_Sign", vec![7, 0x1000], vec![read, room]).write(&mut call);
        call.written().to_vec()
    }

    /// Libraries and services of different versions talk to each other, so these bytes stay.
    #[test]
    fn a_call_is_written_as_ever() {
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
    fn a_request_is_read_whole_or_not_at_all() {
        let message = &written()[4..];
        let request = Request::read(message).expect("a request");
        assert_eq!((request.name, &request.words[..]), ("C_Sign", &[7, 0x1000][..]));
        let read = Given { address: 0x1000, length: 3, content: Some(&[1, 2, 3]) };
        let room = Given { address: 0x2000, length: 64, content: None };
        assert_eq!(request.memory, [read, room]);
        for length in 0..message.len() {
            assert_eq!(Request::read(&message[..length]), Err(Error::DataInvalid), "{length} bytes");
        }
        assert_eq!(Request::read(&[message, &[0]].concat()), Err(Error::DataInvalid));
    }

    #[test]
    fn a_call_has_a_number_and_another_session() {
        let message = written();
        let request = Request { number: Some([9; 16]), ..Request::read(&message[4..]).expect("a request") };
        let mut calls = Writer::default();
        request.write(&mut calls);
        request.write(&mut calls);
        calls.address(8);
        let length = calls.written().len() / 2;
        for message in calls.written().chunks(length) {
            let read = Request::read(&message[4..]).expect("a request");
            assert_eq!(
                (read.number, &read.words[..], read.memory.len()),
                (Some([9; 16]), &[8, 0x1000][..], 2)
            );
        }
    }

    #[test]
    fn a_list_takes_no_more_memory_than_its_message() {
        let mut call = Writer::default();
        call.begin();
        call.bytes(b"C_Sign");
        call.count(u32::MAX as usize);
        call.end();
        assert_eq!(Request::read(&call.written()[4..]), Err(Error::DataInvalid));
    }

    /// Whatever bytes change, a request has no more content than its message, and reading it ends.
    #[test]
    fn changed_requests_stay_within_bounds() {
        let mut dice = Dice(24);
        for _ in 0..20_000 {
            let mut message = written().split_off(4);
            for _ in 0..=dice.below(3) {
                let place = dice.below(message.len());
                message[place] = dice.below(256) as u8;
            }
            if let Ok(request) = Request::read(&message) {
                let content = request.memory.iter().filter_map(|one| one.content);
                assert!(content.map(<[u8]>::len).sum::<usize>() <= message.len());
            }
        }
    }

    #[test]
    fn messages_come_one_after_the_other() {
        let mut all = Writer::default();
        all.raw(&written());
        all.begin();
        all.end();
        let all = all.written();
        assert_eq!(all, [&written()[..], &[0; 4]].concat());
        let (mut from, mut incoming) = (all, Incoming::new(|_| Ok(())));
        assert!(!incoming.has_message());
        assert_eq!(incoming.message(&mut from, MOST).expect("a message"), Some(Ok(&written()[4..])));
        assert!(incoming.has_message());
        assert_eq!(incoming.message(&mut from, MOST).expect("a message"), Some(Ok(&[][..])));
        assert_eq!(incoming.message(&mut from, MOST).expect("the end"), None);
        let cut = Incoming::new(|_| Ok(())).message(&all[..40], MOST).expect_err("half a message").kind();
        assert_eq!(cut, ErrorKind::UnexpectedEof);
    }

    #[test]
    fn a_message_that_is_too_long_is_skipped() {
        let all = [written(), vec![1, 0, 0, 0, 9]].concat();
        let (mut from, mut incoming) = (&all[..], Incoming::new(|_| Ok(())));
        assert_eq!(incoming.message(&mut from, 62).expect("a message"), Some(Err(Error::HostMemory)));
        assert_eq!(incoming.message(&mut from, 62).expect("a message"), Some(Ok(&[9][..])));
    }
}
