//! Runs sequences of actions on copies of a prepared token. `perform` executes the actions, and `observe` checks the
//! state after each.

mod observe;
mod perform;

use super::action::{Action, KMS_USER, TestKey};
use super::checks::{CheckResult, History, Invariant, Violation};
use super::program::Program;
use super::state::KeyState;
use crate::cli::{self, RunCommand};
use crate::kms::{Certificates, ExternalKeyStore};
use crate::model_based::environment::{PASSWORD_VARIABLES, TemplateTokens};
use crate::service::Service;
use observe::Ciphertext;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

const REGION: &str = "eu-central-1";

/// The file name of the initial backup, from which the token in slot 1 was restored.
const FIRST_BACKUP: &str = "first";

/// The starting point of every test sequence: a token with all test keys and a KMS key store, a backup of it
/// ([`FIRST_BACKUP`]), and a copy restored from that backup in slot 1.
pub struct Template {
    tokens: TemplateTokens,
    store: ExternalKeyStore,
}

impl Default for Template {
    fn default() -> Template {
        let tokens = TemplateTokens::with_setup_commands(2, &Template::commands());
        Template { store: ExternalKeyStore::read(&tokens.directory().join("pay.json"), REGION), tokens }
    }
}

impl Template {
    fn commands() -> Vec<String> {
        vec![
            "--user alice key create web".to_owned(),
            "--user alice certificate self-sign web --subject CN=web --days 30 --out web.pem".to_owned(),
            "--user alice certificate import web.pem".to_owned(),
            format!("--user alice key create orders --type AES-256 --share-with {KMS_USER}"),
            format!("--user {KMS_USER} kms create-store pay --region {REGION}"),
            format!("--user {KMS_USER} kms add-key pay orders --key orders"),
            format!("--user {KMS_USER} kms add-key pay invoices"),
        ]
    }
}

/// A sequence that violates an invariant.
pub struct Failure {
    pub violation: Violation,
    pub key: TestKey,
    /// The actions that ran, up to and including the one that violated the invariant.
    pub actions: Vec<Action>,
    /// A shell script that reproduces the failure, with each command's output as comments.
    script: Vec<String>,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Failure { violation: Violation { invariant, detail }, key, actions, script } = self;
        write!(f, "{invariant:?}: {detail}\n{key:?}: {actions:?}\n{}", script.join("\n"))
    }
}

/// Runs test sequences on one thread, and owns the helper processes and files that they reuse.
pub struct Runner<'a> {
    template: &'a Template,
    temp_dir: tempfile::TempDir,
    certificates: Certificates,
    inspector: Program,
    /// Two idle applications: one opens the token in-process, the other uses the service's socket.
    idle: [Program; 2],
}

impl<'a> Runner<'a> {
    /// Starts the helper processes. `role` is the name of the `#[ignore]`d test that serves as their main function.
    pub fn new(template: &'a Template, role: &str) -> Runner<'a> {
        let directory = tempfile::tempdir().expect("temporary directory");
        let start = || Program::start(&template.tokens.directory().join("config.toml"), role);
        let certificates = Certificates::new(directory.path());
        Runner { template, temp_dir: directory, certificates, inspector: start(), idle: [start(), start()] }
    }

    /// Runs the first `limit` applicable actions, and then [`Action::RECOVERY`].
    pub fn run_actions(
        &mut self,
        key: TestKey,
        actions: impl Iterator<Item = Action>,
        limit: usize,
    ) -> Result<Vec<Action>, Box<Failure>> {
        let mut sequence = Sequence::new(self, key);
        let result = sequence.run_actions(actions, limit);
        let Sequence { runner, played: actions, script, .. } = sequence;
        runner.idle.iter_mut().for_each(Program::finalize);
        let Err(violation) = result else { return Ok(actions) };
        let script = [runner.template.tokens.script(), script].concat();
        Err(Box::new(Failure { violation, key, actions, script }))
    }
}

/// The state of the key owner's account, as determined by a login attempt.
#[derive(Clone)]
enum OwnerState {
    Present(KeyState),
    Locked,
    Deleted,
}

struct BackupFile {
    name: String,
    /// The ids of the key's versions that the backup contains.
    versions: BTreeSet<String>,
    /// The ID of the key's oldest version in the backup, to pass to `backup restore --only-key`.
    key_id: Option<String>,
    newest_id: Option<String>,
    lacks_active: bool,
    /// The owner was locked since, and not unlocked, so the password in the backup may be stolen.
    precedes_lock: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ProgramState {
    Stopped,
    Idle,
    /// The applications are idle, and their user has been locked since they logged in.
    IdleSinceLock,
}

/// The state of one running sequence of test actions, including its private copy of the tokens.
struct Sequence<'r, 'a> {
    runner: &'r mut Runner<'a>,
    key: TestKey,
    owner: OwnerState,
    /// An officer locked the owner, and has not lifted the lock.
    must_be_locked: bool,
    history: History,
    backups: Vec<BackupFile>,
    ciphertexts: Vec<Ciphertext>,
    programs: ProgramState,
    played: Vec<Action>,
    script: Vec<String>,
    service: Option<Service>,
    temp_dir: tempfile::TempDir,
}

impl<'r, 'a> Sequence<'r, 'a> {
    fn new(runner: &'r mut Runner<'a>, key: TestKey) -> Self {
        let directory = tempfile::tempdir_in(runner.temp_dir.path()).expect("temporary directory");
        runner.template.tokens.copy_to(directory.path());
        Sequence {
            runner,
            key,
            owner: OwnerState::Deleted,
            must_be_locked: false,
            history: History::default(),
            backups: Vec::new(),
            ciphertexts: Vec::new(),
            programs: ProgramState::Stopped,
            played: Vec::new(),
            script: Vec::new(),
            service: None,
            temp_dir: directory,
        }
    }

    fn run_actions(&mut self, mut actions: impl Iterator<Item = Action>, limit: usize) -> CheckResult {
        self.observe()?;
        self.record_backup(FIRST_BACKUP.to_owned());
        while self.played.len() < limit
            && let Some(action) = actions.next()
        {
            self.step(action)?;
        }
        Action::RECOVERY.into_iter().try_for_each(|action| self.step(action))
    }

    fn step(&mut self, action: Action) -> CheckResult {
        let Some(result) = self.perform(action) else { return Ok(()) };
        self.played.push(action);
        result.and_then(|()| self.observe())
    }

    fn config(&self) -> PathBuf {
        self.temp_dir.path().join("config.toml")
    }

    /// Builds a `strongroom` command from a string of space-separated arguments.
    fn command(&self, arguments: &str) -> Command {
        let mut command = cli::program();
        command.current_dir(self.temp_dir.path()).args(arguments.split(' ')).envs(PASSWORD_VARIABLES);
        command.env("STRONGROOM_CONFIG", self.config());
        command
    }

    /// Runs a `strongroom` command, and adds it to the reproduction script. Returns whether it succeeded.
    fn try_run(&mut self, arguments: &str) -> bool {
        let done = self.command(arguments).run();
        let output = cli::combined_output(&done);
        self.script.push(format!("strongroom {arguments}"));
        self.script.extend(output.lines().map(|line| format!("#   {line}")));
        self.history.output += &output;
        done.status.success()
    }

    fn run(&mut self, arguments: &str) -> CheckResult {
        let succeeded = self.try_run(arguments);
        Invariant::CommandSucceeds.require(succeeded, || format!("`strongroom {arguments}` fails"))
    }

    fn run_as_owner(&mut self, arguments: &str) -> CheckResult {
        self.run(&format!("--user {} {arguments}", self.key.owner()))
    }
}
