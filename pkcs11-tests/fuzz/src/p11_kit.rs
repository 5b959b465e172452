//! p11-kit's RPC protocol, whose calls the service executes.
//!
//! A message of the input is a byte that selects a call, and the call's arguments. Every response must belong to its
//! request.

use crate::fixture::PASSWORD;
use crate::join_messages;
use crate::service::{self, CREATED, Client, RAW_STREAM, SESSION, key, key_for};
use cryptoki_sys::*;
use std::io::{Read, Write};
use strongroom_model::mechanism::{self, ParamShape};
use strongroom_server::p11_kit::fuzzing::calls;

const HANDSHAKE: &[u8] = b"PRIVATE-GNOME-KEYRING-PKCS11-PROTOCOL-V-1";
const SERIAL_NUMBER: [u8; 4] = [0, 0, 0, 7];

/// The first byte of an input is the protocol's version, plus 4 to log in as the officer instead of a user.
pub fn run(input: &[u8]) {
    let Some((&mode, input)) = input.split_first() else { return };
    service::connect(|client| {
        client.stream.write_all(&[mode & 3]).unwrap();
        if mode == RAW_STREAM {
            return client.send_raw(input);
        }
        client.stream.read_exact(&mut [0]).unwrap();
        assert_eq!(call(client, &initialize()), Some(true));
        let open = message("C_OpenSession", &[number(0), number(CKF_SERIAL_SESSION | CKF_RW_SESSION)]);
        assert_eq!(call(client, &open), Some(true));
        client.session = client.created;
        let role = if mode & 4 == 0 { CKU_USER } else { CKU_SO };
        assert_eq!(
            call(client, &message("C_Login", &[number(SESSION), number(role), data(PASSWORD)])),
            Some(true)
        );
        client.send_messages(input, call);
    });
}

/// Sends a request, and returns whether it succeeded. Returns `None` if the connection has ended.
fn call(client: &mut Client, message: &[u8]) -> Option<bool> {
    let request = frame(&client.resolve(message, u64::to_be_bytes))?;
    client.stream.write_all(&request).ok()?;
    let mut header = [0; 12];
    client.stream.read_exact(&mut header).ok()?;
    assert_eq!(header[..4], SERIAL_NUMBER);
    let mut response = vec![0; u32::from_be_bytes(*header.last_chunk().unwrap()) as usize];
    client.stream.read_exact(&mut response).ok()?;
    let is_error = response[..4] == [0; 4];
    assert!(is_error || response[..4] == request[12..16], "the response of another call");
    if !is_error && response[4..].starts_with(&array(b"u")) {
        client.created = u64::from_be_bytes(*response.last_chunk().unwrap());
    }
    Some(!is_error)
}

/// Turns a message of the input into a request. Returns `None` if it selects no call.
fn frame(message: &[u8]) -> Option<Vec<u8>> {
    let (&index, arguments) = message.split_first()?;
    let (_, signature) = calls().nth(index.into())?;
    let request = [&uint32(u64::from(index) + 1)[..], &array(signature.as_bytes()), arguments].concat();
    Some([&SERIAL_NUMBER[..], &uint32(0), &array(&request)].concat())
}

fn message(name: &str, arguments: &[Vec<u8>]) -> Vec<u8> {
    [vec![calls().position(|(known, _)| known == name).unwrap() as u8], arguments.concat()].concat()
}

fn initialize() -> Vec<u8> {
    message("C_Initialize", &[data(HANDSHAKE), vec![0], data(&[0])])
}

fn uint32(value: u64) -> Vec<u8> {
    (value as u32).to_be_bytes().to_vec()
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

/// Encodes the template of an AES key, with each format of attribute.
fn template() -> Vec<u8> {
    let attribute = |kind, length, value: Vec<u8>| [uint32(kind), vec![1], uint32(length), value].concat();
    let attributes = [
        attribute(CKA_CLASS, 8, number(CKO_SECRET_KEY)),
        attribute(CKA_KEY_TYPE, 8, number(CKK_AES)),
        attribute(CKA_VALUE, 16, array(&[7; 16])),
        attribute(CKA_ALLOWED_MECHANISMS, 8, [uint32(1), number(CKM_AES_KEY_WRAP)].concat()),
        attribute(CKA_WRAP_TEMPLATE, 24, [uint32(1), attribute(CKA_SIGN, 1, vec![1])].concat()),
    ];
    [uint32(attributes.len() as u64), attributes.concat()].concat()
}

/// Encodes a mechanism as version 1 of the protocol does. Returns `None` if p11-kit cannot send its parameter.
fn mechanism(id: CK_MECHANISM_TYPE) -> Option<Vec<u8>> {
    let parameter = match mechanism::find(id).unwrap().params {
        ParamShape::None | ParamShape::OptionalIv(_) => uint32(u32::MAX.into()),
        ParamShape::Iv(length) => array(&vec![3; length]),
        ParamShape::PublicValue => array(&[3; 32]),
        ParamShape::MacLength => number(16),
        ParamShape::Pss => [CKM_SHA256, CKG_MGF1_SHA256, 32].map(number).concat(),
        ParamShape::Oaep => {
            [number(CKM_SHA256), number(CKG_MGF1_SHA256), number(1), array(b"label")].concat()
        }
        ParamShape::Ecdh => [number(CKD_NULL), array(b""), array(&[4; 65])].concat(),
        ParamShape::Ctr => [number(32), array(&[3; 16])].concat(),
        ParamShape::Gcm => [array(&[3; 12]), number(96), array(b"aad"), number(128)].concat(),
        _ => return None,
    };
    Some([uint32(id), parameter].concat())
}

/// Builds plausible arguments from a call's signature. `first` is its first number, and `other` all further ones.
fn arguments(signature: &str, first: u64, other: u64) -> Vec<u8> {
    let (mut letters, mut first, mut arguments) = (signature.chars(), Some(first), Vec::new());
    while let Some(letter) = letters.next() {
        let item = if "af".contains(letter) { letters.next() } else { None };
        arguments.extend(match (letter, item) {
            ('u', _) => number(first.take().unwrap_or(other)),
            ('y', _) => vec![1],
            ('M', _) => mechanism(CKM_AES_GCM).unwrap(),
            ('a', Some('A')) => template(),
            ('a', _) => data(PASSWORD),
            ('f', Some('A')) => [2, CKA_LABEL, 32, CKA_WRAP_TEMPLATE, 48].map(uint32).concat(),
            ('f', _) => uint32(256),
            _ => array(&[b'x'; 32]),
        });
    }
    arguments
}

pub fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = vec![[vec![RAW_STREAM], frame(&initialize()).unwrap()].concat()];
    let create = message("C_CreateObject", &[number(SESSION), template()]);
    for (index, (_, signature)) in (0..).zip(calls()) {
        for (mode, first, other) in
            [(1, SESSION, key("aes")), (2, SESSION, CREATED), (0, 0, 1), (5, SESSION, 1)]
        {
            let request = [vec![index], arguments(signature, first, other)].concat();
            seeds.push(join_messages(mode, &[create.clone(), request]));
        }
    }
    for row in mechanism::all() {
        let Some(mechanism) = mechanism(row.id) else { continue };
        let operation = |name: &str, is_public| {
            let init = [number(SESSION), mechanism.clone(), number(key_for(row.name, is_public))];
            let last = if name == "Verify" { data(&[1; 64]) } else { uint32(256) };
            let once = message(&format!("C_{name}"), &[number(SESSION), data(&[1; 32]), last]);
            [message(&format!("C_{name}Init"), &init), once]
        };
        for (public, private) in [("Encrypt", "Decrypt"), ("Verify", "Sign")] {
            seeds.push(join_messages(1, &[operation(public, true), operation(private, false)].concat()));
        }
    }
    seeds
}
