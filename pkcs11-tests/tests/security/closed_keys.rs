//! Closed keys: creating and importing them, what nobody can do with them, and the acts that need their approvers.

mod acts;
mod creation;
mod encoding;
mod other_people;
mod programs;
mod remedies;

use pkcs11_tests::approvers::{Approvers, json_data};
use pkcs11_tests::cli::{RunCommand, assert_contains, words};
use pkcs11_tests::officer::Machine;
use pkcs11_tests::{PIN, cheap_config, create_crypto_user, tool_path};
use serde_json::Value;
use std::process::Command;

const TWO: &[&str] = &["alice", "bob"];
const TWO_OF_THREE: &[&str] = &["--approvers", "alice,bob,carol", "--needs", "2"];

/// A local token whose approvers are alice, bob, carol and dave. Commands run as `user` or as `so`.
struct Office {
    local: Machine,
    approvers: Approvers,
    _directory: tempfile::TempDir,
}

impl Office {
    fn new() -> Office {
        Office::with_policy("keeps")
    }

    fn with_policy(reset_policy: &str) -> Office {
        let (directory, config) = cheap_config();
        let local = Machine::at(&config);
        local.run(&["init", "--reset-policy", reset_policy]);
        let approvers = Approvers::generate(&["alice", "bob", "carol", "dave"]);
        approvers.register(&local);
        Office { local, approvers, _directory: directory }
    }

    /// Like [`Office::new`], with the P-256 key `root`.
    fn with_root() -> Office {
        let office = Office::new();
        office.create("root", "P-256");
        office
    }

    /// Creates a key that needs two of alice, bob and carol.
    fn create(&self, label: &str, kind: &str) -> Value {
        self.local.run_for_json(&[&["key", "create", label, "--type", kind], TWO_OF_THREE].concat())
    }

    fn add_user(&self, name: &str) {
        create_crypto_user(&self.local.config, name, PIN);
    }

    #[track_caller]
    fn openssl(&self, line: &str) {
        Command::new("openssl").args(words(line)).current_dir(self.local.path("")).expect_success();
    }

    fn info(&self, label: &str) -> Value {
        self.local.run_for_json(&["key", "info", label, "--user", "user"])
    }

    /// Builds a command that runs `strongroom` with these arguments while these people hold the key open.
    fn while_open(&self, people: &[&str], key: &str, arguments: &[&str]) -> Command {
        let tool = tool_path().canonicalize().expect("the command");
        let open = ["key", "open", key, "--", tool.to_str().expect("a path")];
        self.approvers.command(&self.local, people, &[&open, arguments].concat())
    }

    /// Asserts that a key signs while these people hold it open, and not otherwise. Leaves the file `signature`.
    #[track_caller]
    fn assert_signs_only_while_open(&self, people: &[&str], key: &str) {
        let _ = std::fs::remove_file(self.local.path("signature"));
        let sign = ["crypto", "sign", key, "--data", "text", "--out", "signature"];
        assert_contains(&self.local.run_expecting_failure(&sign), "key open");
        self.while_open(people, key, &sign).expect_success();
    }

    /// Asserts that the public key with this label verifies the file `signature`.
    #[track_caller]
    fn assert_verifies(&self, label: &str) {
        self.local.run(&["crypto", "verify", label, "--data", "text", "--signature-path", "signature"]);
    }

    /// Runs `key set-approvers` with these people present.
    fn set_approvers(&self, people: &[&str], key: &str, approvers: &str) -> Value {
        let command =
            ["--json", "key", "set-approvers", key, "--approvers", approvers, "--needs", "2", "--yes"];
        let registered = self.local.run(&["approver", "list"]);
        let fingerprints = registered.split_whitespace().filter(|word| word.starts_with("SHA256:"));
        let accepted = fingerprints.flat_map(|fingerprint| ["--accept-approver", fingerprint]);
        json_data(self.approvers.command(&self.local, people, &command).args(accepted))
    }

    /// Asserts that a command fails for lack of approval.
    #[track_caller]
    fn assert_needs_approval(&self, arguments: &[&str]) {
        assert_contains(&self.local.run_expecting_failure(arguments), "needs approval");
    }
}
