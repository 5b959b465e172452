//! Tests the service's per-account quotas, which keep one OS account from starving the others. Most of these tests need
//! root, to run clients under two accounts.

use cryptoki_sys::*;
use pkcs11_tests::cli;
use pkcs11_tests::keys::{Attribute, bytes, no, number, yes};
use pkcs11_tests::network::{Host, enroll, load_client_module};
use pkcs11_tests::params::{mechanism, with};
use pkcs11_tests::role::{Role, serve_requests};
use pkcs11_tests::service::{Service, socket};
use pkcs11_tests::wait::{wait_at_most, wait_until};
use pkcs11_tests::{Module, PIN, RW, SO_PIN, call, cheap_config, check};
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::ptr::null_mut;
use std::time::Duration;
use strongroom_client::admin::Session;
use strongroom_model::config::Config;
use tempfile::TempDir;

const HEAVY_CLIENT_UID: u32 = 65534;
const LIGHT_CLIENT_UID: u32 = 65533;
const MIB: usize = 1 << 20;

/// Creates a token with one key. Appends `options` to the `[service]` table of its configuration, and allows root and
/// the two test accounts to connect.
fn prepare_token(options: &str) -> (TempDir, PathBuf) {
    let (directory, config) = cheap_config();
    std::fs::set_permissions(directory.path(), PermissionsExt::from_mode(0o711)).expect("mode");
    let mut owner = Role::start(&config, "role_client");
    assert_eq!(owner.request("make token"), "0");
    owner.finish();
    let mut file = OpenOptions::new().append(true).open(&config).expect("configuration");
    writeln!(file, "[service]\n{options}").expect("options");
    for account in [0, HEAVY_CLIENT_UID, LIGHT_CLIENT_UID] {
        writeln!(file, "[[service.client]]\naccount = \"{account}\"").expect("options");
    }
    (directory, config)
}

fn start_service(options: &str) -> (TempDir, PathBuf, Service) {
    let (directory, config) = prepare_token(options);
    let service = Service::start(&config);
    (directory, config, service)
}

fn data_object_template(length: usize, content: &[u8]) -> [Attribute; 3] {
    [number(CKA_CLASS, CKO_DATA), no(CKA_TOKEN), bytes(CKA_VALUE, &content[..length])]
}

/// Creates session objects until the memory quota is exhausted, and returns how many were created. The objects remain
/// until their sessions are closed.
fn fill_memory_quota(module: &Module, length: usize) -> Result<usize, CK_RV> {
    let (session, content, mut made) = (module.session(RW)?, vec![7; length], Vec::new());
    let refused = loop {
        match module.create(session, &data_object_template(length, &content)) {
            Ok(object) => made.push(object),
            Err(code) => break code,
        }
    };
    assert_eq!(refused, CKR_HOST_MEMORY);
    Ok(made.len())
}

fn mac(module: &Module) -> Result<(), CK_RV> {
    let session = module.session(RW)?;
    module.login(session, CKU_USER, PIN).or_else(|code| match code {
        CKR_USER_ALREADY_LOGGED_IN => Ok(()),
        other => Err(other),
    })?;
    let key = module.find(session, &[bytes(CKA_LABEL, b"key")])?[0];
    let (mut data, mut mac, mut length) = ([7; 100], [0; 32], 32);
    check(call!(module, C_SignInit, session, &mut mechanism(CKM_SHA256_HMAC), key))?;
    check(call!(module, C_Sign, session, data.as_mut_ptr(), 100, mac.as_mut_ptr(), &mut length))?;
    check(call!(module, C_CloseSession, session))
}

/// Derives a key with PBKDF2 and the given iteration count.
fn derive_pbkdf2_key(module: &Module, iterations: CK_ULONG) -> Result<(), CK_RV> {
    let session = module.session(RW)?;
    let (mut salt, mut password, mut length) = ([3; 16], *b"a password", 10);
    let parameter = CK_PKCS5_PBKD2_PARAMS {
        saltSource: CKZ_SALT_SPECIFIED,
        pSaltSourceData: salt.as_mut_ptr().cast(),
        ulSaltSourceDataLen: 16,
        iterations,
        prf: CKP_PKCS5_PBKD2_HMAC_SHA256,
        pPrfData: null_mut(),
        ulPrfDataLen: 0,
        pPassword: password.as_mut_ptr(),
        ulPasswordLen: &mut length,
    };
    let template = [number(CKA_KEY_TYPE, CKK_AES), number(CKA_VALUE_LEN, 32), no(CKA_TOKEN), no(CKA_PRIVATE)];
    module.generate_with(session, with(CKM_PKCS5_PBKD2, parameter), &template).map(drop)
}

fn format_return_code(result: Result<(), CK_RV>) -> String {
    result.map_or_else(|code| code.to_string(), |()| "0".into())
}

#[test]
#[ignore = "a role of the tests below"]
fn role_client() {
    let module = Module::load();
    check(call!(module, C_Initialize, null_mut())).expect("C_Initialize");
    let mut held = Vec::new();
    serve_requests(|word, rest| match word {
        "make" => {
            module.create_token();
            let key = [
                number(CKA_CLASS, CKO_SECRET_KEY),
                number(CKA_KEY_TYPE, CKK_GENERIC_SECRET),
                bytes(CKA_VALUE, &[7; 32]),
                bytes(CKA_LABEL, b"key"),
                yes(CKA_TOKEN),
                yes(CKA_SIGN),
            ];
            format_return_code(module.create(module.user(), &key).map(drop))
        }
        // Switches this process to another OS account. This must happen before the first connection, because the
        // service identifies the account when the client connects.
        "become" => {
            let account = rest.parse().expect("a number");
            // SAFETY: `setgid` and `setuid` have no preconditions. They drop this process's root privileges.
            (unsafe { libc::setgid(account) | libc::setuid(account) }).to_string()
        }
        "fill" => match fill_memory_quota(&module, rest.parse().expect("a number")) {
            Ok(made) => made.to_string(),
            Err(code) => code.to_string(),
        },
        "empty" => format_return_code(check(call!(module, C_CloseAllSessions, 0))),
        // Opens several connections, and sends an incomplete large request on each, so that the service holds their
        // buffers.
        "begin" => {
            let (socket, count) = rest.split_once('*').expect("a socket and a number");
            for _ in 0..count.parse().expect("a number") {
                let mut stream = UnixStream::connect(socket).expect("a connection");
                stream.write_all(&[&[0x81][..], &[0; 24]].concat()).expect("a greeting");
                stream.write_all(&(16 * MIB as u64).to_le_bytes()).expect("a length");
                stream.write_all(&vec![0; 15 * MIB]).expect("a part");
                held.push(stream);
            }
            "0".into()
        }
        "connect" => {
            let (socket, count) = rest.split_once('*').expect("a socket and a number");
            held.extend(
                (0..count.parse().expect("a number"))
                    .map(|_| UnixStream::connect(socket).expect("a connection")),
            );
            "0".into()
        }
        "mac" => format_return_code(mac(&module)),
        "reset" => format_return_code(module.init_token(SO_PIN)),
        "derive" => format_return_code(derive_pbkdf2_key(&module, rest.parse().expect("a number"))),
        "rsa" => {
            let session = module.session(RW).expect("a session");
            let public = [number(CKA_MODULUS_BITS, 8192), no(CKA_TOKEN)];
            let made = module.generate_pair(
                session,
                CKM_RSA_PKCS_KEY_PAIR_GEN,
                &public,
                &[no(CKA_TOKEN), no(CKA_PRIVATE)],
            );
            format_return_code(made.map(drop))
        }
        _ => "unknown".into(),
    });
}

fn client_under_account(service: &Service, account: u32) -> Role {
    let mut client = Role::start(&service.client, "role_client");
    assert_eq!(client.request(&format!("become {account}")), "0");
    client
}

/// Threat model, "The service": the program's account, without a PIN
#[test]
#[ignore = "needs root"]
fn as_root_exhausted_memory_quota_does_not_affect_other_accounts() {
    let (_directory, config, service) = start_service("memory_mib = 256");
    let (mut greedy, mut modest) =
        (client_under_account(&service, HEAVY_CLIENT_UID), client_under_account(&service, LIGHT_CLIENT_UID));
    for length in [4 * MIB, 20_000] {
        let made = greedy.request_number(&format!("fill {length}")) as usize;
        assert!((100 * MIB..200 * MIB).contains(&(made * length)), "{made}");
        assert_eq!(modest.request("mac it"), "0");
        assert!(length == 4 * MIB || greedy.request_number("mac it") == CKR_HOST_MEMORY);
        assert_eq!((greedy.request("empty it"), greedy.request("mac it")), ("0".into(), "0".into()));
    }
    // Requests that are never completed also count towards the account's memory quota.
    assert_eq!(greedy.request(&format!("begin {}*40", socket(&config).display())), "0");
    assert!(service.resident_bytes() < 400 * MIB, "{}", service.resident_bytes());
    assert_eq!(modest.request("mac it"), "0");
}

/// Threat model, "Remote administration": two clients without a PIN
#[test]
fn officer_revokes_the_clients_that_hold_all_connections_and_memory() {
    let (_directory, config) = cheap_config();
    let slot = std::fs::read_to_string(&config).expect("the configuration");
    std::fs::write(&config, format!("[service]\nconnections = 16\nmemory_mib = 256\n{slot}"))
        .expect("the configuration");
    cli::run_for_json(&config, &["init"]);
    let host = Host::start(&config);
    let desk = enroll(&[&host], "desk", &["--users", "so"]);
    let greedy = ["web1", "web2"].map(|name| enroll(&[&host], name, &["--users", "user"]));
    let programs = greedy.each_ref().map(|client| load_client_module(client));
    assert!(programs.iter().all(|program| program.session(RW).is_ok()));
    let connect = |client: &PathBuf| {
        let slot = Config::read(client).expect("the configuration").remote.remove(0);
        std::iter::from_fn(|| Session::connect(&slot).ok()).collect::<Vec<_>>()
    };
    let held = greedy.each_ref().map(connect);
    assert!(held.iter().all(|sessions| !sessions.is_empty()));
    for program in &programs {
        assert!(fill_memory_quota(program, 200_000).expect("a session") > 100);
    }
    cli::run_expecting_failure(&greedy[1], &["status"]);
    for name in ["web1", "web2"] {
        cli::run_for_json(&desk, &["serve", "revoke", name]);
    }
}

#[test]
#[ignore = "needs root"]
fn as_root_connections_are_reserved_for_root() {
    let (_directory, config, service) = start_service("connections = 8");
    let (mut greedy, mut modest) =
        (client_under_account(&service, HEAVY_CLIENT_UID), client_under_account(&service, LIGHT_CLIENT_UID));
    let socket_path = socket(&config).display().to_string();
    assert_eq!(greedy.request(&format!("connect {socket_path}*10")), "0");
    assert_eq!(modest.request("mac it"), "0", "a quarter of the connections must remain for other accounts");
    assert_eq!(modest.request(&format!("connect {socket_path}*10")), "0");
    let mut root = client_under_account(&service, 0);
    assert_eq!(root.request("mac it"), "0");
}

/// Threat model, "The service": the program's account, without a PIN
#[test]
#[ignore = "needs root"]
fn as_root_other_accounts_cannot_create_or_reset_a_token() {
    let (directory, config, service) = start_service("");
    let mut other_account = client_under_account(&service, LIGHT_CLIENT_UID);
    assert_eq!(other_account.request_number("reset it"), CKR_ACTION_PROHIBITED);
    assert_eq!(other_account.request("mac it"), "0");
    // A killed service would leave a filled WAL, beside which no token is created.
    service.signal(libc::SIGTERM);
    service.wait();
    std::fs::remove_file(directory.path().join("token.db")).expect("remove the token file");
    let service = Service::start(&config);
    let mut other_account = client_under_account(&service, LIGHT_CLIENT_UID);
    assert_eq!(other_account.request_number("reset it"), CKR_ACTION_PROHIBITED);
    assert!(!directory.path().join("token.db").exists());
    assert_eq!(
        client_under_account(&service, 0).request("reset it"),
        "0",
        "root must be allowed to initialise the token"
    );
}

#[test]
#[ignore = "needs root"]
fn as_root_other_accounts_cannot_drain_the_service() {
    use std::os::unix::process::CommandExt;
    let (directory, config, service) = start_service("");
    let tool = directory.path().join("strongroom");
    pkcs11_tests::copy_tool(&tool);
    let serve = |account, words: &[&str]| {
        let mut command = std::process::Command::new(&tool);
        command.uid(account).arg("serve").args(words).arg("--config").arg(&service.client);
        cli::combined_output(&command.output().expect("the command"))
    };
    let socket = socket(&config).display().to_string();
    for words in [&["drain"][..], &["logout", "user"]] {
        let refusal = serve(LIGHT_CLIENT_UID, &[words, &["--socket", &socket]].concat());
        cli::assert_contains(&refusal, &format!("did not accept the {} request", words[0]));
        // Without --socket, the command tries to log in an officer.
        cli::assert_contains(&serve(LIGHT_CLIENT_UID, words), "does not name so");
    }
    assert!(!serve_status_output(&config).contains("draining"));
    cli::assert_contains(&serve(0, &["drain"]), "is drained");
    cli::assert_contains(&serve_status_output(&config), "draining");
}

/// Returns the output of `serve status`, which has a line for each client.
fn serve_status_output(config: &Path) -> String {
    let mut command = cli::program();
    let output = command.args(["serve", "status", "--socket"]).arg(socket(config)).output();
    String::from_utf8(output.expect("the command").stdout).expect("text")
}

/// Counts the service's clients that belong to this test.
fn count_clients(config: &Path) -> usize {
    let program = std::fs::read_to_string("/proc/self/comm").expect("this program's name");
    serve_status_output(config).lines().filter(|line| line.contains(program.trim_end())).count()
}

#[test]
#[ignore = "needs root"]
fn as_root_containerized_service_identifies_outside_accounts() {
    let (_directory, config) = prepare_token("");
    let service = Service::start_in_pid_namespace(&config);
    let mut modest = client_under_account(&service, LIGHT_CLIENT_UID);
    assert_eq!(modest.request("mac it"), "0");
    let status = serve_status_output(&config);
    assert!(
        status.contains("a program elsewhere") && status.contains(&LIGHT_CLIENT_UID.to_string()),
        "{status}"
    );
    assert_eq!(
        client_under_account(&service, LIGHT_CLIENT_UID - 1).request_number("mac it"),
        CKR_TOKEN_NOT_PRESENT,
        "an account that is not configured must be rejected"
    );
}

#[test]
fn expensive_computation_is_limited_or_cancelled_on_disconnect() {
    let (_directory, config, service) = start_service("");
    let mut client = Role::start(&service.client, "role_client");
    assert_eq!(
        (client.request("derive 1000"), client.request_number("derive 4000000000")),
        ("0".into(), CKR_MECHANISM_PARAM_INVALID)
    );
    // Start twenty RSA-8192 key generations, which would take minutes unless the service cancels them when their
    // clients disconnect.
    let many: Vec<_> = (0..20).map(|_| Role::start(&service.client, "role_client")).collect();
    let begun = many.into_iter().map(|mut one| {
        one.send("rsa it");
        one
    });
    let begun: Vec<_> = begun.collect();
    wait_until("all clients are connected", || count_clients(&config) >= 21);
    begun.into_iter().for_each(Role::kill);
    wait_at_most(Duration::from_secs(20), "the killed clients are gone", || count_clients(&config) <= 1);
    client.finish();
}
