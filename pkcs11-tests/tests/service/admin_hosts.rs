//! Tests `serve enroll`, `clients`, `renew`, `revoke`, `logout` and `drain` on an officer's machine.

use cryptoki_sys::*;
use pkcs11_tests::cli::{RunCommand, assert_contains};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::officer::{AdministeredToken, Machine};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Module, call, check};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::os::unix::net::UnixListener;
use strongroom_protocol::native::LOGOUT_REQUEST_BYTE;

/// Returns a command's exit code and its whole JSON output.
fn outcome(machine: &Machine, line: &str) -> (Option<i32>, Value) {
    let output = machine.command(&Vec::from_iter(line.split(' '))).arg("--json").run();
    (output.status.code(), serde_json::from_slice(&output.stdout).expect("JSON"))
}

fn is_logged_in(module: &Module, session: CK_SESSION_HANDLE) -> bool {
    let mut info = CK_SESSION_INFO::default();
    check(call!(module, C_GetSessionInfo, session, &mut info)).expect("C_GetSessionInfo");
    info.state == CKS_RW_USER_FUNCTIONS
}

#[test]
fn officer_enrols_renews_and_revokes_a_client() {
    let token = AdministeredToken::start();
    let (desk, web) = (&token.desk, Machine::at(&token.local.path("web").join("config.toml")));
    // Without --hosts, the line has the address on which the service really listens.
    let invited = desk.run_for_json(&["serve", "enroll", "web", "--users", "user", "--for", "2d"]);
    let line = invited["line"].as_str().expect("a line");
    assert!(line.starts_with(&token.host.address), "{line}");
    pkcs11_tests::cli::run_for_json(&web.config, &["enroll", line]);
    web.run(&["key", "list"]);
    assert_eq!(desk.run_for_json(&["serve", "renew", "web", "--renew"])["renews"], true);
    assert_eq!(desk.run(&["serve", "clients"]), token.local.run(&["serve", "clients"]));

    for (line, code) in [
        ("serve clients", 0),
        ("serve enroll web --hosts 127.0.0.1:1", 1),
        ("serve enroll a/b --hosts 127.0.0.1:1", 2),
        ("serve enroll new --hosts 127.0.0.1:1,127.0.0.1:1", 2),
        ("serve renew desk", 2),
        ("serve revoke absent", 1),
        ("cluster status --check", 3),
    ] {
        let [mut remote, mut local] = [desk, &token.local].map(|machine| outcome(machine, line));
        if code != 0 {
            // The advice names each machine's own configuration.
            (remote.1["data"], local.1["data"]) = (Value::Null, Value::Null);
        }
        assert_eq!((remote.0, &remote), (Some(code), &local), "{line}");
    }

    assert_eq!(desk.run_for_json(&["serve", "revoke", "web"]), json!({ "client": "web" }));
    assert_contains(&web.run_expecting_failure(&["key", "list"]), "revoked");
    let entry = &token.local.audit_events("client-revoked")[0];
    assert_eq!((&entry["actor"]["name"], &entry["process"]["client"]), (&json!("so"), &json!("desk")));
}

#[test]
fn host_reports_a_missing_setting_before_it_asks_for_a_password() {
    let (_directory, config) = pkcs11_tests::cheap_config();
    let host = Machine::at(&config);
    host.run(&["init"]);
    for line in ["cluster rotate", "cluster remove other", "cluster recover", "serve enroll web"] {
        let output =
            host.command(&Vec::from_iter(line.split(' '))).officer_password(b"wrong").expect_failure();
        assert_contains(&output, if line.starts_with("serve") { "to listen" } else { "No etcd" });
    }
}

#[test]
fn officer_drains_a_host_and_ends_the_drain() {
    let token = AdministeredToken::start();
    let is_draining = || token.host.run_serve_command(&["status"])["draining"] == true;
    // The drain would time out if it waited for its own request.
    let drained = token.desk.run_for_json(&["serve", "drain", "--timeout", "5"]);
    assert_eq!(drained, json!({ "draining": true, "running": [] }));
    assert!(is_draining());
    assert_eq!(token.desk.run_for_json(&["serve", "drain", "--undo"])["draining"], false);
    assert!(!is_draining());

    let module = load_client_module(&token.socket_client().config);
    let (session, mut part) = (module.user(), vec![7; 80 << 10]);
    check(call!(module, C_DigestInit, session, &mut mechanism(CKM_SHA256))).expect("C_DigestInit");
    check(call!(module, C_DigestUpdate, session, part.as_mut_ptr(), part.len() as CK_ULONG))
        .expect("C_DigestUpdate");
    let output = token.desk.run_expecting_failure(&["serve", "drain", "--timeout", "1"]);
    assert_contains(&output, "Waiting for ");
    assert_contains(&output, "1 multi-part operation");
    assert!(is_draining());
    assert_eq!(token.local.audit_events("drain").len(), 3);
}

#[test]
fn service_on_the_same_machine_comes_before_the_hosts_of_a_slot() {
    let (remote, own) = (AdministeredToken::start(), AdministeredToken::start());
    let desk = &remote.desk;
    std::os::unix::fs::symlink(own.host.socket(), desk.path("socket")).expect("give desk a service");
    let module = load_client_module(&own.socket_client().config);
    let session = module.user();
    let draining =
        || [&own, &remote].map(|token| token.host.run_serve_command(&["status"])["draining"] == true);

    // Earlier releases ignored --slot here.
    for options in [&[][..], &["--slot", "0"]] {
        let run = |words: &[&str]| desk.run_for_json(&[&["serve"], words, options].concat());
        assert_eq!(run(&["logout", "user"])["logins"], u8::from(options.is_empty()));
        assert!(!is_logged_in(&module, session));
        run(&["drain"]);
        assert_eq!(draining(), [true, false]);
        run(&["drain", "--undo"]);
    }
    assert!(remote.local.audit_events("login").iter().all(|entry| entry["process"]["client"] != "desk"));

    desk.run(&["serve", "drain", "--member", &remote.relay.address]);
    assert_eq!(draining(), [false, true]);
}

/// A released service knows `serve logout`, but closes the connection at any other request of this command.
#[test]
fn logout_needs_no_login_at_the_socket_of_a_released_service() {
    let directory = tempfile::tempdir().expect("a directory");
    let (config, socket) = (directory.path().join("config.toml"), directory.path().join("socket"));
    let slot = format!("[[slot]]\nid = 0\nservice = \"unix:{}\"\n", socket.display());
    std::fs::write(&config, slot).expect("a configuration");
    let listener = UnixListener::bind(socket).expect("a socket");
    std::thread::spawn(move || {
        let (mut stream, mut request) = (listener.accept().expect("a connection").0, Vec::new());
        stream.read_to_end(&mut request).expect("a request");
        if request.split_first() == Some((&LOGOUT_REQUEST_BYTE, b"user")) {
            stream.write_all(b"2").expect("respond");
        }
    });
    assert_eq!(Machine::at(&config).run_for_json(&["serve", "logout", "user"])["logins"], 2);
}

#[test]
fn officer_acts_only_on_their_own_token_of_a_shared_service() {
    let mut token = AdministeredToken::start();
    let second = "\n[[slot]]\nid = 1\npath = \"second.db\"\n[slot.kdf]\nmemory_kib = 8192\npasses = 1\n";
    let config = std::fs::read_to_string(&token.local.config).expect("the configuration");
    std::fs::write(&token.local.config, config + second).expect("add a slot");
    token.local.run(&["init", "--slot", "1"]);
    token.host.restart(&[]);
    let enroll = ["serve", "enroll", "other", "--slot", "1", "--hosts", &token.host.address];
    let other = token.local.path("other").join("config.toml");
    pkcs11_tests::cli::run_for_json(
        &other,
        &["enroll", token.local.run_for_json(&enroll)["line"].as_str().expect("a line")],
    );
    let modules = [&token.enroll("web", &["user"]).config, &other].map(|config| load_client_module(config));
    let sessions = modules.each_ref().map(Module::user);

    assert_eq!(
        token.desk.run_for_json(&["serve", "logout", "user"]),
        json!({ "username": "user", "logins": 1 })
    );
    assert_eq!([0, 1].map(|index| is_logged_in(&modules[index], sessions[index])), [false, true]);
    assert_contains(
        &token.desk.run_expecting_failure(&["serve", "logout", "absent"]),
        "There is no user absent",
    );

    assert_contains(&token.desk.run_expecting_failure(&["serve", "drain"]), "several tokens");
    assert_eq!(token.host.run_serve_command(&["status"])["draining"], false);
}
