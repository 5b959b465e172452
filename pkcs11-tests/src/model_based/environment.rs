//! Test environments for the model-based test: where the tokens are stored, and which clock they use.

use super::commands::Command;
use super::model::{AUDITOR, Day, Slot, TokenRelation, USERS};
use crate::cli::{self, RunCommand};
use crate::service::Service;
use crate::{cheap_config, clock};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

/// The passwords that every command receives in its environment.
pub const PASSWORD_VARIABLES: [(&str, &str); 5] = [
    ("STRONGROOM_OFFICER_PASSWORD", "87654321"),
    ("STRONGROOM_PASSWORD", "12345678"),
    ("STRONGROOM_DESTINATION_PIN", "12345678"),
    ("STRONGROOM_BACKUP_PASSPHRASE", "a-long-passphrase"),
    ("STRONGROOM_NEW_PASSWORD", "12345678"),
];

/// A list of environment variables, as pairs of name and value.
pub type EnvironmentVariables = Vec<(String, String)>;

pub trait TestEnvironment {
    /// Resets to tokens without keys. Returns the configuration for the users' processes.
    fn begin(&mut self) -> PathBuf;
    /// The working directory for commands.
    fn directory(&self) -> PathBuf;
    fn tokens(&self) -> usize;
    /// Performs a simulated event, such as a new day or a network partition. Returns the line that represents it in the
    /// reproduction script.
    fn perform_event(&mut self, command: &Command, today: Day) -> String;
    /// Formats a day as a date, such as 2030-01-02.
    fn date(&self, day: Day) -> String;
    /// Returns the environment for a command that runs on this day.
    fn environment(&self, today: Day) -> EnvironmentVariables;
    /// Returns the environment for the users' processes, which run across several days.
    fn users_environment(&self) -> EnvironmentVariables;
    /// Waits until changes have replicated to all reachable tokens.
    fn settle(&mut self, _relation: TokenRelation) {}
    /// Returns the preamble of the reproduction script.
    fn setup(&self, has_dates: bool) -> Vec<String>;
}

/// Prepared tokens with the users alice, bob and eve, and an auditor. Each test sequence runs on a fresh copy of them.
/// The second token, if any, is restored from a backup of the first.
pub struct TemplateTokens {
    directory: tempfile::TempDir,
    tokens: usize,
    /// The arguments of the `strongroom` commands that created the tokens.
    commands: Vec<String>,
}

/// Copies of the template tokens in a directory, with a simulated clock.
pub struct TokenCopies<'a> {
    fresh: &'a TemplateTokens,
    directory: tempfile::TempDir,
    count: u32,
    /// The service through which users access the token, if any. Each sequence starts a new one.
    service: Option<Service>,
    uses_service: bool,
}

const DAY: Duration = Duration::from_secs(86_400);

static STARTED: LazyLock<SystemTime> = LazyLock::new(SystemTime::now);

/// Each test sequence starts at noon, so that the date does not change while it runs. Its first day is well after the
/// real one, on which the template tokens are made.
fn simulated_noon_of(day: Day) -> SystemTime {
    let today = humantime::parse_rfc3339(&format!("{}T12:00:00Z", format_date(*STARTED))).expect("a time");
    let (first, distance) = (today + 1000 * DAY, DAY * day.unsigned_abs());
    if day < 0 { first - distance } else { first + distance }
}

/// Returns the simulated clock's offset from the real one, in seconds.
fn clock_offset(day: Day) -> String {
    format!("+{}", simulated_noon_of(day).duration_since(*STARTED).expect("a future day").as_secs())
}

/// Formats a time as a date, such as 2030-01-02.
pub fn format_date(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()[..10].to_owned()
}

const SLOT_CONFIGS: [&str; 2] = ["[[slot]]\\npath = \"token.db\"", "[[slot]]\\nid = 1\\npath = \"clone.db\""];
const KDF_CONFIG: &str = "\\n[slot.kdf]\\nmemory_kib = 8192\\npasses = 1\\n";

impl TemplateTokens {
    pub fn new(tokens: usize) -> TemplateTokens {
        TemplateTokens::with_setup_commands(tokens, &[])
    }

    /// Creates the tokens, and runs the `extra` commands (space-separated arguments) before the first token is cloned.
    pub fn with_setup_commands(tokens: usize, extra: &[String]) -> TemplateTokens {
        let (directory, config) = cheap_config();
        let text: String = SLOT_CONFIGS[..tokens]
            .iter()
            .map(|slot| format!("{slot}{KDF_CONFIG}").replace("\\n", "\n"))
            .collect();
        std::fs::write(&config, text).expect("configuration");
        let mut commands = vec!["cluster activate".to_owned()];
        commands.extend(USERS.map(|user| format!("user create {user}")));
        commands.push(format!("user create {AUDITOR} --role auditor"));
        commands.extend_from_slice(extra);
        if tokens > 1 {
            commands
                .extend(["backup create --out first", "--slot 1 backup restore first"].map(str::to_owned));
        }
        for arguments in &commands {
            let mut command = cli::program();
            command.current_dir(directory.path()).args(arguments.split(' ')).envs(PASSWORD_VARIABLES);
            let done = command.env("STRONGROOM_CONFIG", &config).run();
            assert!(done.status.success(), "{arguments}: {}", String::from_utf8_lossy(&done.stderr));
        }
        TemplateTokens { directory, tokens, commands }
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Copies the tokens and their configuration into an existing directory.
    pub fn copy_to(&self, directory: &Path) {
        for file in std::fs::read_dir(self.directory()).expect("fresh tokens").flatten() {
            std::fs::copy(file.path(), directory.join(file.file_name())).expect("a copy");
        }
    }

    /// The lines of a shell script that makes the same tokens.
    pub fn script(&self) -> Vec<String> {
        let mut lines = vec!["cd $(mktemp -d); export STRONGROOM_CONFIG=$PWD/config.toml".to_owned()];
        lines.push(format!(
            "export {}",
            PASSWORD_VARIABLES.map(|(name, value)| format!("{name}={value}")).join(" ")
        ));
        lines.extend(
            SLOT_CONFIGS[..self.tokens]
                .iter()
                .map(|slot| format!("printf '{slot}{KDF_CONFIG}' >>config.toml")),
        );
        lines.extend(self.commands.iter().map(|arguments| format!("strongroom {arguments}")));
        lines
    }

    pub fn copies(&self) -> TokenCopies<'_> {
        let directory = tempfile::tempdir().expect("temporary directory");
        TokenCopies { fresh: self, directory, count: 0, service: None, uses_service: false }
    }

    /// Like `copies`, but users reach the token through `strongroom serve` instead of opening it in-process.
    pub fn copies_behind_service(&self) -> TokenCopies<'_> {
        TokenCopies { uses_service: true, ..self.copies() }
    }
}

impl TokenCopies<'_> {
    /// Returns the path of the file from which libfaketime reads the clock offset in the users' processes.
    fn clock(&self) -> PathBuf {
        self.directory.path().join("clock")
    }

    fn set_clock(&self, day: Day) {
        std::fs::write(self.clock(), clock_offset(day)).expect("clock");
    }
}

impl TestEnvironment for TokenCopies<'_> {
    fn begin(&mut self) -> PathBuf {
        let _ = std::fs::remove_dir_all(self.directory());
        self.count += 1;
        std::fs::create_dir(self.directory()).expect("create the directory");
        self.fresh.copy_to(&self.directory());
        self.set_clock(0);
        let config = self.directory().join("config.toml");
        if !self.uses_service {
            return config;
        }
        let service = Service::start_with(&config, &self.users_environment());
        let client = service.client.clone();
        self.service = Some(service);
        client
    }

    fn directory(&self) -> PathBuf {
        self.directory.path().join(self.count.to_string())
    }

    fn tokens(&self) -> usize {
        self.fresh.tokens
    }

    fn perform_event(&mut self, command: &Command, today: Day) -> String {
        assert_eq!(*command, Command::NextDay);
        self.set_clock(today + 1);
        format_faketime_export(today + 1)
    }

    fn date(&self, day: Day) -> String {
        format_date(simulated_noon_of(day))
    }

    fn environment(&self, today: Day) -> EnvironmentVariables {
        clock::shifted_clock_env(&clock_offset(today))
    }

    fn users_environment(&self) -> EnvironmentVariables {
        self.set_clock(0);
        let mut variables = clock::shifted_clock_env("");
        variables.retain(|(name, _)| name != "FAKETIME");
        let path = path_text(&self.clock());
        variables
            .extend([("FAKETIME_TIMESTAMP_FILE".into(), path), ("FAKETIME_NO_CACHE".into(), "1".into())]);
        variables
    }

    fn setup(&self, has_dates: bool) -> Vec<String> {
        let mut lines = self.fresh.script();
        lines.push(
            r#"id() { strongroom --json --user alice key info "$1" | grep -o '"id":"[^"]*' | cut -c7-; }"#
                .into(),
        );
        if self.uses_service {
            lines.push("# Here users reach the token through `strongroom serve`.".into());
        }
        if has_dates {
            lines.extend([
                format!("export LD_PRELOAD={}", clock::faketime_library()),
                format_faketime_export(0),
            ]);
        }
        lines
    }
}

fn format_faketime_export(day: Day) -> String {
    format!("export FAKETIME='@{} 12:00:00'", format_date(simulated_noon_of(day)))
}

fn path_text(path: &Path) -> String {
    path.to_str().expect("path").to_owned()
}

/// Returns the command-line options that select a slot.
pub fn slot_options(slot: Slot) -> Vec<String> {
    if slot == 0 { Vec::new() } else { vec!["--slot".into(), slot.to_string()] }
}
