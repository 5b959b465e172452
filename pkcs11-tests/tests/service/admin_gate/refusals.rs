//! Walks the whole table of requests with each kind of caller. A new row is tested without a change here, and must be
//! refused to all but officers unless it is added to one of the lists below.

use super::{RawClient, failure_message, read_log, refusals_of};
use pkcs11_tests::approvers::Approvers;
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output};
use pkcs11_tests::officer::{AdministeredToken, Machine};
use pkcs11_tests::service::Service;
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{PIN, SO_PIN, cheap_config};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use strongroom_base::error::Code;
use strongroom_model::token::Role;
use strongroom_protocol::admin::requests::users::LockUser;
use strongroom_protocol::admin::requests::{self, RequestKind};

/// The requests that every client may make, because approvers have no account.
const NO_LOGIN: &[&str] = &[
    "approve_request",
    "begin_request",
    "finish_request",
    "list_approvers",
    "list_original_hosts",
    "list_requests",
    "set_lock_by_approvers",
    "show_quorum",
];

/// The further requests that everybody with a login may make.
const OWN_ACCOUNT: &[&str] = &[
    "cancel_request",
    "change_password",
    "close_key",
    "disable_second_factor",
    "enable_second_factor",
    "list_openings",
    "list_outdated_members",
    "preview_change_password",
    "request_opening",
    "use_former_password",
];

/// The further requests that an auditor may make.
const READ_ONLY: &[&str] = &[
    "check_cluster",
    "classify_backups",
    "describe_audit_log",
    "export_audit_log",
    "follow_audit_log",
    "list_audit_entries",
    "list_backups",
    "list_clients",
    "list_members",
    "list_resets",
    "list_users",
    "show_cluster_status",
    "verify_audit_log",
    "verify_cluster",
    "verify_token",
];

/// Sends a request with an argument that no request has, so that it is never executed. Returns whether it passed the gate,
/// behind which the arguments are decoded.
fn passes_gate(client: &RawClient, kind: &RequestKind) -> bool {
    const UNKNOWN_ARGUMENT: &[u8] = b"\xa1\x67unknown\x01";
    let failure = client.send_encoded(kind, UNKNOWN_ARGUMENT.to_vec()).expect_err(kind.name);
    !matches!(failure.pkcs11_error, Some(Code::ActionProhibited | Code::UserNotLoggedIn))
}

fn start_with_auditor() -> AdministeredToken {
    let token = AdministeredToken::start();
    token.local.run(&["user", "create", "carol", "--role", "auditor"]);
    token
}

/// Threat model, "Remote administration": a client that names no officer, and an officer's password
/// Threat model, "Remote administration": an officer's client, without the password
/// Threat model, "Remote administration": an auditor's client and password
#[test]
fn each_request_is_refused_and_recorded_unless_the_caller_has_its_right() {
    let token = start_with_auditor();
    let everything: Vec<_> = requests::all().map(|kind| kind.name).collect();
    let for_auditors = [NO_LOGIN, OWN_ACCOUNT, READ_ONLY].concat();
    assert!(for_auditors.iter().all(|name| everything.contains(name)), "a listed request does not exist");
    let (officer, auditor) = (Some((Role::Officer, "so", SO_PIN)), Some((Role::Auditor, "carol", PIN)));
    let user = Some((Role::User, "user", PIN));
    let callers = [
        ("named-officer", &["so"][..], officer, &everything[..], ""),
        ("anybody-as-officer", &[], officer, OWN_ACCOUNT, "not-named"),
        ("anybody-as-auditor", &[], auditor, OWN_ACCOUNT, "not-named role"),
        ("named-auditor", &["carol", "so"], auditor, &for_auditors, "role"),
        ("named-user", &["user", "so"], user, OWN_ACCOUNT, "role"),
        ("no-login", &["so"], None, &[], "no-login"),
    ];
    for (name, users, login, allowed, reasons) in callers {
        let (machine, allowed) = (token.enroll(name, users), [NO_LOGIN, allowed].concat());
        let connect = || match login {
            Some((role, name, password)) => RawClient::log_in(&machine, role, name, password),
            None => RawClient::connect(&machine),
        };
        let mut client = connect();
        for kind in requests::all() {
            assert_eq!(passes_gate(&client, kind), allowed.contains(&kind.name), "{name}: {}", kind.name);
            // The service closes the connection after malformed arguments.
            if client.0.is_closed() {
                client = connect();
            }
        }
        let log = read_log(&token.local);
        let recorded: Vec<_> = refusals_of(&log, name).map(|entry| &entry["details"]["asked"]).collect();
        let refused: Vec<_> = everything.iter().filter(|request| !allowed.contains(request)).collect();
        assert_eq!(recorded, refused, "{name}");
        for entry in refusals_of(&log, name) {
            assert!(reasons.split(' ').any(|reason| entry["details"]["reason"] == reason), "{entry}");
            assert_eq!(entry["actor"]["name"].as_str(), login.map(|(_, name, _)| name), "{entry}");
            assert!(entry["process"]["program"].as_str().is_some_and(|at| at.starts_with("127.")), "{entry}");
        }
    }
}

/// Returns a valid command line that makes this request.
fn command_line(kind: &RequestKind) -> Vec<&'static str> {
    let arguments = match kind.command {
        "approver add" | "approver replace" => "new --public-key ../approver.pub",
        "approver remove" => "new",
        "quorum set" => "off",
        "audit prune" => "--before 1s --exported ../export.jsonl",
        "backup create" => "--out stolen --passphrase-file ../passphrase",
        "cluster invite" | "cluster remove" | "serve enroll" | "user create" => "new",
        "serve renew" => "desk --for 1d",
        "serve revoke" => "desk",
        "user rename" => "user new",
        "reset approve" | "reset cancel" | "reset request" | "serve logout" => "victim",
        "user delete" | "user lock" | "user set-password" | "user unlock" => "victim",
        _ => "",
    };
    kind.command.split(' ').chain(arguments.split_whitespace()).collect()
}

/// The commands that need an officer or an auditor, each once.
fn administrative_commands() -> Vec<&'static RequestKind> {
    let mut seen = BTreeSet::new();
    let needs_no_role = [NO_LOGIN, OWN_ACCOUNT].concat();
    requests::all().filter(|kind| !needs_no_role.contains(&kind.name) && seen.insert(kind.command)).collect()
}

#[test]
fn each_command_is_refused_before_it_sends_a_password() {
    let token = start_with_auditor();
    token.local.run(&["user", "create", "victim"]);
    token.local.run(&["audit", "export", "--out", "export.jsonl"]);
    std::fs::write(token.local.path("passphrase"), "a passphrase of some length").expect("a file");
    let approvers = Approvers::generate(&["new"]);
    std::fs::write(token.local.path("approver.pub"), approvers.public_key("new")).expect("a file");
    let callers = [("anybody", &[][..], "so"), ("web", &["user"], "user"), ("auditor", &["carol"], "carol")];
    let machines = callers.map(|(name, users, _)| token.enroll(name, users));
    let mut expected = Vec::new();
    for ((name, _, person), machine) in callers.into_iter().zip(&machines) {
        for kind in administrative_commands() {
            if name == "auditor" && READ_ONLY.contains(&kind.name) {
                continue;
            }
            let output = machine.command(&command_line(kind)).args(["--user", person]).run();
            let text = combined_output(&output);
            // For a monitoring system, 3 means that the state is unknown.
            let code = if kind.command.ends_with("--check") { 3 } else { 1 };
            assert_eq!(output.status.code(), Some(code), "{name}: {}: {text}", kind.command);
            assert_contains(&text, if name == "anybody" { "does not name so" } else { "needs an officer" });
            expected.push((name, person));
        }
    }
    let log = read_log(&token.local);
    let by_clients = log.iter().filter(|entry| entry["process"]["client"].is_string());
    let recorded = by_clients.map(|entry| {
        assert_eq!(entry["event"], "access-refused", "no login, and no act: {entry}");
        let text = |value: &'_ serde_json::Value| value.as_str().expect("a name").to_owned();
        format!("{} {}", text(&entry["process"]["client"]), text(&entry["user"]["name"]))
    });
    let expected: Vec<_> = expected.iter().map(|(name, person)| format!("{name} {person}")).collect();
    assert_eq!(recorded.collect::<Vec<_>>(), expected);
}

/// Threat model, "Remote administration": a revoked client and an officer's password
#[test]
fn revoked_client_is_refused_and_recorded() {
    let token = AdministeredToken::start();
    let log_in = |_| RawClient::log_in(&token.desk, Role::Officer, "so", SO_PIN);
    let connected: Vec<_> = requests::all().map(log_in).collect();
    let mut follower = token.desk.command(&["audit", "follow", "--since", "1h"]);
    let mut follower = follower.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("a command");
    let mut followed = BufReader::new(follower.stdout.take().expect("its output")).lines();
    followed.next().expect("the stream has begun").expect("a line");

    token.local.run(&["serve", "revoke", "desk"]);
    token.local.run(&["user", "create", "afterwards"]);
    for (client, kind) in connected.iter().zip(requests::all()) {
        // The gate refuses the request, the service has closed the connection, or this process knows of the revocation.
        let message = client.send_encoded(kind, b"\xa0".to_vec()).expect_err("a failure").to_line();
        assert!(
            ["revoked", "was lost"].iter().any(|text| message.contains(text)),
            "{}: {message}",
            kind.name
        );
    }
    assert!(followed.map_while(Result::ok).all(|line| !line.contains("afterwards")));
    assert!(!follower.wait().expect("its end").success());

    assert_contains(&token.desk.run_expecting_failure(&["user", "lock", "user"]), "revoked");
    wait_until("the attempt to connect is recorded", || {
        refusals_of(&read_log(&token.local), "desk")
            .any(|entry| entry["details"]["reason"] == "revoked" && entry["details"]["asked"].is_null())
    });
    let log = read_log(&token.local);
    assert!(log.iter().all(|entry| entry["details"]["request"].is_null()), "a change was executed");
}

#[test]
fn revoked_certificate_without_its_key_is_not_recorded() {
    let token = AdministeredToken::start();
    let (web, other) = (token.enroll("web", &["user"]), token.enroll("other", &["user"]));
    for name in ["web", "desk"] {
        token.local.run(&["serve", "revoke", name]);
    }
    let split_identity = |machine: &Machine| {
        let mut key = std::fs::read_to_string(machine.path("client-0.pem")).expect("an identity");
        let certificate = key.split_off(key.find("-----BEGIN CERTIFICATE").expect("a certificate"));
        (key, certificate)
    };
    let mixed = split_identity(&other).0 + &split_identity(&web).1;
    std::fs::write(other.path("client-0.pem"), mixed).expect("a file");
    assert!(!other.run_expecting_failure(&["status"]).contains("revoked"));

    assert_contains(&token.desk.run_expecting_failure(&["status"]), "revoked");
    wait_until("the later attempt is recorded", || refusals_of(&read_log(&token.local), "desk").count() > 0);
    assert_eq!(refusals_of(&read_log(&token.local), "web").count(), 0);
}

/// The gate checks a stream before each chunk, also where the service does not close the connection.
#[test]
fn lock_ends_a_stream() {
    let token = start_with_auditor();
    let mut follower = token.enroll("laptop", &["carol"]).command(&["audit", "follow", "--since", "1h"]);
    follower.args(["--user", "carol"]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut follower = follower.spawn().expect("a command");
    let mut followed = BufReader::new(follower.stdout.take().expect("its output")).lines();
    followed.next().expect("the stream has begun").expect("a line");
    token.local.run(&["user", "lock", "carol"]);
    token.local.run(&["user", "create", "afterwards"]);
    wait_until("the stream ends", || follower.try_wait().expect("its state").is_some());
    assert!(followed.map_while(Result::ok).all(|line| !line.contains("afterwards")));
    assert_eq!(follower.wait().expect("its end").code(), Some(1));
}

#[test]
fn repeated_refusals_are_counted_and_reveal_no_users() {
    let token = AdministeredToken::start();
    let web = token.enroll("web", &["user"]);
    let client = RawClient::log_in(&web, Role::User, "user", PIN);
    let connection = client.0.connection().expect("a remote token");
    let kind = requests::find("lock_user").expect("a request");
    let answer_for = |name: &str| {
        failure_message(connection.check_right(kind, Some(name.to_owned())).result).replace(name, "NAME")
    };
    for number in 0..50 {
        assert_eq!(answer_for(&format!("guess-{number}")), answer_for("so"));
    }
    for _ in 0..100 {
        assert_contains(&failure_message(client.send(LockUser { user: "so".into() })), "needs an officer");
    }
    let log = read_log(&token.local);
    let counts: Vec<_> = refusals_of(&log, "web").map(|entry| entry["details"]["more"].as_str()).collect();
    assert_eq!(counts, [[None, None, None, Some("6"), Some("89")]; 2].concat());
}

#[test]
fn client_is_told_which_commands_need_a_host() {
    let token = AdministeredToken::start();
    for line in ["seal status", "cluster resync", "backup prune", "serve host-key", "slot rename new"] {
        assert_contains(&token.desk.run_expecting_failure(&line.split(' ').collect::<Vec<_>>()), "on a host");
    }
    let (_directory, config) = cheap_config();
    let without_token = Service::start(&config);
    let advice = |config| combined_output(&Machine::at(config).command(&["status"]).run());
    assert_contains(&advice(&without_token.client), "`strongroom init` (on a host)");
    let on_host = advice(&config);
    assert!(on_host.contains("init`") && !on_host.contains("(on a host)"), "{on_host}");
}
