//! Tests session recovery after a service restart: sessions, logins, handles and active operations are restored, and no
//! request is executed twice.

use cryptoki_sys::*;
use pkcs11_tests::cli;
use pkcs11_tests::forked::ForkedChild;
use pkcs11_tests::keys::{Attribute, bytes, no, number, yes};
use pkcs11_tests::native::{Call, GREETING_LENGTH, forward_to, greeting, receive, send, start_mock_service};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::service::Service;
use pkcs11_tests::{Module, PIN, SO_PIN, call, cheap_config, check, module_path};
use std::io::Write;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::ptr::null_mut;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const READ_ONLY_SESSION: CK_FLAGS = CKF_SERIAL_SESSION;
const KEY_VALUE: [u8; 32] = *b"This value never leaves, I hope.";

/// A simulated application with its own copy of the module, and the service that it uses.
struct ClientFixture {
    module: Module,
    config: PathBuf,
    service: Option<Service>,
    session: CK_SESSION_HANDLE,
    key: CK_OBJECT_HANDLE,
    temp_dir: tempfile::TempDir,
}

/// Returns the template of an AES key with a known value that can sign, verify, encrypt and decrypt.
fn known_key_template(label: &[u8], is_stored: bool) -> Vec<Attribute> {
    let uses = [CKA_SIGN, CKA_VERIFY, CKA_ENCRYPT, CKA_DECRYPT].map(yes);
    let kept = if is_stored { yes(CKA_TOKEN) } else { no(CKA_TOKEN) };
    let kind = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES)];
    let mut all: Vec<Attribute> = kind.into_iter().chain(uses).collect();
    all.extend([bytes(CKA_VALUE, &KEY_VALUE), bytes(CKA_LABEL, label), kept]);
    all
}

/// Loads a separate copy of the module, to simulate another application, and initialises it with the configuration
/// `client`.
fn load_module_copy(directory: &Path, client: &Path) -> Module {
    let copy = directory.join("library.so");
    std::fs::copy(module_path(), &copy).expect("a copy of the library");
    let module = Module::load_from(&copy);
    module.initialize(client).expect("C_Initialize");
    module
}

impl ClientFixture {
    /// Starts a service, logs in and creates a token key. `client_config_for` returns the client configuration to use, which may
    /// point to a proxy.
    fn new(client_config_for: impl FnOnce(&Service, &Path) -> PathBuf) -> ClientFixture {
        let (directory, config) = cheap_config();
        let service = Service::start(&config);
        let module = load_module_copy(directory.path(), &client_config_for(&service, directory.path()));
        module.create_token();
        let session = module.user();
        let key = module.create(session, &known_key_template(b"known", true)).expect("C_CreateObject");
        ClientFixture { module, config, service: Some(service), session, key, temp_dir: directory }
    }

    /// Kills the service, and starts another one.
    fn restart(&mut self) {
        drop(self.service.take());
        self.service = Some(Service::start(&self.config));
    }

    fn mac(&self, session: CK_SESSION_HANDLE) -> Result<[u8; 16], CK_RV> {
        let (mut data, mut mac, mut length) = ([7; 100], [0; 16], 16);
        check(call!(self.module, C_SignInit, session, &mut mechanism(CKM_AES_CMAC), self.key))?;
        check(call!(self.module, C_Sign, session, data.as_mut_ptr(), 100, mac.as_mut_ptr(), &mut length))?;
        Ok(mac)
    }

    fn session_state(&self, session: CK_SESSION_HANDLE) -> CK_STATE {
        let mut info = CK_SESSION_INFO::default();
        assert_eq!(call!(self.module, C_GetSessionInfo, session, &mut info), CKR_OK);
        info.state
    }

    /// Runs `strongroom` directly on the token file, and returns its JSON output.
    fn run_cli(&self, words: &[&str]) -> serde_json::Value {
        let text = |pin| std::str::from_utf8(pin).expect("text");
        let output = cli::program()
            .args(["--json", "--config"])
            .arg(&self.config)
            .args(words)
            .env("STRONGROOM_PASSWORD", text(PIN))
            .env("STRONGROOM_OFFICER_PASSWORD", text(SO_PIN))
            .output()
            .expect("the command");
        assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).expect("JSON")
    }
}

fn direct_client_config(service: &Service, _: &Path) -> PathBuf {
    service.client.clone()
}

#[test]
fn sessions_logins_and_handles_survive_a_restart() {
    let mut program = ClientFixture::new(direct_client_config);
    let (session, reads) =
        (program.session, program.module.session(READ_ONLY_SESSION).expect("C_OpenSession"));
    let mac = program.mac(session).expect("a MAC");
    let found = program.module.find(session, &[bytes(CKA_LABEL, b"known")]).expect("a search");
    program.restart();
    assert_eq!((program.mac(session), program.mac(reads)), (Ok(mac), Ok(mac)));
    assert_eq!(
        (program.session_state(session), program.session_state(reads)),
        (CKS_RW_USER_FUNCTIONS, CKS_RO_USER_FUNCTIONS)
    );
    program.restart();
    assert_eq!(program.module.login(session, CKU_USER, PIN), Err(CKR_USER_ALREADY_LOGGED_IN));
    assert_eq!(program.module.find(reads, &[bytes(CKA_LABEL, b"known")]), Ok(found));
    let public = [number(CKA_CLASS, CKO_DATA), bytes(CKA_VALUE, b"to see"), no(CKA_TOKEN), no(CKA_PRIVATE)];
    let public = program.module.create(reads, &public).expect("C_CreateObject");
    let secret =
        program.module.create(session, &known_key_template(b"secret", false)).expect("C_CreateObject");
    program.restart();
    let value = |object| program.module.attribute(session, object, CKA_VALUE);
    assert_eq!(
        value(public).as_deref(),
        Ok(&b"to see"[..]),
        "a non-secret session object must survive the restart"
    );
    assert_eq!(
        value(secret),
        Err(CKR_ATTRIBUTE_SENSITIVE),
        "a session key must survive the restart and stay sensitive"
    );
    program.restart();
    let new = program.module.create(session, &known_key_template(b"new", true)).expect("C_CreateObject");
    assert_ne!(new, program.key);
    program.restart();
    assert_eq!(program.module.destroy(session, new), Ok(()));
    program.restart();
    assert_eq!(program.module.destroy(session, new), Err(CKR_OBJECT_HANDLE_INVALID));
    assert_eq!(call!(program.module, C_Logout, session), CKR_OK);
    program.restart();
    assert_eq!(program.session_state(session), CKS_RW_PUBLIC_SESSION);
    assert_eq!(
        program.mac(session),
        Err(CKR_KEY_HANDLE_INVALID),
        "an explicit logout must persist across the restart"
    );
    assert_eq!(program.module.login(session, CKU_USER, PIN), Ok(()));
    assert_eq!(program.mac(session), Ok(mac));
}

#[test]
fn active_operations_survive_a_restart() {
    let mut program = ClientFixture::new(direct_client_config);
    let (session, key) = (program.session, program.key);
    let (mut text, mut whole, mut length) = ([5_u8; 64], [0_u8; 64], 64);
    let mut by = mechanism(CKM_AES_CBC);
    let mut vector = [9_u8; 16];
    (by.pParameter, by.ulParameterLen) = (vector.as_mut_ptr().cast(), 16);
    assert_eq!(call!(program.module, C_EncryptInit, session, &mut by, key), CKR_OK);
    let (from, to) = (text.as_mut_ptr(), whole.as_mut_ptr());
    assert_eq!(call!(program.module, C_Encrypt, session, from, 64, to, &mut length), CKR_OK);
    // Encrypt the same data again in two parts, with a restart between them.
    let (mut parts, mut first, mut second) = ([0_u8; 64], 32, 32);
    assert_eq!(call!(program.module, C_EncryptInit, session, &mut by, key), CKR_OK);
    let to = parts.as_mut_ptr();
    assert_eq!(call!(program.module, C_EncryptUpdate, session, from, 32, to, &mut first), CKR_OK);
    program.restart();
    let to = parts[32..].as_mut_ptr();
    assert_eq!(call!(program.module, C_EncryptUpdate, session, from, 32, to, &mut second), CKR_OK);
    // A MAC operation can start and finish in the same session while the encryption is still active.
    let mac = program.mac(session).expect("a MAC");
    program.restart();
    assert_eq!(program.mac(session), Ok(mac));
    let mut rest = 0;
    assert_eq!(call!(program.module, C_EncryptFinal, session, [0; 16].as_mut_ptr(), &mut rest), CKR_OK);
    assert_eq!((first, second, rest, parts), (32, 32, 0, whole));

    // Restart during a search and a multi-part signature, whose parts the client buffers until `C_SignFinal`.
    let by = [bytes(CKA_LABEL, b"known")];
    let mut template = pkcs11_tests::keys::template(&by);
    assert_eq!(call!(program.module, C_SignInit, session, &mut mechanism(CKM_AES_CMAC), key), CKR_OK);
    assert_eq!(call!(program.module, C_FindObjectsInit, session, template.as_mut_ptr(), 1), CKR_OK);
    let mut data = [7; 50];
    assert_eq!(call!(program.module, C_SignUpdate, session, data.as_mut_ptr(), 50), CKR_OK);
    program.restart();
    assert_eq!(call!(program.module, C_SignUpdate, session, data.as_mut_ptr(), 50), CKR_OK);
    program.restart();
    let (mut handle, mut count, mut signature, mut length) = (0, 0, [0; 16], 16);
    assert_eq!(call!(program.module, C_FindObjects, session, &mut handle, 1, &mut count), CKR_OK);
    assert_eq!((count, handle), (1, key));
    assert_eq!(call!(program.module, C_SignFinal, session, signature.as_mut_ptr(), &mut length), CKR_OK);
    assert_eq!(signature, mac);

    // Save the state of an operation, and continue it in another session after a restart.
    let other = program.module.session(READ_ONLY_SESSION).expect("C_OpenSession");
    assert_eq!(call!(program.module, C_SignInit, session, &mut mechanism(CKM_AES_CMAC), key), CKR_OK);
    assert_eq!(call!(program.module, C_SignUpdate, session, data.as_mut_ptr(), 50), CKR_OK);
    let (mut state, mut size) = ([0_u8; 4096], 4096);
    assert_eq!(call!(program.module, C_GetOperationState, session, state.as_mut_ptr(), &mut size), CKR_OK);
    program.restart();
    let restored = call!(program.module, C_SetOperationState, other, state.as_mut_ptr(), size, 0, key);
    assert_eq!(restored, CKR_OK);
    for one in [session, other] {
        assert_eq!(call!(program.module, C_SignUpdate, one, data.as_mut_ptr(), 50), CKR_OK);
        program.restart();
        assert_eq!(call!(program.module, C_SignFinal, one, signature.as_mut_ptr(), &mut length), CKR_OK);
        assert_eq!(signature, mac);
    }

    // Imitate OpenSSL's pkcs11-provider, which abandons a restored signing operation and starts another in the same
    // session.
    let restored = call!(program.module, C_SetOperationState, other, state.as_mut_ptr(), size, 0, key);
    program.restart();
    assert_eq!((restored, program.mac(other)), (CKR_OK, Ok(mac)));

    // Pass more data than the client keeps for replaying an operation. After a restart the operation must fail, but the
    // session must survive.
    let mut long = vec![7; 100_000];
    assert_eq!(call!(program.module, C_SignInit, session, &mut mechanism(CKM_AES_CMAC), key), CKR_OK);
    assert_eq!(call!(program.module, C_SignUpdate, session, long.as_mut_ptr(), 100_000), CKR_OK);
    program.restart();
    let failed = call!(program.module, C_SignFinal, session, signature.as_mut_ptr(), &mut length);
    assert_eq!((failed, program.mac(session)), (CKR_DEVICE_ERROR, Ok(mac)));
}

/// A proxy that forwards calls to a service, and drops the response to one chosen call.
struct ResponseDroppingProxy(Arc<Mutex<Option<&'static str>>>);

impl ResponseDroppingProxy {
    fn start(service: PathBuf, proxy_socket: &Path) -> ResponseDroppingProxy {
        let listener = UnixListener::bind(proxy_socket).expect("a socket");
        let next = Arc::new(Mutex::new(None));
        let shared = Arc::clone(&next);
        std::thread::spawn(move || {
            for program in listener.incoming() {
                let (program, next) = (program.expect("a connection"), Arc::clone(&shared));
                let service = UnixStream::connect(&service).expect("the service");
                std::thread::spawn(move || forward_and_drop_response(&program, &service, &next));
            }
        });
        ResponseDroppingProxy(next)
    }

    fn drop_response_to(&self, name: &'static str) {
        *self.0.lock().expect("a name") = Some(name);
    }

    fn has_dropped_response(&self) -> bool {
        self.0.lock().expect("a name").is_none()
    }
}

fn forward_and_drop_response(
    mut program: &UnixStream,
    mut service: &UnixStream,
    next: &Mutex<Option<&'static str>>,
) {
    let Ok(hello) = greeting(program) else { return };
    service.write_all(&hello).expect("a greeting");
    program.write_all(&greeting(service).expect("a greeting")).expect("a greeting");
    while let Ok(message) = receive(program) {
        send(service, &message).expect("a call");
        let response = receive(service).expect("a response");
        let lost = next.lock().expect("a name").take_if(|lost| *lost == Call::read(&message).name);
        if lost.is_some() || send(program, &response).is_err() {
            return;
        }
    }
}

#[test]
fn lost_response_does_not_execute_a_request_twice() {
    let mut loss = None;
    let program = ClientFixture::new(|service, directory| {
        let proxy_socket = directory.join("between");
        loss = Some(ResponseDroppingProxy::start(service.client.with_file_name("socket"), &proxy_socket));
        let client = directory.join("program.toml");
        std::fs::write(&client, format!("[[slot]]\nservice = \"unix:{}\"\n", proxy_socket.display()))
            .expect("a file");
        client
    });
    let (loss, module, session) = (loss.expect("the proxy"), &program.module, program.session);
    let labelled = |label: &[u8]| module.find(session, &[bytes(CKA_LABEL, label)]).expect("a search");

    loss.drop_response_to("C_CreateObject");
    let made = module.create(session, &known_key_template(b"made", true)).expect("C_CreateObject");
    assert!(loss.has_dropped_response());
    assert_eq!(labelled(b"made"), [made]);
    loss.drop_response_to("C_GenerateKeyPair");
    let by = [bytes(CKA_LABEL, b"pair"), yes(CKA_TOKEN)];
    let (mut public, mut private) = (pkcs11_tests::keys::template(&by), pkcs11_tests::keys::template(&by));
    let (mut one, mut other) = (0, 0);
    let curve: &[u8] = &[6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7];
    let curve = [bytes(CKA_EC_PARAMS, curve)];
    public.extend(pkcs11_tests::keys::template(&curve));
    let (first, second) = (public.as_mut_ptr(), private.as_mut_ptr());
    let mut kind = mechanism(CKM_EC_KEY_PAIR_GEN);
    let done =
        call!(module, C_GenerateKeyPair, session, &mut kind, first, 3, second, 2, &mut one, &mut other);
    assert_eq!((done, loss.has_dropped_response()), (CKR_OK, true));
    let mut pair = labelled(b"pair");
    pair.sort_unstable();
    assert_eq!(pair, [one.min(other), one.max(other)]);
    loss.drop_response_to("C_DestroyObject");
    assert_eq!((module.destroy(session, made), loss.has_dropped_response()), (Ok(()), true));
    assert!(labelled(b"made").is_empty());

    assert_eq!(call!(module, C_Logout, session), CKR_OK);
    loss.drop_response_to("C_Login");
    assert_eq!(
        (module.login(session, CKU_USER, b"wrong one"), loss.has_dropped_response()),
        (Err(CKR_DEVICE_ERROR), true)
    );
    let users = program.run_cli(&["user", "list"]);
    let failures: u64 = users["data"]["users"]
        .as_array()
        .expect("users")
        .iter()
        .filter_map(|user| user["failures"].as_u64())
        .sum();
    assert_eq!(failures, 1);
    assert_eq!(module.login(session, CKU_USER, PIN), Ok(()));
    loss.drop_response_to("C_SetPIN");
    assert_eq!(
        (module.set_pin(session, PIN, b"another one"), loss.has_dropped_response()),
        (Err(CKR_DEVICE_ERROR), true)
    );
    assert_eq!(call!(module, C_Logout, session), CKR_OK);
    assert_eq!(module.login(session, CKU_USER, b"another one"), Ok(()));
}

/// Uses a proxy that gives every `C_GenerateKey` request the idempotency key of the first one, which a real client
/// library would never do. Once the first key is destroyed, a replay must create a key with a new ID.
#[test]
fn replayed_request_does_not_reuse_the_id_of_a_destroyed_key() {
    let program = ClientFixture::new(|service, directory| {
        let (proxy_socket, socket) = (directory.join("between"), service.client.with_file_name("socket"));
        let listener = UnixListener::bind(&proxy_socket).expect("a socket");
        std::thread::spawn(move || {
            let (mut program, mut first) = (&listener.accept().expect("a connection").0, None);
            let mut service = &UnixStream::connect(socket).expect("the service");
            // Accept and close the client's health check connections, so that the client considers the service alive.
            std::thread::spawn(move || listener.incoming().for_each(drop));
            service.write_all(&greeting(program).expect("a greeting")).expect("a greeting");
            program.write_all(&greeting(service).expect("a greeting")).expect("a greeting");
            while let Ok(mut message) = receive(program) {
                if Call::read(&message).name == "C_GenerateKey" {
                    let number = message.last_chunk_mut::<16>().expect("an idempotency key");
                    *number = *first.get_or_insert(*number);
                }
                send(service, &message).expect("a call");
                let _ = send(program, &receive(service).expect("a response"));
            }
        });
        let client = directory.join("program.toml");
        std::fs::write(&client, format!("[[slot]]\nservice = \"unix:{}\"\n", proxy_socket.display()))
            .expect("a file");
        client
    });
    let (module, session) = (&program.module, program.session);
    let generate = || {
        let key = module.generate(session, CKM_AES_KEY_GEN, &[number(CKA_VALUE_LEN, 32), yes(CKA_TOKEN)]);
        let key = key.expect("a key");
        (key, module.attribute(session, key, CKA_UNIQUE_ID).expect("the key's unique ID"))
    };
    let first = generate();
    assert_eq!(generate(), first, "a retry must not create a second key");
    module.destroy(session, first.0).expect("destroy the key");
    let second = generate();
    assert!(second.0 != first.0 && second.1 != first.1, "{second:?}");
}

#[test]
fn a_forked_child_has_its_parents_sessions_and_login() {
    let mut program = ClientFixture::new(direct_client_config);
    let mac = program.mac(program.session);
    assert!(mac.is_ok());
    let assert_succeeds = |child: ForkedChild| assert!(child.wait_for_success());
    assert_succeeds(ForkedChild::start(|| {
        program.mac(program.session) == mac && call!(program.module, C_Logout, program.session) == CKR_OK
    }));
    assert_eq!(program.mac(program.session), mac, "a child's logout must not affect its parent");
    // A forked child keeps its login even after its parent has logged out and the service has restarted.
    let (mut read, mut write) = std::io::pipe().expect("a pipe");
    let child = ForkedChild::start(|| {
        std::io::Read::read_exact(&mut read, &mut [0]).expect("a sign");
        program.mac(program.session) == mac
    });
    assert_eq!(call!(program.module, C_Finalize, null_mut()), CKR_OK);
    // Stop the service gracefully. Its clean-up at shutdown must not discard the forked child's login.
    let service = program.service.take().expect("a service");
    service.signal(libc::SIGTERM);
    service.wait();
    program.restart();
    write.write_all(&[1]).expect("a sign");
    assert_succeeds(child);
}

/// Checks that a signature costs one round trip to the service, even if the application queries a session before each
/// signature, as OpenSSL's PKCS#11 engine does.
#[test]
fn signature_takes_one_round_trip() {
    let (_directory, config) = cheap_config();
    let service = Service::start(&config);
    let proxy_socket = config.with_file_name("counted");
    let requests = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&requests);
    let mut pass = forward_to(service.client.with_file_name("socket"));
    start_mock_service(&proxy_socket, move |message| {
        if message.len() != GREETING_LENGTH {
            recorded.lock().expect("names").push(Call::read(message).name);
        }
        pass(message)
    });
    let client = config.with_file_name("program.toml");
    std::fs::write(&client, format!("[[slot]]\nservice = \"unix:{}\"\n", proxy_socket.display()))
        .expect("a file");
    let module = load_module_copy(config.parent().expect("a directory"), &client);
    module.create_token();
    let (session, mut info) = (module.user(), CK_SESSION_INFO::default());
    let key = module.create(session, &known_key_template(b"known", true)).expect("C_CreateObject");
    let (mut data, mut mac, mut length) = ([7; 100], [0; 16], 16);
    for round in 0..3 {
        requests.lock().expect("names").clear();
        let other = module.session(CKF_SERIAL_SESSION | CKF_RW_SESSION).expect("C_OpenSession");
        assert_eq!(call!(module, C_GetSessionInfo, other, &mut info), CKR_OK);
        assert_eq!(call!(module, C_CloseSession, other), CKR_OK);
        assert_eq!(call!(module, C_SignInit, session, &mut mechanism(CKM_AES_CMAC), key), CKR_OK);
        let before = requests.lock().expect("names").len();
        assert_eq!(before, usize::from(round == 0), "only the first C_SignInit may be sent before C_Sign");
        assert_eq!(
            call!(module, C_Sign, session, data.as_mut_ptr(), 100, mac.as_mut_ptr(), &mut length),
            CKR_OK
        );
        assert_eq!(*requests.lock().expect("names"), ["C_SignInit", "C_Sign"]);
    }
}

/// Checks that logins succeed while the service is restarted with SIGTERM, as in an upgrade. A graceful shutdown must
/// answer the requests that it has already received.
#[test]
fn logins_succeed_during_a_graceful_restart() {
    let mut program = ClientFixture::new(direct_client_config);
    assert_eq!(call!(program.module, C_Logout, program.session), CKR_OK);
    for round in 0..20 {
        let (module, session) = (&program.module, program.session);
        let service = program.service.take().expect("a service");
        std::thread::scope(|scope| {
            let logins = scope.spawn(|| {
                for _ in 0..10 {
                    assert_eq!(module.login(session, CKU_USER, PIN), Ok(()));
                    assert_eq!(call!(module, C_Logout, session), CKR_OK);
                }
            });
            std::thread::sleep(Duration::from_millis(round));
            service.signal(libc::SIGTERM);
            service.wait();
            program.service = Some(Service::start(&program.config));
            logins.join().expect("logins");
        });
    }
}

/// Threads that open and close sessions concurrently do not invalidate each other's sessions, in the service or in the
/// client.
#[test]
fn closing_the_last_session_does_not_race_with_new_sessions() {
    let program = ClientFixture::new(direct_client_config);
    assert_eq!(call!(program.module, C_CloseSession, program.session), CKR_OK);
    let module = &program.module;
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for _ in 0..500 {
                    let (own, mut info) = (
                        module.session(READ_ONLY_SESSION).expect("C_OpenSession"),
                        CK_SESSION_INFO::default(),
                    );
                    assert_eq!(call!(module, C_GetSessionInfo, own, &mut info), CKR_OK);
                    assert_eq!(call!(module, C_GenerateRandom, own, [0; 8].as_mut_ptr(), 8), CKR_OK);
                    assert_eq!(call!(module, C_CloseSession, own), CKR_OK);
                }
            });
        }
    });
}

/// While the service hangs, only the calls that need it may block. Local calls and `fork` must return promptly.
#[test]
fn hung_service_does_not_block_fork() {
    let program = ClientFixture::new(direct_client_config);
    let service = program.service.as_ref().expect("a service");
    service.freeze();
    std::thread::scope(|scope| {
        let waits = [0, 1].map(|_| {
            scope.spawn(|| program.mac(program.module.session(READ_ONLY_SESSION).expect("C_OpenSession")))
        });
        std::thread::sleep(Duration::from_millis(300));
        let begun = std::time::Instant::now();
        assert_eq!(program.session_state(program.session), CKS_RW_USER_FUNCTIONS);
        assert!(ForkedChild::start(|| true).wait_for_success());
        // A blocked call waits 10 s before it does anything else.
        assert!(begun.elapsed() < Duration::from_secs(8), "{:?}", begun.elapsed());
        assert!(waits.iter().all(|wait| !wait.is_finished()));
        service.signal(libc::SIGCONT);
        assert!(waits.into_iter().all(|wait| wait.join().expect("a thread").is_ok()));
    });
}

/// A forked child can reinitialise with a local token instead of its parent's service.
#[test]
fn forked_child_can_switch_to_a_local_token() {
    let program = ClientFixture::new(direct_client_config);
    let (_directory, config) = cheap_config();
    let child = ForkedChild::start(|| {
        program.module.initialize(&config).expect("C_Initialize");
        program.module.create_token();
        let own = program.module.user();
        program.module.find(own, &[bytes(CKA_LABEL, b"known")]).is_ok_and(|found| found.is_empty())
    });
    assert!(child.wait_for_success());
    assert!(program.mac(program.session).is_ok());
}

#[test]
fn officer_can_force_a_logout() {
    let mut program = ClientFixture::new(direct_client_config);
    let (session, socket) =
        (program.session, program.service.as_ref().expect("a service").client.with_file_name("socket"));
    let serve = |program: &ClientFixture, words: &[&str]| {
        program.run_cli(&[&["serve"], words, &["--socket", socket.to_str().expect("a path")]].concat())
    };
    let clients = serve(&program, &["status"])["data"]["clients"].clone();
    assert_eq!(clients[0]["users"], "user");
    assert_eq!(serve(&program, &["logout", "so"])["data"]["logins"], 0);
    assert_eq!(serve(&program, &["logout", "user"])["data"]["logins"], 1);
    assert_eq!(program.mac(session), Err(CKR_USER_NOT_LOGGED_IN));
    assert_eq!(program.session_state(session), CKS_RW_PUBLIC_SESSION);
    assert_eq!(program.module.login(session, CKU_USER, PIN), Ok(()));
    assert!(program.mac(session).is_ok());
    // The logout also holds after the service restarts.
    serve(&program, &["logout", "user"]);
    program.restart();
    assert_eq!(program.mac(session), Err(CKR_USER_NOT_LOGGED_IN));
}

/// Threat model, "The service": a program's resumption secret
#[test]
fn login_is_not_resumed_on_another_token_or_for_a_locked_user() {
    let mut program = ClientFixture::new(direct_client_config);
    let (session, directory) = (program.session, program.temp_dir.path().join("token.logins"));
    let kept = || std::fs::read_dir(&directory).map_or(0, Iterator::count);
    assert_eq!(kept(), 1);
    // Put a different token behind the same socket: the login must not be resumed there.
    let token_directory = program.temp_dir.path().to_owned();
    let aside = program.temp_dir.path().join("aside");
    std::fs::create_dir(&aside).expect("a directory");
    let files = ["token.db", "token.db-wal", "token.db-shm", "token.seal"];
    let swap = |from: &Path, to: &Path| {
        for file in files {
            let _ = std::fs::rename(from.join(file), to.join(file));
        }
    };
    drop(program.service.take());
    swap(&token_directory, &aside);
    program.service = Some(Service::start(&program.config));
    let officer = Module::load();
    officer.initialize(&program.service.as_ref().expect("a service").client).expect("C_Initialize");
    officer.create_token();
    assert_eq!(program.mac(session), Err(CKR_USER_NOT_LOGGED_IN));
    assert_eq!(
        (program.session_state(session), program.mac(session)),
        (CKS_RW_PUBLIC_SESSION, Err(CKR_USER_NOT_LOGGED_IN))
    );
    assert_eq!(call!(officer, C_Finalize, null_mut()), CKR_OK);
    drop(program.service.take());
    for file in files {
        let _ = std::fs::remove_file(token_directory.join(file));
    }
    swap(&aside, &token_directory);
    program.service = Some(Service::start(&program.config));
    assert_eq!(program.module.login(session, CKU_USER, PIN), Ok(()));
    assert!(program.mac(session).is_ok());
    // Lock the user while the service is down: the login must not be resumed after the restart.
    drop(program.service.take());
    program.run_cli(&["user", "lock", "user"]);
    program.service = Some(Service::start(&program.config));
    assert_eq!(program.mac(session), Err(CKR_USER_NOT_LOGGED_IN));
}
