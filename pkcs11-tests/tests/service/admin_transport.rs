//! Tests of what the command makes of a service's answers to administrative requests, with a scripted service: an older
//! one, a hostile one, and one whose connection breaks.

use pkcs11_tests::cli::{assert_contains, combined_output};
use pkcs11_tests::officer::{AdministeredToken, Machine};
use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::{Command, Output, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use strongroom_base::codec::{DecodeLimits, DecodeResult, Field, Fields, Reader, Writer};
use strongroom_base::seeded_rng::SeededRng;
use strongroom_model::audit::{AuditEntry, AuditPrincipal, AuditProcess};
use strongroom_model::token::{Role, UserListing};

/// Sets the window title, clears the screen by a C1 control, overwrites the line, and reverses the text.
const CONTROLS: &str = "a\x1b]0;title\x07b\u{9b}2Jc\rd\u{202e}e\x7f";

/// A CBOR map.
struct Map<'a>(&'a [(&'a str, &'a dyn Field)]);

impl Field for Map<'_> {
    fn write(&self, to: &mut Writer) {
        to.fields(self.0);
    }
    fn read(_: &mut Reader<'_>) -> DecodeResult<Self> {
        unreachable!("maps are only written")
    }
}

fn encode(fields: &[(&str, &dyn Field)]) -> Vec<u8> {
    let mut writer = Writer::with_prefix(Vec::new());
    writer.fields(fields);
    writer.finish()
}

fn frame(fields: &[(&str, &dyn Field)]) -> Vec<u8> {
    let message = encode(fields);
    [&(message.len() as u32).to_le_bytes()[..], &message].concat()
}

fn respond(value: &dyn Field) -> Vec<u8> {
    frame(&[("value", value)])
}

fn build_report(layout: &str, text: &str, data: &str) -> Vec<u8> {
    let (layout, text, data) = (layout.to_owned(), text.to_owned(), data.to_owned());
    let output = Map(&[("layout", &layout), ("text", &text), ("data", &data)]);
    encode(&[("reply", &output), ("notices", &vec![text.clone()])])
}

fn build_failure(message: &str, exit_code: u32) -> Vec<u8> {
    let (text, layout, data) = (message.to_owned(), "formatted".to_owned(), "null".to_owned());
    let (output, lines) = (Map(&[("layout", &layout), ("text", &text), ("data", &data)]), vec![text.clone()]);
    let failure = Map(&[
        ("message", &text),
        ("causes", &lines),
        ("advice", &text),
        ("exit_code", &exit_code),
        ("pkcs11_error", &text),
        ("output", &output),
        ("replaces_message", &false),
    ]);
    encode(&[("failure", &failure), ("notices", &lines)])
}

/// Returns the bytes that answer a call, or `None` for the usual answer. No bytes close the connection.
type Script<'a> = &'a (dyn Fn(&str) -> Option<Vec<u8>> + Sync);

/// Runs a command against a scripted service, and returns its output with the calls that the service received.
fn run_against(script: Script<'_>, arguments: &[&str]) -> (Output, Vec<String>) {
    run_with(script, arguments, Command::output)
}

/// Runs a command in a terminal of its own, and returns what that shows as standard output.
fn output_in_terminal(command: &mut Command) -> std::io::Result<Output> {
    let words: Vec<_> = std::iter::once(command.get_program()).chain(command.get_args()).collect();
    let mut terminal = Command::new("script");
    terminal.arg("-qec").arg(words.join(" ".as_ref())).arg("/dev/null").stdin(Stdio::null());
    terminal.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let output = terminal.env("SHELL", "/bin/sh").output()?;
    Ok(Output { stdout: String::from_utf8_lossy(&output.stdout).replace("\r\n", "\n").into(), ..output })
}

fn run_with(
    script: Script<'_>,
    arguments: &[&str],
    run: fn(&mut Command) -> std::io::Result<Output>,
) -> (Output, Vec<String>) {
    let directory = tempfile::tempdir().expect("a directory");
    let (socket, config) = (directory.path().join("socket"), directory.path().join("config.toml"));
    std::fs::write(&config, format!("[[slot]]\nid = 0\nservice = \"unix:{}\"\n", socket.display()))
        .expect("a file");
    let listener = UnixListener::bind(&socket).expect("a socket");
    let (calls, has_ended) = (Mutex::new(Vec::new()), AtomicBool::new(false));
    let output = std::thread::scope(|scope| {
        scope.spawn(|| {
            for client in listener.incoming().take_while(|_| !has_ended.load(Ordering::SeqCst)) {
                // The command may disconnect at any time.
                let _ = serve(client.expect("a connection"), script, &calls);
            }
        });
        let output = run(&mut Machine::at(&config).command(arguments));
        has_ended.store(true, Ordering::SeqCst);
        UnixStream::connect(&socket).expect("a last connection");
        output.expect("the command")
    });
    (output, calls.into_inner().expect("the calls"))
}

fn serve(mut client: UnixStream, script: Script<'_>, calls: &Mutex<Vec<String>>) -> std::io::Result<()> {
    let mut protocol = [0];
    client.read_exact(&mut protocol)?;
    client.write_all(&protocol)?;
    let officer = UserListing { name: "so".into(), role: Role::Officer };
    loop {
        let mut length = [0; 4];
        client.read_exact(&mut length)?;
        let mut message = vec![0; u32::from_le_bytes(length) as usize];
        client.read_exact(&mut message)?;
        let limits = DecodeLimits::new(100, |_| Ok(()));
        let call =
            Fields::read(&mut Reader::new(&message, &limits)).and_then(|mut fields| fields.take("call"));
        let call: String = call.expect("a call");
        calls.lock().expect("the calls").push(call.clone());
        let response = script(&call).unwrap_or_else(|| match &*call {
            "open" => respond(&(1_usize << 20)),
            "default_user_record" | "user" | "logged_in" => respond(&officer),
            "may_administer" => respond(&encode(&[("reply", &()), ("notices", &Vec::<String>::new())])),
            "login" | "logout" => respond(&()),
            _ => frame(&[("unknown", &call)]),
        });
        if response.is_empty() {
            return Ok(());
        }
        client.write_all(&response)?;
    }
}

fn run_with_response(response: &[u8], arguments: &[&str]) -> Output {
    run_against(&|call| (call == "administer").then(|| response.to_vec()), arguments).0
}

#[track_caller]
fn assert_is_inert(output: &Output) {
    let text = String::from_utf8([&output.stdout[..], &output.stderr].concat()).expect("UTF-8");
    let is_active = |c: char| (c.is_control() && !"\n\t".contains(c)) || c == '\u{202e}';
    assert!(!text.contains(is_active), "{text:?}");
}

#[test]
fn older_service_gets_no_password_and_is_named_as_the_cause() {
    for command in [&["user", "list"][..], &["user", "lock", "alice"], &["audit", "list"]] {
        let older = |call: &str| (call == "may_administer").then(|| frame(&[("unknown", &call.to_owned())]));
        let (output, calls) = run_against(&older, command);
        assert_eq!(output.status.code(), Some(1));
        assert_contains(&combined_output(&output), "upgrade Strongroom on that host");
        assert!(!calls.iter().any(|call| call == "login" || call == "administer"), "{calls:?}");
    }
}

#[test]
fn unknown_argument_asks_for_an_upgrade() {
    let output = run_with_response(&frame(&[("unknown", &"explains".to_owned())]), &["user", "list"]);
    assert_contains(&combined_output(&output), "does not support \"explains\"");
    assert_contains(&combined_output(&output), "upgrade Strongroom on that host");
}

#[test]
fn report_cannot_steer_the_terminal() {
    let row = serde_json::json!({ CONTROLS: CONTROLS, "list": [CONTROLS], "map": { CONTROLS: CONTROLS } });
    let table = serde_json::json!({ CONTROLS: [row] }).to_string();
    let layouts = ["record", "rows", "message", "text", "formatted"];
    let reports = layouts.map(|layout| build_report(layout, CONTROLS, &table));
    let without_rows = build_report("rows", CONTROLS, &serde_json::json!({ "text": CONTROLS }).to_string());
    for report in reports.iter().chain([&without_rows, &build_failure(CONTROLS, 1)]) {
        for command in [&["user", "list"][..], &["user", "list", "--json"]] {
            let output = run_with_response(&respond(report), command);
            assert_is_inert(&output);
            assert_contains(&String::from_utf8_lossy(&output.stdout), "]0;title");
        }
    }
}

#[test]
fn chunks_cannot_steer_the_terminal() {
    let text = || CONTROLS.to_owned();
    let entry = AuditEntry {
        sequence: 1,
        time: text(),
        event: text(),
        actor: Some(AuditPrincipal { name: text(), ..AuditPrincipal::default() }),
        user: None,
        objects: vec![text()],
        details: [(text(), text())].into(),
        process: AuditProcess { pid: 0, program: text(), account: None, client: Some(text()) },
        previous: text(),
    };
    let end = respond(&encode(&[("reply", &()), ("notices", &Vec::<String>::new())]));
    for (line, is_entry) in [(serde_json::to_string(&entry).expect("JSON"), true), (text(), false)] {
        let response = [frame(&[("chunk", &format!("{line}\n").into_bytes())]), end.clone()].concat();
        let script = |call: &str| (call == "administer").then(|| response.clone());
        // An export to a file or a pipe keeps its bytes, because they are signed.
        let exported = run_with(&script, &["audit", "export"], output_in_terminal).0;
        let commands = [&["audit", "list"][..], &["audit", "list", "--json"], &["audit", "follow"]];
        for output in commands.map(|command| run_against(&script, command).0).iter().chain([&exported]) {
            assert_is_inert(output);
            if is_entry {
                assert_contains(&String::from_utf8_lossy(&output.stdout), "]0;title");
            }
        }
    }
}

#[test]
fn failure_keeps_a_failing_exit_code() {
    for (sent, shown) in [(0, 1), (2, 2), (3, 3), (130, 1), (256, 1)] {
        let output = run_with_response(&respond(&build_failure("No.", sent)), &["user", "list"]);
        assert_eq!(output.status.code(), Some(shown), "{sent}");
    }
}

#[test]
fn oversized_and_deeply_nested_reports_are_rejected() {
    let nested = build_report("record", "", &"[".repeat(100_000));
    for (response, message) in [
        (u32::MAX.to_le_bytes().to_vec(), "response is too long"),
        (frame(&[("chunk", &vec![0_u8; (1 << 20) + 1])]), "cannot be decoded"),
        (respond(&nested), "its report cannot be read"),
    ] {
        let output = run_with_response(&response, &["user", "list"]);
        assert_eq!(output.status.code(), Some(1));
        assert_contains(&combined_output(&output), message);
    }
}

#[test]
fn corrupted_reports_are_shown_or_rejected() {
    let reports =
        [build_report("rows", "users", r#"{"users":[{"a":1},[],null]}"#), build_failure(CONTROLS, 2)];
    let mut rng = SeededRng(52);
    for round in 0..40 {
        let mut report = reports[round % 2].clone();
        let index = rng.next_below(report.len());
        report[index] = rng.next_below(128) as u8;
        let output = run_with_response(&respond(&report), &["user", "list"]);
        assert!(matches!(output.status.code(), Some(0..=3)), "{report:x?}: {output:?}");
        assert_is_inert(&output);
    }
}

#[test]
fn change_is_not_sent_again_and_its_outcome_is_stated() {
    let report = build_report("message", "alice is locked.", "{}");
    for (state, code, message) in [
        ("reported", 0, "alice is locked."),
        ("executed", 1, "`user lock` was executed"),
        ("not_executed", 1, "`user lock` was not executed"),
        ("unknown", 1, "the outcome of `user lock` is unknown"),
    ] {
        let script = |call: &str| match call {
            "administer" => Some(Vec::new()),
            "outcome" => Some(respond(&encode(&[("state", &state.to_owned()), ("report", &report)]))),
            _ => None,
        };
        let (output, calls) = run_against(&script, &["user", "lock", "alice"]);
        assert_contains(&combined_output(&output), message);
        assert_eq!(output.status.code(), Some(code));
        let count = |name: &str| calls.iter().filter(|call| *call == name).count();
        assert_eq!([count("login"), count("administer"), count("outcome")], [1, 1, 1], "{calls:?}");
    }
}

#[test]
fn member_option_is_never_ignored() {
    let token = AdministeredToken::start();
    let by_address = token.desk.run(&["user", "list", "--member", &token.relay.address]);
    assert_eq!(by_address, token.local.run(&["user", "list"]));
    let unknown = token.desk.run_expecting_failure(&["user", "lock", "user", "--member", "elsewhere"]);
    assert_contains(&unknown, &token.relay.address);
    for machine in [&token.local, &token.socket_client()] {
        let refusal = machine.run_expecting_failure(&["user", "lock", "user", "--member", "elsewhere"]);
        assert_contains(&refusal, "--member applies only");
    }
    assert_eq!(token.local.run(&["user", "list"]), by_address);
}
