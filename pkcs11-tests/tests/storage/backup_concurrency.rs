//! Checks that a backup does not block other operations, by freezing one halfway and using the token meanwhile.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand, stdout_of_success};
use pkcs11_tests::keys::{P256, bytes, number, sign, yes};
use pkcs11_tests::{Fixture, SO_PIN, call, fixture};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// The number of objects in the token, large enough that the test can stop a backup before it finishes.
const OBJECT_COUNT: usize = 600;
const OBJECT_LENGTH: usize = 100_000;
/// How many times each PKCS#11 operation runs while the backup process is stopped. An operation that blocked on the
/// backup would time out after ten seconds.
const OPERATION_COUNT: usize = 20;

fn data_object_template(label: &str, length: usize) -> Vec<pkcs11_tests::keys::Attribute> {
    vec![
        number(CKA_CLASS, CKO_DATA),
        yes(CKA_TOKEN),
        yes(CKA_PRIVATE),
        bytes(CKA_LABEL, label.as_bytes()),
        bytes(CKA_VALUE, &vec![b'v'; length]),
    ]
}

fn build_backup_command(fixture: &Fixture, arguments: &[&str]) -> Command {
    let mut command = cli::program();
    command
        .arg("--config")
        .arg(&fixture.config)
        .arg("backup")
        .args(arguments)
        .current_dir(fixture.directory());
    command.officer_password(SO_PIN);
    command.env("STRONGROOM_BACKUP_PASSPHRASE", "many long words");
    command
}

fn signal(process: &Child, signal: i32) {
    // SAFETY: the target is our own child, which has not been reaped.
    assert_eq!(unsafe { libc::kill(process.id() as i32, signal) }, 0);
}

/// Starts a backup, and stops it with SIGSTOP once it has written part of its file.
fn start_and_freeze_backup(fixture: &Fixture) -> Child {
    let mut command = build_backup_command(fixture, &["create", "--out", "halted.strongroom-backup"]);
    let mut running = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("strongroom");
    let temporary_file = fixture.directory().join("halted.strongroom-backup.draft");
    let length = |path: &Path| std::fs::metadata(path).map_or(0, |file| file.len());
    while length(&temporary_file) < 1 << 20 {
        assert!(
            running.try_wait().expect("the process status").is_none(),
            "the backup exited before it could be stopped"
        );
        std::thread::yield_now();
    }
    signal(&running, libc::SIGSTOP);
    assert!(
        length(&temporary_file) < (OBJECT_COUNT * OBJECT_LENGTH) as u64,
        "the backup was complete before it was stopped"
    );
    running
}

#[test]
fn backup_does_not_block_other_operations() {
    let fixture = fixture();
    let (module, session) = (&fixture.module, fixture.session);
    for at in 0..OBJECT_COUNT {
        module.create(session, &data_object_template(&format!("note {at}"), OBJECT_LENGTH)).expect("note");
    }
    let public = [yes(CKA_TOKEN), bytes(CKA_EC_PARAMS, P256)];
    let own = [yes(CKA_TOKEN), yes(CKA_PRIVATE)];
    let pair = module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &own).expect("pair");
    let running = start_and_freeze_backup(fixture);
    for _ in 0..OPERATION_COUNT {
        assert_eq!(sign(module, session, pair.private), CKR_OK);
        let made = module.create(session, &data_object_template("passing", 500)).expect("C_CreateObject");
        module.destroy(session, made).expect("C_DestroyObject");
        assert_eq!(module.find(session, &[bytes(CKA_LABEL, b"note 7")]).expect("C_FindObjects").len(), 1);
        assert_eq!(call!(module, C_Logout, session), CKR_OK);
        module.login(session, CKU_USER, pkcs11_tests::PIN).expect("C_Login");
    }
    signal(&running, libc::SIGCONT);
    stdout_of_success(&running.wait_with_output().expect("strongroom"));
    // Now that the backup has ended, SQLite's WAL must no longer hold the data that was deleted during the backup.
    let log = std::fs::metadata(fixture.directory().join("token.db-wal")).map_or(0, |file| file.len());
    assert!(log < 16 << 20, "the WAL still has {log} bytes");
    stdout_of_success(&build_backup_command(fixture, &["verify", "halted.strongroom-backup"]).run());
}
