//! Responses on the wire (docs/specification/protocol.md): a return value, the output, and a trailer.
//!
//! The trailer tells the client what a call did at the service, so that the client need not infer it. A service sends one only
//! if the request asks for it, and older services never do.

use crate::function::OperationSet;
use crate::native::{MessageReader, MessageWriter};
use crate::prefetch;
use crate::reasons::rebuild_error;
use cryptoki_sys::CK_RV;
use strongroom_base::error::{Cause, Code, Error, Result};

const TRAILER_TAG_STATUS: usize = 1;
const TRAILER_TAG_OBJECT: usize = 2;
const TRAILER_TAG_REASON: usize = 3;
const TRAILER_TAG_PREFETCHED_OBJECT: usize = 4;
const TRAILER_TAG_MECHANISMS: usize = 5;
const TRAILER_TAG_SIGNATURE_LENGTH: usize = 6;
const TRAILER_TAG_CLOSED_KEY: usize = 7;
const TRAILER_TAG_DAMAGE: usize = 8;

/// The maximum length of a reason that is kept, in bytes.
const MAX_REASON_LENGTH: usize = 1024;

/// A response that was checked to be well-formed.
pub struct Response<'a> {
    pub code: CK_RV,
    /// The encoded return value and output, without the trailer (appended metadata).
    pub body: &'a [u8],
    pub trailer: Option<Trailer<'a>>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Trailer<'a> {
    /// The status of the session's cryptographic operations after the call. `None` if the call does not affect them.
    pub status: Option<OperationStatus>,
    /// The session objects that the call created or changed.
    pub objects: Vec<TrailerObject<'a>>,
    /// Why the call was refused.
    pub reasons: Vec<(Code, &'a str)>,
    /// The handles and encoded attributes of prefetched objects. [`prefetch`] validates them.
    pub prefetched_objects: Vec<(u64, &'a [u8])>,
    /// The slot's encoded mechanisms, if they were prefetched.
    pub mechanisms: Option<&'a [u8]>,
    /// The length of the signature that a C_SignInit has begun, if it was prefetched.
    pub signature_length: Option<u64>,
    /// Whether the call was refused because its key is not open at this host.
    pub is_key_closed: bool,
    /// Whether the call failed because of damage in this host's token file.
    pub is_damage: bool,
}

/// The state of a session's operations. Every other field is a subset of `active`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OperationStatus {
    pub active: OperationSet,
    /// The operations that use a private object. A logout ends these operations.
    pub private: OperationSet,
    /// The active operations that a new `C_*Init` call of the same kind may overwrite, instead of failing with
    /// CKR_OPERATION_ACTIVE.
    pub replaceable: OperationSet,
    /// The operations that await a context-specific login, for a key with CKA_ALWAYS_AUTHENTICATE.
    pub awaiting_pin: OperationSet,
    /// The operations that are in the middle of a multi-part message.
    pub in_message: OperationSet,
}

/// A session object, encrypted so that only a service of the same token can open it.
#[derive(Debug, PartialEq, Eq)]
pub struct TrailerObject<'a> {
    pub handle: u64,
    pub is_private: bool,
    /// The encrypted object. Empty if the service could not encrypt it.
    pub sealed: &'a [u8],
}

impl OperationStatus {
    fn to_sets(self) -> [OperationSet; 5] {
        [self.active, self.private, self.replaceable, self.awaiting_pin, self.in_message]
    }

    fn from_sets([active, private, replaceable, awaiting_pin, in_message]: [OperationSet; 5]) -> Self {
        OperationStatus { active, private, replaceable, awaiting_pin, in_message }
    }

    /// Returns the status restricted to these operations.
    pub fn restricted_to(self, operations: OperationSet) -> Self {
        Self::from_sets(self.to_sets().map(|set| set & operations))
    }

    pub fn union(self, other: Self) -> Self {
        let (own, other) = (self.to_sets(), other.to_sets());
        Self::from_sets(std::array::from_fn(|index| own[index] | other[index]))
    }
}

impl<'a> Response<'a> {
    /// Parses a response. Returns `DataInvalid` if it is malformed.
    pub fn parse(message: &'a [u8]) -> Result<Response<'a>> {
        let mut reader = MessageReader(message);
        let code = reader.word()? as CK_RV;
        for _ in 0..reader.count()? {
            reader.word()?;
            reader.bytes()?;
        }
        let body = &message[..message.len() - reader.0.len()];
        let trailer = if reader.0.is_empty() { None } else { Some(Trailer::parse(reader)?) };
        Ok(Response { code, body, trailer })
    }

    /// Iterates over the output segments, each with its destination address in the client's memory.
    pub fn output(&self) -> impl Iterator<Item = (u64, &'a [u8])> + use<'a> {
        let mut reader = MessageReader(self.body.get(8 + 4..).unwrap_or_default());
        std::iter::from_fn(move || reader.word().ok().zip(reader.bytes().ok()))
    }

    /// Returns the bytes that the service wrote to the output buffer at `address` in the caller's memory, if any.
    pub fn output_at(&self, address: u64) -> Option<&'a [u8]> {
        self.output().find_map(|(start, bytes)| (start == address).then_some(bytes))
    }

    /// Returns the 64-bit integer that the service wrote to the output buffer at `address` in the caller's memory, if
    /// any.
    pub fn word_at(&self, address: u64) -> Option<u64> {
        MessageReader(self.output_at(address)?).word().ok()
    }

    /// Returns the error of a response that has failed, with the service's reasons.
    pub fn error(&self) -> Error {
        /// The maximum number of reasons that are kept, so that a service cannot flood the program's log.
        const MAX_REASONS: usize = 8;
        let Some(Trailer { reasons, is_key_closed, is_damage, .. }) = &self.trailer else {
            return Error::of(self.code);
        };
        let reasons = reasons.iter().take(MAX_REASONS);
        let shortened =
            reasons.map(|(code, text)| (*code, &text[..text.floor_char_boundary(MAX_REASON_LENGTH)]));
        let error = rebuild_error(Code::of(self.code), *is_key_closed, shortened);
        if *is_damage { error.with_cause(Cause::DamagedRecord) } else { error }
    }
}

impl<'a> Trailer<'a> {
    fn parse(mut reader: MessageReader<'a>) -> Result<Trailer<'a>> {
        let mut trailer = Trailer::default();
        for _ in 0..reader.count()? {
            let (tag, mut field) = (reader.count()?, MessageReader(reader.bytes()?));
            match tag {
                TRAILER_TAG_STATUS => {
                    let mut sets = [0; 5];
                    for set in &mut sets {
                        *set = field.count()? as OperationSet;
                    }
                    trailer.status = Some(OperationStatus::from_sets(sets).restricted_to(sets[0]));
                }
                TRAILER_TAG_OBJECT => {
                    let (handle, is_private) = (field.word()?, field.count()? != 0);
                    trailer.objects.push(TrailerObject { handle, is_private, sealed: field.0 });
                }
                TRAILER_TAG_REASON => {
                    let error = Code::of(field.word()? as CK_RV);
                    trailer.reasons.push((error, str::from_utf8(field.0).map_err(|_| Error::DataInvalid)?));
                }
                TRAILER_TAG_PREFETCHED_OBJECT
                    if trailer.prefetched_objects.len() == prefetch::MAX_OBJECTS =>
                {
                    return Err(Error::DataInvalid);
                }
                TRAILER_TAG_PREFETCHED_OBJECT => trailer.prefetched_objects.push((field.word()?, field.0)),
                TRAILER_TAG_MECHANISMS => trailer.mechanisms = Some(field.0),
                TRAILER_TAG_SIGNATURE_LENGTH => trailer.signature_length = Some(field.word()?),
                TRAILER_TAG_CLOSED_KEY => trailer.is_key_closed = true,
                TRAILER_TAG_DAMAGE => trailer.is_damage = true,
                // Ignore fields from newer services.
                _ => {}
            }
        }
        Ok(trailer)
    }

    /// Encodes this trailer (response metadata) into `to`, which must already contain the response's return value and
    /// output.
    pub fn write(&self, to: &mut MessageWriter) {
        let header = |to: &mut MessageWriter, tag: usize, length: usize| {
            to.count(tag);
            to.count(length);
        };
        let single = [
            self.status.is_some(),
            self.mechanisms.is_some(),
            self.signature_length.is_some(),
            self.is_key_closed,
            self.is_damage,
        ];
        let repeated = self.objects.len() + self.reasons.len() + self.prefetched_objects.len();
        to.count(repeated + single.into_iter().map(usize::from).sum::<usize>());
        if let Some(status) = self.status {
            header(to, TRAILER_TAG_STATUS, 5 * 4);
            status.to_sets().into_iter().for_each(|set| to.count(set as usize));
        }
        for object in &self.objects {
            header(to, TRAILER_TAG_OBJECT, 8 + 4 + object.sealed.len());
            to.word(object.handle);
            to.count(object.is_private.into());
            to.raw(object.sealed);
        }
        for (error, reason) in &self.reasons {
            header(to, TRAILER_TAG_REASON, 8 + reason.len());
            to.word(error.rv());
            to.raw(reason.as_bytes());
        }
        for (handle, attributes) in &self.prefetched_objects {
            header(to, TRAILER_TAG_PREFETCHED_OBJECT, 8 + attributes.len());
            to.word(*handle);
            to.raw(attributes);
        }
        if let Some(mechanisms) = self.mechanisms {
            header(to, TRAILER_TAG_MECHANISMS, mechanisms.len());
            to.raw(mechanisms);
        }
        if let Some(length) = self.signature_length {
            header(to, TRAILER_TAG_SIGNATURE_LENGTH, 8);
            to.word(length);
        }
        if self.is_damage {
            header(to, TRAILER_TAG_DAMAGE, 0);
        }
        if self.is_key_closed {
            header(to, TRAILER_TAG_CLOSED_KEY, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cryptoki_sys::{CKF_DIGEST, CKF_SIGN};

    fn body(pieces: u64) -> MessageWriter {
        let mut body = MessageWriter::default();
        body.word(0);
        body.count(pieces as usize);
        for number in 0..pieces {
            body.word(8 * number);
            body.bytes(&number.to_le_bytes());
        }
        body
    }

    #[test]
    fn trailer_round_trips_and_truncation_is_rejected() {
        let trailer = Trailer {
            status: Some(OperationStatus {
                active: CKF_SIGN | CKF_DIGEST,
                private: CKF_SIGN,
                ..Default::default()
            }),
            objects: vec![TrailerObject { handle: 7, is_private: true, sealed: b"sealed" }],
            reasons: vec![(Code::KeyFunctionNotPermitted, "CKA_SIGN is false")],
            prefetched_objects: vec![(8, b"attributes")],
            mechanisms: Some(b"mechanisms"),
            signature_length: Some(64),
            is_key_closed: true,
            is_damage: true,
        };
        let (mut message, body_length) = (body(1), body(1).written().len());
        trailer.write(&mut message);
        let message = message.written();
        let response = Response::parse(message).expect("a response");
        assert_eq!((response.body, response.trailer), (&message[..body_length], Some(trailer)));
        for length in (0..message.len()).filter(|length| *length != body_length) {
            assert!(Response::parse(&message[..length]).is_err(), "{length} bytes");
        }
    }

    /// No recorded conversation has a damaged record.
    #[test]
    fn damage_keeps_its_released_tag() {
        let mut message = MessageWriter::default();
        Trailer { is_damage: true, ..Trailer::default() }.write(&mut message);
        assert!(message.written().ends_with(&[8, 0, 0, 0, 0, 0, 0, 0]), "{:?}", message.written());
    }

    /// Older services send each handle of a search result as a separate output segment.
    #[test]
    fn output_may_have_many_segments() {
        let message = body(20_000);
        let response = Response::parse(message.written()).expect("a response");
        assert_eq!((response.output().count(), response.word_at(8 * 19_999)), (20_000, Some(19_999)));
        assert!(response.trailer.is_none());
    }
}
