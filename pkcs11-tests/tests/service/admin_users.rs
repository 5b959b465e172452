//! `strongroom user` and `strongroom reset` on a client of a service.

use cryptoki_sys::CKU_USER;
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output};
use pkcs11_tests::network::{self, Host, load_client_module};
use pkcs11_tests::officer::{AdministeredToken, Machine};
use pkcs11_tests::{PIN, SO_PIN};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Output, Stdio};

/// The value of STRONGROOM_NEW_PASSWORD. The colon must not be mistaken for the end of a name.
const NEW_PASSWORD: &str = "so:brand-new";

/// Builds a command from a line without quotes.
fn command(machine: &Machine, line: &str) -> Command {
    let mut command = machine.command(&line.split(' ').collect::<Vec<_>>());
    command.env("STRONGROOM_NEW_PASSWORD", NEW_PASSWORD);
    command
}

/// Like [`command`], for a crypto user or officer whose password is [`NEW_PASSWORD`].
fn with_new_password(machine: &Machine, line: &str) -> Command {
    let mut command = command(machine, line);
    command.user_password(NEW_PASSWORD.as_bytes()).officer_password(NEW_PASSWORD.as_bytes());
    command
}

fn account(token: &AdministeredToken, name: &str) -> Value {
    let list = token.local.run_for_json(&["user", "list"]);
    let mut users = list["users"].as_array().expect("users").iter();
    users.find(|user| user["username"] == name).cloned().unwrap_or_default()
}

/// Runs a shell line in a new terminal, in which `$S` is this command, and types `input`.
fn run_in_terminal(command: &Command, line: &str, input: &str) -> Output {
    let words: Vec<_> = std::iter::once(command.get_program()).chain(command.get_args()).collect();
    let mut terminal = Command::new("script");
    terminal.args(["-qec", &format!("{line}; exit $?"), "/dev/null"]);
    terminal.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    terminal.env("S", words.join(" ".as_ref())).env("SHELL", "/bin/sh");
    let mut terminal = terminal.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("script");
    let mut keyboard = terminal.stdin.take().expect("standard input");
    keyboard.write_all(input.as_bytes()).expect("type");
    terminal.wait_with_output().expect("wait for the command")
}

#[test]
fn results_equal_those_on_the_host() {
    let lines = [
        ("user create alice", 0),
        ("user create alice", 1),
        ("user create no/name", 1),
        ("user create carol --role CO", 0),
        ("user lock alice", 0),
        ("user lock so", 1),
        ("user lock nobody", 1),
        ("user list", 0),
        ("user unlock alice", 0),
        ("user unlock alice", 0),
        ("user set-password alice --destroy-objects --new-password-file short", 1),
        ("user set-password alice --destroy-objects --end-logins", 0),
        ("user set-password nobody", 1),
        ("user former-password --user so --former-password-file short", 1),
        ("user rename user web", 0),
        ("user rename web carol", 1),
        ("user delete alice", 0),
        ("user delete so", 1),
        ("reset request web", 1),
        ("reset list", 0),
        ("user change-password --user so --new-password-file short", 1),
        ("user change-password --user so --end-logins", 0),
    ];
    let variable =
        regex::Regex::new(r"[0-9a-f]{8}-[0-9a-f-]{27}|(process |--config )[^ )]+").expect("a pattern");
    for (policy, format) in [("keeps", ""), ("destroys", " --json")] {
        let [here, there] = [(); 2].map(|()| AdministeredToken::start_with(&["--reset-policy", policy]));
        // A password change on the host asks the configured socket for the service's programs.
        let config = std::fs::read_to_string(&here.local.config).expect("the configuration");
        let socket = format!("[service]\nsocket = {:?}\n", here.local.path(&here.host.address));
        std::fs::write(&here.local.config, config + &socket).expect("the configuration");
        let run = |machine: &Machine, line: &str| {
            std::fs::write(machine.path("short"), "abc").expect("a password file");
            let output = command(machine, &format!("{line}{format}")).run();
            let texts = [output.stdout, output.stderr].map(|text| String::from_utf8(text).expect("text"));
            (output.status.code(), texts.map(|text| variable.replace_all(&text, "*").into_owned()))
        };
        for (line, code) in lines {
            let (local, remote) = (run(&here.local, line), run(&there.desk, line));
            assert_eq!(local, remote, "{policy}: {line}");
            assert_eq!(remote.0, Some(code), "{policy}: {line}: {remote:?}");
        }
    }
}

#[test]
fn reset_destroys_objects_only_with_consent() {
    let token = AdministeredToken::start_with(&["--reset-policy", "destroys"]);
    token.local.run(&["key", "create", "hers", "--type", "AES-256"]);
    // No new password is supplied: the refusal comes before the prompt.
    let refused = token
        .desk
        .command(&["user", "set-password", "user"])
        .env_remove("STRONGROOM_PASSWORD")
        .expect_failure();
    assert_contains(&refused, "loses all private objects");
    // On the host it also comes before the officer's login.
    let refused = command(&token.local, "user set-password user").officer_password(b"wrong").expect_failure();
    assert_contains(&refused, "loses all private objects");
    assert_eq!(account(&token, "so")["failures"], 0);
    assert_contains(&token.local.run(&["key", "list"]), "hers");

    command(&token.desk, "user set-password user --destroy-objects").expect_success();
    assert!(!with_new_password(&token.local, "key list").expect_success().contains("hers"));
}

#[test]
fn quorum_resets_a_password_from_two_machines() {
    let token = AdministeredToken::start_with(&["--reset-policy", "quorum", "--reset-threshold", "2"]);
    token.desk.run(&["user", "create", "carol", "--role", "CO"]);
    let laptop = token.enroll("laptop", &["carol"]);
    command(&laptop, "user change-password --user carol").officer_password(PIN).expect_success();
    token.desk.run(&["user", "create", "user"]);
    token.local.run(&["key", "create", "hers", "--type", "AES-256"]);

    token.desk.run(&["reset", "request", "user"]);
    token.desk.run(&["reset", "cancel", "user"]);
    assert_contains(
        &with_new_password(&laptop, "reset approve user").expect_failure(),
        "nobody has requested",
    );
    token.desk.run(&["reset", "request", "user"]);
    command(&token.desk, "user set-password user").expect_failure();
    with_new_password(&laptop, "reset approve user").expect_success();
    let pending = token.desk.run_for_json(&["reset", "list"]);
    assert_eq!(pending["resets"][0]["approved_by"], json!(["so", "carol"]));
    assert_eq!(pending, token.local.run_for_json(&["reset", "list"]));
    command(&token.desk, "user set-password user").expect_success();

    // The user's own change distributes new shares, and keeps the key too.
    let web = token.enroll("web", &["user"]);
    let own = std::str::from_utf8(PIN).expect("text");
    with_new_password(&web, "user change-password").env("STRONGROOM_NEW_PASSWORD", own).expect_success();
    assert_contains(&web.run(&["key", "list"]), "hers");
}

#[test]
fn crypto_user_changes_own_password_and_learns_of_nobody_else() {
    let token = AdministeredToken::start();
    let (web, anybody) = (token.enroll("web", &["user"]), token.enroll("kiosk", &[]));
    web.run(&["key", "create", "hers", "--type", "AES-256"]);
    let module = load_client_module(&web.config);
    let session = module.user();

    let wrong = command(&web, "user change-password").user_password(b"wrong-one").expect_failure();
    assert_contains(&wrong, "is wrong");
    assert_eq!(account(&token, "user")["failures"], 1);
    let changed = command(&web, "user change-password --json").run();
    let expected = json!({ "username": "user", "logins_ended": true, "programs": [] });
    assert_eq!(combined_output(&changed).trim(), json!({ "error_code": 0, "data": expected }).to_string());
    assert_eq!(account(&token, "user")["password"], "own");
    assert_contains(&with_new_password(&web, "key list").expect_success(), "hers");
    let pin = format!("user:{NEW_PASSWORD}");
    assert_eq!(module.login(session, CKU_USER, pin.as_bytes()), Ok(()), "the program was logged out");

    // A client for anybody names no officer, so an officer learns nothing there either.
    for line in
        ["user change-password --end-logins --json", "user change-password --end-logins --json --user so"]
    {
        let output = with_new_password(&anybody, line).officer_password(SO_PIN).expect_success();
        assert_contains(&output, r#""programs":[]"#);
    }
    let at_desk =
        with_new_password(&token.desk, "user change-password --end-logins --user so").expect_success();
    assert_contains(&at_desk, "programs on kiosk");

    let entries =
        token.local.command(&["audit", "export"]).officer_password(NEW_PASSWORD.as_bytes()).expect_success();
    let change = entries.lines().find(|entry| entry.contains("password-changed")).expect("an entry");
    assert_contains(change, r#""client":"web""#);
}

#[test]
fn client_cannot_change_the_password_of_another_user() {
    let token = AdministeredToken::start();
    token.desk.run(&["user", "create", "alice"]);
    let web = token.enroll("web", &["user"]);
    for line in
        ["user change-password --user NAME", "user set-password NAME", "user set-password NAME --user user"]
    {
        let refusal =
            |name| command(&web, &line.replace("NAME", name)).expect_failure().replace(name, "NAME");
        assert_eq!(refusal("alice"), refusal("nemo"), "the refusal shows whether a user exists");
    }
    token.local.run(&["key", "list", "--user", "alice"]);
    assert_eq!(account(&token, "alice")["password"], "given");
}

#[test]
fn former_password_opens_a_restored_key() {
    let token = AdministeredToken::start_with(&["--reset-policy", "destroys"]);
    let web = token.enroll("web", &["user"]);
    let on_host = |line: &str| {
        command(&token.local, line).env("STRONGROOM_BACKUP_PASSPHRASE", "a long passphrase").expect_success()
    };
    web.run(&["key", "create", "hers", "--type", "AES-256"]);
    let id = web.run_for_json(&["key", "list"])["keys"][0]["id"].as_str().expect("an id").to_owned();
    on_host("backup create --out before");
    web.run(&["key", "delete", "hers", "--yes"]);
    command(&web, "user change-password").expect_success();
    on_host(&format!("backup restore before --only-key {id}"));

    std::fs::write(web.path("former"), PIN).expect("a password file");
    with_new_password(&web, "user former-password --former-password-file former").expect_success();
    assert_contains(&with_new_password(&web, "key list").expect_success(), "hers");
    assert_eq!(token.local.audit_events("former-password-used").len(), 1);
}

#[test]
fn terminal_confirms_the_logout_and_drops_its_cached_login() {
    let token = AdministeredToken::start();
    let web = token.enroll("web", &["user"]);
    let strongroom = command(&web, "--slot 0");

    let declined = combined_output(&run_in_terminal(&strongroom, "$S user change-password", "no\n"));
    assert_contains(&declined, "logs user out of all running programs");
    assert!(!declined.contains("desk"), "{declined}");
    assert_eq!(account(&token, "user")["password"], "given");

    let line = "$S login && $S user change-password && ! $S logout";
    let agreed = run_in_terminal(&strongroom, line, "yes\n");
    assert!(agreed.status.success(), "{}", combined_output(&agreed));
    assert_contains(&combined_output(&agreed), "This terminal is logged out: ");
    assert_eq!(account(&token, "user")["password"], "own");
}

#[test]
fn interactive_session_never_tries_its_former_password_at_another_host() {
    let token = AdministeredToken::start();
    let mut hosts = [(); 2].map(|()| Host::start(&token.local.config));
    let web = Machine::at(&network::enroll(&[&hosts[0], &hosts[1]], "web", &["--users", "user"]));
    let mut shell = command(&web, "interactive --no-history");
    let mut shell =
        shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("start");
    let mut input = shell.stdin.take().expect("standard input");
    let mut lines =
        BufReader::new(shell.stdout.take().expect("standard output")).lines().map_while(Result::ok);

    // The session stays logged in, although the change replaces the user's keys.
    writeln!(input, "login user\nuser change-password\nkey create after --type AES-256").expect("type");
    assert!(lines.any(|line| line.contains("Created after")));
    hosts.iter_mut().find(|host| host.has_login()).expect("the session's host").kill();
    writeln!(input, "key list").expect("type");
    drop(input);

    assert_contains(&combined_output(&shell.wait_with_output().expect("end")), "was not tried");
    assert_eq!(account(&token, "user")["failures"], 0);
}
