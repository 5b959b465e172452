//! Byte-level tests of the p11-kit protocol. The PKCS#11 functions themselves are tested elsewhere.

use super::calls::CALLS;
use super::wire::{Reader, Stop, Writer};
use super::{Application, Client, calls, serve, transport};
use crate::share::Turn;
use cryptoki_sys::*;
use proptest::prelude::*;
use std::cell::Cell;
use std::io::{ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use strongroom_client::transport::stream::Socket;

const HANDSHAKE: &[u8] = b"PRIVATE-GNOME-KEYRING-PKCS11-PROTOCOL-V-1";

/// A mock application that counts calls. The library is not initialised, so every PKCS#11 function fails without side
/// effects.
#[derive(Default)]
struct Counter {
    begun: Cell<u32>,
    ended: Cell<u32>,
    calls: Cell<u32>,
    failed: Cell<u32>,
}

impl Application for Counter {
    fn initialize(&self) -> CK_RV {
        self.begun.set(self.begun.get() + 1);
        CKR_OK
    }

    fn finalize(&self) -> CK_RV {
        self.ended.set(self.ended.get() + 1);
        CKR_OK
    }

    fn turn(&self) -> Turn<'_> {
        Turn::without_limit()
    }

    fn answered(&self, _name: &str, code: CK_RV) {
        self.calls.set(self.calls.get() + 1);
        self.failed.set(self.failed.get() + u32::from(code != CKR_OK));
    }
}

/// A request: the call's number, its signature, and the arguments.
fn request(number: u32, arguments: &[u8]) -> Vec<u8> {
    let mut request = Writer::default();
    request.short(number as usize);
    request.array(Some(CALLS[number as usize - 1].request.as_bytes()));
    request.raw(arguments);
    request.bytes().to_vec()
}

fn initialize() -> Vec<u8> {
    let mut arguments = Writer::default();
    arguments.byte(1);
    arguments.array(Some(HANDSHAKE));
    arguments.raw(&[0, 1, 0, 0, 0, 1, 0]);
    request(1, arguments.bytes())
}

fn frame(number: u32, request: &[u8]) -> Vec<u8> {
    [&number.to_be_bytes(), &[0; 4], &(request.len() as u32).to_be_bytes()[..], request].concat()
}

/// Sends `sent` as a client and disconnects. Returns the server's result and the bytes that it sent back.
fn talk(sent: &[u8], application: &Counter, message: usize) -> (std::io::Result<()>, Vec<u8>) {
    let (mut ours, theirs) = UnixStream::pair().unwrap();
    ours.write_all(sent).unwrap();
    ours.shutdown(Shutdown::Write).unwrap();
    let theirs = Socket::from(theirs);
    let result = serve(&theirs, application, message);
    drop(theirs);
    let mut answers = Vec::new();
    ours.read_to_end(&mut answers).unwrap();
    (result, answers)
}

/// Runs one request of an initialised client.
fn run(request: &[u8], version: u8) -> Result<Vec<u8>, Stop> {
    let counter = Counter::default();
    let mut client = Client { application: &counter, is_initialized: true };
    let mut answer = Writer::default();
    transport::begin(&mut answer);
    calls::answer(request, &mut answer, &mut client, version, 1 << 16)?;
    Ok(answer.bytes()[transport::MESSAGE..].to_vec())
}

#[test]
fn every_call_stands_at_its_number() {
    assert_eq!(CALLS.len(), 89);
    assert!(CALLS.iter().zip(1..).all(|(call, number)| call.number == number));
    let row = |number: usize| (CALLS[number - 1].name, CALLS[number - 1].request, CALLS[number - 1].answer);
    assert_eq!(row(6), ("C_GetTokenInfo", "u", "ssssuuuuuuuuuuuvvs"));
    assert_eq!(row(24), ("C_GetAttributeValue", "uufA", "aAu"));
    assert_eq!(row(66), ("C_LoginUser", "uuayay", ""));
    assert_eq!(row(81), ("C_SignMessageNext", "uayayyfy", "ay"));
    assert_eq!(row(89), ("C_DeriveKey", "uMuaA", "uPu"));
}

#[test]
fn a_conversation_has_these_bytes() {
    let application = Counter::default();
    let sent = [&[9][..], &frame(7, &initialize()), &frame(8, b"\0\0\0\x02\0\0\0\0")].concat();
    let (result, answers) = talk(&sent, &application, 1 << 10);
    result.unwrap();
    let expected = [
        &[2][..],
        b"\0\0\0\x07\0\0\0\0\0\0\0\x08\0\0\0\x01\0\0\0\0",
        b"\0\0\0\x08\0\0\0\0\0\0\0\x08\0\0\0\x02\0\0\0\0",
    ];
    assert_eq!(answers, expected.concat());
    assert_eq!((application.begun.get(), application.ended.get()), (1, 1));
    assert_eq!((application.calls.get(), application.failed.get()), (2, 0));
}

#[test]
fn an_error_is_an_answer_with_a_number() {
    // C_Logout before C_Initialize.
    let (result, answers) = talk(
        &[&[0][..], &frame(1, b"\0\0\0\x13\0\0\0\x01u\0\0\0\0\0\0\0\x05")].concat(),
        &Counter::default(),
        1 << 10,
    );
    result.unwrap();
    assert_eq!(answers, b"\0\0\0\0\x01\0\0\0\0\0\0\0\x11\0\0\0\0\0\0\0\x01u\0\0\0\0\0\0\x01\x90");
}

#[test]
fn a_lost_client_is_finalized() {
    let application = Counter::default();
    let half = &frame(2, &initialize())[..20];
    let (result, _) = talk(&[&[1][..], &frame(1, &initialize()), half].concat(), &application, 1 << 10);
    assert_eq!(result.unwrap_err().kind(), ErrorKind::UnexpectedEof);
    assert_eq!((application.begun.get(), application.ended.get()), (1, 1));
}

#[test]
fn a_long_request_is_read_to_its_end_and_refused() {
    let application = Counter::default();
    let sent = [&[0][..], &frame(1, &initialize()), &frame(2, &[7; 5000]), &frame(3, b"\0\0\0\x02\0\0\0\0")];
    let (result, answers) = talk(&sent.concat(), &application, 1 << 10);
    result.unwrap();
    let refused = b"\0\0\0\x02\0\0\0\0\0\0\0\x11\0\0\0\0\0\0\0\x01u\0\0\0\0\0\0\0\x02";
    assert!(answers.windows(refused.len()).any(|part| part == refused), "{answers:x?}");
    assert_eq!((application.calls.get(), application.ended.get()), (3, 1), "the next request is answered");
}

#[test]
fn a_stranger_is_not_initialized() {
    let application = Counter::default();
    let mut wrong = initialize();
    let last = wrong.len() - 10;
    wrong[last] ^= 1;
    let (result, answers) = talk(&[&[0][..], &frame(1, &wrong)].concat(), &application, 1 << 10);
    result.unwrap();
    assert_eq!(answers.last(), Some(&(CKR_GENERAL_ERROR as u8)));
    assert_eq!((application.begun.get(), application.calls.get(), application.failed.get()), (0, 1, 1));
}

/// Returns sample requests covering all argument kinds, each with the protocol version that it is encoded for.
fn samples() -> Vec<(Vec<u8>, u8)> {
    let session = [0, 0, 0, 0, 0, 0, 0, 1];
    // CKA_CLASS, CKA_TOKEN, CKA_LABEL, CKA_ALLOWED_MECHANISMS, and CKA_WRAP_TEMPLATE with an attribute inside.
    let template = [
        &b"\0\0\0\x05"[..],
        b"\0\0\0\0\x01\0\0\0\x08\0\0\0\0\0\0\0\x03",
        b"\0\0\0\x01\x01\0\0\0\x01\x01",
        b"\0\0\0\x03\x01\0\0\0\x02\0\0\0\x02ab",
        b"\x40\0\x06\0\x01\0\0\0\x08\0\0\0\x01\0\0\0\0\0\0\0\x01",
        b"\x40\0\x02\x11\x01\0\0\0\x18\0\0\0\x01\0\0\0\x01\x01\0\0\0\x01\x01",
    ]
    .concat();
    // CKM_RSA_PKCS_PSS with its three numbers, and CKM_AES_GCM.
    let pss = [&b"\0\0\0\x0d"[..], &[0, 0, 0, 0, 0, 0, 2, 0x50].repeat(3)].concat();
    let gcm = b"\0\0\x10\x87\x01\0\0\0\x02iv\0\0\0\0\0\0\0\x10\0\0\0\x03aad\0\0\0\0\0\0\0\x80";
    vec![
        (request(18, &[&session, &session[..], b"\x01\0\0\0\x04pass"].concat()), 0),
        (request(20, &[&session, &template[..]].concat()), 1),
        (
            request(
                24,
                &[&session, &session[..], b"\0\0\0\x02\0\0\0\x03\0\0\0\x20\0\0\0\0\0\0\0\0"].concat(),
            ),
            0,
        ),
        (request(42, &[&session, &pss[..], &session].concat()), 1),
        (request(29, &[&session, &gcm[..], &session].concat()), 2),
        // CKM_SHA512_T, whose parameter p11-kit leaves out.
        (request(37, &[&session[..], b"\0\0\0\x50\xff\xff\xff\xff"].concat()), 1),
        (request(43, &[&session[..], b"\x01\0\0\0\x04data\0\0\0\x40"].concat()), 0),
    ]
}

#[test]
fn a_whole_request_reaches_the_function_and_no_part_does() {
    let refused = b"\0\0\0\0\0\0\0\x01u\0\0\0\0\0\0\x01\x90";
    for (request, version) in samples() {
        assert_eq!(run(&request, version).unwrap(), refused, "{request:x?}");
        for length in 0..request.len() {
            assert_eq!(run(&request[..length], version), Err(Stop::Malformed), "{length} of {request:x?}");
        }
    }
}

#[test]
fn pointers_of_the_client_never_reach_a_function() {
    // CKM_HKDF_DERIVE, whose structure p11-kit would send as it is.
    let hkdf = request(42, &[&[0; 8][..], b"\0\0\x40\x2a\0\0\0\x08\0\0\0\0\0\0\0\x01", &[0; 8]].concat());
    assert_eq!(run(&hkdf, 1).unwrap().last(), Some(&(CKR_MECHANISM_INVALID as u8)));
    // CKA_DERIVE_TEMPLATE, which old clients do not know.
    let template = [&b"\0\0\0\x01\x40\0\x02\x13\x01\0\0\0\x18\0\0\0\x18"[..], &[1; 24]].concat();
    let create = request(20, &[&[0; 8], &template[..]].concat());
    assert_eq!(run(&create, 0).unwrap().last(), Some(&(CKR_ATTRIBUTE_VALUE_INVALID as u8)));
}

#[test]
fn counts_and_lengths_are_not_believed() {
    let many = request(20, &[&[0; 8][..], b"\xff\xff\xff\xff"].concat());
    assert_eq!(run(&many, 1).unwrap().last(), Some(&(CKR_ARGUMENTS_BAD as u8)));
    let random = request(64, &[&[0; 8][..], b"\x7f\xff\xff\xff"].concat());
    assert_eq!(run(&random, 1).unwrap().last(), Some(&(CKR_HOST_MEMORY as u8)));
    assert_eq!(Reader::new(b"abc").numbers(u32::MAX), Err(Stop::Malformed));
    // Excessively nested templates.
    let deep = b"\0\0\0\x01\x40\0\x02\x11\x01\0\0\0\x18".repeat(1000);
    assert_eq!(
        run(&request(20, &[&[0; 8], &deep[..]].concat()), 1).unwrap().last(),
        Some(&(CKR_ARGUMENTS_BAD as u8))
    );
}

proptest! {
    #[test]
    fn any_arguments_are_answered_or_malformed(
        number in 3..=89u32,
        version in 0..=2u8,
        arguments in prop::collection::vec(prop_oneof![3 => Just(0u8), 1 => 0..4u8, 1 => any::<u8>()], 0..200),
    ) {
        let answer = run(&request(number, &arguments), version);
        prop_assert!(matches!(answer, Ok(_) | Err(Stop::Malformed)));
    }

    #[test]
    fn any_bytes_end_a_connection_well(sent in prop::collection::vec(any::<u8>(), 0..100)) {
        let application = Counter::default();
        let _ = talk(&sent, &application, 1 << 10);
        prop_assert_eq!(application.begun.get(), application.ended.get());
    }
}
