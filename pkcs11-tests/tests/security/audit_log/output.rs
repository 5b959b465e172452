//! Checks that untrusted text is escaped in every output, and that failed writes are reported as errors.

use super::to_lossy_string;
use pkcs11_tests::cli::{CliFixture, KillOnDrop, RunCommand};
use pkcs11_tests::module_path;
use pkcs11_tests::wait::poll_until_some;
use serde_json::Value;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Stdio;

const TEXT_WITH_CONTROL_CHARACTERS: &str = "x\u{1b}[2J\u{9b}\u{202e}";

#[track_caller]
fn assert_escaped(output: &str) {
    assert!(!output.contains(['\u{1b}', '\u{9b}', '\u{202e}']), "{output:?}");
}

/// A Python client whose process name contains an escape sequence. It tries 300 logins with a user name that contains a
/// forged log line.
const LOG_INJECTION_SCRIPT: &str = r#"
import ctypes as C, os, sys
os.environ["STRONGROOM_CONFIG"] = "client.toml"
C.CDLL(None).prctl(15, b"bad\x1b[2J", 0, 0, 0)
module, U = C.CDLL(sys.argv[1]), C.c_ulong
session = U()
assert module.C_Initialize(None) == 0 and module.C_OpenSession(U(0), U(6), None, None, C.byref(session)) == 0
name = "x\nstrongroom: forged\x1b[2J\x9b\u202e".encode() + b"\x01" * 900
for _ in range(300):
    assert module.C_LoginUser(session, U(1), b"wrong", U(5), name, U(len(name))) != 0
"#;

#[test]
fn a_client_without_a_pin_cannot_forge_or_flood_the_service_log() {
    let vault = CliFixture::new();
    let client = format!(
        "[[service.client]]\naccount = \"{}\"\nusers = [\"user\"]\n",
        to_lossy_string(&vault.ran("id", &["-u"])).trim()
    );
    vault.write("strongroom.toml", to_lossy_string(&vault.read("strongroom.toml")) + &client);
    let metrics =
        TcpListener::bind("127.0.0.1:0").and_then(|port| port.local_addr()).expect("a port").to_string();
    let log = File::create(vault.path("log")).expect("a file");
    let mut serve = vault.command(&["serve", "--socket", "socket", "--metrics", &metrics]);
    let mut service = KillOnDrop(serve.stderr(log).spawn().expect("a service"));
    poll_until_some("the service is ready", || {
        to_lossy_string(&vault.read("log")).contains("programs connect").then_some(())
    });
    vault.write("client.toml", format!("[[slot]]\nservice = \"unix:{}\"\n", vault.path("socket").display()));
    let module = module_path().canonicalize().expect("the module");
    vault.ran("python3", &["-c", LOG_INJECTION_SCRIPT, module.to_str().expect("text")]);

    let (mut stream, mut response) = (TcpStream::connect(&metrics).expect("metrics"), String::new());
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: here\r\n\r\n").expect("a request");
    stream.read_to_string(&mut response).expect("a response");
    assert!(response.contains(r#"program="bad\\u{1b}[2J""#), "{response:?}");
    assert_escaped(
        &vault.expect_failure(1, &["serve", "logout", TEXT_WITH_CONTROL_CHARACTERS, "--socket", "socket"]),
    );

    vault.ran("kill", &[&service.0.id().to_string()]);
    assert!(service.0.wait().expect("wait for the process to exit").success());
    let log = to_lossy_string(&vault.read("log"));
    assert_escaped(&log);
    assert!(log.lines().all(|line| !line.starts_with("strongroom: forged") && line.len() < 1100), "{log}");
    let written = log.lines().filter(|line| line.contains("forged")).count();
    let counts = log.lines().filter(|line| line.contains("caused by account"));
    let count = |line: &str| line.split("suppressed ").nth(1)?.split(' ').next()?.parse::<usize>().ok();
    assert!((1..150).contains(&written), "{log}");
    assert_eq!(written + counts.filter_map(count).sum::<usize>(), 300, "{log}");
}

#[test]
fn labels_are_escaped_and_keep_their_value_in_json() {
    let vault = CliFixture::new();
    assert_escaped(&vault.checked_output(&[
        "key",
        "create",
        TEXT_WITH_CONTROL_CHARACTERS,
        "--type",
        "AES-256",
    ]));
    assert_escaped(&vault.checked_output(&["key", "suspend", TEXT_WITH_CONTROL_CHARACTERS]));
    assert_escaped(&vault.checked_output(&["key", "list", "--json"]));
    assert_eq!(vault.keys()[0]["label"], TEXT_WITH_CONTROL_CHARACTERS);
    assert_escaped(
        &vault.expect_failure(1, &["key", "info", &TEXT_WITH_CONTROL_CHARACTERS.repeat(2), "--json"]),
    );
    assert_escaped(&vault.expect_failure(2, &["key", TEXT_WITH_CONTROL_CHARACTERS]));

    vault.checked_output(&["slot", "rename", TEXT_WITH_CONTROL_CHARACTERS]);
    assert_escaped(&vault.checked_output(&["audit", "list", "--json"]));
    vault.checked_output(&["audit", "export", "--out", "export"]);
    assert_escaped(&to_lossy_string(&vault.read("export")));
    vault.checked_output(&["audit", "verify", "export"]);
    let renamed = &vault.audit_events("token-renamed")[0]["details"];
    assert!(
        renamed
            .as_object()
            .expect("details")
            .values()
            .any(|value: &Value| value == TEXT_WITH_CONTROL_CHARACTERS),
        "{renamed}"
    );
}

#[test]
fn systemd_unit_rejects_line_breaks_and_warns_about_root() {
    let vault = CliFixture::new();
    vault.write("a\nb.toml", vault.read("strongroom.toml"));
    vault.write("folder.toml", "[[slot]]\npath = \"a\\nb/token.db\"\n");
    vault.write("socket.toml", "[[slot]]\npath = \"absent.db\"\n[service]\nsocket = \"a\\nb\"\n");
    for (config, words) in [
        ("a\nb.toml", &["serve", "--print-unit", "service"][..]),
        ("a\nb.toml", &["agent", "--print-unit"]),
        ("folder.toml", &["serve", "--print-unit", "service"]),
        ("socket.toml", &["serve", "--print-unit", "socket"]),
    ] {
        let output = vault.expect_failure(1, &[&["--config", config], words].concat());
        assert!(output.contains("line break") && !output.contains("[Unit]"), "{output}");
    }
    for config in ["strongroom.toml", "socket.toml"] {
        let ran = vault.run(&["--config", config, "serve", "--print-unit", "service"]);
        assert!(ran.status.success());
        assert_ne!(
            to_lossy_string(&ran.stdout).contains("\nUser="),
            to_lossy_string(&ran.stderr).contains("would run as root")
        );
    }
}

#[test]
fn full_disk_on_stdout_is_an_error_but_closed_pipe_is_not() {
    let vault = CliFixture::new();
    vault.write("lines", "status\n");
    let commands = [
        "audit list",
        "audit list --last 1",
        "audit follow --since 1h",
        "user list",
        "interactive",
        "--help",
        "--version",
    ];
    for command in commands.into_iter().flat_map(|command| [command.to_owned(), format!("{command} --json")])
    {
        let run = |stdout: Stdio| {
            let mut command = vault.command(&command.split(' ').collect::<Vec<_>>());
            let lines = File::open(vault.path("lines")).expect("a file");
            let ran = command.stdin(lines).stdout(stdout).run();
            (ran.status.code(), to_lossy_string(&ran.stderr))
        };
        let (code, output) = run(File::create("/dev/full").expect("/dev/full").into());
        assert!(code == Some(1) && output.contains("standard output: No space left"), "{command}: {output}");
        let (_, closed) = std::io::pipe().expect("a pipe");
        assert_eq!(run(closed.into()), (Some(0), String::new()), "{command}");
    }
    let mut failing = vault.command(&["key", "info", "absent", "--json"]);
    let output = failing.stdout(File::create("/dev/full").expect("/dev/full")).run().stderr;
    assert!(
        to_lossy_string(&output).contains("absent") && to_lossy_string(&output).contains("No space left"),
        "{}",
        to_lossy_string(&output)
    );
}
