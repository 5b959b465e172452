//! The native protocol: PKCS#11 calls, which the service executes on copies of the client's memory.
//!
//! A request must survive a round trip, and its response must be well-formed and write only to memory that it names.

use crate::fixture::PASSWORD;
use crate::service::{self, CREATED, Client, RAW_STREAM, SESSION, key, key_for};
use crate::{frame, join_messages, read_frame};
use cryptoki_sys::*;
use std::collections::BTreeSet;
use std::io::{Read, Write};
use strongroom_base::format::from_hex;
use strongroom_model::mechanism::{self, Mechanism, ParamShape};
use strongroom_protocol::native::{MemoryRegion, MessageWriter, Request, VERSION};
use strongroom_protocol::response::Response;

const CONVERSATION: &str = include_str!("../../conversations/0.1.0.txt");
const HEADER: &str = include_str!("../../../include/pkcs11.h");

/// The addresses in generated requests. `DATA` begins at 1, so that any small number is a valid pointer or length.
const DATA: u64 = 1;
const MECHANISM: u64 = 0x1000;
const PARAMETER: u64 = 0x2000;
const TEMPLATE: u64 = 0x3000;
const LENGTH: u64 = 0x4000;
const OUTPUT: u64 = 0x5000;

/// The first byte of an input selects the login: `CKU_SO`, `CKU_USER`, or none.
pub fn run(input: &[u8]) {
    let Some((&login, input)) = input.split_first() else { return };
    service::connect(|client| {
        client.stream.write_all(&[&[VERSION][..], &[0; 24]].concat()).unwrap();
        if login == RAW_STREAM {
            return client.send_raw(input);
        }
        client.stream.read_exact(&mut [0; 25]).unwrap();
        let flags = CKF_SERIAL_SESSION | CKF_RW_SESSION;
        let open = request("C_OpenSession", &[0, flags, 0, 0, OUTPUT], &[output(OUTPUT, 8)]);
        assert_eq!(call(client, &open), Some(CKR_OK));
        client.session = client.created;
        if let role @ (CKU_SO | CKU_USER) = u64::from(login) {
            let words = [SESSION, role, DATA, PASSWORD.len() as u64];
            assert_eq!(call(client, &request("C_Login", &words, &[content(DATA, PASSWORD)])), Some(CKR_OK));
        }
        client.send_messages(input, call);
    });
}

/// Sends a request, and checks the response. Returns `None` if the connection has ended.
fn call(client: &mut Client, message: &[u8]) -> Option<CK_RV> {
    let message = client.resolve(message, u64::to_le_bytes);
    client.stream.write_all(&frame(&message)).ok()?;
    let response = read_frame(&client.stream)?;
    let response = Response::parse(&response).expect("a well-formed response");
    let Ok(request) = Request::read(&message) else {
        assert_eq!(response.code, CKR_HOST_MEMORY, "a malformed request was executed");
        return Some(response.code);
    };
    // The regions at the highest addresses are markers, which the parser removes only from the end of the list.
    if request.idempotency_key.is_some() || request.memory.iter().all(|region| region.address < u64::MAX - 47)
    {
        let was_sent_elsewhere = request.was_sent_elsewhere && request.idempotency_key.is_some();
        let expected = Request { was_sent_elsewhere, ..Request::read(&message).unwrap() };
        assert_eq!(Request::read(&encode(&request)), Ok(expected));
    }
    for (address, bytes) in response.output().filter(|(_, bytes)| !bytes.is_empty()) {
        let contains = |region: &MemoryRegion<'_>| {
            let offset = address.checked_sub(region.address);
            offset.is_some_and(|offset| offset.saturating_add(bytes.len() as u64) <= region.length as u64)
        };
        let is_pkcs11 = request.name.starts_with("C_");
        assert!(!is_pkcs11 || request.memory.iter().any(contains), "{} wrote to {address:#x}", request.name);
    }
    let creates = ["C_OpenSession", "C_CreateObject", "C_CopyObject"].contains(&request.name);
    if response.code == CKR_OK && (creates || request.name.contains("Key")) {
        client.created =
            request.words.last().and_then(|last| response.word_at(*last)).unwrap_or(client.created);
    }
    Some(response.code)
}

fn content(address: u64, bytes: &[u8]) -> MemoryRegion<'_> {
    MemoryRegion { address, length: bytes.len(), content: Some(bytes) }
}

fn output(address: u64, length: usize) -> MemoryRegion<'static> {
    MemoryRegion { address, length, content: None }
}

fn encode(request: &Request<'_>) -> Vec<u8> {
    let mut writer = MessageWriter::default();
    request.write(&mut writer);
    writer.written()[4..].to_vec()
}

fn request(name: &str, words: &[u64], memory: &[MemoryRegion<'_>]) -> Vec<u8> {
    encode(&Request { wants_trailer: true, ..Request::new(name, words.to_vec(), memory.to_vec()) })
}

fn words(values: &[u64]) -> Vec<u8> {
    values.iter().flat_map(|word| word.to_le_bytes()).collect()
}

pub fn seeds() -> Vec<Vec<u8>> {
    let recorded = recorded_requests();
    let mut conversations: Vec<_> = recorded.windows(3).map(<[_]>::to_vec).collect();
    // Every function, with every number of arguments, of which one is right.
    let names =
        HEADER.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| word.starts_with("C_"));
    let data = words(&[16; 8]);
    for name in
        names.chain(["keep login", "log in again", "restore object", "catch up"]).collect::<BTreeSet<_>>()
    {
        for (first, second) in [(SESSION, 9), (SESSION, key("aes")), (0, 9)] {
            let arguments = [first, second, 9, 1, 9, 1, 9, 9, 9, 9];
            let with = |count| request(name, &arguments[..count], &[content(DATA, &data), output(DATA, 400)]);
            conversations.push((1..=arguments.len()).map(with).collect());
        }
    }
    // Every mechanism, and for each kind of parameter every size that its structure could have.
    let mut shapes = Vec::new();
    for row in mechanism::all() {
        let is_new = row.params != ParamShape::None && !shapes.contains(&row.params);
        shapes.push(row.params);
        for length in if is_new { 0..=12 } else { 0..=0 } {
            conversations.extend(uses_of(row, &words(&vec![16; length])));
        }
    }
    let mut seeds: Vec<_> = conversations.iter().map(|messages| join_messages(1, messages)).collect();
    seeds.extend([0, 2].map(|login| join_messages(login, &recorded[..8])));
    seeds
        .push([vec![RAW_STREAM], recorded[..4].iter().flat_map(|message| frame(message)).collect()].concat());
    seeds
}

/// Returns the requests of the first release, with placeholders for their handles.
fn recorded_requests() -> Vec<Vec<u8>> {
    let with_placeholders = |hex| {
        let message = from_hex(hex).unwrap();
        let mut request = Request::read(&message).unwrap();
        match request.name {
            "C_InitToken" | "C_OpenSession" => return encode(&request),
            "C_GetAttributeValue" | "C_DestroyObject" => request.words.to_mut()[1] = CREATED,
            "C_SignInit" | "C_VerifyInit" | "C_EncryptInit" | "C_DecryptInit" => {
                request.words.to_mut()[2] = CREATED
            }
            _ => {}
        }
        request.words.to_mut()[0] = SESSION;
        encode(&Request { wants_trailer: true, idempotency_key: Some([7; 16]), ..request })
    };
    CONVERSATION.lines().filter_map(|line| line.strip_prefix("> ")).skip(1).map(with_placeholders).collect()
}

/// Returns a short conversation for each way in which a mechanism could be used.
fn uses_of(row: &Mechanism, parameter: &[u8]) -> Vec<Vec<Vec<u8>>> {
    let pointer = if parameter.is_empty() { 0 } else { PARAMETER };
    let mechanism = words(&[row.id, pointer, parameter.len() as u64]);
    let template = words(&[CKA_VALUE_LEN, TEMPLATE + 48, 8, CKA_KEY_TYPE, TEMPLATE + 56, 8, 32, CKK_AES]);
    let (data, length) = ([1; 48], words(&[256]));
    let start = [content(MECHANISM, &mechanism), content(PARAMETER, parameter), content(DATA, &data)];
    let results = [content(DATA, &data), content(LENGTH, &length), output(OUTPUT, 256)];
    let both = [&start[..], &results[1..], &[content(TEMPLATE, &template)]].concat();
    let (private, public) = (key_for(row.name, false), key_for(row.name, true));
    let operation = |name: &str, init: &[u64]| {
        vec![
            request(&format!("C_{name}Init"), &[&[SESSION, MECHANISM], init].concat(), &start),
            request(&format!("C_{name}"), &[SESSION, DATA, 32, OUTPUT, LENGTH], &results),
        ]
    };
    let single =
        |name, arguments: &[u64]| vec![request(name, &[&[SESSION, MECHANISM], arguments].concat(), &both)];
    let mut message = operation("MessageEncrypt", &[public]);
    message[1] =
        request("C_EncryptMessage", &[SESSION, PARAMETER, 48, DATA, 4, DATA, 32, OUTPUT, LENGTH], &both);
    let mut digest = operation("Digest", &[]);
    digest.insert(1, request("C_GetOperationState", &[SESSION, OUTPUT, LENGTH], &results));
    vec![
        [operation("Encrypt", &[public]), operation("Decrypt", &[private]), message].concat(),
        [operation("Sign", &[private]), digest].concat(),
        [
            single("C_DeriveKey", &[private, TEMPLATE, 2, OUTPUT]),
            single("C_GenerateKey", &[TEMPLATE, 1, OUTPUT]),
            single("C_WrapKey", &[public, key("generic"), OUTPUT, LENGTH]),
            single("C_UnwrapKey", &[private, DATA, 40, TEMPLATE, 2, OUTPUT]),
        ]
        .concat(),
    ]
}
