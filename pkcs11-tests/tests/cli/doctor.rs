//! Tests that `strongroom doctor` warns of expiring certificates, imminent account lockouts and overdue backups.

use pkcs11_tests::cli::{CliFixture, RunCommand};
use pkcs11_tests::clock::shifted_clock_env;
use serde_json::Value as Json;

/// Runs a command with a shifted clock and returns its JSON output. The command may fail.
fn run_with_clock_shift(vault: &CliFixture, shift: &str, args: &[&str]) -> Json {
    let mut command = vault.command(&[args, &["--json"]].concat());
    let output = command.envs(shifted_clock_env(shift)).run();
    let response: Json = serde_json::from_slice(&output.stdout).expect("JSON");
    response.get("shown").unwrap_or(&response["data"]).clone()
}

/// Returns the state and the message of the named `doctor` check, or `None` if it is not reported.
fn run_doctor_check(vault: &CliFixture, shift: &str, name: &str) -> Option<(String, String)> {
    let all = run_with_clock_shift(vault, shift, &["doctor", "--quick"]);
    let found = all["findings"].as_array().expect("findings").iter().find(|one| one["check"] == name)?;
    let text = |field: &str| found[field].as_str().expect("text").to_owned();
    Some((text("state"), text("found")))
}

#[test]
fn expiring_certificate_is_reported() {
    let vault = CliFixture::new();
    vault.checked_output(&["key", "create", "web"]);
    vault.checked_output(&["certificate", "self-sign", "web", "--days", "100", "--out", "web.pem"]);
    vault.checked_output(&["certificate", "import", "web.pem"]);
    for (shift, state) in
        [("+1d", "valid"), ("+80d", "expires soon"), ("+200d", "expired"), ("-2d", "not yet valid")]
    {
        let listed = run_with_clock_shift(&vault, shift, &["certificate", "list"]);
        assert_eq!(listed["certificates"][0]["state"], state, "{shift}");
        let found = run_doctor_check(&vault, shift, "slot 0: certificates");
        let named = found.is_some_and(|(_, found)| found.starts_with(&format!("{state}: web (")));
        assert_eq!(named, state.starts_with("expire"), "{shift}");
    }
}

/// OpenSSL's pkcs11-provider refuses to log in when only one PIN attempt is left. A server could then not restart, so
/// `doctor` must warn.
#[test]
fn final_login_attempt_is_reported() {
    let vault = CliFixture::new();
    let guess = |number: u32| {
        let mut command = vault.command(&["key", "list", "--user", "alice"]);
        command.env("STRONGROOM_PASSWORD", format!("wrong-{number}")).run();
    };
    (0..3).for_each(guess);
    assert_eq!(run_doctor_check(&vault, "+0d", "slot 0: passwords"), None);
    guess(3);
    let (state, found) = run_doctor_check(&vault, "+0d", "slot 0: passwords").expect("a finding");
    assert!(state == "look" && found.contains("alice"), "{found}");
    vault.checked_output(&["key", "list", "--user", "alice"]);
    assert_eq!(run_doctor_check(&vault, "+0d", "slot 0: passwords"), None);
}

#[test]
fn future_dated_backup_does_not_hide_an_overdue_one() {
    let vault = CliFixture::new();
    let key = vault.checked_output(&["backup", "recovery-key", "generate", "--out", "recovery"]);
    let key = key.split_whitespace().find(|word| word.starts_with("strongroom-recovery-")).expect("a key");
    vault.checked_output(&["backup", "schedule", "--every", "24h", "--recipient", key]);
    vault.checked_output(&["backup", "create", "--scheduled"]);
    assert_eq!(run_doctor_check(&vault, "+0d", "slot 0: backups").expect("a finding").0, "ok");
    run_with_clock_shift(&vault, "+5000d", &["backup", "create", "--scheduled"]);
    let (state, found) = run_doctor_check(&vault, "+0d", "slot 0: backups").expect("a finding");
    assert!(state == "look" && found.contains("the future"), "{found}");
    assert_eq!(run_doctor_check(&vault, "+5d", "slot 0: backups").expect("a finding").0, "wrong");
    assert_eq!(
        run_with_clock_shift(&vault, "+0d", &["backup", "list"])["backups"]
            .as_array()
            .expect("backups")
            .len(),
        2
    );
}
