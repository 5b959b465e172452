//! Tests the approvers, the officers' quorum and its requests, with each kind of bad input.

use pkcs11_tests::approvers::{Approvers, request};
use pkcs11_tests::cheap_config;
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output, words};
use pkcs11_tests::clock::shifted_clock_env;
use pkcs11_tests::officer::{AdministeredToken, Machine};
use serde_json::{Value, json};
use strongroom_client::admin::Session;
use strongroom_model::Id;
use strongroom_model::approval::{Act, ApproverKeyFile, ApproverSecret, Named, Statement, acts};
use strongroom_model::config::Config;
use strongroom_model::token::Role;
use strongroom_protocol::admin::report::{Failure, Report};
use strongroom_protocol::admin::requests::approvals::{ApproveRequest, ListRequests};
use strongroom_protocol::admin::requests::service::{InviteClient, RenewClient};
use strongroom_protocol::admin::requests::{self, AdminRequest};

#[track_caller]
fn assert_refused(at: &Machine, line: &str, reason: &str) {
    assert_contains(&at.run_expecting_failure(&words(line)), reason);
}

fn new_local_token() -> (tempfile::TempDir, Machine) {
    let (directory, config) = cheap_config();
    let local = Machine::at(&config);
    local.run(&["init"]);
    (directory, local)
}

fn list_requests(at: &Machine) -> Vec<Value> {
    at.run_for_json(&["quorum", "list"])["requests"].as_array().expect("a list").clone()
}

/// Returns a token with a quorum of two of alice, bob and carol. Dave has a key, but is not registered.
fn start_with_quorum() -> (AdministeredToken, Approvers) {
    let (token, people) =
        (AdministeredToken::start(), Approvers::generate(&["alice", "bob", "carol", "dave"]));
    token.local.run(&words("user create eve --role CO"));
    for name in ["alice", "bob", "carol"] {
        token.desk.run(&["approver", "add", name, "--public-key", people.public_key(name)]);
    }
    people.set_quorum(&token.desk, 2, &["alice", "bob", "carol"]);
    (token, people)
}

#[test]
fn invalid_approvers_and_quorums_are_refused() {
    let ((_directory, local), people) = (new_local_token(), Approvers::generate(&["alice", "bob", "dave"]));
    let [alice, bob, dave] = ["alice", "bob", "dave"].map(|name| people.public_key(name));
    local.run(&["approver", "add", "alice", "--public-key", alice]);
    local.run(&["approver", "add", "bob", "--public-key", bob]);
    let refusals = [
        (format!("approver add twin --public-key {alice}"), "already the key of alice"),
        (format!("approver replace bob --public-key {alice}"), "already the key of alice"),
        (format!("approver add bob --public-key {dave}"), "already an approver bob"),
        (format!("approver add a,b --public-key {dave}"), "an approver's name"),
        (format!("approver add dave --public-key {dave} --user user"), "needs an officer"),
        (format!("approver replace dave --public-key {dave}"), "no approver dave"),
        ("approver remove dave".into(), "no approver dave"),
        ("quorum set 3 --approvers alice,bob".into(), "a quorum of 3 is larger than its 2 approvers"),
        ("quorum set 1 --approvers alice,bob".into(), "at least 2"),
        ("quorum set 2 --approvers alice,alice".into(), "alice is named twice"),
        ("quorum set 2 --approvers alice,dave".into(), "no approver dave"),
        ("quorum set 2".into(), "--approvers"),
        ("quorum set two --approvers alice,bob".into(), "expected a number"),
        ("quorum cancel 1234".into(), "at least 8 characters"),
        ("quorum cancel 12345678".into(), "no request 12345678"),
    ];
    for (line, reason) in refusals {
        assert_refused(&local, &line, reason);
    }
    assert_eq!(list_requests(&local), [] as [Value; 0]);
    assert_eq!(local.run_for_json(&["approver", "list"])["approvers"].as_array().map(Vec::len), Some(2));
    local.run(&["verify"]);
}

#[test]
fn quorum_takes_effect_only_when_each_new_approver_has_signed() {
    let ((_directory, local), people) = (new_local_token(), Approvers::three());
    people.register(&local);
    let set = "quorum set 2 --approvers carol,alice,bob";
    let requested = local.run_for_json(&words(set));
    assert_eq!(
        (&requested["done"], &requested["waits_for"]),
        (&json!(false), &json!(["alice", "bob", "carol"]))
    );
    let id = requested["id"].as_str().expect("an ID");

    let mut unconfirmed = people.command(&local, &["alice"], &["quorum", "approve", &id[..8]]);
    let shown = unconfirmed.expect_failure();
    for expected in
        ["Set who approves the officers' acts", "needs: 2", "approvers: carol (SHA256:", "nothing was signed"]
    {
        assert_contains(&shown, expected);
    }
    assert_eq!(people.approve(&local, &id[..8], &["alice", "bob"])["approved"], false);
    assert_refused(&local, set, "carol (whose key is new to the quorum)");
    assert_eq!(local.run_for_json(&["quorum", "show"])["enabled"], false);
    local.run(&words("user create before"));

    assert_eq!(people.approve(&local, id, &["carol"])["approved"], true);
    local.run(&words(set));
    let quorum = local.run_for_json(&["quorum", "show"]);
    assert_eq!(quorum, json!({ "enabled": true, "needs": 2, "approvers": ["alice", "bob", "carol"] }));
    assert_refused(&local, "user create after", "approval request");

    let off = local.run_for_json(&words("quorum set off"));
    people.approve(&local, off["id"].as_str().expect("an ID"), &["bob"]);
    assert_refused(&local, "quorum set off", "waits for 1 of alice, carol");
    people.approve(&local, off["id"].as_str().expect("an ID"), &["carol"]);
    local.run(&words("quorum set off"));
    local.run(&words("user create after"));
    assert_eq!(local.audit_events("approval-used").len(), 2);
    local.run(&["audit", "verify"]);
}

/// Threat model, "Two-person control": an approval for one act
#[test]
fn request_is_spent_once_by_its_requester_with_its_arguments() {
    let (token, people) = start_with_quorum();
    let (desk, create) = (&token.desk, "user create web");
    let id = request(desk, &words(create));
    people.approve(desk, &id, &["alice"]);
    assert_contains(
        &people.approve_command(desk, &id, &["alice"]).expect_failure(),
        "alice has already approved",
    );
    assert_contains(
        &people.approve_command(desk, &id, &["dave"]).expect_failure(),
        "not the key of an approver",
    );
    assert_refused(desk, create, "waits for 1 of bob, carol");
    assert_eq!(request(desk, &words(create)), id, "a repeated request keeps its approvals");

    people.approve(&token.socket_client(), &id, &["carol"]);
    assert_refused(desk, "user create www", "has other arguments");
    assert_refused(desk, "user create web --role CO", "has other arguments");
    let mut by_another = token.local.command(&words("user create web --user eve"));
    assert_contains(
        &by_another.officer_password(pkcs11_tests::PIN).expect_failure(),
        "only so can carry out",
    );
    desk.run(&words(create));
    assert_eq!(list_requests(desk), [] as [Value; 0]);
    assert_contains(&people.approve_command(desk, &id, &["bob"]).expect_failure(), "There is no request");

    people.run_approved(desk, &["alice", "bob"], &words("user delete web"));
    assert_refused(desk, create, "no request for it");
}

#[test]
fn expired_request_is_neither_approved_nor_carried_out() {
    let (token, people) = start_with_quorum();
    let id = request(&token.local, &words("user create web"));
    people.approve(&token.local, &id, &["alice", "bob"]);
    let later = |arguments: &[&str]| {
        let mut command = token.local.command(arguments);
        command.envs(shifted_clock_env("+25h"));
        command
    };
    assert_contains(&later(&words("user create web")).expect_failure(), "expired at");
    assert_contains(&people.approve_command(&later, &id, &["carol"]).expect_failure(), "when it expires");
    assert_refused(&token.local, "quorum request --for 31d user create www", "between 1s and 30d");
    token.local.run(&words("user create web"));
}

/// A client that sends requests without the command's own checks, and without a login.
struct RawApprover {
    session: Session,
    key: ApproverSecret,
}

impl RawApprover {
    fn connect(machine: &Machine, people: &Approvers, name: &str) -> RawApprover {
        let config = Config::read(&machine.config).expect("the client's configuration");
        let file = std::fs::read_to_string(people.key_file(name)).expect("a key file");
        let key = ApproverKeyFile::parse(&file).expect("a key file");
        RawApprover {
            session: Session::connect(&config.remote[0]).unwrap_or_else(|_| panic!("no connection")),
            key: key.decrypt(pkcs11_tests::approvers::PASSPHRASE.as_bytes()).expect("the passphrase"),
        }
    }

    fn send<R: AdminRequest>(&self, request: R) -> Result<R::Reply, String> {
        let connection = self.session.connection().expect("a remote token");
        let report: Report<R::Reply> =
            connection.administer(R::KIND, requests::encode(&request), &mut |_| Ok(()));
        report.result.map_err(|failure: Failure| failure.message.clone())
    }

    fn only_statement(&self) -> Statement {
        let mut requests = self.send(ListRequests {}).expect("a list").requests;
        assert_eq!(requests.len(), 1);
        requests.remove(0).statement
    }

    /// Signs `statement`, and presents the signature for the request `id`.
    fn approve(&self, id: Id, statement: &Statement, attachment: &[u8]) -> Result<(), String> {
        let approval = self.key.sign(statement).expect("a signature");
        self.send(ApproveRequest { id, approval, attachment: attachment.to_vec() }).map(drop)
    }
}

/// Threat model, "Two-person control": any client or account that may connect, without a password
#[test]
fn signature_counts_only_for_its_own_statement() {
    let (token, people) = start_with_quorum();
    let alice = RawApprover::connect(&token.desk, &people, "alice");
    let cancelled_id = request(&token.desk, &words("user create web"));
    let cancelled = alice.only_statement();
    token.desk.run(&["quorum", "cancel", &cancelled_id]);
    request(&token.desk, &words("user create web"));
    let statement = alice.only_statement();
    let (id, elsewhere) = (statement.nonce, |named: &Named| Named::new(&named.name, Id([7; 16])));
    let others = [
        Statement { act: Act::new(&acts::USER_CREATE).with("name", "www"), ..statement.clone() },
        Statement { token: elsewhere(&statement.token), ..statement.clone() },
        Statement { host: elsewhere(&statement.host), ..statement.clone() },
        Statement { requester: None, ..statement.clone() },
        Statement { expires: statement.expires + 1, ..statement.clone() },
        Statement { authority: [7; 32], ..statement.clone() },
        cancelled.clone(),
    ];
    for other in others.iter().cycle().take(10) {
        assert_contains(
            &alice.approve(id, other, b"").expect_err("a refusal"),
            "signature of alice is not valid",
        );
    }
    assert_contains(&alice.approve(cancelled.nonce, &cancelled, b"").expect_err("a refusal"), "no request");
    assert_contains(&alice.approve(id, &statement, b"share").expect_err("a refusal"), "does not take");
    assert_eq!(list_requests(&token.desk)[0]["approved_by"], json!([]));
    alice.approve(id, &statement, b"").expect("the right statement");

    let refusals = token.local.audit_events("approval-refused");
    let invalid = refusals.iter().filter(|entry| entry["details"]["reason"] == "invalid-signature");
    let repeats: Vec<_> = invalid.map(|entry| entry["details"]["more"].as_str()).collect();
    assert_eq!(repeats, [None, None, None, Some("6")]);
    assert!(
        refusals
            .iter()
            .all(|entry| entry["process"]["client"] == "desk" && entry["details"]["request"].is_null())
    );
}

#[test]
fn lost_key_is_replaced_and_a_needed_approver_stays() {
    let (token, people) = start_with_quorum();
    let desk = &token.desk;
    let earlier = request(desk, &words("user create web"));
    people.approve(desk, &earlier, &["alice", "carol"]);

    // Carol has lost her key, and Dave's file is her new one.
    let replace = format!("approver replace carol --public-key {}", people.public_key("dave"));
    assert_refused(desk, &replace, "approval request");
    let id = request(desk, &words(&replace));
    people.approve(desk, &id, &["alice", "dave"]);
    assert_refused(desk, &replace, "waits for 1 of bob, carol");
    people.approve(desk, &id, &["bob"]);
    desk.run(&words(&replace));
    assert_refused(desk, "user create web", "quorum has changed");

    let id = request(desk, &words("approver remove bob"));
    assert_contains(
        &people.approve_command(desk, &id, &["carol"]).expect_failure(),
        "not the key of an approver",
    );
    assert_eq!(people.approve(desk, &id, &["alice", "dave"])["approved_by"], json!(["alice", "carol"]));
    assert_contains(
        &combined_output(&desk.command(&words("approver remove bob")).run()),
        "needs all of its 2",
    );
    assert_eq!(desk.run_for_json(&["quorum", "show"])["approvers"], json!(["alice", "carol"]));
    for line in ["approver remove alice", "quorum request approver remove alice"] {
        assert_refused(desk, line, "would have only 1 without alice");
    }

    // A removed key stays removed, and an approver outside the quorum approves nothing.
    let add_again = format!("quorum request approver add bob --public-key {}", people.public_key("bob"));
    assert_refused(desk, &add_again, "can never be registered again");
    let new = Approvers::generate(&["bob"]);
    people.run_approved(
        desk,
        &["alice", "dave"],
        &["approver", "add", "bob", "--public-key", new.public_key("bob")],
    );
    let id = request(desk, &words("user create web"));
    assert_contains(
        &new.approve_command(desk, &id, &["bob"]).expect_failure(),
        "bob is not among the approvers",
    );
}

#[test]
fn requests_are_bounded_and_cancelled_only_by_their_requester_or_an_officer() {
    let (token, people) = start_with_quorum();
    people.run_approved(&token.local, &["alice", "bob"], &words("user create web"));
    let ids: Vec<_> =
        (0..16).map(|number| request(&token.desk, &["user", "create", &format!("u{number}")])).collect();
    assert_refused(&token.desk, "quorum request user create more", "already have 16 requests");
    let as_eve = |arguments: &[&str]| {
        let mut command = token.local.command(arguments);
        command.args(["--user", "eve"]).officer_password(pkcs11_tests::PIN);
        command
    };
    request(&as_eve, &words("user create more"));

    assert_refused(&token.local, &format!("quorum cancel {} --user web", ids[0]), "only so, or an officer");
    as_eve(&["quorum", "cancel", &ids[0]]).expect_success();
    request(&token.desk, &words("user create more"));

    // The approvers' remedy against an officer is not that officer's to cancel.
    let remedy = request(&token.desk, &words("user lock eve --by-approvers"));
    assert_contains(&as_eve(&["quorum", "cancel", &remedy]).expect_failure(), "only the client desk");
    token.desk.run(&["quorum", "cancel", &remedy]);
    assert_eq!(token.local.audit_events("approval-canceled").len(), 2);
}

#[test]
fn missing_approval_is_not_reported_as_a_conflict_of_client_names() {
    let (token, people) = start_with_quorum();
    let officer = RawApprover::connect(&token.desk, &people, "alice");
    officer.session.login(Role::Officer, "so", pkcs11_tests::SO_PIN).expect("a login");
    let (hosts, seconds) = (vec![token.host.address.to_string()], Some(999));
    let invite = InviteClient { name: "new".into(), users: vec!["so".into()], hosts, seconds, renews: false };
    let renew = RenewClient { name: "desk".into(), seconds, renews: None };
    for result in [officer.send(invite), officer.send(renew)] {
        let message = result.map(drop).expect_err("a refusal");
        assert!(!message.contains("already exists") && !message.contains("Several clients"), "{message}");
    }
}
