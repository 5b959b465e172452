//! A temporary directory with a token, in which test scripts run. It is also their home directory, and is cheap to
//! copy.

use pkcs11_tests::cli::RunCommand;
use regex::Regex;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{LazyLock, OnceLock};

/// The text that follows the option's name in every warning about an ignored option.
const NO_EFFECT_WARNING: &str = "has no effect";

pub struct Sandbox(tempfile::TempDir);

pub struct ScriptOutput {
    pub succeeded: bool,
    pub stdout: String,
    pub stderr: String,
    /// The names of the files in the test directory after the script has run.
    files: BTreeSet<String>,
}

impl ScriptOutput {
    pub fn text(&self) -> String {
        format!("{}{}", self.stdout, self.stderr)
    }

    pub fn warns_of(&self, option: &str) -> bool {
        self.text().contains(&format!("{option} {NO_EFFECT_WARNING}"))
    }

    pub fn is_usage_error(&self) -> bool {
        self.stderr.starts_with("error: ")
    }

    /// Returns the status, output and file names in a form that can be compared between runs. Times, ids and other
    /// random values are masked.
    pub fn normalized(&self) -> String {
        static VOLATILE: LazyLock<Regex> = LazyLock::new(|| {
            let time = r"[0-9]{4}-?[0-9]{2}-?[0-9]{2}T[0-9:.]+Z";
            let id = r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{16,}|([0-9a-fA-F]{2}[%:]){8,}[0-9a-fA-F]{2}";
            let pem = r"-----BEGIN[^-]*-----[^-]*-----";
            Regex::new(&format!(r"{pem}|{time}|{id}|[A-Za-z0-9+/_-]{{40,}}=*|127\.0\.0\.1:[0-9]{{5}}"))
                .expect("pattern")
        });
        let all = format!("{}\n{}\n{:?}", self.succeeded, self.text(), self.files);
        VOLATILE.replace_all(&all, "*").into_owned()
    }
}

/// Returns the template directory that each test case copies. The script `fixture.sh` creates its token and keys.
pub fn fixture() -> &'static Sandbox {
    static FIXTURE: OnceLock<Sandbox> = OnceLock::new();
    FIXTURE.get_or_init(|| {
        // A static is never dropped, so create this directory where `cargo clean` removes it.
        let sandbox =
            Sandbox(tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary directory"));
        sandbox.output(&read_data_file("fixture.sh"));
        sandbox
    })
}

impl Sandbox {
    pub fn empty() -> Sandbox {
        Sandbox(tempfile::tempdir().expect("a temporary directory"))
    }

    pub fn copy(&self) -> Sandbox {
        let copy = Sandbox::empty();
        copy_directory(self.0.path(), copy.0.path());
        copy
    }

    /// Runs a bash script in the test directory, with the helpers from `functions.sh`. That directory's path is
    /// replaced by `~` in the output.
    pub fn run(&self, script: &str) -> ScriptOutput {
        let home = self.0.path().canonicalize().expect("the canonical path");
        let tool = pkcs11_tests::tool_path().canonicalize().expect("the strongroom command: build it first");
        let path = std::env::var("PATH").unwrap_or_default();
        let output = Command::new("bash")
            .args(["-c", &format!("{}\n{script}", read_data_file("functions.sh"))])
            .current_dir(&home)
            .env_clear()
            .env("HOME", &home)
            .env("PATH", format!("{}:{path}", tool.parent().expect("the parent directory").display()))
            .env("STRONGROOM_CONFIG", home.join("config.toml"))
            .officer_password(pkcs11_tests::SO_PIN)
            .env("STRONGROOM_PASSWORD", "user-1234")
            .stdin(Stdio::null())
            .output()
            .expect("bash");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).replace(&*home.to_string_lossy(), "~");
        let entries = std::fs::read_dir(&home).expect("read the directory").flatten();
        let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
        ScriptOutput {
            succeeded: output.status.success(),
            stdout: text(&output.stdout),
            stderr: text(&output.stderr),
            files: names.filter(|name| !name.starts_with("token.")).collect(),
        }
    }

    /// Runs a script in which every command must succeed, and returns its standard output.
    pub fn output(&self, script: &str) -> String {
        let run = self.run(&format!("set -eo pipefail\n{script}"));
        assert!(run.succeeded, "{script}\n{}", run.text());
        run.stdout
    }

    /// Runs a command with `--json`, and returns the `data` field of its output.
    pub fn json(&self, line: &str) -> serde_json::Value {
        let response = self.output(&format!("strongroom --json {line}"));
        serde_json::from_str::<serde_json::Value>(&response).expect("JSON")["data"].take()
    }
}

/// Copies a directory recursively. Skips `token.db-reserve`, a 1 MB file that only reserves disk space.
fn copy_directory(from: &Path, to: &Path) {
    for entry in std::fs::read_dir(from).expect("read the directory").flatten() {
        let (kind, target) = (entry.file_type().expect("file type"), to.join(entry.file_name()));
        if kind.is_dir() {
            std::fs::create_dir(&target).expect("create the directory");
            copy_directory(&entry.path(), &target);
        } else if kind.is_file() && !target.ends_with("token.db-reserve") {
            std::fs::copy(entry.path(), target).expect("copy");
        }
    }
}

/// Reads a file from `tests/cli/options`. It is read at run time, so that a new case needs no rebuild.
pub fn read_data_file(name: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cli/options").join(name))
        .expect(name)
}

/// Quotes text as a single shell word.
pub fn shell_quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}
