//! The JSON notation of messages: byte strings, variables, wildcards and nested encodings.

use super::cbor;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The key of a map that stands for a byte string with the CBOR of its value.
const NESTED_CBOR: &str = "<cbor>";
/// The key of a map that stands for a text with the JSON of its value.
const NESTED_JSON: &str = "<json>";
/// A text with more words is a sentence. Its wording is not an interface, so it is not recorded.
const MAX_RECORDED_WORDS: usize = 4;

pub fn from_bytes(bytes: &[u8]) -> Value {
    bytes.iter().fold("0x".to_owned(), |text, byte| text + &format!("{byte:02x}")).into()
}

pub(super) fn parse_hex(text: &str) -> Option<Vec<u8>> {
    let digits = text.strip_prefix("0x")?;
    let byte = |start| u8::from_str_radix(digits.get(start..start + 2)?, 16).ok();
    (0..digits.len()).step_by(2).map(byte).collect()
}

/// Concatenates byte strings, texts, and numbers as little-endian words.
pub fn to_bytes(value: &Value) -> Vec<u8> {
    match value {
        Value::String(text) => parse_hex(text).unwrap_or_else(|| text.clone().into_bytes()),
        Value::Array(pieces) => pieces.iter().flat_map(to_bytes).collect(),
        word => {
            let word = word.as_u64().or(word.as_i64().map(i64::cast_unsigned));
            word.unwrap_or_else(|| panic!("{value} is not a word")).to_le_bytes().to_vec()
        }
    }
}

/// If `pattern` stands for a nested encoding, returns its key, the inner pattern, and the decoded `actual`.
fn unwrap_nested<'a>(pattern: &'a Value, actual: &Value) -> Option<(&'static str, &'a Value, Option<Value>)> {
    let text = actual.as_str();
    if let Some(inner) = pattern.get(NESTED_CBOR) {
        return Some((NESTED_CBOR, inner, text.and_then(parse_hex).and_then(|bytes| cbor::decode(&bytes))));
    }
    Some((NESTED_JSON, pattern.get(NESTED_JSON)?, text.and_then(|text| serde_json::from_str(text).ok())))
}

/// Returns the pattern that records a value.
pub(super) fn record(actual: &Value) -> Value {
    match actual {
        Value::Array(items) => items.iter().map(record).collect(),
        Value::Object(fields) => fields.iter().map(|(name, value)| (name.clone(), record(value))).collect(),
        Value::String(text) => {
            let cbor = parse_hex(text).and_then(|bytes| cbor::decode(&bytes)).filter(Value::is_object);
            match (cbor, serde_json::from_str(text).ok().filter(Value::is_object)) {
                (Some(inner), _) => json!({ NESTED_CBOR: record(&inner) }),
                (_, Some(inner)) => json!({ NESTED_JSON: record(&inner) }),
                _ if text.split(' ').count() > MAX_RECORDED_WORDS => "<text>".into(),
                _ => actual.clone(),
            }
        }
        _ => actual.clone(),
    }
}

/// Adds to a pattern the fields of `actual` that it does not mention.
pub(super) fn complete(pattern: &Value, actual: &Value) -> Value {
    if let Some((key, inner, Some(decoded))) = unwrap_nested(pattern, actual) {
        return json!({ key: complete(inner, &decoded) });
    }
    match (pattern, actual) {
        (Value::Object(known), Value::Object(fields)) => {
            let field = |(name, value): (&String, _)| {
                (name.clone(), known.get(name).map_or_else(|| record(value), |known| complete(known, value)))
            };
            fields.iter().map(field).collect()
        }
        (Value::Object(_), _) => record(actual),
        (Value::Array(known), Value::Array(items)) => {
            known.iter().zip(items).map(|(known, item)| complete(known, item)).collect()
        }
        _ => pattern.clone(),
    }
}

/// The values that differ from run to run, by name.
#[derive(Clone, Default)]
pub struct Variables(BTreeMap<String, Value>);

fn variable_name(text: &str) -> Option<&str> {
    text.strip_prefix('$').filter(|name| !name.starts_with('{'))
}

impl Variables {
    pub fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.0.insert(name.to_owned(), value.into());
    }

    pub fn get(&self, name: &str) -> &Value {
        self.0.get(name).unwrap_or_else(|| panic!("${name} has no value"))
    }

    /// Replaces each `${name}` by its text, or by the hex digits of its bytes. `${name:id}` groups them like a UUID.
    pub(super) fn interpolate(&self, text: &str) -> String {
        let Some((before, rest)) = text.split_once("${") else { return text.to_owned() };
        let (name, after) = rest.split_once('}').expect("a closing brace");
        let value = self.get(name.trim_end_matches(":id")).as_str().expect("a text or bytes");
        let mut value = value.trim_start_matches("0x").to_owned();
        if name.ends_with(":id") {
            [8, 13, 18, 23].into_iter().for_each(|position| value.insert(position, '-'));
        }
        [before, &value, &self.interpolate(after)].concat()
    }

    /// Returns the message that a pattern without wildcards stands for.
    pub fn expand(&self, pattern: &Value) -> Value {
        match (pattern, pattern.get(NESTED_CBOR), pattern.get(NESTED_JSON)) {
            (_, Some(inner), _) => from_bytes(&cbor::encode(&self.expand(inner))),
            (_, _, Some(inner)) => self.expand(inner).to_string().into(),
            (Value::String(text), ..) => variable_name(text)
                .map_or_else(|| self.interpolate(text).into(), |name| self.get(name).clone()),
            (Value::Array(items), ..) => items.iter().map(|item| self.expand(item)).collect(),
            (Value::Object(fields), ..) => {
                fields.iter().map(|(name, value)| (name.clone(), self.expand(value))).collect()
            }
            _ => pattern.clone(),
        }
    }

    /// Checks that a message matches a pattern, and sets the variables that have no value yet. A map may have more
    /// fields than the pattern.
    pub fn compare(&mut self, pattern: &Value, actual: &Value) -> Result<(), String> {
        if let Some((key, inner, decoded)) = unwrap_nested(pattern, actual) {
            return self.compare(inner, &decoded.ok_or_else(|| format!("{actual} is not {key}"))?);
        }
        let is_match = match (pattern, actual) {
            (Value::Object(known), Value::Object(fields)) => {
                return known.iter().try_for_each(|(name, known)| {
                    let field = fields.get(name).ok_or_else(|| format!("the field {name:?} is missing"))?;
                    self.compare(known, field).map_err(|error| format!("{name}: {error}"))
                });
            }
            (Value::Array(known), Value::Array(items)) if known.len() == items.len() => {
                return known.iter().zip(items).try_for_each(|(known, item)| self.compare(known, item));
            }
            (Value::String(text), _) => self.matches_text(text, actual),
            _ => pattern == actual,
        };
        if is_match { Ok(()) } else { Err(format!("expected {pattern}, but got {actual}")) }
    }

    fn matches_text(&mut self, pattern: &str, actual: &Value) -> bool {
        let text = actual.as_str();
        match (pattern, variable_name(pattern), pattern.strip_suffix('…')) {
            ("<any>", ..) => true,
            ("<number>", ..) => actual.is_u64(),
            ("<bytes>", ..) => text.and_then(parse_hex).is_some(),
            ("<text>", ..) => text.is_some_and(|text| parse_hex(text).is_none()),
            (_, Some(name), _) => self.0.entry(name.to_owned()).or_insert_with(|| actual.clone()) == actual,
            (_, _, Some(prefix)) => text.is_some_and(|text| text.starts_with(prefix)),
            _ => text == Some(pattern),
        }
    }
}
