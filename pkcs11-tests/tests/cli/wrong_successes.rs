//! Tests commands whose input is easily ignored, or names nothing.

use pkcs11_tests::cli::{CliFixture, assert_contains};

#[test]
fn audit_export_fails_past_the_end_of_the_log_but_not_at_it() {
    let fixture = CliFixture::new();
    let output = fixture.expect_failure(1, &["audit", "export", "--from", "5012", "--out", "late"]);
    assert_contains(&output, "The audit log ends with entry");
    assert!(!fixture.path("late").exists());
    fixture.run_shell(
        "strongroom audit export --out all; strongroom audit export --from $(($(wc -l <all) + 1)) --out new",
    );
}

#[test]
fn pruning_keeps_the_backups_that_the_schedule_keeps() {
    let fixture = CliFixture::new();
    let output = fixture.run_shell(r#"strongroom backup schedule --keep-days 365 --recipient "$(strongroom backup recovery-key generate --out k)" >&2
        strongroom backup prune"#);
    assert_contains(&output, "older than 365 days");
    assert_contains(&fixture.expect_failure(1, &["backup", "prune", "--folder", "typo"]), "no directory");
}
