//! `user second-factor`, on the token's file and through a service. `cluster::second_factor` tests replication.

use cryptoki_sys::{CKR_PIN_INCORRECT, CKU_USER};
use pkcs11_tests::approvers::Approvers;
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::officer::{AdministeredToken, Machine};
use pkcs11_tests::{PIN, SO_PIN};
use serde_json::Value;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

const NEEDS_FACTOR: &str = "logs in with a second factor";

/// A token whose user has chosen the password [`PIN`] and owns the key `hers`, and the key files `own` and `other`.
struct Fixture {
    token: AdministeredToken,
    keys: Approvers,
}

impl Fixture {
    fn start(reset_policy: &str) -> Fixture {
        let token = AdministeredToken::start_with(&["--reset-policy", reset_policy]);
        let fixture = Fixture { token, keys: Approvers::generate(&["own", "other"]) };
        fixture.run(&[], "user change-password");
        fixture.run(&[], "key create hers --type AES-256");
        fixture
    }

    /// Builds a command from a line without quotes, with these key files. New passwords are [`PIN`] too.
    fn command(&self, machine: &Machine, keys: &[&str], line: &str) -> Command {
        let mut command = self.keys.command(machine, keys, &line.split(' ').collect::<Vec<_>>());
        command.env("STRONGROOM_NEW_PASSWORD", OsStr::from_bytes(PIN));
        command.env("STRONGROOM_BACKUP_PASSPHRASE", "a long passphrase");
        command
    }

    /// Runs a command on the token's file.
    #[track_caller]
    fn run(&self, keys: &[&str], line: &str) -> String {
        self.command(&self.token.local, keys, line).expect_success()
    }

    #[track_caller]
    fn fail(&self, keys: &[&str], line: &str) -> String {
        self.command(&self.token.local, keys, line).expect_failure()
    }

    fn account(&self, name: &str) -> Value {
        let list = self.token.local.run_for_json(&["user", "list"]);
        let mut users = list["users"].as_array().expect("users").iter();
        users.find(|user| user["username"] == name).expect("the account").clone()
    }
}

/// Threat model, "Two-person control": the key file and its passphrase
#[test]
fn login_needs_the_password_and_the_key_file_everywhere() {
    let fixture = Fixture::start("keeps");
    let Fixture { token, keys } = &fixture;
    fixture.run(&[], "key generate-asymmetric-pair ec --curve p256 --public-label each --private-label each --private-attributes always-authenticate=true");
    for machine in [&token.local, &token.socket_client(), &token.enroll("web", &["user"])] {
        let command = |keys, line| fixture.command(machine, keys, line);
        let module = load_client_module(&machine.config);
        let session = module.user();
        command(&["own"], "user second-factor enable").expect_success();
        assert_eq!(fixture.account("user")["second_factor"], true);

        // The program's login has ended. No PIN logs it in again, and none counts towards lockout.
        pkcs11_tests::wait::wait_until("the login ends", || {
            module.login(session, CKU_USER, PIN) == Err(CKR_PIN_INCORRECT)
        });
        for guess in 0..6 {
            for pin in [format!("user:guess-{guess}"), format!("nobody:guess-{guess}")] {
                assert_eq!(module.login(session, CKU_USER, pin.as_bytes()), Err(CKR_PIN_INCORRECT));
            }
        }
        assert_contains(&command(&[], "key list").expect_failure(), NEEDS_FACTOR);
        assert_contains(&command(&["other"], "key list").expect_failure(), NEEDS_FACTOR);
        assert_contains(&command(&[], "user second-factor disable").expect_failure(), NEEDS_FACTOR);
        command(&["own"], "key list")
            .env("STRONGROOM_APPROVER_PASSPHRASE", "not the passphrase")
            .expect_failure();
        assert_eq!(fixture.account("user")["failures"], 0);
        assert_contains(
            &command(&["own"], "key list").user_password(b"not the password").expect_failure(),
            "is wrong",
        );
        assert_eq!(fixture.account("user")["failures"], 1);

        assert_contains(&command(&["other", "own"], "key list").expect_success(), "hers");
        command(&[], "crypto sign each --data text")
            .env("STRONGROOM_APPROVER_KEY", keys.key_file("own"))
            .expect_success();
        command(&["own"], "user second-factor disable").expect_success();
        assert_eq!(fixture.account("user")["second_factor"], Value::Null);
        assert_eq!(module.login(session, CKU_USER, PIN), Ok(()));
    }
    let refusals = token.local.audit_events("login-failed");
    assert!(refusals.iter().any(|entry| entry["details"]["second_factor"] == "missing"), "{refusals:?}");
    for event in ["second-factor-enabled", "second-factor-disabled"] {
        assert_eq!(token.local.audit_events(event).len(), 3);
    }
}

#[test]
fn factor_survives_a_new_password_and_name_and_can_be_replaced() {
    let fixture = Fixture::start("keeps");
    fixture.run(&["own"], "user second-factor enable");
    let short = fixture
        .command(&fixture.token.local, &["own"], "user change-password")
        .env("STRONGROOM_NEW_PASSWORD", "abc")
        .expect_failure();
    assert_contains(&short, "A password must have");
    fixture.run(&["own"], "user change-password --end-logins");
    fixture.run(&[], "user rename user ann");
    assert_contains(&fixture.fail(&[], "key list --user ann"), NEEDS_FACTOR);

    fixture.fail(&["other"], "user second-factor enable --user ann");
    fixture.run(&["own", "other"], "user second-factor enable --user ann");
    assert_contains(&fixture.fail(&["own"], "key list --user ann"), NEEDS_FACTOR);
    assert_contains(&fixture.run(&["other"], "key list --user ann"), "hers");
}

#[test]
fn officer_and_auditor_administer_with_their_factors() {
    let fixture = Fixture::start("keeps");
    fixture.run(&[], "user create checker --role AUD");
    let desk = fixture.token.enroll("both", &["so", "checker"]);
    let command = |keys, line| fixture.command(&desk, keys, line);
    let temporary = command(&["own"], "user second-factor enable --user checker").expect_failure();
    assert_contains(&temporary, "temporary");
    command(&[], "user change-password --user checker").expect_success();
    assert_contains(
        &command(&[], "user second-factor disable --user so").expect_failure(),
        "has no second factor",
    );
    assert_contains(&command(&[], "user second-factor enable --user so").expect_failure(), "--approver-key");
    for line in ["user second-factor enable --user so", "user second-factor enable --user checker"] {
        command(&["own"], line).expect_success();
    }
    for line in ["user set-password user", "audit list --user checker"] {
        assert_contains(&command(&[], line).expect_failure(), NEEDS_FACTOR);
        command(&["own"], line).expect_success();
    }
    assert_contains(&fixture.run(&[], "key list"), "hers");

    // A terminal's login holds both factors.
    let script = "$S login so --approver-key $KEY && unset STRONGROOM_OFFICER_PASSWORD STRONGROOM_PASSWORD && $S user lock user; \
                  status=$?; $S logout; exit $status";
    let strongroom = command(&[], "--slot 0");
    let words: Vec<_> = std::iter::once(strongroom.get_program()).chain(strongroom.get_args()).collect();
    let mut terminal = Command::new("setsid");
    terminal.args(["--wait", "sh", "-c", script]).env("S", words.join(" ".as_ref()));
    terminal.envs(strongroom.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let output = terminal.env("KEY", fixture.keys.key_file("own")).officer_password(SO_PIN).run();
    assert!(output.status.success(), "{}", combined_output(&output));
    assert_eq!(fixture.account("user")["locked"], true);
}

#[test]
fn key_file_that_only_logs_in_does_not_approve_an_opening() {
    let fixture = Fixture::start("keeps");
    let (approvers, client) = (Approvers::generate(&["alice", "bob"]), fixture.token.socket_client());
    approvers.register(&client);
    fixture.run(&[], "key create root --approvers alice,bob --needs 2");
    fixture.run(&["own"], "user second-factor enable");
    assert_contains(&fixture.command(&client, &["own"], "key open root").expect_success(), "waits for");
    let mut open = fixture.command(&client, &["own"], "key open root");
    for name in approvers.names() {
        open.args(["--approver-key", &approvers.key_file(name)]);
    }
    assert_contains(&open.expect_success(), "root is open");
    fixture.command(&client, &["own"], "crypto sign root --data text").expect_success();
}

/// Threat model, "Two-person control": the password of an officer, instead of the user's
#[test]
fn reset_removes_the_factor_and_treats_the_keys_as_the_policy_says() {
    for (policy, is_kept) in [("keeps", true), ("destroys", false)] {
        let fixture = Fixture::start(policy);
        fixture.run(&["own"], "user second-factor enable");
        assert_contains(
            &fixture.run(&[], "user set-password user --destroy-objects"),
            "second factor was removed",
        );
        assert_eq!(fixture.run(&[], "key list").contains("hers"), is_kept, "{policy}");
        assert_eq!(fixture.token.local.audit_events("second-factor-disabled")[0]["actor"]["name"], "so");
    }
}

#[test]
fn restore_of_an_older_backup_does_not_lift_the_factor() {
    let fixture = Fixture::start("destroys");
    fixture.run(&[], "backup create --out without");
    fixture.run(&["own"], "user second-factor enable");
    for line in ["backup restore without --force", "backup restore without --only-user user --force"] {
        fixture.run(&[], line);
        assert_contains(&fixture.fail(&[], "key list"), NEEDS_FACTOR);
        assert_contains(&fixture.run(&["own"], "key list"), "hers");
    }
}

#[test]
fn former_password_needs_its_former_factor() {
    let fixture = Fixture::start("destroys");
    let local = &fixture.token.local;
    let id = local.run_for_json(&["key", "list"])["keys"][0]["id"].take();
    fixture.run(&["own"], "user second-factor enable");
    fixture.run(&[], "backup create --out with");
    fixture.run(&[], "user set-password user --destroy-objects");
    fixture
        .command(local, &[], "user change-password")
        .env("STRONGROOM_NEW_PASSWORD", "the-next-one")
        .expect_success();
    fixture.run(&[], &format!("backup restore with --only-key {}", id.as_str().expect("an id")));

    std::fs::write(local.path("former"), PIN).expect("a password file");
    let recover = |keys| {
        let mut command = fixture.command(local, keys, "user former-password --former-password-file former");
        command.user_password(b"the-next-one").run().status.success()
    };
    assert_eq!([recover(&[]), recover(&["other"]), recover(&["own"])], [false, false, true]);
}
