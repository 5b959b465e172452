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
    let share = "refused --config shared/config.toml slot share daemon";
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

#[test]
#[ignore = "needs root"]
fn as_root_no_file_is_written_through_a_link_of_another_account() {
    let backup = "refused backup create --passphrase-file strongroom.toml";
    for script in [
        "plant closed/file out; refused crypto sign web strongroom.toml --out out",
        "plant closed out; refused key export web --out out/new",
        &format!("plant closed backups; {backup}"),
        &format!("plant closed out; {backup} --out out/new"),
        "plant closed/file token.db; refused status",
        "plant closed/file token.db; refused serve --print-unit service",
        "plant closed/file token.seal; refused seal rotate",
        "plant closed/new strongroom-backup.service
         refused backup schedule --systemd . --recipient $(strongroom backup recovery-key generate --out k | head -1)",
    ] {
        assert_contains(&run_as_root(script), REASON);
    }
    assert_contains(&run_as_root("ln closed/file token.db-wal; refused status"), "hard link");
}

#[test]
#[ignore = "needs root"]
fn as_root_links_within_the_directories_of_their_maker_still_work() {
    run_as_root(
        "install -d -o 7001 disk; mv token.db token.seal disk
         plant disk backups; plant disk/token.db token.db; plant disk/token.seal token.seal
         strongroom backup create --passphrase-file strongroom.toml; strongroom seal rotate
         test $(stat --format %u disk/token.seal) = 7001; ls disk/*.strongroom-backup",
    );
}

#[test]
#[ignore = "needs root"]
fn as_root_the_log_is_not_written_through_a_link_of_another_account() {
    let module = pkcs11_tests::module_path();
    run_as_root(&format!(
        r#"sed -i '1i log = "log"' strongroom.toml; plant closed/file log
        STRONGROOM_CONFIG=strongroom.toml pkcs11-tool --module {module:?} --login --pin wrong -O 2>&1 || true; untouched"#
    ));
}

#[test]
#[ignore = "needs root"]
fn as_root_a_link_that_comes_and_goes_redirects_no_write() {
    run_as_root(
        r#"touch out; mkdir backups; plant closed/file out.link; plant closed backups.link
        python3 -c '
import ctypes
exchange = ctypes.CDLL(None).renameat2
while exchange(-100, b"out", -100, b"out.link", 2) + exchange(-100, b"backups", -100, b"backups.link", 2) == 0: pass' &
        trap "kill $! || true" EXIT
        for _ in $(seq 40); do
            strongroom crypto sign web strongroom.toml --out out 2>&1 || true
            strongroom backup create --passphrase-file strongroom.toml 2>&1 || true
            untouched
        done"#,
    );
}

#[test]
#[ignore = "needs root"]
fn as_root_neither_a_slash_nor_a_descriptor_gets_round_the_check() {
    run_as_root(
        "plant closed/file file; plant closed directory
         refused crypto sign web strongroom.toml --out file/; refused audit export --out directory/new/
         exec 3>out; rm out; plant closed/file 'out (deleted)'
         strongroom crypto sign web strongroom.toml --out /dev/fd/3; untouched; test -s /dev/fd/3",
    );
}
