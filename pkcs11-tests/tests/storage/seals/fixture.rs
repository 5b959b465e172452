//! The fixture for testing seals, the secrets that unlock a token file: a temporary directory with a token, and helpers
//! that run the `strongroom` command and the module on it.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand, stdout_of_success};
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::role;
use pkcs11_tests::{Module, PIN, SO_PIN, call};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicUsize, Ordering};

fn write_config(path: &Path, seal: &str) {
    let text = format!(
        "log = \"stderr\"\n[[slot]]\npath = \"token.db\"\n[slot.seal]\n{seal}\n[slot.kdf]\nmemory_kib = 8192\npasses = 1\n"
    );
    std::fs::write(path, text).expect("configuration");
}

/// A directory with a token that has an officer, a user, and one key of that user. No process has it open.
pub struct SealFixture {
    pub directory: tempfile::TempDir,
    pub config: PathBuf,
}

impl SealFixture {
    pub fn new(seal: &str) -> SealFixture {
        let fixture = SealFixture::empty(seal);
        let module = Module::load();
        module.initialize(&fixture.config).expect("C_Initialize");
        module.create_token();
        let session = module.user();
        let key = [yes(CKA_TOKEN), yes(CKA_SIGN), bytes(CKA_LABEL, b"key"), number(CKA_VALUE_LEN, 32)];
        module.generate(session, CKM_GENERIC_SECRET_KEY_GEN, &key).expect("key");
        assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
        fixture
    }

    pub fn empty(seal: &str) -> SealFixture {
        let dir = tempfile::tempdir().expect("temporary directory");
        std::fs::write(dir.path().join("words"), "correct horse\n").expect("passphrase");
        let config = dir.path().join("config.toml");
        write_config(&config, seal);
        SealFixture { directory: dir, config }
    }

    /// Copies all files to a new temporary directory.
    pub fn copy(&self) -> SealFixture {
        let dir = tempfile::tempdir().expect("temporary directory");
        for entry in std::fs::read_dir(self.directory.path()).expect("read the directory") {
            let entry = entry.expect("entry");
            if entry.file_type().expect("type").is_file() {
                std::fs::copy(entry.path(), dir.path().join(entry.file_name())).expect("copy");
            }
        }
        let config = dir.path().join("config.toml");
        SealFixture { directory: dir, config }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Writes another configuration for the same token, whose `[slot.seal]` section (how to unlock the file) contains
    /// `seal`. Returns its path.
    pub fn config_with_seal(&self, seal: &str) -> PathBuf {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let config = self.path(&format!("config-{}.toml", COUNT.fetch_add(1, Ordering::Relaxed)));
        write_config(&config, seal);
        config
    }

    /// Builds a `strongroom` command that runs in this directory, with the officer's and the user's password.
    pub fn command(&self, config: &Path, words: &[&str]) -> Command {
        let mut command = cli::command(config, words);
        command.current_dir(self.directory.path());
        command.officer_password(SO_PIN);
        command.user_password(PIN);
        command
    }

    pub fn run_ok(&self, words: &[&str]) -> String {
        stdout_of_success(&self.command(&self.config, words).run())
    }

    /// Runs a command that must fail. Its error message must contain `reason` and a "What to do" line.
    pub fn assert_fails(&self, words: &[&str], reason: &str) {
        let output = self.command(&self.config, words).run();
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && text.contains(reason), "{words:?}: {text}");
        assert!(text.contains("What to do: "), "{words:?}: {text}");
    }

    /// Runs `strongroom seal status`, and returns the number and state of each seal (a secret that unlocks the token
    /// file).
    pub fn list_seal_states(&self, config: &Path) -> Vec<(u64, String)> {
        let text = stdout_of_success(&self.command(config, &["seal", "status", "--json"]).run());
        let result: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        let seal_states = result["data"]["seals"].as_array().expect("an array");
        let text = |value: &serde_json::Value| value.as_str().expect("text").to_owned();
        seal_states
            .iter()
            .map(|seal| (seal["number"].as_u64().expect("a number"), text(&seal["state"])))
            .collect()
    }

    /// Opens the token through the module in a child process. Returns the outcome (`signs`, or an error code in hex)
    /// and the module's log.
    pub fn open_in_child_process(&self, config: &Path, credentials: Option<&Path>) -> (String, String) {
        let mut command = role::command("role_use");
        command.env("STRONGROOM_CONFIG", config).env_remove("CREDENTIALS_DIRECTORY");
        credentials.map(|directory| command.env("CREDENTIALS_DIRECTORY", directory));
        let output = command.output().expect("run");
        let (text, words) =
            (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "{text} {words}");
        let at = text.find("token ").expect("a result line") + "token ".len();
        (text[at..].lines().next().expect("a line").to_owned(), words.into_owned())
    }

    pub fn assert_opens(&self, config: &Path, credentials: Option<&Path>) {
        let (result, words) = self.open_in_child_process(config, credentials);
        assert_eq!(result, "signs", "{}: {words}", config.display());
    }

    pub fn assert_does_not_open(&self, config: &Path, credentials: Option<&Path>, expected_message: &str) {
        let (result, words) = self.open_in_child_process(config, credentials);
        assert_eq!(result, format!("{CKR_TOKEN_NOT_RECOGNIZED:#x}"), "{words}");
        assert!(words.contains(expected_message), "{expected_message:?} is not in {words}");
    }
}
