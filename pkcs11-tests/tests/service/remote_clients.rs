//! Tests remote clients: enrolment, revocation, mutual authentication and failover. Where a test has several hosts,
//! they are services that share one token file; `cluster::remote_clients` tests the hosts of a cluster.

mod damaged_token;
mod enrolment;
mod identity_file;

use cryptoki_sys::*;
use pkcs11_tests::cli::{assert_contains, run_expecting_failure, run_for_json, strongroom};
use pkcs11_tests::clock::shifted_clock_env;
use pkcs11_tests::forked::ForkedChild;
use pkcs11_tests::keys::{SUSPENDED, bytes, number, set, sign, yes};
use pkcs11_tests::network::{
    Host, RecordingProxy, address, create_enrolment_string, enroll, load_client_module,
};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::service::Service;
use pkcs11_tests::wait::{HOST_RETURN_TIMEOUT, wait_at_most, wait_until};
use pkcs11_tests::{Module, PIN, RW, SO_PIN, call, cheap_config, check, create_crypto_user, session_state};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::ptr::null_mut;

/// A test fixture: a token that holds a user key labelled `site`, and the hosts that serve it.
struct Deployment {
    hosts: Vec<Host>,
    config: PathBuf,
    temp_dir: tempfile::TempDir,
}

impl Deployment {
    fn new(hosts: usize) -> Deployment {
        let (directory, config) = cheap_config();
        run_for_json(&config, &["cluster", "activate"]);
        create_crypto_user(&config, "user", PIN);
        run_for_json(&config, &["key", "create", "site"]);
        Deployment { hosts: (0..hosts).map(|_| Host::start(&config)).collect(), config, temp_dir: directory }
    }

    fn enroll(&self, name: &str, more: &[&str]) -> PathBuf {
        enroll(&self.hosts.iter().collect::<Vec<_>>(), name, more)
    }

    fn invite(&self, name: &str) -> String {
        create_enrolment_string(&self.config, name, &[&self.hosts[0].address], &[])
    }

    /// Returns the path of the configuration file for a simulated client machine with this name. The file does not
    /// exist until the machine is enrolled.
    fn machine_config(&self, name: &str) -> PathBuf {
        self.temp_dir.path().join(name).join("config.toml")
    }

    /// Returns the index of the only host that has served calls.
    fn active_host(&self) -> usize {
        let used = |host: &usize| self.hosts[*host].service.is_some() && self.hosts[*host].calls() > 0;
        let used: Vec<usize> = (0..self.hosts.len()).filter(used).collect();
        assert_eq!(used.len(), 1, "a single thread must use exactly one host");
        used[0]
    }
}

/// Loads the module as a client and logs in. Returns the module, the session and the signing key.
fn login_and_find_signing_key(client: &Path) -> (Module, CK_SESSION_HANDLE, CK_OBJECT_HANDLE) {
    let module = load_client_module(client);
    let session = module.user();
    let found = module.find(session, &[bytes(CKA_LABEL, b"site"), number(CKA_CLASS, CKO_PRIVATE_KEY)]);
    (module, session, found.expect("a search")[0])
}

fn identity_path(client: &Path) -> PathBuf {
    client.with_file_name("client-0.pem")
}

#[test]
fn enrolled_client_can_use_module_and_cli() {
    let site = Deployment::new(1);
    let client = site.enroll("web1", &[]);
    let mode = std::os::unix::fs::MetadataExt::mode(
        &std::fs::metadata(identity_path(&client)).expect("the client's key file"),
    );
    assert_eq!(mode & 0o777, 0o600);
    let (module, session, key) = login_and_find_signing_key(&client);
    assert_eq!(sign(&module, session, key), CKR_OK);
    assert_eq!(site.hosts[0].connections()[0]["account"], "client web1");
    run_for_json(&client, &["key", "create", "second"]);
    assert_eq!(run_for_json(&client, &["key", "list"]), run_for_json(&site.config, &["key", "list"]));
    let host = &run_for_json(&client, &["serve", "status"])["hosts"][0];
    assert!(host["state"] == "answers" && host["milliseconds"].as_f64() > Some(0.0), "{host}");
    assert_contains(&run_for_json(&client, &["doctor", "--quick"]).to_string(), "answers in ");
    assert_eq!(run_for_json(&site.config, &["serve", "clients"])["clients"][0]["state"], "enrolled");
    let log = strongroom(&site.config, &["audit", "list"]).output().expect("the log").stdout;
    let log = String::from_utf8_lossy(&log);
    assert_contains(log.lines().find(|line| line.contains("client-enrolled")).expect("an entry"), " 127.");
    ["client-invited", "client-enrolled", "web1[127."].iter().for_each(|entry| assert_contains(&log, entry));
    run_for_json(&site.config, &["verify"]);
}

#[test]
fn enrolment_keeps_the_existing_local_token() {
    let site = Deployment::new(1);
    let machine = site.machine_config("laptop");
    std::fs::create_dir(site.temp_dir.path().join("laptop")).expect("a directory");
    std::fs::write(&machine, "# Nothing yet.").expect("a configuration");
    let own = run_for_json(&machine, &["cluster", "activate"])["serial"].take();
    assert_eq!(
        run_for_json(&machine, &["enroll", &format!("strongroom enroll {}", site.invite("laptop"))])["slot"],
        1
    );
    assert_eq!(run_for_json(&machine, &["status"])["serial"], own);
    assert_eq!(
        run_for_json(&machine, &["status", "--slot", "1"])["serial"],
        run_for_json(&site.config, &["status"])["serial"]
    );
}

/// Threat model, "Remote clients": the enrolment line that `client invite` printed
#[test]
fn invitation_is_single_use_and_expires_after_an_hour() {
    let mut site = Deployment::new(1);
    let (replaced, line, old) = (site.invite("web1"), site.invite("web1"), site.invite("web2"));
    let (first, second) = (site.machine_config("first"), site.machine_config("second"));
    assert_contains(&run_expecting_failure(&first, &["enroll", &replaced]), "replaced by a newer one");
    assert_contains(&run_expecting_failure(&first, &["enroll", &line[..line.len() - 1]]), "it was truncated");
    assert_contains(
        &run_expecting_failure(Path::new("/proc/none/config.toml"), &["enroll", &line]),
        "cannot be written",
    );
    run_for_json(&first, &["enroll", &line]);
    assert_contains(&run_expecting_failure(&second, &["enroll", &line]), "already used");
    assert_contains(
        &run_expecting_failure(&site.config, &["serve", "enroll", "web1", "--hosts", "a:1"]),
        "A client named web1 already exists",
    );
    assert_contains(
        &run_expecting_failure(&site.config, &["serve", "enroll", "web3", "--hosts", "a:1", "--users", "x"]),
        "no user x",
    );
    site.hosts[0].restart(&shifted_clock_env("+61m"));
    assert_contains(&run_expecting_failure(&second, &["enroll", &old]), "has expired");
    assert!(!second.exists() && !identity_path(&second).exists());
    run_for_json(&first, &["key", "list"]);
}

/// Threat model, "Remote clients": a client's key
#[test]
fn client_is_limited_to_its_users_and_slot() {
    let site = Deployment::new(0);
    let text = std::fs::read_to_string(&site.config).expect("configuration");
    std::fs::write(&site.config, text + "[[slot]]\npath = \"other.db\"\n").expect("configuration");
    run_for_json(&site.config, &["cluster", "activate", "--slot", "1"]);
    create_crypto_user(&site.config, "web", b"of-the-web");
    let host = Host::start(&site.config);
    let client = enroll(&[&host], "web1", &["--users", "web"]);
    let module = load_client_module(&client);
    let session = module.session(RW).expect("a session");
    for _ in 0..6 {
        assert_eq!(module.login_user(session, CKU_USER, b"user", b"a guess"), Err(CKR_ACTION_PROHIBITED));
    }
    assert!(module.login(session, CKU_SO, SO_PIN).is_err());
    assert_eq!(module.login(session, CKU_USER, b"of-the-web"), Ok(()));
    assert_eq!(call!(module, C_CloseAllSessions, 0), CKR_OK);
    assert!(module.init_token(SO_PIN).is_err());
    run_for_json(&site.config, &["key", "list"]);
    // Send a raw CLI request to open slot 1, on a TLS connection that was authenticated for slot 0. It must be refused.
    let open = [&[0x82, 17, 0, 0, 0, 0xa2][..], b"\x64call\x64open\x64slot\x01"].concat();
    let refused = send_with_openssl(&host, &identity_path(&client), &open, 12);
    assert!(refused.windows(5).any(|word| word == b"error"), "{refused:?}");
    // Delete the only user that this client may log in as. The client must not become unrestricted, and must not gain
    // access to a new user with the same name.
    run_for_json(&site.config, &["user", "delete", "web"]);
    create_crypto_user(&site.config, "web", b"of-the-web");
    let session = module.session(RW).expect("a session");
    wait_until("also for a program that was connected", || {
        let _ = call!(module, C_Logout, session);
        module.login_user(session, CKU_USER, b"web", b"of-the-web") == Err(CKR_ACTION_PROHIBITED)
    });
    let module = load_client_module(&client);
    let session = module.session(RW).expect("a session");
    assert!([&b"web:of-the-web"[..], PIN].iter().all(|pin| module.login(session, CKU_USER, pin).is_err()));
}

/// Sends `sent` through `openssl s_client`, with the key and certificate in the file `identity`. Returns at most
/// `limit` bytes of the response.
fn send_with_openssl(host: &Host, identity: &Path, sent: &[u8], limit: u64) -> Vec<u8> {
    let mut openssl = Command::new("openssl");
    openssl
        .args(["s_client", "-quiet", "-servername", "slot-0", "-connect", &host.address, "-cert"])
        .arg(identity);
    let mut openssl =
        openssl.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("openssl");
    let (mut response, _) = (Vec::new(), openssl.stdin.as_mut().expect("openssl's stdin").write_all(sent));
    openssl
        .stdout
        .take()
        .expect("openssl's stdout")
        .take(limit)
        .read_to_end(&mut response)
        .expect("a response");
    openssl.kill().and_then(|()| openssl.wait()).expect("stop openssl");
    response
}

#[test]
fn only_the_pinned_client_certificate_is_accepted() {
    let (site, other) = (Deployment::new(1), Deployment::new(1));
    let (web1, web2, other_token) =
        (site.enroll("web1", &[]), site.enroll("web2", &[]), other.enroll("web1", &[]));
    let greets = |identity: &Path, version: u8| {
        send_with_openssl(&site.hosts[0], identity, &[&[version][..], &[0; 24]].concat(), 1)
    };
    assert_eq!(greets(&identity_path(&web1), 0x81), [0x81]);
    assert_eq!(
        greets(&identity_path(&web1), 0x83),
        [0x81],
        "a newer client must be offered the current protocol version"
    );
    assert_eq!(greets(&identity_path(&web1), 0), [0; 0], "p11-kit's protocol must be rejected over TLS");
    assert_eq!(
        greets(&identity_path(&other_token), 0x81),
        [0; 0],
        "a client of another token must be rejected"
    );
    let forged = site.temp_dir.path().join("forged.pem");
    let mut openssl = Command::new("openssl");
    let made = openssl.args(["req", "-x509", "-subj", "/CN=web1", "-key"]).arg(identity_path(&web2)).output();
    let text =
        [made.expect("openssl").stdout, std::fs::read(identity_path(&web2)).expect("the client's key file")]
            .concat();
    assert!(text.starts_with(b"-----BEGIN CERTIFICATE"));
    std::fs::write(&forged, text).expect("a file");
    assert_eq!(
        greets(&forged, 0x81),
        [0; 0],
        "a certificate that claims another client's name must be rejected"
    );
    // Combine another client's certificate with this client's private key, which does not match it.
    let [own, others] =
        [&web2, &web1].map(|client| std::fs::read_to_string(identity_path(client)).expect("a file"));
    let from_certificate = |text: &str| text.find("-----BEGIN CERTIFICATE").expect("a certificate");
    let mixed = [&own[..from_certificate(&own)], &others[from_certificate(&others)..]].concat();
    std::fs::write(identity_path(&web2), mixed).expect("a file");
    assert_contains(&run_expecting_failure(&web2, &["status"]), "cannot be reached");
}

#[test]
fn expired_client_certificate_is_rejected() {
    let mut site = Deployment::new(1);
    let client = site.enroll("build", &["--for", "30d"]);
    run_for_json(&client, &["key", "list"]);
    site.hosts[0].restart(&shifted_clock_env("+31d"));
    assert_contains(&run_expecting_failure(&client, &["key", "list"]), "certificate has expired");
}

#[test]
fn revoked_client_is_disconnected_and_stays_revoked_after_restore() {
    let site = Deployment::new(2);
    let (revoked, stays) = (site.enroll("web1", &[]), site.enroll("web2", &[]));
    let (backup, passphrase) = (site.temp_dir.path().join("backup"), site.temp_dir.path().join("passphrase"));
    std::fs::write(&passphrase, "a long passphrase for the backup").expect("a file");
    let [backup, passphrase] = [&backup, &passphrase].map(|path| path.to_str().expect("text"));
    run_for_json(&site.config, &["backup", "create", "--out", backup, "--passphrase-file", passphrase]);
    let (module, session, key) = login_and_find_signing_key(&revoked);
    assert_eq!(sign(&module, session, key), CKR_OK);
    run_for_json(&site.config, &["serve", "revoke", "web1"]);
    wait_until("its connections end", || site.hosts.iter().all(|host| host.connections().is_empty()));
    assert_contains(&run_expecting_failure(&revoked, &["key", "list"]), "client was revoked");
    let later = site.enroll("web3", &[]);
    run_for_json(&site.config, &["backup", "restore", backup, "--passphrase-file", passphrase]);
    assert_contains(&run_expecting_failure(&revoked, &["key", "list"]), "client was revoked");
    [stays, later].iter().for_each(|client| drop(run_for_json(client, &["key", "list"])));
    let (_directory, elsewhere) = cheap_config();
    run_for_json(&elsewhere, &["backup", "restore", backup, "--passphrase-file", passphrase]);
    assert_eq!(run_for_json(&elsewhere, &["serve", "clients"])["clients"], serde_json::json!([]));
    [&site.config, &elsewhere].iter().for_each(|config| drop(run_for_json(config, &["verify"])));
    // A revoked machine can enrol again with a new invitation. Its running application must then log in again.
    let before = std::fs::read(&revoked).expect("the client's configuration");
    assert_eq!(site.enroll("web1", &[]), revoked);
    assert_eq!(std::fs::read(&revoked).expect("the client's configuration"), before);
    assert_eq!(sign(&module, session, key), CKR_USER_NOT_LOGGED_IN);
    assert_eq!(module.login(session, CKU_USER, PIN), Ok(()));
    assert_eq!(sign(&module, session, key), CKR_OK);
}

/// Threat model, "Remote clients": the network between clients and hosts
#[test]
fn network_attacker_cannot_eavesdrop_or_impersonate_a_host() {
    let (site, other) = (Deployment::new(1), Deployment::new(1));
    let tap = RecordingProxy::in_front_of(&site.hosts[0]);
    let client = site.machine_config("web1");
    run_for_json(&client, &["enroll", &create_enrolment_string(&site.config, "web1", &[&tap.address], &[])]);
    let (module, session, key) = login_and_find_signing_key(&client);
    assert_eq!(sign(&module, session, key), CKR_OK);
    let captured = tap.captured();
    assert!(captured.len() > 2000);
    assert!([PIN, b"C_Sign", b"web1"].iter().all(|word| memchr::memmem::find(&captured, word).is_none()));
    for malformed in
        [&captured[..], b"GET / HTTP/1.0\r\n\r\n", &[0x81; 25], &[0xfe, b'u'], &[0x16, 3, 1, 0xff, 0xff]]
    {
        let mut stream = TcpStream::connect(&site.hosts[0].address).expect("the host");
        let _ = stream.write_all(malformed).and_then(|()| stream.shutdown(std::net::Shutdown::Write));
        let _ = stream.read_to_end(&mut Vec::new());
    }
    assert_eq!((sign(&module, session, key), site.hosts[0].connections().len()), (CKR_OK, 1));
    let line = site.invite("web2").replace(&site.hosts[0].address, &other.hosts[0].address);
    assert_contains(
        &run_expecting_failure(&site.machine_config("web2"), &["enroll", &line]),
        "not one of the hosts that this client trusts",
    );
    let text = std::fs::read_to_string(&client).expect("the client's configuration");
    std::fs::write(&client, text.replace(&tap.address, &other.hosts[0].address))
        .expect("the client's configuration");
    assert_contains(
        &run_expecting_failure(&client, &["key", "list"]),
        "not one of the hosts that this client trusts",
    );
    assert_eq!(load_client_module(&client).session(RW), Err(CKR_TOKEN_NOT_PRESENT));
}

/// Opens hundreds of unauthenticated connections to a service with a memory limit. The limit is half of what a thread
/// and a 64 KiB buffer for each connection would need.
#[test]
fn unauthenticated_connections_stay_within_a_memory_limit() {
    let mut site = Deployment::new(0);
    let (address, socket, log) =
        (address(), site.temp_dir.path().join("socket"), site.temp_dir.path().join("log"));
    let mut limited = Command::new("sh");
    limited
        .args(["-c", r#"exec prlimit --data=100663296 "$@" 2>"$0""#])
        .arg(&log)
        .arg(pkcs11_tests::tool_path());
    let service = Some(Service::start_with_command(limited, &site.config, &socket, &["--listen", &address]));
    wait_until("it listens", || TcpStream::connect(&address).is_ok());
    site.hosts.push(Host { config: site.config.clone(), address: address.clone(), service });
    let client = site.enroll("web1", &[]);
    let (module, session, key) = login_and_find_signing_key(&client);
    // Build three 16 KiB TLS records that hold only the start of a 65,000-byte ClientHello.
    let mut hello = [&[0x16, 3, 1, 0x40, 0][..], &[0; 0x4000]].concat().repeat(3);
    hello[5..9].copy_from_slice(&[1, 0, 0xfd, 0xe8]);
    let at_port = |sent: usize| {
        let mut stream = TcpStream::connect(&address).expect("the port");
        // The write may fail, because the service may have closed the connection already.
        let _ = stream.write_all(&hello[..sent]);
        stream
    };
    let mut long = at_port(hello.len());
    long.set_read_timeout(Some(std::time::Duration::from_secs(5))).expect("a timeout");
    assert!(
        long.read(&mut [0])
            .map_or_else(|error| error.kind() != std::io::ErrorKind::WouldBlock, |read| read == 0)
    );
    let _at_port: Vec<_> = (0..600).map(|n| at_port([0, 4000, hello.len()][n % 3])).collect();
    let _at_socket: Vec<_> = (0..250).map(|_| UnixStream::connect(&socket).expect("the socket")).collect();
    assert_eq!(sign(&module, session, key), CKR_OK);
    for config in [&client, &site.enroll("web2", &[]), &site.hosts[0].service().client] {
        let (module, session, key) = login_and_find_signing_key(config);
        assert_eq!(sign(&module, session, key), CKR_OK);
    }
    let log = std::fs::read_to_string(log).expect("the service's log");
    assert_contains(&log, "are waiting to authenticate");
    assert!(log.lines().count() < 150 && !log.contains("no thread"), "{log}");
}

#[test]
fn host_key_renewal_invalidates_token_copies_and_tickets() {
    let (mut site, other_token) = (Deployment::new(1), Deployment::new(0));
    let (client, invitation) = (site.enroll("web1", &[]), site.invite("web2"));
    let (module, session, key) = login_and_find_signing_key(&client);
    site.hosts[0].kill();
    let copy = site.machine_config("copy");
    std::fs::create_dir(site.temp_dir.path().join("copy")).expect("a directory");
    std::fs::copy(&site.config, &copy).expect("a copy");
    for name in ["token.db", "token.db-wal", "token.seal"] {
        std::fs::copy(site.temp_dir.path().join(name), copy.with_file_name(name)).expect(name);
    }
    let mut thief = Host { config: copy, address: site.hosts[0].address.clone(), service: None };
    let before = run_for_json(&site.config, &["serve", "host-key"]);
    let renewed = run_for_json(&site.config, &["serve", "host-key", "--renew"]);
    assert_ne!(before["line"], renewed["line"]);
    assert_eq!(renewed["clients"], serde_json::json!(["web1"]));
    let line = renewed["line"].as_str().expect("a line");
    let log = strongroom(&site.config, &["audit", "list", "--event", "appliance-made"]).output();
    let log = String::from_utf8(log.expect("the log").stdout).expect("text");
    [&before, &renewed]
        .iter()
        .for_each(|key| assert_contains(&log, key["fingerprint"].as_str().expect("text")));

    // Simulate an attacker who serves a stolen copy of the token at the host's address. Once the client has been given
    // the host's renewed key, it must reject the attacker.
    thief.restart(&[]);
    run_for_json(&client, &["key", "list"]);
    assert_contains(&run_expecting_failure(&client, &["enroll", "--trust", line]), "--force");
    run_for_json(&client, &["enroll", "--trust", line, "--force"]);
    for words in [&["key", "list"][..], &["enroll", "--update"]] {
        assert!(!run_expecting_failure(&client, words).is_empty());
    }
    thief.kill();

    site.hosts[0].restart(&[]);
    let foreign = run_for_json(&other_token.config, &["serve", "host-key"]);
    assert_contains(
        &run_expecting_failure(&client, &["enroll", "--trust", foreign["line"].as_str().expect("a line")]),
        "Nothing was changed",
    );
    assert_contains(
        &run_expecting_failure(&client, &["enroll", "--trust", &line[..line.len() - 1]]),
        "it was truncated",
    );
    assert_eq!(run_for_json(&client, &["enroll", "--trust", line])["hosts"], 1);
    assert_ne!(sign(&module, session, key), CKR_OK, "renewing the host key must invalidate the login ticket");
    assert_eq!(module.login(session, CKU_USER, PIN), Ok(()));
    assert_eq!(sign(&module, session, key), CKR_OK);
    assert_contains(
        &run_expecting_failure(&site.machine_config("web2"), &["enroll", &invitation]),
        "not one of the hosts",
    );
    run_for_json(&site.config, &["verify"]);
}

#[test]
fn client_reconnects_when_its_only_host_restarts() {
    let mut site = Deployment::new(1);
    let client = site.enroll("web1", &[]);
    let (module, session, key) = login_and_find_signing_key(&client);
    site.hosts[0].kill();
    let late = load_client_module(&client);
    let mut slot = CK_SLOT_INFO::default();
    assert_eq!((call!(late, C_GetSlotInfo, 0, &mut slot), slot.flags & CKF_TOKEN_PRESENT), (CKR_OK, 0));
    assert_contains(&run_expecting_failure(&client, &["serve", "status"]), "no answer");
    site.hosts[0].restart(&[]);
    assert_eq!(sign(&module, session, key), CKR_OK);
    assert_eq!((call!(late, C_GetSlotInfo, 0, &mut slot), slot.flags & CKF_TOKEN_PRESENT), (CKR_OK, 1));
    assert_eq!(sign(&late, late.user(), key), CKR_OK);
}

/// Checks that a forked worker can authenticate without reading the client's key file. nginx needs this: it starts as
/// root, and libp11 calls C_Initialize again in each unprivileged worker.
#[test]
fn forked_worker_inherits_the_client_key() {
    let site = Deployment::new(1);
    let client = site.enroll("web1", &[]);
    let (module, _, key) = login_and_find_signing_key(&client);
    std::fs::remove_file(identity_path(&client)).expect("remove the client's key file");
    let reinitializes_and_signs =
        || call!(module, C_Initialize, null_mut()) == CKR_OK && sign(&module, module.user(), key) == CKR_OK;
    assert!(ForkedChild::start(reinitializes_and_signs).wait_for_success());
}

#[test]
fn client_fails_over_when_a_host_dies_or_hangs() {
    let mut site = Deployment::new(3);
    let client = site.enroll("web1", &[]);
    let (module, session, key) = login_and_find_signing_key(&client);
    let open =
        module.create(session, &[number(CKA_CLASS, CKO_DATA), bytes(CKA_VALUE, b"open")]).expect("an object");
    let secret = module.generate_aes_key(session);
    let (mut part, mut signature, mut length) = ([7; 100], [0; 64], 64);
    assert_eq!(call!(module, C_SignInit, session, &mut mechanism(CKM_ECDSA_SHA256), key), CKR_OK);
    assert_eq!(call!(module, C_SignUpdate, session, part.as_mut_ptr(), 100), CKR_OK);
    let first = site.active_host();
    site.hosts[first].kill();
    assert_eq!(call!(module, C_SignFinal, session, signature.as_mut_ptr(), &mut length), CKR_OK);
    assert_eq!(module.attribute(session, open, CKA_VALUE).as_deref(), Ok(&b"open"[..]));
    assert_eq!(module.attribute(session, secret, CKA_VALUE), Err(CKR_ATTRIBUTE_SENSITIVE));
    let second = site.active_host();
    site.hosts[second].service().freeze();
    assert_eq!(sign(&module, session, key), CKR_OK);
    assert!(
        ForkedChild::start(|| sign(&module, session, key) == CKR_OK).wait_for_success(),
        "a forked child must inherit the login"
    );
    let states = run_expecting_failure(&client, &["serve", "status"]);
    assert_eq!(
        (states.matches("no answer").count(), states.matches(" answers ").count()),
        (2, 1),
        "{states}"
    );
    run_for_json(&client, &["key", "list"]);
    site.hosts[first].restart(&[]);
    wait_until("it goes back to the host that it prefers", || {
        sign(&module, session, key) == CKR_OK && site.hosts[first].calls() > 0
    });
}

#[test]
fn commands_outlast_a_pause_of_the_last_host() {
    let mut site = Deployment::new(2);
    let client = site.enroll("web1", &[]);
    site.hosts[0].kill();
    let (dead, paused) = (&*site.hosts[0].address, &*site.hosts[1].address);
    let line = create_enrolment_string(&site.config, "web2", &[paused, dead], &[]);
    let new_client = site.machine_config("web2");
    site.hosts[1].service().freeze();
    std::thread::scope(|scope| {
        scope.spawn(|| run_for_json(&client, &["key", "list"]));
        scope.spawn(|| run_for_json(&client, &["key", "list", "--member", paused]));
        scope.spawn(|| run_for_json(&new_client, &["enroll", &line]));
        // Several times as long as a command waits before it tries the next host.
        std::thread::sleep(std::time::Duration::from_secs(7));
        site.hosts[1].service().signal(libc::SIGCONT);
    });
}

/// Runs `work` repeatedly in several threads, each with its own session, until the client has spread its calls over all
/// hosts and is logged in to each.
fn run_on_all_hosts(site: &Deployment, module: &Module, work: impl Fn(CK_SESSION_HANDLE) + Sync) {
    wait_at_most(HOST_RETURN_TIMEOUT, "all hosts work", || {
        std::thread::scope(|scope| {
            for _ in 0..8 {
                let (session, work) = (module.session(RW).expect("a session"), &work);
                scope.spawn(move || (0..30).for_each(|_| work(session)));
            }
        });
        site.hosts.iter().all(Host::has_login)
    });
}

#[test]
fn threads_are_load_balanced_and_share_session_objects() {
    let site = Deployment::new(3);
    let (module, first, key) = login_and_find_signing_key(&site.enroll("web1", &[]));
    let made = [number(CKA_VALUE_LEN, 32), yes(CKA_SIGN), bytes(CKA_LABEL, b"in memory")];
    let in_memory = module.generate(first, CKM_AES_KEY_GEN, &made).expect("a session key");
    run_on_all_hosts(&site, &module, |session| {
        assert_eq!(sign(&module, session, key), CKR_OK);
        // Run an object search in the middle of a signing operation.
        let (mut data, mut result, mut length) = ([7; 32], [0; 64], 64);
        assert_eq!(call!(module, C_SignInit, session, &mut mechanism(CKM_ECDSA_SHA256), key), CKR_OK);
        assert_eq!(call!(module, C_SignUpdate, session, data.as_mut_ptr(), 32), CKR_OK);
        assert_eq!(module.find(session, &[bytes(CKA_LABEL, b"in memory")]), Ok(vec![in_memory]));
        assert_eq!(call!(module, C_SignFinal, session, result.as_mut_ptr(), &mut length), CKR_OK);
        assert_eq!(call!(module, C_SignInit, session, &mut mechanism(CKM_AES_CMAC), in_memory), CKR_OK);
        assert_eq!(
            call!(module, C_Sign, session, data.as_mut_ptr(), 32, result.as_mut_ptr(), &mut length),
            CKR_OK
        );
    });
    assert_eq!(call!(module, C_Logout, first), CKR_OK);
    assert!(!site.hosts.iter().any(Host::has_login), "a logout must apply to all hosts");
    assert_eq!(module.login(first, CKU_USER, PIN), Ok(()));
    run_on_all_hosts(&site, &module, |session| assert_eq!(sign(&module, session, key), CKR_OK));
    check(call!(module, C_Finalize, null_mut())).expect("C_Finalize");
    wait_until("its connections end", || site.hosts.iter().all(|host| host.connections().is_empty()));
}

/// Checks that a change to a token key made on one host is visible to the client's next call on another host. The
/// change may go to any host, but wrapping a session key must go to the host that holds that session key.
#[test]
fn client_reads_its_own_writes_across_hosts() {
    let site = Deployment::new(2);
    let (module, first, _) = login_and_find_signing_key(&site.enroll("web1", &[]));
    let in_memory = module.aes_with_usages(first, &[CKA_ENCRYPT]);
    run_on_all_hosts(&site, &module, |session| {
        let made = [yes(CKA_TOKEN), number(CKA_VALUE_LEN, 32), yes(CKA_WRAP)];
        let key = module.generate(session, CKM_AES_KEY_GEN, &made).expect("a key");
        let wrap = || module.wrap(session, mechanism(CKM_AES_KEY_WRAP_KWP), key, in_memory).err();
        assert_eq!(wrap(), None);
        assert_eq!(set(&module, session, key, SUSPENDED, &[1]), CKR_OK);
        assert_eq!(wrap(), Some(CKR_KEY_FUNCTION_NOT_PERMITTED));
        assert_eq!(set(&module, session, key, SUSPENDED, &[0]), CKR_OK);
        assert_eq!(wrap(), None);
    });
}

#[test]
fn forced_logout_on_one_host_applies_to_all_hosts() {
    let mut site = Deployment::new(2);
    let (module, session, key) = login_and_find_signing_key(&site.enroll("web1", &[]));
    let used = site.active_host();
    assert_eq!(site.hosts[1 - used].run_serve_command(&["logout", "user"])["logins"], 0);
    wait_until("it ends", || sign(&module, session, key) == CKR_USER_NOT_LOGGED_IN);
    assert_eq!(module.login(session, CKU_USER, PIN), Ok(()));
    site.hosts[used].kill();
    assert_eq!(sign(&module, session, key), CKR_OK, "the new login must survive the failover");
    site.hosts[1 - used].run_serve_command(&["logout", "user"]);
    site.hosts.iter_mut().for_each(|host| host.restart(&[]));
    assert_eq!(
        sign(&module, session, key),
        CKR_USER_NOT_LOGGED_IN,
        "the login ticket must be invalid after a forced logout"
    );
}

#[test]
fn session_info_reflects_a_forced_logout() {
    let mut site = Deployment::new(1);
    for client in [site.enroll("web1", &[]), site.hosts[0].service().client.clone()] {
        let (module, session, key) = login_and_find_signing_key(&client);
        assert_eq!(session_state(&module, session), CKS_RW_USER_FUNCTIONS);
        site.hosts[0].run_serve_command(&["logout", "user"]);
        assert_eq!(session_state(&module, session), CKS_RW_PUBLIC_SESSION);

        // `C_GetSessionInfo` must still report the login while the host hangs or is down. The client must also not
        // mistake the late response to an abandoned request for the response to its next call.
        assert_eq!(module.login(session, CKU_USER, PIN), Ok(()));
        site.hosts[0].service().freeze();
        wait_until("a check is abandoned", || {
            let begun = std::time::Instant::now();
            assert_eq!(session_state(&module, session), CKS_RW_USER_FUNCTIONS);
            begun.elapsed().as_millis() >= 500
        });
        site.hosts[0].service().signal(libc::SIGCONT);
        assert_eq!(sign(&module, session, key), CKR_OK);
        site.hosts[0].kill();
        assert_eq!(session_state(&module, session), CKS_RW_USER_FUNCTIONS);
        site.hosts[0].restart(&[]);
        site.hosts[0].run_serve_command(&["logout", "user"]);
        wait_until("it shows after a restart", || session_state(&module, session) == CKS_RW_PUBLIC_SESSION);
        assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    }
}

#[test]
fn an_unreadable_key_is_not_reported_as_a_missing_service() {
    let site = Deployment::new(1);
    let client = site.enroll("web1", &[]);
    let (log, text) = (client.with_file_name("log"), std::fs::read_to_string(&client).expect("text"));
    std::fs::write(&client, format!("log = {log:?}\n{text}")).expect("the client's configuration");
    // Make the key file unreadable by replacing it with a directory, because root could read a file of any mode.
    std::fs::remove_file(identity_path(&client))
        .and_then(|()| std::fs::create_dir(identity_path(&client)))
        .expect("a directory");
    let module = load_client_module(&client);
    (0..3).for_each(|_| assert_eq!(module.session(RW), Err(CKR_TOKEN_NOT_PRESENT)));
    let log = std::fs::read_to_string(log).expect("the log");
    assert_contains(
        &log,
        &format!("cannot read the client's key for slot 0: {}", identity_path(&client).display()),
    );
    assert!(!log.contains("no service responds"), "{log}");
}
