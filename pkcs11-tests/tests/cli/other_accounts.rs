//! Tests commands that root runs on a token in a directory of another account, which has planted links there.

use pkcs11_tests::cli::CliFixture;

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

#[test]
#[ignore = "needs root"]
fn as_root_a_lock_deletes_only_saved_logins() {
    run_as_root(
        "plant closed token.logins; strongroom user lock user; untouched
         rm token.logins; mkdir token.logins; touch token.logins/notes; mkfifo token.logins/$(printf %032d 0)
         timeout 60 strongroom user lock user; test -e token.logins/notes",
    );
}
