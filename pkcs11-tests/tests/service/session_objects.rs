//! Tests the sealed (encrypted and authenticated) copies of session objects that a client keeps, so that the objects
//! survive a service restart, a failover and a fork. These tests check what a client can and cannot do with such a
//! copy. The `equivalence` tests compare the objects' behaviour with that of a local token.

use cryptoki_sys::*;
use pkcs11_tests::cli::run_for_json;
use pkcs11_tests::keys::{SUSPENDED, bytes, no, number, set, yes};
use pkcs11_tests::native::{self, Call, GREETING_LENGTH, decode_response, forward_to, start_mock_service};
use pkcs11_tests::network::{Host, enroll, load_client_module};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::service::{Service, socket};
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{Module, PIN, RW, call, cheap_config, check, create_crypto_user};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

const KEY_VALUE: [u8; 32] = *b"This value never leaves, I hope.";

fn create_token_with_user() -> (tempfile::TempDir, PathBuf) {
    let (directory, config) = cheap_config();
    run_for_json(&config, &["cluster", "activate"]);
    create_crypto_user(&config, "user", PIN);
    (directory, config)
}

fn import_known_key(
    module: &Module,
    session: CK_SESSION_HANDLE,
    more: &[pkcs11_tests::keys::Attribute],
) -> CK_OBJECT_HANDLE {
    let key = [
        number(CKA_CLASS, CKO_SECRET_KEY),
        number(CKA_KEY_TYPE, CKK_AES),
        bytes(CKA_VALUE, &KEY_VALUE),
        yes(CKA_SIGN),
    ];
    module.create(session, &[&key, more].concat()).expect("C_CreateObject")
}

fn copy_into_session(
    module: &Module,
    session: CK_SESSION_HANDLE,
    key: CK_OBJECT_HANDLE,
) -> Result<CK_OBJECT_HANDLE, CK_RV> {
    let (attributes, mut copy) = ([no(CKA_TOKEN)], 0);
    let mut template = pkcs11_tests::keys::template(&attributes);
    check(call!(module, C_CopyObject, session, key, template.as_mut_ptr(), 1, &mut copy)).map(|()| copy)
}

fn mac(module: &Module, session: CK_SESSION_HANDLE, key: CK_OBJECT_HANDLE) -> Result<[u8; 16], CK_RV> {
    let (mut data, mut mac, mut length) = ([7; 100], [0; 16], 16);
    check(call!(module, C_SignInit, session, &mut mechanism(CKM_AES_CMAC), key))?;
    check(call!(module, C_Sign, session, data.as_mut_ptr(), 100, mac.as_mut_ptr(), &mut length))?;
    Ok(mac)
}

/// Loads the module behind a proxy. The proxy passes each request and its response to `watch`, and sends the client the
/// response that `watch` returns.
fn load_module_behind_proxy(
    config: &Path,
    mut watch: impl FnMut(&[u8], Vec<u8>) -> Vec<u8> + Send + 'static,
) -> Module {
    let (relay, mut pass) = (config.with_file_name("relay"), forward_to(socket(config)));
    start_mock_service(&relay, move |request| match pass(request) {
        greeting if request.len() == GREETING_LENGTH && request[0] == 0x81 => greeting,
        response => watch(request, response),
    });
    let client = config.with_file_name("program.toml");
    std::fs::write(&client, format!("[[slot]]\nservice = \"unix:{}\"\n", relay.display())).expect("a file");
    load_client_module(&client)
}

/// Extracts the sealed (encrypted) copy of a session object from the response to the call that created it. The copy is
/// the last field of the extra data that follows the call's outputs.
fn extract_sealed_object(response: &[u8]) -> Vec<u8> {
    let (code, output) = decode_response(response);
    response[native::encode_response(code, &output).len() + 4 + (4 + 4) + (8 + 4)..].to_vec()
}

/// A second client of the service, which sends raw protocol requests without the module.
struct RawClient<F>(F, u64);

fn connect_raw_client(config: &Path, pin: Option<&[u8]>) -> RawClient<impl FnMut(&[u8]) -> Vec<u8> + use<>> {
    let mut pass = forward_to(socket(config));
    pass(&[&[0x81][..], &[0; 24]].concat());
    let mut client = RawClient(pass, 0);
    let (_, output) = client.send("C_OpenSession", &[0, RW, 0, 0, 8], &[0; 8]);
    client.1 = native::Reader(&output[0].1).read_u64();
    if let Some(pin) = pin {
        assert_eq!(client.send("C_Login", &[client.1, CKU_USER, 8, pin.len() as u64], pin).0, CKR_OK);
    }
    client
}

impl<F: FnMut(&[u8]) -> Vec<u8>> RawClient<F> {
    /// Sends a raw protocol request, and returns its return code and outputs. `words` are the call's arguments.
    /// `memory` is presented as the caller's buffer at address 8, so a pointer to it has the value 8.
    fn send(&mut self, name: &str, words: &[u64], memory: &[u8]) -> (u64, Vec<(u64, Vec<u8>)>) {
        let count = |count: usize| (count as u32).to_le_bytes().to_vec();
        let head = [count(name.len()), name.into(), count(words.len())].concat();
        let words: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        let memory =
            [count(1), 8u64.to_le_bytes().to_vec(), vec![1], count(memory.len()), memory.into()].concat();
        decode_response(&(self.0)(&[head, words, memory].concat()))
    }

    fn restore_sealed_object(&mut self, handle: CK_OBJECT_HANDLE, sealed: &[u8]) -> CK_RV {
        self.send("restore object", &[self.1, handle], sealed).0
    }

    fn has_object(&mut self, handle: CK_OBJECT_HANDLE) -> bool {
        self.send("C_GetObjectSize", &[self.1, handle, 8], &[0; 8]).0 == CKR_OK
    }
}

/// Threat model, "The service": a sealed session key from a program's memory
#[test]
fn sealed_key_is_restored_only_unaltered_and_for_its_owner() {
    let (_directory, config) = create_token_with_user();
    create_crypto_user(&config, "other", b"of-the-other");
    let _service = Service::start(&config);
    let created = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&created);
    let module = load_module_behind_proxy(&config, move |request, response| {
        assert!(
            memchr::memmem::find(&response, &KEY_VALUE).is_none(),
            "a response contains the plaintext key"
        );
        if ["C_CreateObject", "C_CopyObject"].contains(&&*Call::read(request).name) {
            recorded.lock().expect("responses").push(response.clone());
        }
        response
    });
    let last = || extract_sealed_object(created.lock().expect("responses").last().expect("a response"));
    let session = module.user();
    let key = import_known_key(&module, session, &[]);
    let sealed_copy = last();
    assert_eq!(module.destroy(session, key), Ok(()));

    assert_eq!(
        connect_raw_client(&config, None).restore_sealed_object(key, &sealed_copy),
        CKR_OBJECT_HANDLE_INVALID
    );
    assert_eq!(
        connect_raw_client(&config, Some(b"other:of-the-other")).restore_sealed_object(key, &sealed_copy),
        CKR_OBJECT_HANDLE_INVALID
    );
    let mut own = connect_raw_client(&config, Some(PIN));
    assert_eq!(own.restore_sealed_object(key + 1, &sealed_copy), CKR_OBJECT_HANDLE_INVALID);
    for index in 0..sealed_copy.len() {
        let mut altered = sealed_copy.clone();
        altered[index] ^= 1;
        assert_eq!(own.restore_sealed_object(key, &altered), CKR_OBJECT_HANDLE_INVALID, "byte {index}");
        assert_eq!(
            own.restore_sealed_object(key, &sealed_copy[..index]),
            CKR_OBJECT_HANDLE_INVALID,
            "{index} bytes"
        );
    }
    assert!(
        !own.has_object(key) && !own.has_object(key + 1),
        "a rejected request must not restore an object"
    );
    assert_eq!((own.restore_sealed_object(key, &sealed_copy), own.has_object(key)), (CKR_OK, true));

    let original = import_known_key(&module, session, &[yes(CKA_TOKEN)]);
    let copy = copy_into_session(&module, session, original).expect("C_CopyObject");
    let sealed_copy = last();
    assert_eq!(connect_raw_client(&config, Some(PIN)).restore_sealed_object(copy, &sealed_copy), CKR_OK);
    assert_eq!(module.destroy(session, original), Ok(()));
    assert_eq!(
        own.restore_sealed_object(copy, &sealed_copy),
        CKR_OBJECT_HANDLE_INVALID,
        "a copy must not be restorable after its original is destroyed"
    );
}

#[test]
fn restored_key_copy_is_suspended_and_destroyed_with_its_original() {
    let (_directory, config) = create_token_with_user();
    let mut host = Host::start(&config);
    let module = load_client_module(&enroll(&[&host], "web1", &[]));
    let session = module.user();
    let original = import_known_key(&module, session, &[yes(CKA_TOKEN)]);
    let copy = copy_into_session(&module, session, original).expect("C_CopyObject");
    let expected = mac(&module, session, original);
    assert_eq!(set(&module, session, original, SUSPENDED, &[1]), CKR_OK);
    host.restart(&[]);
    assert_eq!(copy_into_session(&module, session, copy), Err(CKR_ACTION_PROHIBITED));
    assert_eq!(mac(&module, session, copy), Err(CKR_KEY_FUNCTION_NOT_PERMITTED));
    assert_eq!(set(&module, session, original, SUSPENDED, &[0]), CKR_OK);
    assert!(expected.is_ok() && mac(&module, session, copy) == expected);
    assert_eq!(module.destroy(session, original), Ok(()));
    assert_eq!(copy_into_session(&module, session, copy), Err(CKR_OBJECT_HANDLE_INVALID));
}

#[test]
fn session_keys_survive_a_pin_change_but_not_client_revocation() {
    let (_directory, config) = create_token_with_user();
    let mut hosts = [Host::start(&config), Host::start(&config)];
    let client = enroll(&hosts.each_ref(), "web1", &[]);
    let module = load_client_module(&client);
    let session = module.user();
    let (private, public) =
        (import_known_key(&module, session, &[]), import_known_key(&module, session, &[no(CKA_PRIVATE)]));
    let expected = mac(&module, session, private).expect("a MAC");
    // Replace the user's temporary password, which also replaces the user's login keys. The session keys must survive
    // that.
    assert_eq!(module.set_pin(session, PIN, b"one of my own"), Ok(()));
    for next in [0, 1] {
        hosts[next].restart(&[]);
        hosts[1 - next].kill();
        assert_eq!([private, public].map(|key| mac(&module, session, key)), [Ok(expected); 2]);
    }
    run_for_json(&config, &["serve", "revoke", "web1"]);
    wait_until("it is disconnected", || hosts[1].connections().is_empty());
    enroll(&[&hosts[1]], "web1", &[]);
    assert_eq!(mac(&module, session, private), Err(CKR_USER_NOT_LOGGED_IN));
    assert_eq!(module.login(session, CKU_USER, b"one of my own"), Ok(()));
    assert_eq!([private, public].map(|key| mac(&module, session, key)), [Err(CKR_KEY_HANDLE_INVALID); 2]);
}

/// Simulates an older service, whose responses carry no sealed (encrypted) copies of session objects and no operation
/// state. After a fork, the client must then infer its operation's state, and recreate the key by repeating
/// `C_CreateObject`.
#[test]
fn key_and_operation_survive_a_fork_at_a_service_without_sealing() {
    let (_directory, config) = create_token_with_user();
    let _service = Service::start(&config);
    let module = load_module_behind_proxy(&config, |_, response| {
        let (code, output) = decode_response(&response);
        native::encode_response(code, &output)
    });
    let session = module.user();
    let key = import_known_key(&module, session, &[]);
    let expected = mac(&module, session, key).expect("a MAC");
    let (mut half, mut result, mut length) = ([7; 50], [0; 16], 16);
    assert_eq!(call!(module, C_SignInit, session, &mut mechanism(CKM_AES_CMAC), key), CKR_OK);
    assert_eq!(call!(module, C_SignUpdate, session, half.as_mut_ptr(), 50), CKR_OK);
    let child = pkcs11_tests::forked::ForkedChild::start(|| {
        call!(module, C_SignUpdate, session, half.as_mut_ptr(), 50) == CKR_OK
            && call!(module, C_SignFinal, session, result.as_mut_ptr(), &mut length) == CKR_OK
            && result == expected
    });
    assert!(child.wait_for_success());
}

#[test]
fn an_object_that_is_too_large_to_restore_does_not_block_the_others() {
    let (_directory, config) = create_token_with_user();
    let text = std::fs::read_to_string(&config).expect("a configuration");
    std::fs::write(&config, text + "[service]\nrequest_mib = 1\n").expect("a configuration");
    let service = Service::start(&config);
    let module = load_client_module(&service.client);
    let session = module.user();
    let half = vec![7; 1200 << 10];
    let large =
        module.create(session, &[number(CKA_CLASS, CKO_DATA), bytes(CKA_VALUE, &half)]).expect("an object");
    assert_eq!(set(&module, session, large, CKA_APPLICATION, &half), CKR_OK);
    let key = import_known_key(&module, session, &[]);
    let expected = mac(&module, session, key).expect("a MAC");
    drop(service);
    let _service = Service::start(&config);
    assert_eq!(mac(&module, session, key), Ok(expected));
    assert_eq!(module.attribute(session, large, CKA_LABEL), Err(CKR_OBJECT_HANDLE_INVALID));
    assert_eq!(mac(&module, session, key), Ok(expected));
}

#[test]
fn a_service_that_denies_every_login_check_does_not_crash_the_program() {
    let (_directory, config) = create_token_with_user();
    let _service = Service::start(&config);
    let module = load_module_behind_proxy(&config, |request, response| match &*Call::read(request).name {
        "C_GenerateRandom" | "C_GetSessionInfo" => native::encode_response(CKR_USER_NOT_LOGGED_IN, &[]),
        _ => response,
    });
    assert_eq!(
        call!(module, C_GenerateRandom, module.user(), [0; 8].as_mut_ptr(), 8),
        CKR_USER_NOT_LOGGED_IN
    );
}
