//! Tests commands that root runs on a token in a directory of another account, which has planted links there.

use pkcs11_tests::cli::{CliFixture, assert_contains};

/// `plant TARGET NAME` makes a link as that account. Root's directory `closed` must stay as it is, and the command
/// `refused` checks that too.
const SETUP: &str = r#"
    strongroom key create web >/dev/null
    mkdir closed; echo secret >closed/file; chmod 600 closed/file; chown -R 7001 .; chown -R 0 closed
    plant() { ln -sfn "$PWD/$1" "$2"; chown -h 7001 "$2"; }
    state() { stat --format '%n %a %u %g %s' closed closed/*; }
    before=$(state)
    untouched() { [ "$(state)" = "$before" ]; }
    refused() { if timeout 60 strongroom "$@" 2>&1; then exit 1; fi; untouched; }
"#;

fn run_as_root(script: &str) -> String {
    CliFixture::new().run_shell(&format!("{SETUP}\n{script}"))
}

const REASON: &str = "a link that another account (user 7001) has made";

#[test]
#[ignore = "needs root"]
fn as_root_a_lock_deletes_only_saved_logins() {
    run_as_root(
        "plant closed token.logins; strongroom user lock user; untouched
         rm token.logins; mkdir token.logins; touch token.logins/notes; mkfifo token.logins/$(printf %032d 0)
         timeout 60 strongroom user lock user; test -e token.logins/notes",
    );
}

#[test]
#[ignore = "needs root"]
fn as_root_sharing_gives_the_group_no_other_file() {
    let share = "refused --config shared/config.toml slot share 7000";
    let prepare = "chmod 755 .; mkdir shared; cp -a token.* shared; cp strongroom.toml shared/config.toml; chown 7001 shared";
    for name in ["token.seal", "token.db"] {
        assert_contains(
            &run_as_root(&format!("{prepare}; plant closed/file shared/{name}; {share}")),
            REASON,
        );
        assert_contains(
            &run_as_root(&format!("{prepare}; ln -f closed/file shared/{name}; {share}")),
            "hard link",
        );
    }
    assert_contains(&run_as_root(&format!("{prepare}; plant closed shared/backups; {share}")), REASON);
}
