//! Tests the password reset policy, which decides whether a user's keys survive a reset by an officer: how `init`
//! prompts for it, and how `doctor` reports it.

use super::{serial_guard, to_lossy_string};
use pkcs11_tests::cli::CliFixture;

/// A Python script that runs a command in a pseudo-terminal. It types a password at each password prompt, and its next
/// argument at each other prompt.
const TERMINAL_SCRIPT: &str = r#"
import os, pty, signal, sys, termios, time
signal.alarm(60)
answers = sys.argv[2:]
pid, terminal = pty.fork()
if pid == 0:
    os.execvp("bash", ["bash", "-c", sys.argv[1]])
seen = b""
while True:
    try:
        seen += os.read(terminal, 4096)
    except OSError:
        break
    if seen.endswith(b"[keeps]: "):
        os.write(terminal, answers.pop(0).encode() + b"\n")
        seen = b""
    elif seen.endswith(b": ") and b"assword for" in seen.splitlines()[-1]:
        while termios.tcgetattr(terminal)[3] & termios.ECHO:
            time.sleep(0.01)
        os.write(terminal, b"typed-password\n")
        seen = b""
assert os.waitpid(pid, 0)[1] == 0 and not answers, (seen, answers)
"#;

/// Returns a fixture whose configuration names a token that does not exist yet.
fn create_fixture_without_token() -> CliFixture {
    let vault = CliFixture::new();
    vault.write(
        "strongroom.toml",
        to_lossy_string(&vault.read("strongroom.toml")).replace("token.db", "new/token.db"),
    );
    vault
}

#[test]
fn init_prompts_for_reset_policy_only_when_interactive() {
    let (_guard, vault) = (serial_guard(), create_fixture_without_token());
    vault.write("terminal.py", TERMINAL_SCRIPT);
    let typing = "env -u STRONGROOM_PASSWORD -u STRONGROOM_OFFICER_PASSWORD strongroom init";
    for (command, answers, policy, has_user) in [
        (typing.to_owned(), "unknown destroys", "destroys", true),
        (typing.to_owned(), "''", "keeps", true),
        (typing.to_owned(), "quorum", "quorum of 2", false),
        (format!("{typing} --reset-policy destroys"), "", "destroys", true),
        (format!("{typing} </dev/null"), "", "keeps", true),
        ("strongroom init".to_owned(), "", "keeps", true),
    ] {
        vault.run_shell(&format!("rm -rf new; python3 terminal.py '{command}' {answers}"));
        assert_eq!(vault.json(&["cluster", "info"])["reset_policy"], policy, "{command}");
        assert_eq!(vault.checked_output(&["user", "list"]).contains(" CU "), has_user, "{command}");
    }
}

#[test]
fn doctor_explains_reset_policy() {
    let (_guard, vault) = (serial_guard(), create_fixture_without_token());
    for (policy, allows) in
        [("keeps", "any one officer"), ("quorum", "officers together"), ("destroys", "destroys that")]
    {
        vault.run_shell(&format!("rm -rf new; strongroom init --reset-policy {policy}"));
        let output = to_lossy_string(&vault.run(&["doctor", "--quick"]).stdout);
        let line =
            output.lines().find(|line| line.contains("reset policy")).unwrap_or_else(|| panic!("{output}"));
        assert!(line.contains(policy) && line.contains(allows), "{line}");
    }
}
