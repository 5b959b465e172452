//! Kills cluster commands at their file operations with SIGKILL, and then reruns them.

use crate::support::{A, B, C, PendingJoin, TestCluster, approval_code};
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::steps::{self, first_step_and_stride};
use pkcs11_tests::wait::poll_until_some;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// A command is killed only at every n-th file operation, because each round needs a host to join and leave.
const STEP_STRIDE: usize = 20;
const PASSPHRASE: &str = "correct horse battery";

/// Returns the first step of each series of rounds: one by default, and with `STEPS=all` one for each step of the stride.
///
/// Each series needs a new cluster. A round enlarges the token, and so SQLite's checkpoints, by about one write, so
/// single steps in one cluster might never reach the end of a command.
pub fn select_first_steps() -> impl Iterator<Item = usize> {
    let (first, stride) = first_step_and_stride(STEP_STRIDE);
    (first..first + STEP_STRIDE).step_by(stride)
}

/// Kills cluster commands at successive file operations, and reruns them. Each round joins, approves and removes a
/// host, rotates the cluster key, and merges a backup.
///
/// The rounds end when every command except `join` finishes before the kill; `join` takes more operations, because it
/// creates a file.
pub fn kill_commands_from_step(hosts: &mut TestCluster, first_step: usize) {
    let library = steps::build_fault_injection_library(hosts.directory());
    hosts.stop_agent(C);
    for step in (first_step..).step_by(STEP_STRIDE) {
        println!("  killing at step {step}");
        let round = KillRound { hosts, library: &library, step };
        let survived = [round.join_and_remove_host(), round.rotate_epoch(), round.merge_backup()];
        if survived == [true; 3] {
            break;
        }
    }
    hosts.start_agent(C);
}

struct KillRound<'a> {
    hosts: &'a TestCluster,
    library: &'a Path,
    step: usize,
}

impl KillRound<'_> {
    /// Runs a command, and kills it at file operation number `self.step` in `directory`. Returns whether the command
    /// finished before the kill, and its output.
    fn run_with_kill(&self, mut command: Command, directory: &Path) -> (bool, Output) {
        let fault_env = steps::environment(self.library, directory, "kill", self.step);
        let output = command.envs(fault_env).run();
        (output.status.code().is_some(), output)
    }

    /// Runs a command on host A, kills it at the chosen file operation, and runs it again. Returns whether the first
    /// run finished before the kill.
    fn kill_and_rerun(&self, words: &[&str]) -> bool {
        let directory = self.hosts.file(A).parent().expect("the parent directory").to_owned();
        let (survived, _) = self.run_with_kill(self.command(words), &directory);
        let again = self.command(words).run();
        assert!(again.status.success(), "{words:?}: {}", String::from_utf8_lossy(&again.stderr));
        survived
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = self.hosts.command(A, words);
        command.env("STRONGROOM_BACKUP_PASSPHRASE", PASSPHRASE);
        command
    }

    /// Writes the configuration of an additional host that has no token yet, and returns its path.
    fn write_new_host_config(&self, name: &str) -> PathBuf {
        let text = std::fs::read_to_string(self.hosts.single_host_config(B, "")).expect("configuration");
        let path = self.hosts.directory().join(format!("{name}.toml"));
        std::fs::write(&path, text.replace("host-1/", &format!("{name}/"))).expect("configuration");
        path
    }

    fn join_and_remove_host(&self) -> bool {
        let name = format!("guest-{}", self.step);
        let (config, directory) = (self.write_new_host_config(&name), self.hosts.directory().join(&name));
        std::fs::create_dir_all(&directory).expect("create the directory");
        let join = |more: &[&str]| {
            let mut join = cli::program();
            join.args(["cluster", "join", "--name", &name]).args(more).arg("--config").arg(&config);
            join
        };
        let mut faulty_join = join(&[]);
        faulty_join.envs(steps::environment(self.library, &directory, "kill", self.step));
        let pending_join = PendingJoin::new(self.hosts, faulty_join);
        let approve = ["cluster", "approve", &pending_join.fingerprint, "--json"];
        let home = self.hosts.file(A).parent().expect("the parent directory").to_owned();
        let (survived, first) = self.run_with_kill(self.command(&approve), &home);
        let code = self.hosts.approve(&pending_join.fingerprint).expect("a code");
        assert!(approval_code(&first).is_none_or(|first| first == code));
        let (joined, output) = pending_join.enter_code(&code);
        if !joined {
            // If the killed `cluster join` had already created the token, the rerun finishes the join. Otherwise the
            // rerun sends a new join request, which this test does not approve.
            let again = join(&["--wait", "1"]).run();
            let output = output + &String::from_utf8_lossy(&again.stderr);
            let made = directory.join("token.db").exists();
            assert!(again.status.success() || !made || output.contains("A token already exists"), "{output}");
        }
        let survived = self.kill_and_rerun(&["cluster", "remove", &name]) && survived;
        poll_until_some("B knows that it left", || {
            let list = self.hosts.strongroom(B, &["cluster", "list"], "");
            (!list.contains(&format!("{name} "))).then_some(())
        });
        survived
    }

    fn rotate_epoch(&self) -> bool {
        let epoch = || self.hosts.status(A)["epoch"].as_u64().expect("a number");
        let before = epoch();
        let survived = self.kill_and_rerun(&["cluster", "rotate"]);
        poll_until_some("an epoch began", || (epoch() > before).then_some(()));
        survived
    }

    /// Interrupts and reruns the merge of a backup of host C, which is disconnected and has a key that no other host
    /// has. Returns whether the first run finished before the kill.
    fn merge_backup(&self) -> bool {
        let (hosts, label) = (self.hosts, format!("merged-{}", self.step));
        hosts.generate_pair(hosts.user(C), &label);
        let file = hosts.directory().join(&label);
        let file = file.to_str().expect("text");
        let mut backup = hosts.command(C, &["backup", "create", "--out", file]);
        backup.env("STRONGROOM_BACKUP_PASSPHRASE", PASSPHRASE);
        assert!(backup.run().status.success());
        let survived = self.kill_and_rerun(&["backup", "restore", file, "--merge", "--json"]);
        poll_until_some("etcd has all of it", || {
            let again = self.command(&["backup", "restore", file, "--merge", "--json"]).output();
            let output: Value = serde_json::from_slice(&again.expect("strongroom").stdout).expect("JSON");
            assert_eq!(output["data"]["objects"], 0, "{output}");
            (output["data"]["merged"]["pending"] == false).then_some(())
        });
        let session_b = hosts.user(B);
        poll_until_some("B has it", || (hosts.find(session_b, &label).len() == 1).then_some(()));
        survived
    }
}
