//! Typed calls that pair any attribute with a value of any type and length. Mutations of an encoded call rarely do that,
//! because the type's name, the length and the content must change together.
//!
//! After [`MARKER`], a message has one byte each for the call, the key that it modifies, and the value. Each further byte
//! selects an attribute, which gets that value in a call of its own.

use crate::fixture::KEY_LABELS;
use crate::service::key;
use cryptoki_sys::*;
use std::sync::LazyLock;
use strongroom_model::mechanism;
use strongroom_model::object::attribute::{AttributeShape, KNOWN_ATTRIBUTES};
use strongroom_model::object::{AttributeType, Template, Value};
use strongroom_protocol::admin::calls::CallRequest;

/// The first byte of a message.
pub const MARKER: u8 = b'=';
/// Limits the time that one message takes.
const MAX_ATTRIBUTES: usize = 8;
/// The lengths of the fixed-size types and of a key, and those around the limits of 8 and 16 bits.
const LENGTHS: [usize; 8] = [16, 0, 1, 8, 255, 256, 65_535, 65_536];

/// The first value of each type is an ordinary one, and the last an extreme one.
static VALUES: LazyLock<Vec<(AttributeShape, Value)>> = LazyLock::new(|| {
    let mut values = vec![(AttributeShape::Template, Value::Template(Vec::new()))];
    values.extend([false, true].map(|flag| (AttributeShape::Bool, Value::Bool(flag))));
    values.extend([16, 0, 1 << 32, u64::MAX].map(|number| (AttributeShape::Ulong, Value::Ulong(number))));
    let dates = [Some(*b"20991231"), Some(*b"99999999"), None, Some([0xff; 8])];
    values.extend(dates.map(|date| (AttributeShape::Date, Value::Date(date))));
    for length in LENGTHS {
        values.push((AttributeShape::Bytes, Value::Bytes(vec![b'a'; length])));
        values.push((AttributeShape::Secret, Value::Secret(vec![0xff; length].into())));
        values.push((AttributeShape::Mechanisms, Value::Mechanisms(vec![CKM_AES_GCM; length / 8])));
    }
    values
});

type Entry = (AttributeType, Value);

const CALLS: [fn(u64, Entry) -> CallRequest; 4] = [
    |key, entry| CallRequest::modify(key, vec![entry]),
    |_, entry| {
        let data = vec![(CKA_CLASS, Value::Ulong(CKO_DATA))];
        CallRequest::create(vec![build_template(data, entry)], Vec::new())
    },
    |_, entry| {
        let key = vec![
            (CKA_CLASS, Value::Ulong(CKO_SECRET_KEY)),
            (CKA_KEY_TYPE, Value::Ulong(CKK_GENERIC_SECRET)),
            (CKA_VALUE, Value::Secret(vec![7; 32].into())),
        ];
        CallRequest::create(vec![build_template(key, entry)], Vec::new())
    },
    |_, entry| {
        let template = build_template(vec![(CKA_VALUE_LEN, Value::Ulong(32))], entry);
        CallRequest::generate_key(mechanism::find(CKM_AES_KEY_GEN).unwrap(), template)
    },
];

/// Returns the encoded calls that a message selects, without their length prefixes.
pub fn expand(message: &[u8]) -> Vec<Vec<u8>> {
    let [MARKER, call, label, value, attributes @ ..] = message else { return Vec::new() };
    let object = key(KEY_LABELS[usize::from(*label) % KEY_LABELS.len()]);
    let (_, value) = select(&VALUES, *value);
    let encode = |attribute: &u8| {
        let (kind, ..) = select(KNOWN_ATTRIBUTES, *attribute);
        select(&CALLS, *call)(object, (*kind, value.clone())).frame[size_of::<u32>()..].to_vec()
    };
    attributes.iter().take(MAX_ATTRIBUTES).map(encode).collect()
}

/// Returns sequences of messages. Some give each attribute an ordinary value of its own type, in each call. Others then
/// overwrite that with an extreme value of each type, in a private and in a public object, which are stored differently.
pub fn seeds() -> Vec<Vec<Vec<u8>>> {
    let shape_of = |attribute: &u8| select(KNOWN_ATTRIBUTES, *attribute).2;
    let attributes: Vec<_> = (0..u8::try_from(KNOWN_ATTRIBUTES.len()).unwrap()).collect();
    let groups = attributes.chunk_by(|one, next| shape_of(one) == shape_of(next));
    let shapes: Vec<_> = VALUES.iter().map(|(shape, _)| *shape).collect();
    let extremes = (0..shapes.len()).filter(|index| !shapes[index + 1..].contains(&shapes[*index]));
    let mut seeds = Vec::new();
    for group in groups.flat_map(|group| group.chunks(MAX_ATTRIBUTES)) {
        let message = |call: usize, key: usize, value: usize| {
            [&[MARKER, call as u8, key as u8, value as u8], group].concat()
        };
        let ordinary = shapes.iter().position(|shape| *shape == shape_of(&group[0])).unwrap();
        seeds.extend((0..CALLS.len()).map(|call| vec![message(call, 0, ordinary)]));
        for label in ["aes", "aes-public"] {
            let key = KEY_LABELS.iter().position(|known| *known == label).unwrap();
            let modify = |value| message(0, key, value);
            seeds.extend(extremes.clone().map(|extreme| vec![modify(ordinary), modify(extreme)]));
        }
    }
    seeds
}

fn select<T>(choices: &[T], byte: u8) -> &T {
    &choices[usize::from(byte) % choices.len()]
}

/// Builds the template of a token object, in which `entry` replaces any other value of its attribute.
fn build_template(mut template: Template, (kind, value): Entry) -> Template {
    template.push((CKA_TOKEN, Value::Bool(true)));
    template.retain(|(other, _)| *other != kind);
    template.push((kind, value));
    template
}
