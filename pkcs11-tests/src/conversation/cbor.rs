//! Converts between JSON and the part of CBOR (RFC 8949) that the protocols use. A byte string is the text `0x…`.

use super::pattern::{from_bytes, parse_hex};
use serde_json::Value;

const UNSIGNED: u8 = 0;
const BYTES: u8 = 2;
const TEXT: u8 = 3;
const ARRAY: u8 = 4;
const MAP: u8 = 5;
const SIMPLE: u8 = 7;
const FALSE: u64 = 20;
const TRUE: u64 = 21;
const NULL: u64 = 22;

fn encode_head(major: u8, argument: u64) -> Vec<u8> {
    let (information, length) = match argument {
        0..24 => (argument as u8, 0),
        24..0x100 => (24, 1),
        0x100..0x1_0000 => (25, 2),
        0x1_0000..0x1_0000_0000 => (26, 4),
        _ => (27, 8),
    };
    [&[major << 5 | information], &argument.to_be_bytes()[8 - length..]].concat()
}

pub fn encode(value: &Value) -> Vec<u8> {
    let item = |major, count: usize, content: Vec<u8>| [encode_head(major, count as u64), content].concat();
    match value {
        Value::Null => encode_head(SIMPLE, NULL),
        Value::Bool(flag) => encode_head(SIMPLE, if *flag { TRUE } else { FALSE }),
        Value::Number(number) => encode_head(UNSIGNED, number.as_u64().expect("an unsigned integer")),
        Value::String(text) => match parse_hex(text) {
            Some(bytes) => item(BYTES, bytes.len(), bytes),
            None => item(TEXT, text.len(), text.clone().into_bytes()),
        },
        Value::Array(items) => item(ARRAY, items.len(), items.iter().flat_map(encode).collect()),
        Value::Object(fields) => {
            let field = |(name, value): (&String, _)| [encode(&name.as_str().into()), encode(value)].concat();
            item(MAP, fields.len(), fields.iter().flat_map(field).collect())
        }
    }
}

/// Returns `None` unless the bytes are exactly one item.
pub fn decode(mut bytes: &[u8]) -> Option<Value> {
    decode_next(&mut bytes).filter(|_| bytes.is_empty())
}

fn decode_next(bytes: &mut &[u8]) -> Option<Value> {
    let first = *bytes.split_off_first()?;
    let argument = match first & 0x1f {
        small @ 0..24 => u64::from(small),
        size @ 24..28 => {
            let digits = bytes.split_off(..1usize << (size - 24))?;
            digits.iter().fold(0, |number, digit| number << 8 | u64::from(*digit))
        }
        _ => return None,
    };
    Some(match (first >> 5, argument) {
        (UNSIGNED, number) => number.into(),
        (BYTES, length) => from_bytes(bytes.split_off(..length as usize)?),
        (TEXT, length) => str::from_utf8(bytes.split_off(..length as usize)?).ok()?.into(),
        (ARRAY, count) => Value::Array((0..count).map(|_| decode_next(bytes)).collect::<Option<_>>()?),
        (MAP, count) => {
            let field = |_| Some((decode_next(bytes)?.as_str()?.to_owned(), decode_next(bytes)?));
            Value::Object((0..count).map(field).collect::<Option<_>>()?)
        }
        (SIMPLE, FALSE | TRUE) => (argument == TRUE).into(),
        (SIMPLE, NULL) => Value::Null,
        _ => return None,
    })
}
