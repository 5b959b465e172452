//! A command that replaces a setting shows what changes.

use super::fixture;
use pkcs11_tests::cli::assert_contains;

const SCHEDULE: &str = "strongroom backup schedule --recipient $(cat recipient)";

#[test]
fn the_former_value_is_shown_beside_the_new_one() {
    let schedule = format!("{SCHEDULE} --keep-days 365");
    let with_both_keys = "--approver-key ann.key --approver-key ben.key --yes";
    for (before, command, change) in [
        (&*schedule, format!("{SCHEDULE} --every 12h"), "Changed the interval from 24h to 12h."),
        (&schedule, format!("{SCHEDULE} --folder other"), "Changed the directory from ~/backups to ~/other."),
        (&schedule, "strongroom backup schedule off".into(), "Changed the retention from 365 days to none."),
        (
            &schedule,
            "strongroom backup schedule --recipient $(strongroom backup recovery-key generate --out new | sed -n 1p)".into(),
            "Changed the recipients from strongroom-recovery-",
        ),
        (
            "strongroom key set-validity site --until 2090-01-01",
            "strongroom key set-validity site --until 2080-01-01".into(),
            "Changed the end date from 2090-01-01 to 2080-01-01.",
        ),
        ("", "strongroom key set-attribute aes --name label --value new".into(), "Changed label from aes to new."),
        ("", "strongroom key set-attribute aes --name id --value 0x73".into(), "Changed id from 0x0a to 0x73."),
        ("", "strongroom approver replace ann --public-key cy.pub".into(), "Changed the key of ann from SHA256:"),
        ("", "make_quorum".into(), "Changed the quorum from none to 2 of ann, ben."),
        (
            "make_closed_key_with_spare",
            format!("with_passphrase strongroom key set-approvers root --approvers ann,ben --needs 2 {with_both_keys}"),
            "Changed the approvers from 2 of ann, ben, cy to 2 of ann, ben.",
        ),
        (
            "with_service strongroom --config client.toml client join INVITATION
            strongroom client renew new --for 2d",
            "strongroom client renew new --for 3d --renew".into(),
            "Changed automatic renewal from false to true.",
        ),
    ] {
        let sandbox = fixture().copy();
        sandbox.output(before);
        let run = sandbox.run(&command);
        assert!(run.succeeded, "{command}\n{}", run.text());
        assert_contains(&run.stderr, change);
    }
}

#[test]
fn a_shorter_retention_says_how_many_backups_it_costs() {
    let sandbox = fixture().copy();
    sandbox.output(&format!(
        "{SCHEDULE} --every 10days --keep-days 365
        for days in 50 40 30 20 10; do
            LD_PRELOAD=$(echo /usr/lib/*/faketime/libfaketimeMT.so.1) FAKETIME=-${{days}}d strongroom backup create --scheduled
        done"
    ));
    let unchanged = sandbox.run(SCHEDULE);
    assert!(unchanged.succeeded && !unchanged.stderr.contains("Changed"), "{}", unchanged.text());
    assert!(!unchanged.stderr.contains("will remove"), "{}", unchanged.text());
    assert_contains(&sandbox.run(&format!("{SCHEDULE} --keep-days 25")).stderr, "will remove at least 3 of");
    assert_contains(&sandbox.output("strongroom backup create --scheduled"), "Removed 3 backups");
}
