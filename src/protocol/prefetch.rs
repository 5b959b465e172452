//! The wire format of prefetched attributes and mechanisms, and its limits (docs/specification/protocol.md, "Prefetching").
//!
//! The service encodes with this module, and the client validates with it. A host's response is untrusted input.

use crate::native::{MessageReader, MessageWriter};
use cryptoki_sys::{CK_MECHANISM_INFO, CK_MECHANISM_TYPE};
use strongroom_base::error::{Error, Result};
use strongroom_model::object::{AttributeType, Value};

/// The maximum number of objects in one prefetch.
pub const MAX_OBJECTS: usize = 256;
/// The maximum total length of the encoded objects in one prefetch, in bytes.
pub const MAX_BATCH_LENGTH: usize = 512 << 10;
/// The maximum length of a prefetched value, in bytes. It allows for a certificate with an ML-DSA-87 key and signature.
pub const MAX_VALUE_LENGTH: usize = 16 << 10;
const MAX_ATTRIBUTES_PER_OBJECT: usize = 256;
const MAX_MECHANISMS: usize = 4096;

const STATE_VALUE: u8 = 0;
const STATE_SENSITIVE: u8 = 1;
const STATE_WITHHELD: u8 = 2;

/// What a prefetch says about an attribute that an object has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrefetchedAttribute<'a> {
    /// The bytes that C_GetAttributeValue returns.
    Value(&'a [u8]),
    /// C_GetAttributeValue returns CKR_ATTRIBUTE_SENSITIVE.
    Sensitive,
    /// The client must ask the host.
    Withheld,
}

impl<'a> PrefetchedAttribute<'a> {
    /// Appends the attribute to an encoded object.
    pub fn write(self, kind: AttributeType, to: &mut MessageWriter) {
        to.word(kind);
        match self {
            PrefetchedAttribute::Value(bytes) => {
                to.raw(&[STATE_VALUE]);
                to.bytes(bytes);
            }
            PrefetchedAttribute::Sensitive => to.raw(&[STATE_SENSITIVE]),
            PrefetchedAttribute::Withheld => to.raw(&[STATE_WITHHELD]),
        }
    }

    fn read(from: &mut MessageReader<'a>) -> Result<(AttributeType, Self)> {
        let kind = from.word()?;
        let attribute = match from.byte()? {
            STATE_VALUE => PrefetchedAttribute::Value(from.bytes()?),
            STATE_SENSITIVE => PrefetchedAttribute::Sensitive,
            STATE_WITHHELD => PrefetchedAttribute::Withheld,
            _ => return Err(Error::DataInvalid),
        };
        Ok((kind, attribute))
    }
}

/// The encoded attributes of one object, checked to be well-formed and within the limits.
pub struct ObjectAttributes(Box<[u8]>);

impl ObjectAttributes {
    pub fn parse(encoded: &[u8]) -> Result<ObjectAttributes> {
        let mut reader = MessageReader(encoded);
        for _ in 0..MAX_ATTRIBUTES_PER_OBJECT {
            match PrefetchedAttribute::read(&mut reader)? {
                (_, PrefetchedAttribute::Value(bytes)) if bytes.len() > MAX_VALUE_LENGTH => break,
                _ if reader.0.is_empty() => return Ok(ObjectAttributes(encoded.into())),
                _ => {}
            }
        }
        Err(Error::DataInvalid)
    }

    pub fn encoded_length(&self) -> usize {
        self.0.len()
    }

    /// Returns what C_GetAttributeValue returns for an attribute, or `None` if only the host knows.
    ///
    /// The result is never a [`Value::Template`]. Writing one would follow pointers in the caller's buffer, so a host
    /// must not be able to claim that an attribute is one.
    pub fn get(&self, kind: AttributeType) -> Option<Result<Value>> {
        let mut reader = MessageReader(&self.0);
        let mut attributes = std::iter::from_fn(|| PrefetchedAttribute::read(&mut reader).ok());
        match attributes.find(|(other, _)| *other == kind).map(|(_, attribute)| attribute) {
            None => Some(Err(Error::AttributeTypeInvalid)),
            Some(PrefetchedAttribute::Sensitive) => Some(Err(Error::AttributeSensitive)),
            Some(PrefetchedAttribute::Withheld) => None,
            Some(PrefetchedAttribute::Value(bytes)) => {
                // The program gets the host's bytes either way. A typed value is easier to read in the call trace.
                let typed = Value::from_c(kind, bytes).ok().filter(|value| *value.to_c() == *bytes);
                Some(Ok(typed.unwrap_or_else(|| Value::Bytes(bytes.to_vec()))))
            }
        }
    }
}

/// A mechanism, with the result of C_GetMechanismInfo for it.
pub type PrefetchedMechanism = (CK_MECHANISM_TYPE, CK_MECHANISM_INFO);

/// Encodes a slot's mechanisms.
pub fn encode_mechanisms(mechanisms: impl Iterator<Item = PrefetchedMechanism>) -> Vec<u8> {
    let words = mechanisms.flat_map(|(kind, info)| [kind, info.ulMinKeySize, info.ulMaxKeySize, info.flags]);
    words.flat_map(u64::to_le_bytes).collect()
}

pub fn parse_mechanisms(encoded: &[u8]) -> Result<Vec<PrefetchedMechanism>> {
    let (mut reader, mut mechanisms) = (MessageReader(encoded), Vec::new());
    while !reader.0.is_empty() {
        if mechanisms.len() == MAX_MECHANISMS {
            return Err(Error::DataInvalid);
        }
        let (kind, min, max, flags) = (reader.word()?, reader.word()?, reader.word()?, reader.word()?);
        mechanisms.push((kind, CK_MECHANISM_INFO { ulMinKeySize: min, ulMaxKeySize: max, flags }));
    }
    Ok(mechanisms)
}
