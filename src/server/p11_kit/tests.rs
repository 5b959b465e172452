//! Byte-level tests of the p11-kit protocol. The PKCS#11 functions themselves are tested elsewhere.

use super::calls::CALLS;
use super::wire::{RequestError, RpcReader, RpcWriter};
use super::{RpcApplication, RpcClient, calls, serve, transport};
use crate::quota::CallPermit;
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
struct CountingApplication {
    initialized: Cell<u32>,
    finalized: Cell<u32>,
    calls: Cell<u32>,
    failed: Cell<u32>,
}

impl RpcApplication for CountingApplication {
    fn initialize(&self) -> CK_RV {
        self.initialized.set(self.initialized.get() + 1);
        CKR_OK
    }

    fn finalize(&self) -> CK_RV {
        self.finalized.set(self.finalized.get() + 1);
        CKR_OK
    }

    fn acquire_call_permit(&self) -> CallPermit<'_> {
        CallPermit::without_limit()
    }

    fn record_call(&self, _name: &str, code: CK_RV) {
        self.calls.set(self.calls.get() + 1);
        self.failed.set(self.failed.get() + u32::from(code != CKR_OK));
    }
}

/// Builds a request from the call's number, its signature and the encoded arguments.
fn request(number: u32, arguments: &[u8]) -> Vec<u8> {
    let mut request = RpcWriter::default();
    request.uint32(number as usize);
    request.array(Some(CALLS[number as usize - 1].request.as_bytes()));
    request.raw(arguments);
    request.bytes().to_vec()
}

fn initialize() -> Vec<u8> {
    let mut arguments = RpcWriter::default();
    arguments.byte(1);
    arguments.array(Some(HANDSHAKE));
    arguments.raw(&[0, 1, 0, 0, 0, 1, 0]);
    request(1, arguments.bytes())
}

fn encode_frame(number: u32, request: &[u8]) -> Vec<u8> {
    [&number.to_be_bytes(), &[0; 4], &(request.len() as u32).to_be_bytes()[..], request].concat()
}

/// Writes the bytes `sent` to a p11-kit server as a client, then disconnects. Returns the server's result and the bytes
/// that it sent back.
fn exchange_bytes(
    sent: &[u8],
    application: &CountingApplication,
    message: usize,
) -> (std::io::Result<()>, Vec<u8>) {
    let (mut client_end, server_end) = UnixStream::pair().unwrap();
    client_end.write_all(sent).unwrap();
    client_end.shutdown(Shutdown::Write).unwrap();
    let server_end = Socket::from(server_end);
    let result = serve(&server_end, application, message);
    drop(server_end);
    let mut responses = Vec::new();
    client_end.read_to_end(&mut responses).unwrap();
    (result, responses)
}

/// Runs one request of an initialised client.
fn run_request(request: &[u8], version: u8) -> Result<Vec<u8>, RequestError> {
    let counter = CountingApplication::default();
    let mut client = RpcClient { application: &counter, is_initialized: true };
    let mut response = RpcWriter::default();
    transport::begin_response_frame(&mut response);
    calls::answer(request, &mut response, &mut client, version, 1 << 16)?;
    Ok(response.bytes()[transport::MESSAGE_OFFSET..].to_vec())
}

#[test]
fn call_table_is_indexed_by_call_number() {
    assert_eq!(CALLS.len(), 89);
    assert!(CALLS.iter().zip(1..).all(|(call, number)| call.number == number));
    let row = |number: usize| {
        (CALLS[number - 1].name, CALLS[number - 1].request, CALLS[number - 1].response_signature)
    };
    assert_eq!(row(6), ("C_GetTokenInfo", "u", "ssssuuuuuuuuuuuvvs"));
    assert_eq!(row(24), ("C_GetAttributeValue", "uufA", "aAu"));
    assert_eq!(row(66), ("C_LoginUser", "uuayay", ""));
    assert_eq!(row(81), ("C_SignMessageNext", "uayayyfy", "ay"));
    assert_eq!(row(89), ("C_DeriveKey", "uMuaA", "uPu"));
}

#[test]
fn initialize_and_finalize_match_expected_bytes() {
    let application = CountingApplication::default();
    let sent = [&[9][..], &encode_frame(7, &initialize()), &encode_frame(8, b"\0\0\0\x02\0\0\0\0")].concat();
    let (result, responses) = exchange_bytes(&sent, &application, 1 << 10);
    result.unwrap();
    let expected = [
        &[2][..],
        b"\0\0\0\x07\0\0\0\0\0\0\0\x08\0\0\0\x01\0\0\0\0",
        b"\0\0\0\x08\0\0\0\0\0\0\0\x08\0\0\0\x02\0\0\0\0",
    ];
    assert_eq!(responses, expected.concat());
    assert_eq!((application.initialized.get(), application.finalized.get()), (1, 1));
    assert_eq!((application.calls.get(), application.failed.get()), (2, 0));
}

#[test]
fn error_response_carries_the_return_code() {
    // Call C_Logout before C_Initialize, which must fail.
    let (result, responses) = exchange_bytes(
        &[&[0][..], &encode_frame(1, b"\0\0\0\x13\0\0\0\x01u\0\0\0\0\0\0\0\x05")].concat(),
        &CountingApplication::default(),
        1 << 10,
    );
    result.unwrap();
    assert_eq!(responses, b"\0\0\0\0\x01\0\0\0\0\0\0\0\x11\0\0\0\0\0\0\0\x01u\0\0\0\0\0\0\x01\x90");
}

#[test]
fn disconnected_client_is_finalized() {
    let application = CountingApplication::default();
    let half = &encode_frame(2, &initialize())[..20];
    let (result, _) =
        exchange_bytes(&[&[1][..], &encode_frame(1, &initialize()), half].concat(), &application, 1 << 10);
    assert_eq!(result.unwrap_err().kind(), ErrorKind::UnexpectedEof);
    assert_eq!((application.initialized.get(), application.finalized.get()), (1, 1));
}

#[test]
fn oversized_request_is_drained_and_rejected() {
    let application = CountingApplication::default();
    let sent = [
        &[0][..],
        &encode_frame(1, &initialize()),
        &encode_frame(2, &[7; 5000]),
        &encode_frame(3, b"\0\0\0\x02\0\0\0\0"),
    ];
    let (result, responses) = exchange_bytes(&sent.concat(), &application, 1 << 10);
    result.unwrap();
    let refused = b"\0\0\0\x02\0\0\0\0\0\0\0\x11\0\0\0\0\0\0\0\x01u\0\0\0\0\0\0\0\x02";
    assert!(responses.windows(refused.len()).any(|part| part == refused), "{responses:x?}");
    assert_eq!(
        (application.calls.get(), application.finalized.get()),
        (3, 1),
        "the next request is answered"
    );
}

#[test]
fn wrong_handshake_is_rejected() {
    let application = CountingApplication::default();
    let mut wrong = initialize();
    let last = wrong.len() - 10;
    wrong[last] ^= 1;
    let (result, responses) =
        exchange_bytes(&[&[0][..], &encode_frame(1, &wrong)].concat(), &application, 1 << 10);
    result.unwrap();
    assert_eq!(responses.last(), Some(&(CKR_GENERAL_ERROR as u8)));
    assert_eq!((application.initialized.get(), application.calls.get(), application.failed.get()), (0, 1, 1));
}

/// Returns sample requests covering all argument kinds, each with the protocol version that it is encoded for.
fn sample_requests() -> Vec<(Vec<u8>, u8)> {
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
    // The mechanisms in the samples: CKM_RSA_PKCS_PSS with its three integer parameters, and CKM_AES_GCM.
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
        // A C_DigestInit request with CKM_SHA512_T. p11-kit does not send this mechanism's parameter.
        (request(37, &[&session[..], b"\0\0\0\x50\xff\xff\xff\xff"].concat()), 1),
        (request(43, &[&session[..], b"\x01\0\0\0\x04data\0\0\0\x40"].concat()), 0),
    ]
}

#[test]
fn complete_requests_are_executed_and_truncated_ones_rejected() {
    let refused = b"\0\0\0\0\0\0\0\x01u\0\0\0\0\0\0\x01\x90";
    for (request, version) in sample_requests() {
        assert_eq!(run_request(&request, version).unwrap(), refused, "{request:x?}");
        for length in 0..request.len() {
            assert_eq!(
                run_request(&request[..length], version),
                Err(RequestError::Malformed),
                "{length} of {request:x?}"
            );
        }
    }
}

#[test]
fn client_pointers_never_reach_a_function() {
    // p11-kit would send the parameter of CKM_HKDF_DERIVE as raw bytes, including its pointers.
    let hkdf = request(42, &[&[0; 8][..], b"\0\0\x40\x2a\0\0\0\x08\0\0\0\0\0\0\0\x01", &[0; 8]].concat());
    assert_eq!(run_request(&hkdf, 1).unwrap().last(), Some(&(CKR_MECHANISM_INVALID as u8)));
    // Old clients do not know CKA_DERIVE_TEMPLATE, and would send it as raw bytes, including its pointers.
    let template = [&b"\0\0\0\x01\x40\0\x02\x13\x01\0\0\0\x18\0\0\0\x18"[..], &[1; 24]].concat();
    let create = request(20, &[&[0; 8], &template[..]].concat());
    assert_eq!(run_request(&create, 0).unwrap().last(), Some(&(CKR_ATTRIBUTE_VALUE_INVALID as u8)));
}

#[test]
fn excessive_counts_and_lengths_are_rejected() {
    let many = request(20, &[&[0; 8][..], b"\xff\xff\xff\xff"].concat());
    assert_eq!(run_request(&many, 1).unwrap().last(), Some(&(CKR_ARGUMENTS_BAD as u8)));
    let random = request(64, &[&[0; 8][..], b"\x7f\xff\xff\xff"].concat());
    assert_eq!(run_request(&random, 1).unwrap().last(), Some(&(CKR_HOST_MEMORY as u8)));
    assert_eq!(RpcReader::new(b"abc").numbers(u32::MAX), Err(RequestError::Malformed));
    // Templates that are nested too deeply must be rejected.
    let deep = b"\0\0\0\x01\x40\0\x02\x11\x01\0\0\0\x18".repeat(1000);
    assert_eq!(
        run_request(&request(20, &[&[0; 8], &deep[..]].concat()), 1).unwrap().last(),
        Some(&(CKR_ARGUMENTS_BAD as u8))
    );
}

proptest! {
    #[test]
    fn arbitrary_arguments_get_a_response_or_are_malformed(
        number in 3..=89u32,
        version in 0..=2u8,
        arguments in prop::collection::vec(prop_oneof![3 => Just(0u8), 1 => 0..4u8, 1 => any::<u8>()], 0..200),
    ) {
        let response = run_request(&request(number, &arguments), version);
        prop_assert!(matches!(response, Ok(_) | Err(RequestError::Malformed)));
    }

    #[test]
    fn arbitrary_input_leaves_no_application_initialized(sent in prop::collection::vec(any::<u8>(), 0..100)) {
        let application = CountingApplication::default();
        let _ = exchange_bytes(&sent, &application, 1 << 10);
        prop_assert_eq!(application.initialized.get(), application.finalized.get());
    }
}
