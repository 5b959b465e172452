//! Tests the early warnings of `strongroom doctor`.

mod vault;

use pkcs11_tests::clock::under_clock;
use serde_json::Value as Json;
use vault::Vault;

/// Runs a command with a shifted clock and returns its JSON output. The command may fail.
fn at(vault: &Vault, shift: &str, words: &[&str]) -> Json {
    let mut command = vault.command(&[words, &["--json"]].concat());
    let output = command.envs(under_clock(shift)).output().expect("strongroom");
    let answer: Json = serde_json::from_slice(&output.stdout).expect("JSON");
    answer.get("shown").unwrap_or(&answer["data"]).clone()
}

/// Returns the state and the message of the named `doctor` check, or `None` if it is not reported.
fn check(vault: &Vault, shift: &str, name: &str) -> Option<(String, String)> {
    let all = at(vault, shift, &["doctor", "--quick"]);
    let found = all["findings"].as_array().expect("findings").iter().find(|one| one["check"] == name)?;
    let text = |field: &str| found[field].as_str().expect("text").to_owned();
    Some((text("state"), text("found")))
}

#[test]
fn a_certificate_that_ends_is_named() {
    let vault = Vault::new();
    vault.said(&["key", "create", "web"]);
    vault.said(&["certificate", "self-sign", "web", "--days", "100", "--out", "web.pem"]);
    vault.said(&["certificate", "import", "web.pem"]);
    for (shift, state) in
        [("+1d", "valid"), ("+80d", "expires soon"), ("+200d", "expired"), ("-2d", "not yet valid")]
    {
        let listed = at(&vault, shift, &["certificate", "list"]);
        assert_eq!(listed["certificates"][0]["state"], state, "{shift}");
        let found = check(&vault, shift, "slot 0: certificates");
        let named = found.is_some_and(|(_, found)| found.starts_with(&format!("{state}: web (")));
        assert_eq!(named, state.starts_with("expire"), "{shift}");
    }
}

/// pkcs11-provider refuses to log in when only one attempt is left, so a server that restarts would stay down.
#[test]
fn a_last_try_is_named() {
    let vault = Vault::new();
    let guess = |number: u32| {
        let mut command = vault.command(&["key", "list", "--user", "alice"]);
        command.env("STRONGROOM_PASSWORD", format!("wrong-{number}")).output().expect("strongroom");
    };
    (0..3).for_each(guess);
    assert_eq!(check(&vault, "+0d", "slot 0: passwords"), None);
    guess(3);
    let (state, found) = check(&vault, "+0d", "slot 0: passwords").expect("a finding");
    assert!(state == "look" && found.contains("alice"), "{found}");
    vault.said(&["key", "list", "--user", "alice"]);
    assert_eq!(check(&vault, "+0d", "slot 0: passwords"), None);
}

#[test]
fn a_backup_of_the_future_hides_no_missing_one() {
    let vault = Vault::new();
    let key = vault.said(&["backup", "recovery-key", "generate", "--out", "recovery"]);
    let key = key.split_whitespace().find(|word| word.starts_with("strongroom-recovery-")).expect("a key");
    vault.said(&["backup", "schedule", "--every", "24h", "--recipient", key]);
    vault.said(&["backup", "create", "--scheduled"]);
    assert_eq!(check(&vault, "+0d", "slot 0: backups").expect("a finding").0, "ok");
    at(&vault, "+5000d", &["backup", "create", "--scheduled"]);
    let (state, found) = check(&vault, "+0d", "slot 0: backups").expect("a finding");
    assert!(state == "look" && found.contains("the future"), "{found}");
    assert_eq!(check(&vault, "+5d", "slot 0: backups").expect("a finding").0, "wrong");
    assert_eq!(at(&vault, "+0d", &["backup", "list"])["backups"].as_array().expect("backups").len(), 2);
}
