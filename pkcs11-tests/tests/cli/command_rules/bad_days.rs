//! Following the printed advice leads out of a damaged token and a deleted key, and nothing else is called damage.

use super::{Sandbox, fixture};
use pkcs11_tests::cli::assert_contains;

const RESTORE: &str = "strongroom backup restore backup --recovery-key recovery.key";

/// Runs a command. If it fails, runs the commands of its advice, up to a restore. The advice of a step that fails
/// replaces the remaining steps. Returns whether the command itself has succeeded.
fn follow_advice(sandbox: &Sandbox, command: &str, history: &mut Vec<String>) -> bool {
    assert!(history.len() < 20, "a circle: {history:#?}");
    // A person would type the passphrase of a partial backup.
    let passphrase =
        if command.contains("intact.") { "STRONGROOM_BACKUP_PASSPHRASE='a long passphrase' " } else { "" };
    let run = sandbox.run(&format!("{passphrase}{command}"));
    history.extend([command.to_owned(), run.stderr.clone()]);
    assert!(!run.stderr.contains("another backup"), "{history:#?}");
    if run.succeeded {
        return true;
    }
    let advice = run.stderr.rsplit("What to do: ").next().expect("a part");
    let steps: Vec<_> = advice.split('`').skip(1).step_by(2).collect();
    assert!(!steps.is_empty(), "no advice: {history:#?}");
    let last = steps.iter().position(|step| step.contains("backup restore")).unwrap_or(0);
    for step in &steps[..=last] {
        if !follow_advice(sandbox, &step.replace("strongroom backup restore FILE", RESTORE), history) {
            break;
        }
    }
    false
}

#[test]
fn advice_leads_from_any_damaged_page_to_a_working_token() {
    let start = fixture().copy();
    let pages = start.output("echo $(($(stat -c %s token.db) / 4096))").trim().parse().expect("a number");
    let mut moved = 0;
    for page in 0..pages {
        let damaged = start.copy();
        damaged.output(&format!(
            "dd if=/dev/zero of=token.db bs=4096 seek={page} count=1 conv=notrunc
            strongroom backup verify backup --recovery-key recovery.key"
        ));
        for first in ["strongroom crypto sign site data", &format!("{RESTORE} --force")] {
            let sandbox = damaged.copy();
            for command in [first, "strongroom verify"] {
                follow_advice(&sandbox, command, &mut vec![format!("page {page}")]);
            }
            let files = sandbox.output(&format!(
                "# page {page}, after {first}
                strongroom verify; strongroom key create new; strongroom certificate sign ca site.csr | openssl verify -CAfile ca.pem; ls"
            ));
            moved += usize::from(files.contains("previous-token"));
        }
    }
    assert!(moved > pages, "{moved} of twice {pages}");
}

#[test]
fn the_ids_that_a_deletion_prints_restore_the_key() {
    fixture().copy().output(&format!(
        "for id in $(strongroom key delete site --with-public --yes 2>&1 | grep -oE '[0-9a-f-]{{36}}'); do
            {RESTORE} --only-key $id
        done
        strongroom crypto sign site data --out sig; strongroom crypto verify site data sig"
    ));
}

#[test]
fn doctor_warns_of_a_single_officer() {
    let sandbox = fixture().copy();
    assert_contains(&sandbox.run("strongroom doctor").stdout, "only officer");
    assert!(
        !sandbox
            .run("strongroom user create second --role CO; strongroom doctor")
            .stdout
            .contains("only officer")
    );
}

#[test]
fn a_limit_of_the_system_is_not_called_damage() {
    let sandbox = fixture().copy();
    let limits = (4..12).map(|limit| format!("ulimit -n {limit}"));
    let long = format!(
        "d={0}/{0}/{0}; mkdir -p $d; cp token.* config.toml $d; STRONGROOM_CONFIG=$PWD/$d/config.toml",
        "d".repeat(200)
    );
    let mut explained = 0;
    for limit in limits.chain([long]) {
        for command in ["key create new", "verify"] {
            let text = sandbox.run(&format!("{limit}; strongroom {command}")).stderr;
            assert!(!text.contains("restore") && !text.contains("was altered"), "{limit}: {text}");
            explained += usize::from(text.contains("ulimit -n"));
        }
    }
    assert!(explained > 2);
    let modes = Sandbox::empty().output(
        "unset STRONGROOM_CONFIG; umask 177; strongroom init >&2; stat -c %a .local/share/strongroom",
    );
    assert_eq!(modes.trim(), "700");
}

#[test]
fn a_damaged_backup_fails_the_check_and_a_damaged_token_does_not() {
    fixture().copy().output(
        "strongroom backup create --recipient $(cat recipient); strongroom backup list --check
        truncate -s 5000 token.db; strongroom backup list --check --folder backups
        truncate -s -9 backups/*; strongroom backup list --folder backups; ! strongroom backup list --check --folder backups",
    );
}

#[test]
fn advice_leads_out_of_a_damaged_seal_key_and_moves_no_other_file() {
    let sandbox = fixture().copy();
    sandbox.output("truncate -s 10 token.seal; touch token.db2");
    follow_advice(&sandbox, "strongroom verify", &mut Vec::new());
    sandbox.output("strongroom verify; strongroom crypto sign site data; test -e token.db2");
}

#[test]
fn a_command_that_continues_after_a_failure_still_gives_its_reason() {
    let sandbox = fixture().copy();
    let doctor = sandbox.run("echo 'bad = 1' >bad.toml; STRONGROOM_CONFIG=bad.toml strongroom doctor");
    assert_contains(&doctor.stderr, "TOML parse error");
    let decrypted = sandbox.run(
        "strongroom key create rot --type AES-256; strongroom crypto encrypt rot --data text --out ciphertext
         strongroom key rotate rot; strongroom key rotate rot --finish; strongroom key suspend rot.v1 --only
         strongroom crypto decrypt rot ciphertext",
    );
    assert_contains(&decrypted.stderr, "CKR_KEY_FUNCTION_NOT_PERMITTED");
}
