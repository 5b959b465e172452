//! Round trips of the administrative commands on an officer's machine. Each count is of a whole process, with the TCP and
//! TLS handshakes and the login. `cluster::first_week` counts those of the commands that need a cluster.

use super::assert_round_trips;
use pkcs11_tests::cli::RunCommand;
use pkcs11_tests::officer::{AdministeredToken, MAX_ROUND_TRIPS, Machine};
use pkcs11_tests::{PIN, SO_PIN};

/// The password that `user change-password` sets.
const OWN_PASSWORD: &str = "a-password-of-her-own";

/// Runs each line at the client with this login password, and checks its round trips.
#[track_caller]
fn run_lines(token: &AdministeredToken, client: &Machine, password: &[u8], lines: &str) {
    for line in lines.lines().map(str::trim) {
        let mut command = client.command(&line.split(' ').collect::<Vec<_>>());
        command.officer_password(password).env("STRONGROOM_BACKUP_PASSPHRASE", "a long passphrase");
        if line.starts_with("user change-password") {
            command.env("STRONGROOM_NEW_PASSWORD", OWN_PASSWORD);
        }
        let count = token.relay.count_round_trips(|| drop(command.expect_success()));
        assert_ne!(count, 0, "{line} bypassed the relay");
        assert_round_trips(&format!("strongroom {line}"), count, MAX_ROUND_TRIPS);
    }
}

#[test]
fn each_administrative_command_takes_at_most_ten_round_trips() {
    let token = AdministeredToken::start();
    let lines = "user create alice
        user create erin --role auditor --user so
        user list
        user lock alice
        user unlock alice
        user set-password alice --end-logins
        user rename alice alicia
        user delete alicia
        serve enroll web1 --users user --hosts hsm-a:9466
        serve clients
        serve renew desk --for 90d
        serve revoke web1
        serve logout user
        serve drain
        serve drain --undo
        backup create --out today.strongroom-backup
        backup list
        verify
        audit list
        audit list --about alicia --last 5
        audit key
        audit export --out log.jsonl
        audit verify
        audit verify --against log.jsonl
        audit prune --before 0s --exported log.jsonl";
    run_lines(&token, &token.desk, SO_PIN, lines);
    run_lines(&token, &token.enroll("review", &["erin"]), PIN, "audit verify\n verify --user erin");
    run_lines(&token, &token.enroll("web2", &["user"]), PIN, "user change-password");
}

#[test]
fn each_step_of_a_reset_takes_at_most_ten_round_trips() {
    let token = AdministeredToken::start_with(&["--reset-policy", "quorum"]);
    token.desk.run(&["user", "create", "carol", "--role", "CO"]);
    let laptop = token.enroll("laptop", &["carol"]);
    run_lines(&token, &laptop, PIN, "user change-password --user carol");
    token.desk.run(&["user", "create", "user"]);
    run_lines(
        &token,
        &token.desk,
        SO_PIN,
        "reset request user\n reset cancel user\n reset request user\n reset list",
    );
    run_lines(&token, &laptop, OWN_PASSWORD.as_bytes(), "reset approve user");
    run_lines(&token, &token.desk, SO_PIN, "user set-password user");
}
