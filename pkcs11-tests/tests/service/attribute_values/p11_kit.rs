//! A client of version 0 of p11-kit's RPC protocol that checks no value before it sends it.

use super::clients::{Call, Client, WRAPPED_KEY};
use cryptoki_sys::*;
use pkcs11_tests::{PIN, RW, Result};
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use strongroom_model::object::attribute::{AttributeShape, shape};
use strongroom_model::object::{AttributeType, Template, Value};

/// What a call returns if the service closes the connection instead of responding.
pub const CONNECTION_CLOSED: CK_RV = CKR_DEVICE_REMOVED;

/// The number of a call, and the signature of its arguments.
type Function = (u64, &'static str);

const INITIALIZE: Function = (1, "ayyay");
const OPEN_SESSION: Function = (10, "uu");
const LOGIN: Function = (18, "uuay");
const CREATE_OBJECT: Function = (20, "uaA");
const COPY_OBJECT: Function = (21, "uuaA");
const SET_ATTRIBUTE_VALUE: Function = (25, "uuaA");
const GENERATE_KEY: Function = (58, "uMaA");
const GENERATE_KEY_PAIR: Function = (59, "uMaAaA");
const UNWRAP_KEY: Function = (61, "uMuayaA");

pub struct P11KitClient {
    stream: UnixStream,
    session: CK_SESSION_HANDLE,
}

impl P11KitClient {
    pub fn log_in(socket: &Path) -> P11KitClient {
        let mut stream = UnixStream::connect(socket).expect("the service");
        stream.write_all(&[0]).and_then(|()| stream.read_exact(&mut [0])).expect("a version");
        let handshake = data(b"PRIVATE-GNOME-KEYRING-PKCS11-PROTOCOL-V-1");
        request(&stream, INITIALIZE, &[handshake, vec![0], data(&[0])]).expect("C_Initialize");
        let session = request(&stream, OPEN_SESSION, &[number(0), number(RW)]).expect("C_OpenSession");
        request(&stream, LOGIN, &[number(session), number(CKU_USER), data(PIN)]).expect("C_Login");
        P11KitClient { stream, session }
    }
}

impl Client for P11KitClient {
    fn send(&self, call: &Call, template: Template) -> Result<CK_OBJECT_HANDLE> {
        let send = |function, arguments: &[Vec<u8>]| {
            request(&self.stream, function, &[number(self.session), arguments.concat()])
        };
        let generate_pair = |public, private| {
            send(GENERATE_KEY_PAIR, &[mechanism(CKM_EC_EDWARDS_KEY_PAIR_GEN), public, private])
        };
        let template = encode_template(&template);
        match call {
            Call::Create => send(CREATE_OBJECT, &[template]),
            Call::Generate => send(GENERATE_KEY, &[mechanism(CKM_AES_KEY_GEN), template]),
            Call::GeneratePublic { private } => generate_pair(template, encode_template(private)),
            Call::GeneratePrivate { public } => generate_pair(encode_template(public), template),
            Call::Unwrap(key) => {
                send(UNWRAP_KEY, &[mechanism(CKM_AES_KEY_WRAP), number(*key), data(WRAPPED_KEY), template])
            }
            Call::Copy(key) => send(COPY_OBJECT, &[number(*key), template]),
            Call::Modify(key) => send(SET_ATTRIBUTE_VALUE, &[number(*key), template]).map(|_| *key),
        }
    }

    /// The format of a template cannot carry bytes.
    fn can_send(&self, kind: AttributeType, value: &Value) -> bool {
        match wire_format(kind) {
            AttributeShape::Template => value.with_c_bytes(<[u8]>::is_empty),
            _ => fits_format(kind, value),
        }
    }
}

/// Returns false if the value is longer than the fixed size in which p11-kit sends this attribute.
pub fn fits_format(kind: AttributeType, value: &Value) -> bool {
    let length = value.with_c_bytes(<[u8]>::len);
    match wire_format(kind) {
        AttributeShape::Bool => length <= 1,
        AttributeShape::Ulong => length <= size_of::<CK_ULONG>(),
        _ => true,
    }
}

/// p11-kit knows the types of the older attributes, and sends all others as bytes.
fn wire_format(kind: AttributeType) -> AttributeShape {
    match kind {
        CKA_DESTROYABLE | CKA_NAME_HASH_ALGORITHM => AttributeShape::Bytes,
        ..=CKA_WRAP_WITH_TRUSTED | CKA_WRAP_TEMPLATE | CKA_UNWRAP_TEMPLATE | CKA_ALLOWED_MECHANISMS => {
            shape(kind).expect("a known attribute")
        }
        _ => AttributeShape::Bytes,
    }
}

/// Returns the last number of the response.
fn request(mut stream: &UnixStream, (id, signature): Function, arguments: &[Vec<u8>]) -> Result<u64> {
    let body = [uint32(id), array(signature.as_bytes()), arguments.concat()].concat();
    // The header has a serial number, and the lengths of the options and of the body.
    stream.write_all(&[uint32(1), uint32(0), array(&body)].concat()).expect("a request");
    let mut header = [0; 12];
    stream.read_exact(&mut header).map_err(|_| CONNECTION_CLOSED)?;
    let mut response = vec![0; u32::from_be_bytes(*header.last_chunk().expect("a length")) as usize];
    stream.read_exact(&mut response).expect("a response");
    let last = u64::from_be_bytes(*response.last_chunk().expect("a number"));
    if response.starts_with(&uint32(id)) { Ok(last) } else { Err(last) }
}

fn encode_template(template: &Template) -> Vec<u8> {
    let mut parts = vec![uint32(template.len() as u64)];
    parts.extend(
        template.iter().map(|(kind, value)| value.with_c_bytes(|bytes| encode_attribute(*kind, bytes))),
    );
    parts.concat()
}

/// States the true length of the bytes, even if the attribute's format pads or truncates them.
fn encode_attribute(kind: AttributeType, bytes: &[u8]) -> Vec<u8> {
    let to_number = |bytes: &[u8]| number(bytes.try_into().map_or(0, u64::from_ne_bytes));
    let value = match wire_format(kind) {
        AttributeShape::Bool => vec![bytes.first().copied().unwrap_or_default()],
        AttributeShape::Ulong => to_number(bytes),
        AttributeShape::Mechanisms => {
            let numbers: Vec<_> = bytes.chunks(size_of::<CK_ULONG>()).map(to_number).collect();
            [uint32(numbers.len() as u64), numbers.concat()].concat()
        }
        AttributeShape::Template => uint32(0),
        _ => array(bytes),
    };
    [uint32(kind), vec![1], uint32(bytes.len() as u64), value].concat()
}

/// Encodes a mechanism without a parameter.
fn mechanism(id: CK_MECHANISM_TYPE) -> Vec<u8> {
    [uint32(id), uint32(u32::MAX.into())].concat()
}

fn uint32(value: u64) -> Vec<u8> {
    u32::try_from(value).expect("32 bits").to_be_bytes().to_vec()
}

fn number(value: u64) -> Vec<u8> {
    value.to_be_bytes().to_vec()
}

fn array(bytes: &[u8]) -> Vec<u8> {
    [&uint32(bytes.len() as u64), bytes].concat()
}

fn data(bytes: &[u8]) -> Vec<u8> {
    [vec![1], array(bytes)].concat()
}
