//! Kills a command or a daemon at each step of `cluster create`, `join` and `remove`, and runs the command again. A step
//! is a file operation or a new connection.
//!
//! A round grows a cluster from nothing to three hosts and shrinks it to one, with one kill in each operation. By
//! default there is one round, whose steps change with the commit. `STEPS` names a step instead, a range such as `10..19`, or
//! `all` (`ci/soak`).

use crate::support::managed_cluster::assert_healthy;
use crate::support::managed_network::{Network, run_in_namespaces};
use crate::support::{A, B, C};
use pkcs11_tests::cli::{RunCommand, combined_output};
use pkcs11_tests::managed::{ManagedHost, Process};
use pkcs11_tests::steps::{Countdown, build_fault_injection_library, first_step_and_stride};
use std::ops::RangeInclusive;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Operation {
    Create,
    Join(usize),
    Remove(usize),
}

/// The operations of a round. Each changes etcd in its own way: the second host becomes a learner, the third makes all
/// three voters, and the last removal founds a new generation.
const OPERATIONS: [Operation; 5] =
    [Operation::Create, Operation::Join(B), Operation::Join(C), Operation::Remove(C), Operation::Remove(B)];

/// The process that is killed.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Victim {
    Command,
    /// The daemon of host A, which creates the cluster, invites and removes.
    InvitingDaemon,
    /// The daemon of the host that joins or is removed.
    InvitedDaemon,
}

#[test]
fn a_killed_command_can_be_run_again() {
    run_in_namespaces("role_kill_commands");
}

#[test]
fn commands_survive_the_death_of_the_inviting_daemon() {
    run_in_namespaces("role_kill_inviting_daemon");
}

#[test]
fn commands_survive_the_death_of_the_invited_daemon() {
    run_in_namespaces("role_kill_invited_daemon");
}

#[test]
#[ignore = "a role of the cluster's tests"]
fn role_kill_commands() {
    run_rounds(Victim::Command, [50, 35, 35, 25, 25]);
}

#[test]
#[ignore = "a role of the cluster's tests"]
fn role_kill_inviting_daemon() {
    run_rounds(Victim::InvitingDaemon, [50, 50, 70, 30, 60]);
}

#[test]
#[ignore = "a role of the cluster's tests"]
fn role_kill_invited_daemon() {
    run_rounds(Victim::InvitedDaemon, [100, 100, 120, 40, 40]);
}

/// `typical_steps` is about how many steps the victim takes in each operation. The step is chosen within it.
fn run_rounds(victim: Victim, typical_steps: [usize; 5]) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (library, network) = (build_fault_injection_library(directory.path()), Network::new(3));
    let selected = typical_steps.map(select_steps);
    let mut steps = selected.each_ref().map(|range| Some(*range.start()));
    // An operation is done when it has ended before its kill. A round stops after the last one that is not.
    while let Some(last) = steps.iter().rposition(Option::is_some) {
        let mut round = Round::new(&network, &library, victim);
        for (index, operation) in OPERATIONS.into_iter().enumerate().take(last + 1) {
            let was_killed = round.run(operation, steps[index]);
            let next = steps[index].map(|step| step + 1);
            steps[index] = next.filter(|next| was_killed && selected[index].contains(next));
        }
    }
}

fn select_steps(typical_count: usize) -> RangeInclusive<usize> {
    if let Some((first, last)) = std::env::var("STEPS").unwrap_or_default().split_once("..") {
        return first.parse().expect("the first step")..=last.parse().expect("the last step");
    }
    match first_step_and_stride(typical_count) {
        (first, 1) => first..=usize::MAX,
        (step, _) => step..=step,
    }
}

struct Round {
    hosts: [ManagedHost; 3],
    countdowns: [Countdown; 3],
    victim: Victim,
    member_count: usize,
    acknowledged_keys: Vec<String>,
}

impl Round {
    fn new(network: &Network, library: &Path, victim: Victim) -> Round {
        let countdowns = <[Countdown; 3]>::default();
        let argument = if victim == Victim::Command { "cluster" } else { "serve" };
        let hosts = [A, B, C].map(|index| {
            let mut host = network.new_host(index);
            host.environment = countdowns[index].environment(library, host.directory(), argument);
            host
        });
        Round { hosts, countdowns, victim, member_count: 0, acknowledged_keys: Vec::new() }
    }

    /// Runs an operation with a kill at `step`, repeats it, and checks the cluster. Returns whether the kill happened.
    fn run(&mut self, operation: Operation, step: Option<usize>) -> bool {
        let mut command = self.command(operation);
        let steps_left = step.zip(self.victim_host(operation)).map(|(step, host)| {
            println!("{:?}, {operation:?}: killing at step {step}", self.victim);
            let (output, left) = self.run_with_kill(&mut command, operation, host, step);
            assert!(left == 0 || output.status.success(), "{operation:?}: {}", combined_output(&output));
            if left > 0 {
                println!("{:?}, {operation:?}: ended after {} steps", self.victim, step - left);
            }
            left
        });
        if steps_left.is_none_or(|left| left == 0) {
            command.expect_success();
        }
        self.member_count = match operation {
            Operation::Create => 1,
            Operation::Join(host) => host + 1,
            Operation::Remove(host) => host,
        };
        // An operation whose steps are all done only prepares the next one.
        if step.is_some() {
            self.check_cluster(operation);
        }
        steps_left == Some(0)
    }

    fn command(&self, operation: Operation) -> Command {
        match operation {
            Operation::Create => self.hosts[A].create_command(),
            Operation::Join(host) => {
                self.hosts[host].join_command(&self.hosts[A].invite(&self.hosts[host].name))
            }
            Operation::Remove(host) => self.hosts[A].command(&["cluster", "remove", &self.hosts[host].name]),
        }
    }

    fn victim_host(&self, operation: Operation) -> Option<usize> {
        match (self.victim, operation) {
            (Victim::InvitedDaemon, Operation::Create) => None,
            (Victim::InvitedDaemon, Operation::Remove(host)) => Some(host),
            (Victim::Command | Victim::InvitedDaemon, Operation::Join(host)) => Some(host),
            _ => Some(A),
        }
    }

    /// Runs the command while the countdown of `host` runs. Returns its output, and the number of steps that were left.
    ///
    /// A daemon that ran before is restarted as soon as it dies, as systemd would. A daemon that the command starts is
    /// left for the repeated command to start.
    fn run_with_kill(
        &self,
        command: &mut Command,
        operation: Operation,
        host: usize,
        step: usize,
    ) -> (Output, usize) {
        let mut daemon = self.hosts[host].daemon().filter(|_| self.victim != Victim::Command);
        let is_removed = operation == Operation::Remove(host);
        let restart = |daemon: Process| {
            daemon.wait_for_exit();
            if is_removed { self.hosts[host].spawn_daemon(&[]) } else { self.hosts[host].start() }
        };
        self.countdowns[host].start(step);
        let output = std::thread::scope(|scope| {
            let running = scope.spawn(|| command.run());
            while !running.is_finished() {
                daemon.take_if(|daemon| daemon.has_exited()).into_iter().for_each(restart);
                std::thread::sleep(Duration::from_millis(20));
            }
            running.join().expect("run the command")
        });
        let left = self.countdowns[host].stop();
        daemon.filter(|_| left == 0).into_iter().for_each(restart);
        (output, left)
    }

    /// Checks that the newest member can write, and that the members are healthy and have every acknowledged key.
    fn check_cluster(&mut self, operation: Operation) {
        let members: Vec<&ManagedHost> = self.hosts[..self.member_count].iter().collect();
        assert_healthy(&members);
        let label = format!("key-{}", self.acknowledged_keys.len());
        members[members.len() - 1].create_key(&label);
        members.iter().for_each(|host| host.wait_for_key(&label));
        self.acknowledged_keys.push(label);
        for host in members {
            let list = host.run(&["key", "list"]);
            assert!(self.acknowledged_keys.iter().all(|label| list.contains(label)), "{}: {list}", host.name);
        }
        if let Operation::Remove(host) = operation {
            let removed = &self.hosts[host];
            let data = removed.directory().join("token.etcd/work/data");
            pkcs11_tests::wait::wait_until("the removed host has deleted its etcd", || {
                removed.etcd_process().is_none() && !data.exists()
            });
        }
    }
}
