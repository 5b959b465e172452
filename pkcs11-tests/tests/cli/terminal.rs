//! Tests the CLI's terminal features: persistent logins (`strongroom login`), and tab completion of key and user names.

use pkcs11_tests::cli::{CliFixture, combined_output};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

/// Runs a shell command line in a new process session, as a terminal would, with no password in the environment.
fn run_in_terminal(vault: &CliFixture, line: &str) -> Output {
    let own = vault.command::<&str>(&[]);
    let tool = std::path::Path::new(own.get_program()).parent().expect("the parent directory").to_owned();
    let path = std::env::var("PATH").unwrap_or_default();
    // The trailing `exit` keeps the shell from `exec`ing the last command.
    let mut shell = Command::new("setsid");
    shell.args(["--wait", "bash", "-c", &format!("{line}\nexit $?")]).current_dir(vault.directory());
    shell.env("PATH", format!("{}:{path}", tool.display())).env("HOME", vault.directory());
    shell.env("STRONGROOM_CONFIG", "strongroom.toml").stdin(std::process::Stdio::null());
    shell.output().expect("setsid")
}

/// Returns a shell command that prints the tab completions for the end of this line.
fn completion_command(line: &str) -> String {
    let last = line.split(' ').count() - 1;
    format!(
        "_CLAP_COMPLETE_INDEX={last} _CLAP_IFS=$'\\n' STRONGROOM_COMPLETE=bash strongroom -- {line}\"\"\necho"
    )
}

const LOGIN_COMMAND: &str = "strongroom login alice --password-file password";

fn terminal_fixture() -> CliFixture {
    let fixture = CliFixture::new();
    fixture.write("password", "battery-staple\n");
    fixture
}

#[test]
fn login_is_limited_to_its_terminal_and_duration() {
    let vault = terminal_fixture();
    let ran = run_in_terminal(
        &vault,
        &format!("set -e; {LOGIN_COMMAND}; strongroom key create web; strongroom key info web"),
    );
    assert!(ran.status.success() && combined_output(&ran).contains("alice"), "{}", combined_output(&ran));
    // A second terminal cannot use the login, even while the first terminal is still open.
    let line = format!("{LOGIN_COMMAND}; setsid --wait strongroom key list");
    let other = run_in_terminal(&vault, &line);
    assert!(
        !other.status.success() && combined_output(&other).contains("Password of"),
        "{}",
        combined_output(&other)
    );
    let ended =
        run_in_terminal(&vault, &format!("{LOGIN_COMMAND}; strongroom logout && ! strongroom key list"));
    assert!(
        ended.status.success() && combined_output(&ended).contains("is logged out"),
        "{}",
        combined_output(&ended)
    );
    let late =
        run_in_terminal(&vault, &format!("{LOGIN_COMMAND} --for 1s; sleep 2.5; ! strongroom key list"));
    assert!(late.status.success(), "{}", combined_output(&late));
    let wrong =
        run_in_terminal(&vault, "strongroom login bob --password-file strongroom.toml; ! strongroom logout");
    assert!(
        wrong.status.success() && combined_output(&wrong).contains("is wrong"),
        "{}",
        combined_output(&wrong)
    );
}

/// Shell code that requests the cached password from the background process of `strongroom login`, as the CLI does.
const REQUEST_PASSWORD_SCRIPT: &str = r#"
name=$(grep -o "strongroom-login-$UID-$$-.*" /proc/net/unix)
ask='use Socket; $SIG{PIPE} = "IGNORE"; socket(S, AF_UNIX, SOCK_STREAM, 0); connect(S, pack("S a*", AF_UNIX, "\0$ARGV[0]")) or die $!;
    syswrite(S, "?"); sysread(S, $answer, 4096); print $answer'
"#;

/// Logs in, and returns the response to a request that the command `runner` starts.
fn request_password(vault: &CliFixture, runner: &str) -> String {
    let ran = run_in_terminal(
        vault,
        &format!(
            "{LOGIN_COMMAND} >&2 || exit\n{REQUEST_PASSWORD_SCRIPT}\n{runner} perl -e \"$ask\" \"$name\""
        ),
    );
    assert!(ran.status.success(), "{runner}: {}", combined_output(&ran));
    String::from_utf8_lossy(&ran.stdout).into_owned()
}

/// Threat model, "A logged-in terminal": a program in this terminal
/// Threat model, "A logged-in terminal": another program of the same account
#[test]
fn only_programs_of_its_terminal_get_the_password() {
    let vault = terminal_fixture();
    assert_eq!(request_password(&vault, ""), "alice\nbattery-staple");
    assert_eq!(request_password(&vault, "setsid --wait"), "", "another terminal must not get the password");
}

/// Threat model, "A logged-in terminal": another account that is not root
#[test]
#[ignore = "needs root"]
fn as_root_other_accounts_do_not_get_the_password() {
    let vault = terminal_fixture();
    assert_eq!(request_password(&vault, ""), "alice\nbattery-staple");
    let response = request_password(&vault, "setpriv --reuid 65534 --clear-groups");
    assert_eq!(response, "", "another account must not get the password");
    // Check that the login process is non-dumpable: the kernel then makes root the owner of its `/proc/PID/mem`.
    let hold = "setpriv --reuid 65534 --clear-groups strongroom login --hold token --for 5s";
    let line = format!(
        "coproc {{ printf 'a\\nb' | exec {hold}; }}; read -rN 1 -u ${{COPROC[0]}}\n\
         stat -c %u /proc/$(pgrep --session 0 --full '^strongroom login')/mem"
    );
    let ran = run_in_terminal(&vault, &line);
    assert_eq!(String::from_utf8_lossy(&ran.stdout), "0\n", "{}", combined_output(&ran));
}

/// Shell code that binds the name of the login socket, fills its backlog, and never accepts a connection.
const SOCKET_SQUATTER_SCRIPT: &str = r#"
squat='use Socket; $| = 1; $name = pack("S a*", AF_UNIX, "\0$ARGV[0]"); socket(S, AF_UNIX, SOCK_STREAM, 0);
    bind(S, $name) or die $!; listen(S, 0); socket(C, AF_UNIX, SOCK_STREAM, 0); connect(C, $name); print "+"; <STDIN>'
"#;

#[test]
fn squatted_login_socket_does_not_hang_commands() {
    let line = format!(
        "{LOGIN_COMMAND} || exit\n{REQUEST_PASSWORD_SCRIPT}\n{SOCKET_SQUATTER_SCRIPT}\nstrongroom logout; coproc perl -e \"$squat\" \"$name\"\n\
         read -rN 1 -u ${{COPROC[0]}} || exit\n\
         timeout 20 strongroom --user alice key list; echo \"listed: $?\"; timeout 20 {LOGIN_COMMAND}"
    );
    let output = combined_output(&run_in_terminal(&terminal_fixture(), &line));
    assert!(!output.contains("listed: 124") && output.contains("may have taken the name"), "{output}");
}

#[test]
fn login_process_exits_with_its_terminal() {
    let vault = terminal_fixture();
    let ran = run_in_terminal(
        &vault,
        &format!("{LOGIN_COMMAND} >&2; pgrep --session 0 --full '^strongroom login'"),
    );
    let process = String::from_utf8_lossy(&ran.stdout).trim().to_owned();
    let proc_path = format!("/proc/{}", process.parse::<u32>().expect("one process"));
    let until = Instant::now() + Duration::from_secs(10);
    while std::path::Path::new(&proc_path).exists() {
        assert!(Instant::now() < until, "the login process outlived its terminal");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn stale_cached_password_is_tried_only_once() {
    let vault = terminal_fixture();
    vault.write("new", "another-one\n");
    let change = "STRONGROOM_OFFICER_PASSWORD=correct-horse strongroom user set-password alice --new-password-file new";
    let line = format!("{LOGIN_COMMAND}; {change}; strongroom key list; strongroom key list");
    let output = combined_output(&run_in_terminal(&vault, &line));
    assert!(output.contains("has changed since"), "{output}");
    let users = vault.json(&["user", "list"]);
    let alice = users["users"].as_array().expect("users").iter().find(|user| user["username"] == "alice");
    assert_eq!(alice.expect("alice")["failures"], 1);
}

/// `user change-password` prompts for the current password, even during a persistent login.
#[test]
fn change_password_prompts_despite_a_persistent_login() {
    let vault = terminal_fixture();
    vault.write("new", "another-one\n");
    let change = "strongroom user change-password --new-password-file new";
    let ran = run_in_terminal(&vault, &format!("{LOGIN_COMMAND}; {change}"));
    assert!(
        !ran.status.success() && combined_output(&ran).contains("Password of alice"),
        "{}",
        combined_output(&ran)
    );
}

#[test]
fn tab_completion_lists_only_visible_names() {
    let vault = terminal_fixture();
    vault.checked_output(&["key", "create", "pair", "--user", "alice"]);
    vault.checked_output(&["key", "create", "secret", "--type", "aes", "--user", "alice"]);
    vault.checked_output(&["key", "create", "a; touch harm", "--user", "alice"]);
    let shown = |line: &str| combined_output(&run_in_terminal(&vault, line));
    let lines = |output: String| output.lines().map(str::to_owned).collect::<Vec<_>>();
    let public = lines(shown(&completion_command("strongroom crypto sign ")));
    assert!(public.contains(&"pair".into()) && !public.contains(&"secret".into()), "{public:?}");
    assert!(!public.iter().any(|name| name.contains([' ', ';']) || name.starts_with('-')), "{public:?}");
    let own =
        lines(shown(&format!("{LOGIN_COMMAND} >/dev/null; {}", completion_command("strongroom key info "))));
    assert!(own.contains(&"secret".into()), "{own:?}");
    let users = lines(shown(&completion_command("strongroom user lock ")));
    assert!(["alice", "bob", "user"].iter().all(|name| users.contains(&(*name).into())), "{users:?}");
    // Repeated tab completion tries a wrong password from the environment only once, so it cannot lock the account.
    let wrong = format!(
        "export STRONGROOM_PIN=bob:wrong\n{}",
        format!("{}\n", completion_command("strongroom key info ")).repeat(7)
    );
    assert!(shown(&wrong).contains("pair"));
    let users = vault.json(&["user", "list"]);
    let bob =
        users["users"].as_array().expect("users").iter().find(|user| user["username"] == "bob").cloned();
    assert_eq!(bob.expect("bob")["failures"], 1);
}

#[test]
fn login_reaches_the_command_of_an_opening() {
    let vault = terminal_fixture();
    let passphrase = "export STRONGROOM_APPROVER_PASSPHRASE=a-long-passphrase";
    vault.run_shell(&format!("{passphrase}
        for name in a b; do
            strongroom approver keygen $name --memory-kib 8 --passes 1; strongroom approver add $name --public-key $name
        done
        strongroom key create root --approvers a,b --needs 2 --user alice"));
    let open =
        "strongroom key open root --approver-key a --approver-key b -- strongroom crypto sign root password";
    let ran = run_in_terminal(&vault, &format!("{passphrase}; {LOGIN_COMMAND}; {open}"));
    assert!(ran.status.success(), "{}", combined_output(&ran));
}
