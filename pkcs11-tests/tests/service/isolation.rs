//! Tests applications that use a token through a service (`strongroom serve`): key isolation, and what happens when the
//! service stops or other clients misbehave. `ci/black-box service` also runs other test suites through a service.

use cryptoki_sys::*;
use pkcs11_tests::cli;
use pkcs11_tests::forked::ForkedChild;
use pkcs11_tests::keys::{Attribute, bytes, no, number, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::role::{Role, serve_requests};
use pkcs11_tests::service::{Service, socket};
use pkcs11_tests::{Module, PIN, RW, call, cheap_config, check};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::ptr::null_mut;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const MIB: usize = 1 << 20;
const KEY_LABEL: &[u8] = b"known";
const KEY_VALUE: [u8; 32] = *b"This value never leaves, I hope.";

/// Creates a token that holds a secret key with a known value. A child process imports the key directly into the token
/// file, without a service.
fn create_token_with_known_key(config: &Path) {
    let reply = Role::start(config, "role_owner").request("make it");
    assert_eq!(reply, "made");
}

#[test]
#[ignore = "a role of the tests below"]
fn role_owner() {
    let module = Module::load();
    check(call!(module, C_Initialize, null_mut())).expect("C_Initialize");
    module.create_token();
    serve_requests(|_, _| {
        let session = module.user();
        let key: [Attribute; 7] = [
            number(CKA_CLASS, CKO_SECRET_KEY),
            number(CKA_KEY_TYPE, CKK_GENERIC_SECRET),
            bytes(CKA_VALUE, &KEY_VALUE),
            bytes(CKA_LABEL, KEY_LABEL),
            yes(CKA_TOKEN),
            yes(CKA_SIGN),
            no(CKA_EXTRACTABLE),
        ];
        module.create(session, &key).expect("C_CreateObject");
        "made".into()
    });
}

/// Opens a session, and logs in unless already logged in. Returns the session and the handle of the key labelled
/// `KEY_LABEL`.
fn login_and_find_key(module: &Module) -> Result<(CK_SESSION_HANDLE, CK_OBJECT_HANDLE), CK_RV> {
    let session = module.session(RW)?;
    match module.login(session, CKU_USER, PIN) {
        Ok(()) | Err(CKR_USER_ALREADY_LOGGED_IN) => {}
        Err(other) => return Err(other),
    }
    let keys = module.find(session, &[bytes(CKA_LABEL, KEY_LABEL)])?;
    Ok((session, keys[0]))
}

fn code(result: Result<(), CK_RV>) -> String {
    result.map_or_else(|code| code.to_string(), |()| "0".into())
}

fn mac(module: &Module, session: CK_SESSION_HANDLE, key: CK_OBJECT_HANDLE) -> Result<(), CK_RV> {
    let (mut data, mut mac, mut length) = ([7; 100], [0; 32], 32);
    check(call!(module, C_SignInit, session, &mut mechanism(CKM_SHA256_HMAC), key))?;
    check(call!(module, C_Sign, session, data.as_mut_ptr(), 100, mac.as_mut_ptr(), &mut length))
}

/// Digests `length` bytes in one call, in a new session.
fn digest(module: &Module, length: usize) -> Result<(), CK_RV> {
    let (session, mut data, mut digest, mut written) = (module.session(RW)?, vec![7; length], [0; 32], 32);
    check(call!(module, C_DigestInit, session, &mut mechanism(CKM_SHA256)))?;
    let (data, length) = (data.as_mut_ptr(), length as CK_ULONG);
    let result = check(call!(module, C_Digest, session, data, length, digest.as_mut_ptr(), &mut written));
    // Whether it succeeded or failed, the operation has ended, so another can begin.
    check(call!(module, C_DigestInit, session, &mut mechanism(CKM_SHA256)))?;
    check(call!(module, C_CloseSession, session))?;
    result
}

/// Child process: a client of the service. It replies to each command with the PKCS#11 return code.
#[test]
#[ignore = "a role of the tests below"]
fn role_client() {
    let module = Module::load();
    check(call!(module, C_Initialize, null_mut())).expect("C_Initialize");
    let (mut session, mut key) = (0, 0);
    serve_requests(|word, rest| match word {
        "digest" => code(digest(&module, rest.parse::<usize>().expect("a number") * MIB)),
        "random" => {
            let mut random = vec![0; rest.parse::<usize>().expect("a number") * MIB];
            let length = random.len() as CK_ULONG;
            code(check(call!(module, C_GenerateRandom, session, random.as_mut_ptr(), length)))
        }
        "open" => code(login_and_find_key(&module).map(|found| (session, key) = found)),
        "mac" => code(mac(&module, session, key)),
        "old_key" => code(login_and_find_key(&module).and_then(|(new, _)| mac(&module, new, key))),
        "threads" => {
            let one = || {
                (0..50)
                    .try_for_each(|_| login_and_find_key(&module).and_then(|(own, _)| mac(&module, own, key)))
            };
            let all = std::thread::scope(|scope| {
                let threads: Vec<_> = (0..8).map(|_| scope.spawn(one)).collect();
                threads.into_iter().try_for_each(|thread| thread.join().expect("a thread"))
            });
            code(all)
        }
        // Stress test: eight threads open sessions, search and sign for the given number of milliseconds.
        "storm" => {
            let until = Instant::now() + Duration::from_millis(rest.parse().expect("a number"));
            let turn = || -> Result<(), CK_RV> {
                let (own, key) = login_and_find_key(&module)?;
                mac(&module, own, key)?;
                check(call!(module, C_CloseSession, own))
            };
            let one = || std::iter::repeat_with(turn).take_while(|_| Instant::now() < until).collect();
            code(std::thread::scope(|scope| {
                let threads: Vec<_> = (0..8).map(|_| scope.spawn(one)).collect();
                threads.into_iter().try_for_each(|thread| thread.join().expect("a thread"))
            }))
        }
        "fork" => {
            let child = ForkedChild::start(|| {
                let old = mac(&module, session, key) == Ok(());
                old && login_and_find_key(&module).and_then(|(own, key)| mac(&module, own, key)) == Ok(())
            });
            let child_succeeded = child.wait_for_success();
            code(if child_succeeded { mac(&module, session, key) } else { Err(1) })
        }
        _ => "unknown".into(),
    });
}

/// Creates a token with the known key in a temporary directory, and starts a service for it.
fn start_service() -> (TempDir, PathBuf, Service) {
    let (directory, config) = cheap_config();
    create_token_with_known_key(&config);
    let service = Service::start(&config);
    (directory, config, service)
}

/// Starts a client process and logs it in to the service.
fn logged_in_client(service: &Service) -> Role {
    let mut client = Role::start(&service.client, "role_client");
    assert_eq!(client.request("open it"), "0");
    client
}

/// Counts the occurrences of these bytes in a process's writable memory.
fn count_in_process_memory(process: u32, wanted: &[u8]) -> usize {
    let maps = std::fs::read_to_string(format!("/proc/{process}/maps")).expect("maps");
    let mut memory = std::fs::File::open(format!("/proc/{process}/mem")).expect("mem");
    let mut times = 0;
    for line in maps.lines().filter(|line| line.contains(" rw")) {
        let (start, end) =
            line.split_once(' ').and_then(|(range, _)| range.split_once('-')).expect("a range");
        let parse_address = |text| u64::from_str_radix(text, 16).expect("an address");
        let mut content = vec![0; (parse_address(end) - parse_address(start)) as usize];
        memory.seek(SeekFrom::Start(parse_address(start))).expect("seek");
        if memory.read_exact(&mut content).is_ok() {
            times += memchr::memmem::find_iter(&content, wanted).count();
        }
    }
    times
}

/// Threat model, "The service": the memory of a program that uses the service
#[test]
fn key_value_never_enters_the_clients_memory() {
    let (_directory, _config, service) = start_service();
    let mut client = logged_in_client(&service);
    assert_eq!(client.request("mac it"), "0");
    let known = service.client.as_os_str().as_encoded_bytes();
    assert!(
        count_in_process_memory(client.pid(), known) > 0,
        "the memory scan did not find a string that is known to be present"
    );
    assert_eq!(count_in_process_memory(client.pid(), &KEY_VALUE[..16]), 0);
    let open = std::fs::read_dir(format!("/proc/{}/fd", client.pid())).expect("descriptors");
    let names = open.filter_map(|one| std::fs::read_link(one.ok()?.path()).ok());
    assert!(names.into_iter().all(|name| !name.to_string_lossy().contains("token.db")));
    assert_eq!((client.request("threads at-once"), client.request("fork it")), ("0".into(), "0".into()));
    client.finish();
}

/// A client waits 30 seconds for its service to come back, so this test takes that long.
#[test]
fn calls_fail_after_a_timeout_when_the_service_stays_down() {
    let (_directory, config, service) = start_service();
    let (client_config, mut client) = (service.client.clone(), logged_in_client(&service));
    // After one successful MAC, the client library answers the next `C_SignInit` without contacting the service. During
    // the outage below it is therefore `C_Sign` that fails, and that failure must end the operation.
    assert_eq!(client.request("mac it"), "0");
    drop(service);
    let mut late = Role::start(&client_config, "role_client");
    assert_eq!(
        late.request_number("open it"),
        CKR_TOKEN_NOT_PRESENT,
        "a client that never reached the service must fail without waiting"
    );
    let begun = Instant::now();
    assert_eq!(client.request_number("mac it"), CKR_DEVICE_REMOVED);
    let waited = begun.elapsed().as_secs();
    assert!((25..40).contains(&waited), "{waited}");
    assert_eq!(client.request_number("mac it"), CKR_DEVICE_REMOVED);
    assert!(begun.elapsed().as_secs() - waited < 10, "only the first call may wait for the timeout");
    let _service = Service::start(&config);
    assert_eq!(
        (client.request("mac it"), late.request("open it"), late.request("mac it")),
        ("0".into(), "0".into(), "0".into())
    );
    client.finish();
}

#[test]
fn cli_reports_the_address_of_the_service() {
    let (_directory, config, service) = start_service();
    let run_cli = |args: &[&str]| {
        let output = cli::program().arg("--config").arg(&service.client).args(args).output();
        let output = output.expect("the command");
        cli::combined_output(&output)
    };
    let socket_path = socket(&config).display().to_string();
    for (args, expected) in [
        (&["slot", "list"][..], "at a service"),
        (&["doctor"], "answers at"),
        (&["status"], "The token of slot 0 is managed by the service"),
    ] {
        let text = run_cli(args);
        assert!(text.contains(expected) && text.contains(&socket_path), "{args:?}: {text}");
    }
    let client = std::fs::read_to_string(&service.client).expect("a file");
    std::fs::write(&service.client, client + "service_slot = 7\n").expect("a file");
    assert!(run_cli(&["doctor"]).contains("has no slot 7"));
    std::fs::remove_file(&socket_path).expect("remove the socket");
    assert!(run_cli(&["doctor"]).contains("There is no service at"));
}

#[test]
fn oversized_request_is_rejected_without_affecting_other_calls() {
    let (_directory, _config, service) = start_service();
    let (mut client, mut other) = (logged_in_client(&service), logged_in_client(&service));
    let small = ["digest 1", "random 1", "mac it"];
    let all_work = |client: &mut Role| small.iter().all(|words| client.request(words) == "0");
    assert!(
        all_work(&mut client) && client.request("digest 15") == "0" && client.request("random 15") == "0"
    );
    // A 40 MiB request exceeds the maximum request size, but that limit does not apply to a 40 MiB response.
    assert_eq!(
        (client.request_number("digest 40"), client.request_number("random 40")),
        (CKR_HOST_MEMORY, CKR_OK)
    );
    assert!(all_work(&mut client) && all_work(&mut other));
    service.limit_memory_growth(8 << 20);
    for _ in 0..3 {
        assert_eq!(
            (client.request_number("digest 15"), client.request_number("random 15")),
            (CKR_HOST_MEMORY, CKR_HOST_MEMORY)
        );
        assert!(all_work(&mut client) && all_work(&mut other));
    }
    client.finish();
    other.finish();
}

/// Clients time out after 30 seconds without a response, so this test takes that long.
#[test]
fn calls_to_a_hung_service_time_out() {
    let (_directory, _config, service) = start_service();
    let mut client = logged_in_client(&service);
    service.freeze();
    assert_eq!(client.request_number("mac it"), CKR_DEVICE_REMOVED);
    service.signal(libc::SIGCONT);
    assert_eq!(client.request("mac it"), "0");
    client.finish();
}

#[test]
fn killing_a_client_mid_call_does_not_affect_other_clients() {
    let (_directory, _config, service) = start_service();
    let mut client = logged_in_client(&service);
    for round in 0..10 {
        let mut victim = Role::start(&service.client, "role_client");
        victim.send("storm 60000");
        std::thread::sleep(Duration::from_millis(5 + 7 * round));
        victim.kill();
        assert_eq!(client.request("mac it"), "0");
    }
    client.finish();
}

#[test]
fn killing_and_restarting_the_service_is_transparent_to_clients() {
    let (_directory, config, mut service) = start_service();
    let mut client = logged_in_client(&service);
    client.send("storm 3000");
    for round in 0..10 {
        std::thread::sleep(Duration::from_millis(50 + 23 * round));
        drop(service);
        service = Service::start(&config);
    }
    assert_eq!((client.read_response(), client.request("mac it")), ("0".into(), "0".into()));
    client.finish();
}

#[test]
fn malformed_request_closes_only_its_own_connection() {
    let (_directory, config, service) = start_service();
    let mut client = logged_in_client(&service);
    let greeting = [&[0x81][..], &[0; 24]].concat();
    let huge = [&greeting[..], &u32::MAX.to_le_bytes()].concat();
    // Three malformed requests: one has no function name, one declares lists longer than the message, and one is
    // truncated.
    let calls: [&[u8]; 3] =
        [&[4, 0, 0, 0, 0, 0, 0, 0], &[8, 0, 0, 0, 0, 0, 0, 0, 255, 255, 255, 255], &[100, 0, 0, 0, 1]];
    let malformed = calls.iter().map(|call| [&greeting[..], call].concat());
    let old = [vec![0; 200], vec![1; 200], [&[0][..], &[255; 12]].concat()];
    let mut waiting = Vec::new();
    for bytes in malformed.chain([huge, vec![0x7f; 300]]).chain(old) {
        let mut stream = UnixStream::connect(socket(&config)).expect("a connection");
        stream.set_read_timeout(Some(Duration::from_secs(10))).expect("a limit");
        stream.write_all(&bytes).expect("write");
        stream.shutdown(std::net::Shutdown::Write).expect("shutdown");
        let mut response = Vec::new();
        let end = stream.read_to_end(&mut response);
        let is_over =
            end.as_ref().map_or_else(|error| error.kind() == std::io::ErrorKind::ConnectionReset, |_| true);
        assert!(is_over, "{bytes:x?}: {end:?}");
        assert_eq!(client.request("mac it"), "0");
        // Also leave a connection open that stalls after its first bytes.
        let mut stream = UnixStream::connect(socket(&config)).expect("a connection");
        stream.write_all(&bytes[..bytes.len().min(27)]).expect("write");
        waiting.push(stream);
    }
    assert_eq!(client.request("mac it"), "0");
    client.finish();
}
