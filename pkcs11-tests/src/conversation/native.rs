//! Converts the requests and responses of the library's protocol (docs/specification/protocol.md, "Messages") from and to JSON.

use super::pattern::{from_bytes, to_bytes};
use crate::native::Reader;
use serde_json::{Map, Value, json};

fn encode_count(count: usize) -> Vec<u8> {
    (count as u32).to_le_bytes().to_vec()
}

fn encode_string(bytes: Vec<u8>) -> Vec<u8> {
    [encode_count(bytes.len()), bytes].concat()
}

/// Encodes `[NAME, [WORD…], REGION…]`. A region is `[ADDRESS, LENGTH]` for an output, or `[ADDRESS, CONTENT]`.
pub(super) fn encode_call(call: &Value) -> Vec<u8> {
    let [name, Value::Array(words), regions @ ..] = &call.as_array().expect("a list")[..] else {
        panic!("{call} lacks a name or arguments")
    };
    let mut message = [encode_string(to_bytes(name)), encode_count(words.len()), to_bytes(&call[1])].concat();
    message.extend(encode_count(regions.len()));
    for region in regions {
        message.extend(to_bytes(&region[0]));
        message.extend(match region[1].as_u64() {
            Some(length) => [vec![0], encode_count(length as usize)].concat(),
            None => [vec![1], encode_string(to_bytes(&region[1]))].concat(),
        });
    }
    message
}

/// Decodes a response into a map of its `code`, its `outputs` by address, and the fields of its trailer.
pub fn decode_result(response: &[u8]) -> Value {
    let mut reader = Reader(response);
    let mut result = json!({ "code": reader.read_u64() });
    let outputs: Map<_, _> = (0..reader.read_count())
        .map(|_| (reader.read_u64().to_string(), decode_value(&reader.bytes())))
        .collect();
    result["outputs"] = outputs.into();
    let count = if reader.0.is_empty() { 0 } else { reader.read_count() };
    for _ in 0..count {
        let (name, field) = decode_trailer_field(reader.read_count(), Reader(&reader.bytes()));
        let mut fields = result[name].as_array().cloned().unwrap_or_default();
        fields.push(field);
        result[name] = fields.into();
    }
    result
}

/// Eight bytes become a number, so that a handle can be used as an argument.
fn decode_value(bytes: &[u8]) -> Value {
    bytes.try_into().map_or_else(|_| from_bytes(bytes), |word| u64::from_le_bytes(word).into())
}

fn decode_trailer_field(tag: usize, mut field: Reader<'_>) -> (&'static str, Value) {
    let mut entries = Map::new();
    match tag {
        1 => ("operations", (0..5).map(|_| field.read_count()).collect()),
        2 => {
            let (handle, private) = (field.read_u64(), field.read_count());
            ("sealed", json!({ "handle": handle, "private": private, "copy": from_bytes(field.0) }))
        }
        3 => ("reasons", json!([field.read_u64(), String::from_utf8_lossy(field.0)])),
        4 => {
            entries.insert("handle".into(), field.read_u64().into());
            while !field.0.is_empty() {
                let (attribute, state) = (field.read_u64(), field.take(1)[0]);
                let value = if state == 0 { from_bytes(&field.bytes()) } else { state.into() };
                entries.insert(attribute.to_string(), value);
            }
            ("prefetched", entries.into())
        }
        5 => {
            while !field.0.is_empty() {
                entries.insert(field.read_u64().to_string(), (0..3).map(|_| field.read_u64()).collect());
            }
            ("mechanisms", entries.into())
        }
        6 => ("signature_length", field.read_u64().into()),
        7 => ("closed", true.into()),
        _ => ("unknown", tag.into()),
    }
}
