//! The storage encoding of an object: an attribute count (u32), then for each attribute its type (u64), a value tag
//! (u8), a length (u32) and the value's bytes. All integers are little-endian, and independent of the size of CK_ULONG.
//!
//! | tag | value |
//! |---|---|
//! | 1, 2 | a boolean as one byte; a number as u64 |
//! | 3, 4 | bytes; secret bytes |
//! | 5 | a date: 8 digits, or empty |
//! | 6 | mechanisms, each a u64 |
//! | 7 | nested attributes in this same encoding. Other lists use the index, from 0, as the attribute type |
//!
//! CKA_UNIQUE_ID is the record's ID. In a public object, CKA_STRONGROOM_OWNER is the ID of the user who created it.
#![deny(clippy::cast_possible_truncation)]

use super::{AttributeType, Object, Template, Value};
use strongroom_base::error::{Error, Result};
use strongroom_base::format::length_prefix;
use strongroom_crypto::Secret;

/// The maximum nesting depth of templates. Anything deeper is corruption or an attack.
const MAX_TEMPLATE_DEPTH: usize = 4;

/// A value to encode.
#[derive(Clone, Copy)]
pub(super) enum ValueRef<'a> {
    Plain(&'a Value),
    /// One of a key's secret values.
    Secret(&'a [u8]),
}

impl Object {
    /// Encodes an object or a list of fields that has no key material. Keys are stored with
    /// [`Object::encode_with_material`].
    pub fn encode(&self) -> Secret {
        debug_assert!(!self.has_material(), "the key's secret values would be lost");
        encode(self.attribute_entries().collect())
    }

    /// Decodes an object. Returns `DeviceError` unless the bytes are exactly one encoded object.
    pub fn decode(bytes: &[u8]) -> Result<Object> {
        let attributes =
            decode(bytes, 0).ok_or_else(|| Error::DeviceError.because("an object cannot be decoded"))?;
        let mut object = Object::new(attributes);
        object.enclose_material();
        Ok(object)
    }

    pub(super) fn attribute_entries(&self) -> impl Iterator<Item = (AttributeType, ValueRef<'_>)> {
        self.attributes().into_iter().map(|(kind, value)| (kind, ValueRef::Plain(value)))
    }
}

/// Encodes the value of a template attribute, which has the form of an object.
pub(crate) fn encode_template(template: &Template) -> Secret {
    encode(template_entries(template))
}

pub(crate) fn decode_template(bytes: &[u8]) -> Option<Template> {
    decode(bytes, 1)
}

fn template_entries(template: &Template) -> Vec<(AttributeType, ValueRef<'_>)> {
    template.iter().map(|(kind, value)| (*kind, ValueRef::Plain(value))).collect()
}

pub(super) fn encode(entries: Vec<(AttributeType, ValueRef<'_>)>) -> Secret {
    // Reserve the full capacity up front, because reallocation leaves copies of secrets behind.
    let mut out = Vec::with_capacity(encoded_length(entries.iter().copied()));
    append_entries(&entries, &mut out);
    Secret::from(out)
}

fn append_entries(entries: &[(AttributeType, ValueRef<'_>)], out: &mut Vec<u8>) {
    out.extend_from_slice(&length_prefix(entries.len()));
    for (kind, value) in entries {
        let mut append = |tag: u8, body: &[u8]| {
            out.extend_from_slice(&kind.to_le_bytes());
            out.push(tag);
            out.extend_from_slice(&length_prefix(body_length(*value)));
            out.extend_from_slice(body);
        };
        match value {
            ValueRef::Plain(Value::Bool(flag)) => append(1, &[u8::from(*flag)]),
            ValueRef::Plain(Value::Ulong(number)) => append(2, &number.to_le_bytes()),
            ValueRef::Plain(Value::Bytes(bytes)) => append(3, bytes),
            ValueRef::Plain(Value::Secret(bytes)) => append(4, bytes),
            ValueRef::Secret(bytes) => append(4, bytes),
            ValueRef::Plain(Value::Date(date)) => append(5, date.as_ref().map_or(&[][..], |date| &date[..])),
            ValueRef::Plain(Value::Mechanisms(numbers)) => {
                append(6, &Vec::from_iter(numbers.iter().flat_map(|n| n.to_le_bytes())))
            }
            ValueRef::Plain(Value::Template(template)) => {
                append(7, &[]);
                append_entries(&template_entries(template), out);
            }
        }
    }
}

pub(super) fn encoded_length<'a>(entries: impl Iterator<Item = (AttributeType, ValueRef<'a>)>) -> usize {
    4 + entries.map(|(_, value)| 13 + body_length(value)).sum::<usize>()
}

fn body_length(value: ValueRef<'_>) -> usize {
    match value {
        ValueRef::Plain(Value::Bool(_)) => 1,
        ValueRef::Plain(Value::Ulong(_)) => 8,
        ValueRef::Plain(Value::Bytes(bytes)) => bytes.len(),
        ValueRef::Plain(Value::Secret(bytes)) => bytes.len(),
        ValueRef::Secret(bytes) => bytes.len(),
        ValueRef::Plain(Value::Date(date)) => date.map_or(0, |date| date.len()),
        ValueRef::Plain(Value::Mechanisms(numbers)) => 8 * numbers.len(),
        ValueRef::Plain(Value::Template(template)) => encoded_length(template_entries(template).into_iter()),
    }
}

fn decode(bytes: &[u8], depth: usize) -> Option<Template> {
    let (count, mut rest) = bytes.split_first_chunk::<4>()?;
    let mut attributes = Vec::new();
    for _ in 0..u32::from_le_bytes(*count) {
        let (kind, after) = rest.split_first_chunk::<8>()?;
        let (tag, after) = after.split_first()?;
        let (length, after) = after.split_first_chunk::<4>()?;
        let (body, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        attributes.push((u64::from_le_bytes(*kind), value(*tag, body, depth)?));
        rest = after;
    }
    rest.is_empty().then_some(attributes)
}

fn value(tag: u8, body: &[u8], depth: usize) -> Option<Value> {
    Some(match (tag, body) {
        (1, [flag @ (0 | 1)]) => Value::Bool(*flag == 1),
        (2, _) => Value::Ulong(u64::from_le_bytes(body.try_into().ok()?)),
        (3, _) => Value::Bytes(body.to_vec()),
        (4, _) => Value::Secret(Secret::from(body)),
        (5, []) => Value::Date(None),
        (5, _) => Value::Date(Some(body.try_into().ok()?)),
        (6, _) => {
            let number = |bytes: &[u8]| bytes.try_into().ok().map(u64::from_le_bytes);
            Value::Mechanisms(body.chunks(8).map(number).collect::<Option<_>>()?)
        }
        (7, _) if depth < MAX_TEMPLATE_DEPTH => Value::Template(decode(body, depth + 1)?),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn any_value() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            any::<bool>().prop_map(Value::Bool),
            any::<u64>().prop_map(Value::Ulong),
            any::<Vec<u8>>().prop_map(Value::Bytes),
            any::<Vec<u8>>().prop_map(|b| Value::Secret(Secret::from(b))),
            any::<Option<[u8; 8]>>().prop_map(Value::Date),
            any::<Vec<u64>>().prop_map(Value::Mechanisms),
        ];
        leaf.prop_recursive(3, 20, 4, |inner| {
            prop::collection::vec((any::<u64>(), inner), 0..4).prop_map(Value::Template)
        })
    }

    proptest! {
        #[test]
        fn objects_round_trip(attributes in prop::collection::vec((any::<u64>(), any_value()), 0..12)) {
            let object = Object::new(attributes);
            let bytes = object.encode();
            prop_assert_eq!(object.encoded_length(), bytes.len());
            prop_assert_eq!(Object::decode(&bytes).unwrap(), object);
            for end in 0..bytes.len() {
                prop_assert!(Object::decode(&bytes[..end]).is_err());
            }
        }

        /// A corrupted byte is either rejected, or decodes to an object that round-trips.
        #[test]
        fn decoded_objects_can_be_reencoded(
            attributes in prop::collection::vec((any::<u64>(), any_value()), 1..4),
            (at, byte) in any::<(prop::sample::Index, u8)>(),
        ) {
            let mut bytes = Object::new(attributes).encode().to_vec();
            let at = at.index(bytes.len());
            bytes[at] = byte;
            if let Ok(object) = Object::decode(&bytes) {
                prop_assert_eq!(Object::decode(&object.encode()).unwrap(), object);
            }
        }
    }
}
