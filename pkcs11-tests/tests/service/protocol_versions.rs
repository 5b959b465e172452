//! Tests protocol compatibility between client libraries and services of different versions. `conversations/` holds
//! recorded requests and responses for each version. The current service must give an older library the responses that
//! were recorded. The current library must work with a service that lacks the newer requests.
//!
//! `SNAPSHOTS=overwrite ci/cargo test --workspace --test service protocol_versions` records the conversation of the
//! current library. `conversations/README.md` describes the other recordings.

mod conversation;
mod program;
mod tables;

use conversation::{Exchange, HandleMap, format_conversation, parse_conversation};
use cryptoki_sys::{CKR_FUNCTION_NOT_SUPPORTED, CKR_TOKEN_NOT_PRESENT};
use pkcs11_tests::cli::run_for_json;
use pkcs11_tests::conversation::{Player, find_recordings};
use pkcs11_tests::native::{self, Call, greeting, receive, send};
use pkcs11_tests::network::Host;
use pkcs11_tests::role::{Role, serve_requests};
use pkcs11_tests::service::{Service, socket};
use pkcs11_tests::{Module, cheap_config};
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// The main function of a client subprocess that calls many PKCS#11 functions on a remote token. Its buffers have the
/// same addresses in each run, so that its requests can be recorded and compared.
#[test]
#[ignore = "a role of the tests below"]
fn role_program() {
    let module = Module::load();
    serve_requests(|word, _| match word {
        "all" => program::run_scenario(&module),
        _ => program::try_open_session(&module).to_string(),
    });
}

fn conversations_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("conversations")
}

/// Loads the recorded requests and responses of every version from `conversations/`, each with its file's path.
fn load_recorded_conversations() -> Vec<(PathBuf, Vec<Exchange>)> {
    let files = std::fs::read_dir(conversations_directory())
        .expect("conversations")
        .map(|file| file.expect("a file").path())
        .filter(|file| file.extension().is_some_and(|extension| extension == "txt"));
    let all: Vec<_> = files
        .map(|file| (file.clone(), parse_conversation(&std::fs::read_to_string(file).expect("text"))))
        .collect();
    assert!(!all.is_empty());
    all
}

/// Starts a mock service. Returns the path of a client configuration for it; the client's log is in the same directory.
fn start_mock_and_write_config(
    directory: &Path,
    respond: impl FnMut(&[u8]) -> Vec<u8> + Send + 'static,
) -> PathBuf {
    let mock_socket = directory.join("stand-in");
    native::start_mock_service(&mock_socket, respond);
    let config = directory.join("program.toml");
    let text = format!(
        "log = \"{}\"\n[[slot]]\nservice = \"unix:{}\"\n",
        directory.join("log").display(),
        mock_socket.display()
    );
    std::fs::write(&config, text).expect("configuration");
    config
}

/// Records the current version's requests and responses in `conversations/`, if `SNAPSHOTS=overwrite` is set.
fn record_conversation() {
    if std::env::var_os("SNAPSHOTS").is_none_or(|word| word != "overwrite") {
        return;
    }
    let (directory, config) = cheap_config();
    let _service = Service::start(&config);
    let (mut pass, pairs) = (native::forward_to(socket(&config)), Arc::new(Mutex::new(Vec::new())));
    let recorded = Arc::clone(&pairs);
    let config = start_mock_and_write_config(directory.path(), move |message| {
        let response = pass(message);
        recorded.lock().expect("pairs").push((message.to_vec(), response.clone()));
        response
    });
    assert_eq!(Role::start(&config, "role_program").request("all it"), "done");
    let file = self::conversations_directory().join(concat!(env!("CARGO_PKG_VERSION"), ".txt"));
    std::fs::create_dir_all(self::conversations_directory()).expect("a directory");
    std::fs::write(file, format_conversation(&pairs.lock().expect("pairs"))).expect("a file");
}

#[test]
fn service_is_compatible_with_older_libraries() {
    record_conversation();
    for (file, pairs) in load_recorded_conversations() {
        println!("{}", file.display());
        replay_conversation(&pairs);
    }
}

/// Replays an older library's recorded requests against the current service, and compares the responses.
fn replay_conversation(pairs: &[Exchange]) {
    let (_directory, config) = cheap_config();
    let _service = Service::start(&config);
    let (mut connections, mut credential, mut handles) = (Vec::new(), None::<Vec<u8>>, HandleMap::default());
    for (message, recorded_response) in pairs {
        if message.len() == native::GREETING_LENGTH {
            let mut stream = UnixStream::connect(socket(&config)).expect("the service");
            stream.set_read_timeout(Some(READ_TIMEOUT)).expect("a limit");
            // A further connection joins the application of the first.
            stream.write_all(credential.as_ref().unwrap_or(message)).expect("a greeting");
            let response = greeting(&stream).expect("a greeting");
            assert_eq!(response[0], recorded_response[0]);
            assert_eq!(*credential.get_or_insert_with(|| response.clone()), response);
            connections.push(stream);
            continue;
        }
        let stream = connections.last().expect("a greeting comes first");
        send(stream, &handles.translate_request_handles(message)).expect("a call");
        handles.assert_responses_match(message, recorded_response, &receive(stream).expect("a response"));
    }
}

#[test]
fn service_responds_in_each_protocol_as_each_release_did() {
    for directory in find_recordings("service") {
        let (_directory, config) = cheap_config();
        run_for_json(&config, &["init"]);
        let host = Host::start(&config);
        Player::new(&config, &host.socket(), &host.address).play_directory(&directory);
    }
}

/// The current library works with a service that supports only the standard PKCS#11 functions. A proxy simulates that
/// older service by rejecting all other requests.
#[test]
fn library_works_with_a_service_that_lacks_newer_requests() {
    let (directory, config) = cheap_config();
    let _service = Service::start(&config);
    let (mut pass, unknown) = (native::forward_to(socket(&config)), Arc::new(Mutex::new(0)));
    let counted = Arc::clone(&unknown);
    let config = start_mock_and_write_config(directory.path(), move |message| {
        if message.len() != native::GREETING_LENGTH && !Call::read(message).name.starts_with("C_") {
            *counted.lock().expect("a number") += 1;
            return native::encode_response(CKR_FUNCTION_NOT_SUPPORTED, &[]);
        }
        pass(message)
    });
    assert_eq!(Role::start(&config, "role_program").request("all it"), "done");
    assert!(*unknown.lock().expect("a number") > 0, "the library sent none of the newer requests");
}

#[test]
fn library_logs_why_a_service_is_incompatible() {
    for (version, reason) in [
        (0x83, "the service is newer than this library; update the library"),
        (0x80, "the peer is not a Strongroom service"),
        (2, "the peer is not a Strongroom service"),
        (0, "the peer is not a Strongroom service"),
    ] {
        let directory = tempfile::tempdir().expect("a directory");
        // The mock sends only its version, and keeps the connection open.
        let config = start_mock_and_write_config(directory.path(), move |_| vec![version]);
        let mut program = Role::start(&config, "role_program");
        assert_eq!(program.request_number("open it"), CKR_TOKEN_NOT_PRESENT, "{version:#x}");
        program.finish();
        let log = std::fs::read_to_string(directory.path().join("log")).expect("a log");
        assert!(log.contains(reason), "{version:#x}: {log}");
    }
}

#[test]
fn service_negotiates_the_older_protocol_version() {
    let (_directory, config) = cheap_config();
    let _service = Service::start(&config);
    let connect = |version: u8| {
        let mut stream = UnixStream::connect(socket(&config)).expect("the service");
        stream.set_read_timeout(Some(READ_TIMEOUT)).expect("a limit");
        stream.write_all(&[&[version][..], &[0; 24]].concat()).expect("a greeting");
        stream
    };
    for newer in [0x83, 0x8f] {
        let stream = connect(newer);
        assert_eq!(greeting(&stream).expect("a greeting")[0], 0x81, "{newer:#x}");
        send(&stream, &[&[7, 0, 0, 0][..], b"C_Sleep", &[0; 8]].concat()).expect("a call");
        let (code, _) = native::decode_response(&receive(&stream).expect("a response"));
        assert_eq!(code, CKR_FUNCTION_NOT_SUPPORTED);
    }
    // If the first byte names an unknown protocol, the service treats the client as p11-kit: it replies with p11-kit's
    // version byte (2), and closes the connection.
    let mut response = Vec::new();
    let end = connect(0x80).read_to_end(&mut response);
    assert!(response == [2] && end.is_ok_and(|length| length == 1));
}
