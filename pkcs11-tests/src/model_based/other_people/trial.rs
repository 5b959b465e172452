//! The token on which one sequence runs, and the shell script that reproduces the sequence. It holds no model.

use crate::cli::{self, RunCommand};
use crate::managed::ManagedHost;
use crate::model_based::environment::{PASSWORD_VARIABLES, TemplateTokens};
use crate::model_based::invariants::program::Program;
use crate::model_based::invariants::{CheckResult, Invariant};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The password of every account, so that any officer can run a command.
const PASSWORD: &str = PASSWORD_VARIABLES[1].1;

pub fn build_template(mut commands: Vec<String>) -> TemplateTokens {
    commands.push("user set-password so".to_owned());
    TemplateTokens::with_setup_commands(1, &commands)
}

/// What `backup restore` restores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Token,
    User(&'static str),
}

impl Scope {
    pub fn includes(self, user: &str) -> bool {
        match self {
            Scope::Token => true,
            Scope::User(only) => only == user,
        }
    }
}

pub struct Trial<'a> {
    pub program: &'a mut Program,
    /// It runs no daemon unless [`Trial::create_cluster`] is called.
    host: ManagedHost,
    backup_count: usize,
    script: Vec<String>,
}

impl<'a> Trial<'a> {
    pub fn new(template: &TemplateTokens, program: &'a mut Program) -> Trial<'a> {
        let host = ManagedHost::new("hsm-a");
        template.copy_to(host.directory());
        host.write_initial_config();
        let mut script = template.script();
        script.push(format!("export STRONGROOM_OFFICER_PASSWORD={PASSWORD}"));
        Trial { program, host, backup_count: 0, script }
    }

    /// Makes the token the only member of a cluster.
    pub fn create_cluster(&mut self) {
        self.script.push("strongroom cluster create".to_owned());
        self.set_environment(&mut self.host.create_command()).expect_success();
    }

    pub fn directory(&self) -> &Path {
        self.host.directory()
    }

    pub fn config(&self) -> PathBuf {
        self.host.config.clone()
    }

    /// Creates a configuration without a token in a new directory, and returns the option that selects it.
    pub fn add_config(&mut self) -> String {
        let name = format!("clone-{}", self.script.len());
        let (_directory, config) = crate::cheap_config();
        std::fs::create_dir(self.directory().join(&name)).expect("a directory");
        std::fs::copy(config, self.directory().join(&name).join("config.toml")).expect("a configuration");
        self.script
            .push(format!("mkdir {name}; printf '[[slot]]\\npath = \"token.db\"' >{name}/config.toml"));
        format!("--config {name}/config.toml")
    }

    /// Runs `strongroom` with space-separated arguments, and leaves it out of the script. Both results are its output.
    pub fn probe(&self, arguments: &str) -> Result<String, String> {
        let done = self.set_environment(&mut cli::program()).args(arguments.split(' ')).run();
        let output = cli::combined_output(&done);
        if done.status.success() { Ok(output) } else { Err(output) }
    }

    /// Like [`Trial::probe`] for a command that must succeed. Returns the `data` field of its JSON output.
    pub fn probe_json(&self, arguments: &str) -> Value {
        let output = self
            .set_environment(&mut cli::program())
            .args(arguments.split(' '))
            .arg("--json")
            .expect_success();
        serde_json::from_str::<Value>(&output).expect("JSON")["data"].take()
    }

    /// Like [`Trial::probe`], and adds the command and its output to the script.
    pub fn try_run(&mut self, arguments: &str) -> Result<String, String> {
        let result = self.probe(arguments);
        let (Ok(output) | Err(output)) = &result;
        self.script.push(format!("strongroom {arguments}"));
        self.script.extend(output.lines().map(|line| format!("#   {line}")));
        result
    }

    pub fn run(&mut self, arguments: &str) -> CheckResult {
        let succeeded = self.try_run(arguments).is_ok();
        Invariant::CommandSucceeds.require(succeeded, || format!("`strongroom {arguments}` fails"))
    }

    /// Creates the next backup. `options` selects the officer, and the token if it is another.
    pub fn back_up(&mut self, options: &str) -> CheckResult {
        self.backup_count += 1;
        self.run(&format!("{options} backup create --out backup-{}", self.backup_count))
    }

    pub fn latest_backup(&self) -> Option<String> {
        (self.backup_count > 0).then(|| format!("backup-{}", self.backup_count))
    }

    /// Returns the arguments that restore the latest backup, if there is one.
    pub fn restore_arguments(&self, scope: Scope) -> Option<String> {
        let backup = self.latest_backup()?;
        Some(match scope {
            Scope::Token => format!("backup restore {backup} --force"),
            Scope::User(user) => format!("backup restore {backup} --only-user {user} --force"),
        })
    }

    /// Describes a step that is no command in the script.
    pub fn comment(&mut self, text: &str) {
        self.script.push(format!("# {text}"));
    }

    pub fn script(&self) -> String {
        self.script.join("\n")
    }

    fn set_environment<'c>(&self, command: &'c mut Command) -> &'c mut Command {
        command
            .current_dir(self.directory())
            .env("HOME", self.directory())
            .env("STRONGROOM_CONFIG", self.config());
        command.envs(PASSWORD_VARIABLES).officer_password(PASSWORD.as_bytes())
    }
}
