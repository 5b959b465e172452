//! Runs the real builds of earlier releases against the current one: their library and command at the current service,
//! and the reverse, over the socket and over TLS. `ci/test earlier` builds them, and runs these tests.

mod accounting;
mod unreadable_restrictions;

use cryptoki_sys::*;
use pkcs11_tests::approvers::{Approvers, json_data};
use pkcs11_tests::cli::{self, RunCommand, assert_contains};
use pkcs11_tests::formats::{earlier_release, with_program};
use pkcs11_tests::keys::{self, bytes, no, number, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::service::{Service, socket};
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{Module, call, cheap_config, check, module_path, network, tool_path};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;

#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum Build {
    Release0_3,
    Release0_4,
    Release0_5,
    Release0_6,
    Current,
}
use Build::*;

impl Build {
    /// Returns the paths of the command and the library.
    fn files(self) -> (PathBuf, PathBuf) {
        let directory = match self {
            Release0_3 => earlier_release("02bb76b"),
            Release0_4 => earlier_release("656116e"),
            Release0_5 => earlier_release("45dcdc83"),
            Release0_6 => earlier_release("cd7c3b5b"),
            Current => return (tool_path().canonicalize().expect("the command"), module_path()),
        };
        (directory.join("strongroom"), directory.join("libstrongroom.so"))
    }

    /// Builds a command that runs in the directory of its configuration.
    fn command(self, config: &Path, line: &str) -> Command {
        let arguments: Vec<_> = line.split(' ').collect();
        let mut command = with_program(&self.files().0, &cli::strongroom(config, &arguments));
        command.current_dir(config.parent().expect("a directory"));
        command
    }

    /// Loads a separate copy of the library, and initialises it.
    fn load(self, config: &Path) -> Module {
        let copy = config.with_extension(format!("{self:?}.so"));
        std::fs::copy(self.files().1, &copy).expect("a copy of the library");
        let module = Module::load_from(&copy);
        module.initialize(config).expect("C_Initialize");
        module
    }
}

/// A token that one build has created, and its service.
struct Host {
    config: PathBuf,
    address: String,
    service: Option<Service>,
    _directory: tempfile::TempDir,
}

impl Host {
    fn start(build: Build) -> Host {
        let (directory, config) = cheap_config();
        build.command(&config, "init").expect_success();
        let mut host = Host { config, address: network::address(), service: None, _directory: directory };
        host.restart(build);
        host
    }

    /// Kills the service, and starts the one of this build.
    fn restart(&mut self, build: Build) {
        self.service = None;
        let (program, listen) = (Command::new(build.files().0), ["--listen", &self.address]);
        self.service =
            Some(Service::start_with_command(program, &self.config, &socket(&self.config), &listen));
        wait_until("the service listens", || std::net::TcpStream::connect(&self.address).is_ok());
    }

    /// Returns the configurations of a client at the socket, and of one that `client` enrols for TLS.
    fn configure_clients(&self, service: Build, client: Build) -> [PathBuf; 2] {
        let invite = format!("serve enroll web --users so,user --hosts {} --json", self.address);
        let invitation: Value =
            serde_json::from_str(&service.command(&self.config, &invite).expect_success()).expect("JSON");
        let config = self.config.with_file_name("web").join("config.toml");
        std::fs::create_dir(config.parent().expect("a directory")).expect("a directory");
        let line = invitation["data"]["line"].as_str().expect("a line");
        client.command(&config, &format!("enroll {line}")).expect_success();
        [self.service.as_ref().expect("a service").client.clone(), config]
    }
}

fn check_key_commands(client: Build, config: &Path, name: &str) {
    let run = |line: &str| client.command(config, &line.replace("NAME", name)).expect_success();
    std::fs::write(config.with_file_name("message"), "a message").expect("a file");
    run("key create NAME");
    run("crypto sign NAME --data-path message --out NAME.signature");
    run("crypto verify NAME --data-path message --signature-path NAME.signature");
    run("certificate self-sign NAME --out NAME.pem");
    assert_contains(&run("key export NAME"), "BEGIN PUBLIC KEY");

    run("key create NAME-aes --type AES-256");
    run("crypto encrypt NAME-aes -m aes-gcm --data-path message --out NAME.sealed");
    run("crypto decrypt NAME-aes -m aes-gcm --data-path NAME.sealed --out NAME.plain");
    assert_eq!(std::fs::read(config.with_file_name(format!("{name}.plain"))).expect("a file"), b"a message");
    run("key rotate NAME-aes --retire-now");
    assert_contains(&run("key list"), &format!("{name}-aes.v1"));
    run("key delete NAME-aes --yes");
    assert!(!run("key list").contains(&format!("{name}-aes")));
}

/// Administrative requests are new in 0.4.0.
fn check_administration(client: Build, service: Build, config: &Path) {
    let command = |line| client.command(config, line);
    if client < Release0_4 {
        return;
    }
    if service < Release0_4 {
        return assert_contains(&command("user lock user").expect_failure(), "too old");
    }
    command("user lock user").expect_success();
    command("key list").expect_failure();
    command("user unlock user").expect_success();
    assert_contains(&command("user lock nobody").expect_failure(), "nobody");
    assert_contains(&command("serve clients").expect_success(), "web");
    assert_contains(&command("audit list").expect_success(), "unlock");
    command("audit verify").expect_success();
}

fn compute_mac(
    module: &Module,
    session: CK_SESSION_HANDLE,
    key: CK_OBJECT_HANDLE,
) -> Result<[u8; 16], CK_RV> {
    let (mut data, mut mac, mut length) = ([7; 100], [0; 16], 16);
    check(call!(module, C_SignInit, session, &mut mechanism(CKM_AES_CMAC), key))?;
    check(call!(module, C_Sign, session, data.as_mut_ptr(), 100, mac.as_mut_ptr(), &mut length))?;
    Ok(mac)
}

fn generate_key(module: &Module, session: CK_SESSION_HANDLE, is_on_token: bool) -> CK_OBJECT_HANDLE {
    let token = if is_on_token { yes(CKA_TOKEN) } else { no(CKA_TOKEN) };
    let attributes = [number(CKA_VALUE_LEN, 32), yes(CKA_SIGN), token];
    module.generate(session, CKM_AES_KEY_GEN, &attributes).expect("C_GenerateKey")
}

fn import_session_key(module: &Module, session: CK_SESSION_HANDLE) -> CK_OBJECT_HANDLE {
    let class = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES)];
    let attributes = [&class[..], &[bytes(CKA_VALUE, &[3; 32]), yes(CKA_SIGN)]].concat();
    module.create(session, &attributes).expect("C_CreateObject")
}

fn copy_into_session(module: &Module, session: CK_SESSION_HANDLE, key: CK_OBJECT_HANDLE) -> CK_OBJECT_HANDLE {
    let (attributes, mut copy) = ([no(CKA_TOKEN)], 0);
    let mut template = keys::template(&attributes);
    check(call!(module, C_CopyObject, session, key, template.as_mut_ptr(), 1, &mut copy))
        .expect("C_CopyObject");
    copy
}

/// Checks that a program keeps its login, a session object without a secret, and these keys, while the service is
/// replaced by the one of `next`.
fn assert_keys_survive(
    (module, session): (&Module, CK_SESSION_HANDLE),
    keys: &[(&str, CK_OBJECT_HANDLE)],
    host: &mut Host,
    next: Build,
) {
    let macs =
        || keys.iter().map(|(name, key)| (*name, compute_mac(module, session, *key))).collect::<Vec<_>>();
    let before = macs();
    assert!(before.iter().all(|(_, mac)| mac.is_ok()), "{before:?}");
    let data =
        module.create(session, &[number(CKA_CLASS, CKO_DATA), bytes(CKA_VALUE, b"kept")]).expect("an object");
    host.restart(next);
    assert_eq!(macs(), before);
    assert_eq!(module.attribute(session, data, CKA_VALUE), Ok(b"kept".to_vec()));
}

fn check_library(client: Build, service: Build, host: &mut Host, config: &Path, name: &str) {
    let module = client.load(config);
    let session = module.user();
    let found =
        module.find(session, &[number(CKA_CLASS, CKO_PRIVATE_KEY), bytes(CKA_LABEL, name.as_bytes())]);
    let [signing_key] = found.expect("a search")[..] else { panic!("the command's key is not found once") };
    assert_eq!(keys::sign(&module, session, signing_key), CKR_OK);

    let token_key = generate_key(&module, session, true);
    let mut keys = vec![
        ("token key", token_key),
        ("session copy of a token key", copy_into_session(&module, session, token_key)),
    ];
    // The library of 0.3.0 keeps no secret, and a service of 0.3.0 seals no copy of a generated key.
    if client >= Release0_4 {
        keys.push(("imported session key", import_session_key(&module, session)));
    }
    if client >= Release0_4 && service >= Release0_4 {
        keys.push(("generated session key", generate_key(&module, session, false)));
    }
    // The second restart restores what the first one has restored.
    for _ in 0..2 {
        assert_keys_survive((&module, session), &keys, host, service);
    }
    assert_eq!(call!(module, C_Finalize, std::ptr::null_mut()), CKR_OK);
}

fn check_client_at_service(client: Build, service: Build) {
    let mut host = Host::start(service);
    for (config, name) in host.configure_clients(service, client).iter().zip(["by-socket", "by-tls"]) {
        println!("{name}");
        check_key_commands(client, config, name);
        check_administration(client, service, config);
        check_library(client, service, &mut host, config, name);
    }
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn client_of_0_3_0_works_with_the_current_service() {
    check_client_at_service(Release0_3, Current);
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn client_of_0_4_0_works_with_the_current_service() {
    check_client_at_service(Release0_4, Current);
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn client_of_0_5_0_works_with_the_current_service() {
    check_client_at_service(Release0_5, Current);
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn client_of_0_6_0_works_with_the_current_service() {
    check_client_at_service(Release0_6, Current);
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn current_client_works_with_the_service_of_0_3_0() {
    check_client_at_service(Current, Release0_3);
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn current_client_works_with_the_service_of_0_4_0() {
    check_client_at_service(Current, Release0_4);
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn current_client_works_with_the_service_of_0_5_0() {
    check_client_at_service(Current, Release0_5);
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn current_client_works_with_the_service_of_0_6_0() {
    check_client_at_service(Current, Release0_6);
}

/// Session copies of token keys are among them only from 0.5.0 on: a service cannot trust what 0.4.0 has sealed of those.
#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn running_program_keeps_its_login_and_session_keys_through_an_upgrade_of_the_service() {
    for release in [Release0_3, Release0_4, Release0_5, Release0_6] {
        for transport in 0..2 {
            let mut host = Host::start(release);
            let module = release.load(&host.configure_clients(release, release)[transport]);
            let session = module.user();
            let token_key = generate_key(&module, session, true);
            let mut keys = vec![("token key", token_key)];
            if release >= Release0_4 {
                keys.push(("imported session key", import_session_key(&module, session)));
                keys.push(("generated session key", generate_key(&module, session, false)));
            }
            if release >= Release0_5 {
                keys.push(("session copy of a token key", copy_into_session(&module, session, token_key)));
            }
            println!("{release:?}, transport {transport}");
            assert_keys_survive((&module, session), &keys, &mut host, Current);
            assert_eq!(call!(module, C_Finalize, std::ptr::null_mut()), CKR_OK);
        }
    }
}

/// Each build requests an opening of a key that 0.4.0 has made, and another approves it, at each service.
#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn closed_keys_and_revocations_of_0_4_0_outlive_the_upgrade() {
    let (mut host, approvers) =
        (Host::start(Release0_4), Approvers::generate(&["alice", "bob", "carol", "dave"]));
    let config = host.config.clone();
    let at = |build: Build, config: PathBuf| {
        move |arguments: &[&str]| build.command(&config, &arguments.join(" "))
    };
    let run = |build: Build, line: &str| build.command(&config, line).expect_success();
    std::fs::write(config.with_file_name("passphrase"), "a passphrase for a backup").expect("a file");
    approvers.register(&at(Release0_4, config.clone()));
    for line in [
        "key create root --approvers alice,bob,carol --needs 2",
        "user create web",
        "backup create --passphrase-file passphrase --out old.backup",
        "approver remove carol",
        "approver remove dave",
        "user lock web",
        "user set-password web",
    ] {
        run(Release0_4, line);
    }
    let [_, client] = host.configure_clients(Release0_4, Release0_4);
    let pairs =
        [Release0_4, Release0_5, Release0_6].map(|release| [(release, Current), (Current, release)]).concat();
    for service in [Release0_4, Release0_5, Release0_6, Current] {
        host.restart(service);
        for &(requester, approver) in &pairs {
            let request =
                json_data(&mut requester.command(&client, "key open root --user user --json"))["request"]
                    .take();
            approvers.approve(
                &at(approver, client.clone()),
                request.as_str().expect("an ID"),
                &["alice", "bob"],
            );
            // A command that fails leaves the opening alone.
            let open = ["key", "open", "root", "--user", "user", "--", "true"];
            assert_contains(
                &approvers.command(&client, &["alice"], &open).expect_failure(),
                "was not opened",
            );
            for line in ["crypto sign root --data text --out /dev/null", "key info root", "key close root"] {
                requester.command(&client, &format!("{line} --user user")).expect_success();
            }
        }
    }
    assert_contains(
        &cli::combined_output(&Current.command(&config, "doctor --quick").run()),
        "a former approver",
    );
    run(Release0_4, "audit verify");
    run(Current, "audit export --out all.jsonl");
    run(Current, "audit prune --before 2999-01-01 --exported all.jsonl");
    // An earlier release keeps the marks too.
    run(Release0_4, "backup create --passphrase-file passphrase --out new.backup");
    run(Release0_4, "backup restore new.backup --passphrase-file passphrase --force");
    run(Current, "backup restore old.backup --passphrase-file passphrase --force");
    assert_contains(&Current.command(&config, "key list --user web").expect_failure(), "is locked");
    // Dave holds no share, so only his mark can show the removal.
    for name in ["carol", "dave"] {
        let add = format!("approver add old --public-key {}", approvers.public_key(name));
        assert_contains(&Current.command(&config, &add).expect_failure(), "can never be registered again");
    }
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn a_service_of_0_6_0_makes_no_parent_and_no_mark_but_keeps_both() {
    let mut host = Host::start(Release0_6);
    let client = host.service.as_ref().expect("a service").client.clone();
    let command = |line: &str| Current.command(&client, line);
    for purpose in ["wrap", "unwrap", "derive", "agree"] {
        assert_contains(&command(&format!("key create new --for {purpose}")).expect_failure(), "0.7.0");
    }
    assert!(!command("key list").expect_success().contains("new"));
    let created = command("key transport create --label unmarked").output().expect("the command");
    assert!(created.status.success());
    assert_contains(&cli::combined_output(&created), "after its date");
    assert_contains(&command("key info unmarked").expect_success(), "It cannot");

    host.restart(Current);
    command("key transport create --label marked").expect_success();
    command("key create root --for derive --children derive,sign").expect_success();
    host.restart(Release0_6);
    for line in
        ["key info marked", "key set-attribute marked --name id --value 0x01", "key rotate root --retire-now"]
    {
        Release0_6.command(&client, line).expect_success();
    }
    assert_eq!(json_data(&mut command("key info root --json"))["meets_recipe"], true);
    host.restart(Current);
    command("key set-validity marked --until 2999-01-01").expect_failure();
    command("key set-validity unmarked --until 2999-01-01").expect_success();
    let report =
        cli::combined_output(&Current.command(&host.config, "doctor --quick").output().expect("doctor"));
    assert!(
        report.contains("transport keys of 0.6.0")
            && report.contains("unmarked (")
            && !report.contains(" marked ("),
        "{report}"
    );
}
