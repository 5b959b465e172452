//! The messages by which a host reports its availability, and declines requests (docs/specification/protocol.md, "Notices and
//! declining"). They occur only on connections that have agreed on the ALPN protocol `strongroom/2`.

use crate::native::{MessageReader, MessageWriter};
use crate::notice::{Availability, HostNotice};

/// The start of a batch header. It stands where a request has the length of its function's name.
const HEADER_PREFIX: [u8; 4] = [0xff; 4];
/// The starts of a host's messages. They stand where a response has its return value.
const NOTICE_PREFIX: [u8; 8] = (u64::MAX - 1).to_le_bytes();
const DECLINE_PREFIX: [u8; 8] = (u64::MAX - 2).to_le_bytes();

/// Announces the requests of one round trip. The host executes either all of them or none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchHeader {
    /// The number of requests that follow.
    pub count: usize,
    /// The worst availability at which the host may execute them.
    pub accepted: Availability,
}

impl BatchHeader {
    /// Encodes the header as a message, with its length prefix.
    pub fn encode(self) -> [u8; 13] {
        let mut message = [0; 13];
        message[0] = 9;
        message[4..8].copy_from_slice(&HEADER_PREFIX);
        message[8..12].copy_from_slice(&(self.count as u32).to_le_bytes());
        message[12] = self.accepted as u8;
        message
    }

    /// Decodes a message, or returns `None` if it is no batch header.
    pub fn decode(message: &[u8]) -> Option<BatchHeader> {
        let mut reader = MessageReader(message.strip_prefix(&HEADER_PREFIX)?);
        let count = reader.count().ok()?;
        Some(BatchHeader { count, accepted: Availability::from_byte(reader.byte().ok()?) })
    }
}

/// A message in which a host reports its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostMessage {
    pub notice: HostNotice,
    /// Whether the message replaces the responses to a batch. Otherwise it precedes them.
    pub declines: bool,
}

impl HostMessage {
    pub fn write(self, to: &mut MessageWriter) {
        to.begin();
        to.raw(if self.declines { &DECLINE_PREFIX } else { &NOTICE_PREFIX });
        to.raw(&self.notice.encode());
        to.end();
    }

    /// Decodes a message, or returns `None` if it is of another kind.
    pub fn decode(message: &[u8]) -> Option<HostMessage> {
        let (prefix, notice) = message.split_first_chunk()?;
        let declines = match *prefix {
            NOTICE_PREFIX => false,
            DECLINE_PREFIX => true,
            _ => return None,
        };
        Some(HostMessage { notice: HostNotice::decode(notice)?, declines })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::native::Request;

    #[test]
    fn header_encoding_is_stable_and_is_no_request() {
        let header = BatchHeader { count: 258, accepted: Availability::Stale };
        let encoded = header.encode();
        assert_eq!(encoded, [9, 0, 0, 0, 255, 255, 255, 255, 2, 1, 0, 0, 3]);
        assert_eq!(BatchHeader::decode(&encoded[4..]), Some(header));
        assert!((4..encoded.len()).all(|end| BatchHeader::decode(&encoded[4..end]).is_none()));
        assert!(Request::read(&encoded[4..]).is_err());
    }

    #[test]
    fn host_message_encoding_is_stable() {
        let notice = HostNotice { availability: Availability::Draining, directory_digest: 7, progress: None };
        for (declines, first) in [(false, 0xfe), (true, 0xfd)] {
            let (message, mut written) = (HostMessage { notice, declines }, MessageWriter::default());
            message.write(&mut written);
            let expected = [&[17, 0, 0, 0, first][..], &[0xff; 7], &[2, 7], &[0; 7]].concat();
            assert_eq!(written.written(), expected);
            assert_eq!(HostMessage::decode(&expected[4..]), Some(message));
        }
    }
}
