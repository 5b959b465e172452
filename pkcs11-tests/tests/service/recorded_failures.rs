//! Records what a failure says, and to whom: on a command's standard error and in its JSON, in a program's log and trace,
//! and in the host's log. The other tests look for single phrases, so they would miss a lost reason, or one that reaches a
//! caller from whom it must be hidden.
//!
//! The wording is not promised. After changing it, run these tests with `SNAPSHOTS=overwrite`, and read the difference.

use cryptoki_sys::*;
use pkcs11_tests::cli::{RunCommand, combined_output, words};
use pkcs11_tests::keys::{OWNER, P256, SUSPENDED, bytes, no, number, set, sign, yes};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::officer::{AdministeredToken, Machine};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Module, PIN, RW, SO_PIN, call};
use regex::Regex;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

const SET_UP_COMMANDS: &[&str] = &[
    "key create pair",
    "key create secret --type AES-256",
    "key create suspended",
    "key suspend suspended",
    "key create expired",
    "key set-validity expired --until 2020-01-01",
    "key create rotated",
    "key rotate rotated --retire-now",
    "key create permanent --type AES-256",
    "key set-attribute permanent --name destroyable --value false",
];

const USER_COMMANDS: &[&str] = &[
    "key generate-asymmetric-pair rsa --public-label weak --private-label weak --modulus-size-bits 1024 --public-exponent 65537",
    "key import weak.pem",
    "key create closed --approvers ann,ben --needs 2",
    "key share pair nobody",
    "key share pair so",
    "key transfer pair --to nobody",
    "key set-attribute secret --name extractable --value true",
    "key set-attribute secret --name wrap --value true",
    "key set-attribute secret --name trusted --value true --user user",
    "key set-attribute secret --name value-len --value 16",
    "key wrap aes-no-pad --payload pair --wrapping secret",
    "key rotate rotated.v1",
    "key rotate pair --finish",
    "key delete permanent --yes",
    "key open pair",
    "key close pair",
    "crypto sign suspended --data text",
    "crypto sign expired --data text",
    "crypto sign rotated.v1 --data text",
    "crypto sign pair --data text --mechanism sha256-rsa-pkcs",
    "crypto sign suspended short signature",
    "crypto decrypt secret weak.pem",
    "crypto verify pair weak.pem signature",
    "approval request key delete secret --yes",
];

const OFFICER_COMMANDS: &[&str] = &[
    "user create user",
    "user create not/a/name",
    "user create short --new-password-file short",
    "user rename user so",
    "user delete so",
    "user lock nobody",
    "user list --user user",
    "client revoke nobody",
    "approval request user create carol",
    "approval cancel 00000000",
    "approval set-policy 2",
];

/// Each has a wrong password.
const STRANGER_COMMANDS: &[&str] = &["key list --user user", "key list --user nobody", "user unlock user"];

/// These run after the record of the private key `pair` was altered.
const COMMANDS_AFTER_DAMAGE: &[&str] = &["crypto sign pair --data text", "key list", "verify"];

struct Recording {
    text: String,
    /// The logs and the trace with their names, and how much of each has been recorded.
    files: Vec<(&'static str, PathBuf, usize)>,
}

impl Recording {
    fn add_new_lines(&mut self) {
        for (name, path, recorded) in &mut self.files {
            let text = std::fs::read_to_string(path).unwrap_or_default();
            let is_about_failure = |line: &&str| !line.contains(" INFO ") && !line.contains(") = CKR_OK");
            for line in text[*recorded..].lines().filter(is_about_failure) {
                writeln!(self.text, "[{name}] {line}").expect("a string");
            }
            *recorded = text.len();
        }
    }

    fn skip_new_lines(&mut self) {
        let length = self.text.len();
        self.add_new_lines();
        self.text.truncate(length);
    }

    fn add_command(&mut self, line: &str, build: impl Fn(&[&str]) -> Command) {
        let output = build(&words(line)).run();
        writeln!(self.text, "\n$ {line}\n{}[{}]", combined_output(&output), output.status).expect("a string");
        self.add_new_lines();
        if !output.status.success() {
            let json = build(&[&["--json"], &*words(line)].concat()).run().stdout;
            let last_line = String::from_utf8_lossy(&json).lines().last().unwrap_or_default().to_owned();
            writeln!(self.text, "[json] {last_line}").expect("a string");
            self.skip_new_lines();
        }
    }

    fn add_call<T>(&mut self, what: &str, result: Result<T, CK_RV>) {
        writeln!(self.text, "\n# {what}: {:#x}", result.err().unwrap_or(CKR_OK)).expect("a string");
        self.add_new_lines();
    }

    /// Returns the text without what differs between runs.
    fn redact(&self, directory: &Path) -> String {
        let text = self.text.replace(directory.to_str().expect("text"), "DIRECTORY");
        let replacements = [
            (r"(?m)^(strongroom:| ) Using the password in .*\n| Using the password in \w+ for \S+", ""),
            (r" --config DIRECTORY\S+toml", ""),
            (r"(?m)^(\[[a-z ]+\]) \d+\.\d+ ", "$1 "),
            (r"(?m)^\[trace\] \d+\.\d+ (\w+)\(.*\) = (CKR_.*?)( \w+=.*)? \d+ us$", "[trace] $1 = $2"),
            (r"127\.\d+\.\d+\.\d+(:\d+)?", "ADDRESS"),
            (r"\b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\b", "ID"),
            (r"\b(process|pid|account|uid|bucket) \d+", "$1 N"),
            (r"\d+ records, \d+ entries", "N records, N entries"),
            (r"\bservice-[0-9a-f]+", "PROGRAM"),
            (r"\b[0-9a-f]{40}\b", "KEY_ID"),
            (r"\b20[2-9][1-9]-\d\d-\d\d", "DATE"),
        ];
        let text = replacements.into_iter().fold(text, |text, (pattern, replacement)| {
            Regex::new(pattern).expect("a pattern").replace_all(&text, replacement).into_owned()
        });
        // How many calls of a batch reach the host before it stops depends on timing.
        let mut lines: Vec<_> = text.lines().collect();
        lines.dedup_by(|line, previous| line == previous && line.starts_with("[host log]"));
        lines.join("\n") + "\n"
    }
}

fn prepend_options(config: &Path, options: &str) {
    let text = std::fs::read_to_string(config).expect("a configuration");
    std::fs::write(config, format!("{options}{text}")).expect("a configuration");
}

fn write_inputs(machine: &Machine) {
    let mut openssl = Command::new("openssl");
    openssl.args(["genrsa", "-out"]).arg(machine.path("weak.pem")).arg("512").expect_success();
    std::fs::write(machine.path("signature"), [1; 64]).expect("a file");
    std::fs::write(machine.path("short"), "x").expect("a file");
}

fn record_calls(recording: &mut Recording, module: &Module, session: CK_SESSION_HANDLE) {
    let check = pkcs11_tests::check;
    recording.add_call("a key without a login", module.generate(session, CKM_AES_KEY_GEN, &[]));
    recording.add_call("an unknown user", module.login(session, CKU_USER, b"nobody:guess"));
    recording.add_call("a wrong password", module.login(session, CKU_USER, b"user:guess"));
    module.login(session, CKU_USER, PIN).expect("a login");
    recording.add_call("a short password", module.set_pin(session, PIN, b"x"));
    recording.add_call("an unknown mechanism", module.generate(session, CKM_DES_KEY_GEN, &[]));
    recording.add_call("a missing attribute", module.generate(session, CKM_AES_KEY_GEN, &[]));
    let trusted = [number(CKA_VALUE_LEN, 32), yes(CKA_TRUSTED)];
    recording.add_call("a user's trusted key", module.generate(session, CKM_AES_KEY_GEN, &trusted));
    let invalid = [number(CKA_VALUE_LEN, 32), bytes(CKA_TOKEN, b"yes")];
    recording.add_call("an invalid attribute", module.generate(session, CKM_AES_KEY_GEN, &invalid));
    let weak = [number(CKA_MODULUS_BITS, 1024)];
    recording.add_call("a weak key", module.generate_pair(session, CKM_RSA_PKCS_KEY_PAIR_GEN, &weak, &[]));

    let (public, private) = ([bytes(CKA_EC_PARAMS, P256)], [no(CKA_SIGN)]);
    let pair = module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &private).expect("a key pair");
    recording.add_call("a missing usage", check(sign(module, session, pair.private)));
    recording.add_call("an invalid session", check(sign(module, session + 1, pair.private)));
    let suspended = find_private_key(module, session, "suspended");
    recording.add_call("a suspended key", check(sign(module, session, suspended)));
    recording.add_call("an invalid flag", check(set(module, session, suspended, SUSPENDED, b"no")));
    recording.add_call("an unknown owner", check(set(module, session, suspended, OWNER, b"nobody")));
    recording.add_call("a secret attribute", module.attribute(session, suspended, CKA_VALUE));

    let (wrapping, method) = (module.aes_wrapping_key(session), mechanism(CKM_AES_KEY_WRAP_KWP));
    recording.add_call("an unextractable key", module.wrap(session, method, wrapping, pair.private));
    let secret = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES)];
    recording.add_call("a forged key", module.unwrap(session, method, wrapping, &[1; 40], &secret));
    assert_eq!(call!(module, C_Logout, session), CKR_OK);
    module.login(session, CKU_SO, SO_PIN).expect("a login");
    recording.add_call("an officer's key", module.generate(session, CKM_AES_KEY_GEN, &trusted[..1]));
    assert_eq!(call!(module, C_Logout, session), CKR_OK);
}

fn find_private_key(module: &Module, session: CK_SESSION_HANDLE, label: &str) -> CK_OBJECT_HANDLE {
    let template = [number(CKA_CLASS, CKO_PRIVATE_KEY), bytes(CKA_LABEL, label.as_bytes())];
    module.find(session, &template).expect("a search")[0]
}

fn alter_key(token: &AdministeredToken) {
    let id =
        token.local.run_for_json(&["key", "info", "pair"])["id"].as_str().expect("an ID").replace('-', "");
    let file = rusqlite::Connection::open(token.local.path("token.db")).expect("the token's file");
    let altered = file.execute("UPDATE records SET body = zeroblob(length(body)) WHERE id = unhex(?1)", [id]);
    assert_eq!(altered, Ok(1));
}

fn check_recording(name: &str, choose_machine: impl Fn(&AdministeredToken) -> Machine) {
    let mut token = AdministeredToken::start();
    SET_UP_COMMANDS.iter().for_each(|line| drop(token.local.run(&words(line))));
    let plain_config = std::fs::read(&token.local.config).expect("the configuration");
    prepend_options(&token.local.config, &format!("log = {:?}\n", token.local.path("host.log")));
    token.host.restart(&[]);
    std::fs::write(&token.local.config, plain_config).expect("the configuration");
    let machine = choose_machine(&token);
    write_inputs(&machine);
    let files = vec![
        ("log", machine.path("program.log"), 0),
        ("trace", machine.path("program.trace"), 0),
        ("host log", token.local.path("host.log"), 0),
    ];
    let mut recording = Recording { text: String::new(), files };
    recording.skip_new_lines();

    for line in [USER_COMMANDS, OFFICER_COMMANDS].concat() {
        recording.add_command(line, |words| machine.command(words));
    }
    for line in STRANGER_COMMANDS {
        recording.add_command(line, |words| {
            let mut command = machine.command(words);
            command.user_password(b"a wrong guess").officer_password(b"a wrong guess");
            command
        });
    }
    let program = machine.path("program.toml");
    std::fs::copy(&machine.config, &program).expect("a configuration");
    let (log, trace) = (machine.path("program.log"), machine.path("program.trace"));
    prepend_options(&program, &format!("log = {log:?}\ntrace = {trace:?}\n"));
    let module = load_client_module(&program);
    let session = module.session(RW).expect("a session");
    record_calls(&mut recording, &module, session);

    module.login(session, CKU_USER, PIN).expect("a login");
    let key = find_private_key(&module, session, "pair");
    alter_key(&token);
    recording.add_call("an altered key", pkcs11_tests::check(set(&module, session, key, CKA_LABEL, b"new")));
    assert_eq!(call!(module, C_Finalize, std::ptr::null_mut()), CKR_OK);
    for line in COMMANDS_AFTER_DAMAGE {
        recording.add_command(line, |words| machine.command(words));
    }

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("failures/{name}.txt"));
    let text = recording.redact(token.local.config.parent().expect("a directory"));
    snapbox::Assert::new().action_env("SNAPSHOTS").eq(text, snapbox::Data::read_from(&path, None).raw());
}

#[test]
fn failures_of_a_local_token_say_what_was_recorded() {
    check_recording("local", |token| Machine::at(&token.local.config));
}

#[test]
fn failures_through_the_socket_say_what_was_recorded() {
    check_recording("socket", AdministeredToken::socket_client);
}

#[test]
fn failures_over_tls_say_what_was_recorded() {
    check_recording("tls", |token| token.enroll("web", &["so", "user"]));
}
