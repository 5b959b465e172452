//! The two tokens on which a sequence runs, and their initial state.

use super::steps::{Backup, OWNER};
use crate::PIN;
use crate::approvers::{Approvers, Terminal, json_data};
use crate::cli::RunCommand;
use crate::model_based::model::Slot;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The file of the recovery key, for which all backups are encrypted.
pub(super) const RECOVERY_KEY: &str = "model-recovery.key";
/// The file with its public key.
const RECIPIENT: &str = "model-recipient";

/// A token and its clone, or two hosts of a cluster, as slots 0 and 1 of one configuration.
pub trait TokenPair {
    /// The configuration's path. Its directory is the working directory of all commands.
    fn config(&self) -> PathBuf;

    fn is_cluster(&self) -> bool {
        false
    }

    /// Cuts the host in slot 1 off from etcd, or connects it again.
    fn set_partitioned(&mut self, _is_partitioned: bool) {}

    /// Waits until both hosts have the same records.
    fn settle(&self) {}

    fn path(&self, name: &str) -> PathBuf {
        self.config().with_file_name(name)
    }

    fn command(&self, slot: Slot, arguments: &[&str]) -> Command {
        let mut command = self.config().build_command(&[&["--slot", &slot.to_string()], arguments].concat());
        command.current_dir(self.path("."));
        command.env("STRONGROOM_DESTINATION_PIN", std::str::from_utf8(crate::SO_PIN).expect("text"));
        command
    }
}

/// Creates the key files of everybody who occurs in a sequence. Erin's is alice's new key.
pub fn generate_approvers() -> Approvers {
    Approvers::generate(&["alice", "bob", "carol", "dave", "erin", "mallory", "oscar"])
}

/// Returns the name of a backup's file.
pub(super) fn backup_file(backup: Backup) -> String {
    format!("{backup:?}.backup")
}

pub(super) fn read_recipient(tokens: &dyn TokenPair) -> String {
    std::fs::read_to_string(tokens.path(RECIPIENT)).expect("the recovery public key")
}

/// Gives the token in slot 0 the closed key `root`, and then an officers' quorum. Both need two of alice, bob and carol.
/// Makes a backup before and after each. The approvers alice, bob, carol and dave must be registered already.
pub fn set_up(tokens: &dyn TokenPair, approvers: &Approvers) {
    let at = |arguments: &[&str]| tokens.command(0, arguments);
    let recovery =
        json_data(&mut at(&["--json", "backup", "recovery-key", "generate", "--out", RECOVERY_KEY]));
    let recipient = recovery["public_key"].as_str().expect("a public key");
    std::fs::write(tokens.path(RECIPIENT), recipient).expect("write the recovery public key");
    std::fs::write(tokens.path("owner.pw"), PIN).expect("write the password");
    let files = Backup::ALL.map(backup_file);
    let back_up =
        |backup: Backup| ["backup", "create", "--recipient", recipient, "--out", &files[backup as usize]];

    at(&["user", "create", OWNER]).expect_success();
    at(&back_up(Backup::BeforeKey)).expect_success();
    at(&["--user", OWNER, "key", "create", "root", "--approvers", "alice,bob,carol", "--needs", "2"])
        .expect_success();
    at(&back_up(Backup::BeforeQuorum)).expect_success();
    approvers.set_quorum(&at, 2, &["alice", "bob", "carol"]);
    approvers.run_approved(&at, &["alice", "bob"], &back_up(Backup::First));
    let [.., first, latest] = files.each_ref().map(|file| tokens.path(file));
    std::fs::copy(first, latest).expect("copy the backup");
}

/// A token in slot 0, and in slot 1 its clone from before it had a quorum.
pub struct LocalTokens(tempfile::TempDir);

impl LocalTokens {
    pub fn new(approvers: &Approvers) -> LocalTokens {
        let tokens = LocalTokens(tempfile::tempdir().expect("temporary directory"));
        let slot = |(id, file)| {
            format!("[[slot]]\nid = {id}\npath = \"{file}\"\nkdf = {{ memory_kib = 8192, passes = 1 }}\n")
        };
        std::fs::write(tokens.config(), [(0, "token.db"), (1, "clone.db")].map(slot).concat())
            .expect("configuration");
        tokens.command(0, &["init"]).expect_success();
        for name in ["alice", "bob", "carol", "dave"] {
            tokens
                .command(0, &["approver", "add", name, "--public-key", approvers.public_key(name)])
                .expect_success();
        }
        set_up(&tokens, approvers);
        replace_clone(&tokens, Backup::BeforeQuorum);
        tokens
    }

    pub fn copy(&self) -> LocalTokens {
        let copy = LocalTokens(tempfile::tempdir().expect("temporary directory"));
        for (name, path) in list_files(self.0.path()) {
            std::fs::copy(path, copy.path(&name)).expect("a copy");
        }
        copy
    }
}

impl TokenPair for LocalTokens {
    fn config(&self) -> PathBuf {
        self.0.path().join("config.toml")
    }
}

/// Removes the token in slot 1, and restores a backup there.
pub(super) fn replace_clone(tokens: &dyn TokenPair, backup: Backup) {
    for (_, path) in list_files(&tokens.path(".")).filter(|(name, _)| name.starts_with("clone.")) {
        std::fs::remove_file(path).expect("remove the clone");
    }
    tokens
        .command(1, &["backup", "restore", &backup_file(backup), "--recovery-key", RECOVERY_KEY])
        .expect_success();
}

fn list_files(directory: &Path) -> impl Iterator<Item = (String, PathBuf)> {
    let entries = std::fs::read_dir(directory).expect("read the directory").flatten();
    let files = entries.filter(|entry| entry.path().is_file());
    files.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()))
}
