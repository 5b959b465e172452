//! Tests the expiry warnings of the commands `expiring`, `certificate list` and `doctor`.

use super::CliFixture;
use pkcs11_tests::clock::SHIFTED_CLOCK_SHELL_FUNCTION;
use pkcs11_tests::service::Service;
use serde_json::Value as Json;

/// Runs an `expiring` command, and returns its exit code and its rows, each formatted as `kind name state`.
fn run_expiring_command(vault: &CliFixture, command: &str) -> (i32, Vec<String>) {
    let output =
        vault.run_shell(&format!("{SHIFTED_CLOCK_SHELL_FUNCTION}\n{command} --json && echo 0 || echo $?"));
    let (response, code) = output.trim_end().rsplit_once('\n').expect("two lines");
    let response: Json = serde_json::from_str(response).expect("JSON");
    let items = response.get("shown").unwrap_or(&response["data"])["items"].as_array().expect(&output);
    let row =
        |item: &Json| ["kind", "name", "state"].map(|field| item[field].as_str().expect("text")).join(" ");
    (code.parse().expect("an exit code"), items.iter().map(row).collect())
}

fn expected_rows(code: i32, expected_rows: &[&str]) -> (i32, Vec<String>) {
    (code, expected_rows.iter().map(ToString::to_string).collect())
}

/// Runs `strongroom doctor`, asserts that it reports a warning for the named check, and returns that line of its
/// output.
fn find_doctor_warning(vault: &CliFixture, options: &str, check: &str) -> String {
    let output = vault.run_shell(&format!("strongroom {options} doctor || true"));
    let line = output.lines().find(|line| line.starts_with(&format!("slot 0: {check}  "))).expect(&output);
    assert!(line.contains(" look "), "{line}");
    line.to_owned()
}

#[test]
fn certificates_and_keys_are_listed_before_they_expire() {
    let vault = CliFixture::new();
    assert_eq!(run_expiring_command(&vault, "strongroom expiring"), expected_rows(0, &[]));
    vault.run_shell(
        "strongroom key create web; strongroom certificate self-sign web --days 3 --out soon.pem
         strongroom certificate import soon.pem
         strongroom key create pair; strongroom key set-validity pair --until $(date -ud +10days +%F)
         strongroom key create data --type aes; strongroom key set-validity data --until $(date -ud +50days +%F)",
    );
    assert!(vault.checked_output(&["certificate", "list"]).contains("valid, expires in 3 days"));
    assert_eq!(vault.json(&["certificate", "list"])["certificates"][0]["state"], "valid");
    assert!(find_doctor_warning(&vault, "", "certificates").contains("in 3 days"));

    assert_eq!(run_expiring_command(&vault, "strongroom expiring --within 2d"), expected_rows(0, &[]));
    assert_eq!(
        run_expiring_command(&vault, "strongroom expiring"),
        expected_rows(3, &["certificate web expiring", "key pair expiring"])
    );
    let later = ["certificate web expired", "key pair expired", "key data expiring"];
    assert_eq!(run_expiring_command(&vault, "shifted +40d strongroom expiring"), expected_rows(3, &later));
    let anonymous =
        "env -u STRONGROOM_PASSWORD -u STRONGROOM_OFFICER_PASSWORD strongroom expiring --within 5d";
    assert_eq!(run_expiring_command(&vault, anonymous), expected_rows(3, &["certificate web expiring"]));
    vault.expect_failure(2, &["expiring", "--within", "soon"]);

    // An expiring certificate that has already been renewed does not make `strongroom expiring` fail.
    vault.run_shell(
        "strongroom certificate self-sign web --out new.pem; strongroom certificate import new.pem --beside",
    );
    assert_eq!(
        run_expiring_command(&vault, "strongroom expiring --within 5d"),
        expected_rows(0, &["certificate web replaced"])
    );
    vault.checked_output(&["key", "rotate", "web", "--retire-now"]);
    let (_, listed) = run_expiring_command(&vault, "strongroom expiring --within 400d");
    assert_eq!(listed.iter().filter(|row| *row == "certificate web.v1 replaced").count(), 2, "{listed:?}");
}

#[test]
fn expiring_enrolment_is_listed_on_host_and_client() {
    let vault = CliFixture::new();
    let free = std::net::TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
    let address = free.expect("a free port").to_string();
    let service =
        Service::start_listening(&vault.path("strongroom.toml"), (&vault.path("socket"), &address), &[]);
    let invite = format!("strongroom serve enroll --users user --hosts {address}");
    vault.run_shell(&format!(
        "{invite} short --for 2d | strongroom --config short/short.toml enroll -
         {invite} lasting | strongroom --config lasting/lasting.toml enroll -
         {invite} invited
         strongroom key create web; strongroom certificate self-sign web --days 3 --out soon.pem
         strongroom certificate import soon.pem"
    ));
    let certificate = "certificate web expiring";
    let on_host = ["invitation invited expiring", "client short expiring", certificate];
    assert_eq!(run_expiring_command(&vault, "strongroom expiring"), expected_rows(3, &on_host));
    let line = find_doctor_warning(&vault, "", "client expiry");
    assert!(line.contains("short (") && !line.contains("lasting") && !line.contains("invited"), "{line}");

    let short = "--config short/short.toml";
    assert_eq!(
        run_expiring_command(&vault, &format!("strongroom {short} expiring")),
        expected_rows(3, &["enrolment short expiring", certificate])
    );
    assert!(find_doctor_warning(&vault, short, "enrolment").contains("in 2 days"));
    assert!(find_doctor_warning(&vault, short, "certificates").contains("in 3 days"));
    let lasting = "strongroom --config lasting/lasting.toml expiring --within 9000y";
    assert_eq!(run_expiring_command(&vault, lasting), expected_rows(3, &[certificate]));

    // `strongroom expiring` checks every configured slot, and fails if it cannot reach one of them.
    vault.run_shell(&format!("{invite} second --for 1d | strongroom {short} --slot 5 enroll -"));
    let both = format!("strongroom {short} expiring --within 50h");
    let enrolments = ["enrolment second expiring", "enrolment short expiring"];
    assert_eq!(run_expiring_command(&vault, &both), expected_rows(3, &enrolments));
    assert_eq!(run_expiring_command(&vault, &format!("{both} --slot 5")), expected_rows(3, &enrolments[..1]));
    drop(service);
    assert_eq!(run_expiring_command(&vault, &both), expected_rows(1, &enrolments));
    // The client may have been renewed, so only a host can tell that the date in its file still counts.
    assert_eq!(run_expiring_command(&vault, &format!("shifted +3d {both}")), expected_rows(1, &[]));
    let later = pkcs11_tests::clock::shifted_clock_env("+3d");
    let _service =
        Service::start_listening(&vault.path("strongroom.toml"), (&vault.path("socket"), &address), &later);
    let expired = ["enrolment second expired", "enrolment short expired"];
    assert_eq!(run_expiring_command(&vault, &format!("shifted +3d {both}")), expected_rows(3, &expired));
}
