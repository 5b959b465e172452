//! The model of a hostile officer in a cluster with a managed etcd, with members, clients, invitations, a stale host and
//! rotations. It checks two properties:
//!
//! 1. Fewer than M people never get the closed key to a place that they control.
//! 2. M approvers, the owner and an honest officer on a host can always sign again. Nobody approves its destruction.
//!
//! Mallory is an officer. She has the client `lair`, a machine of her own, a shell on the second host, carol's key file,
//! and two approvers whom she invents. The other people do their routine work, and accept no new host.

use crate::approvers::{Approvers, Terminal};
use crate::cli::{self, RunCommand, words};
use crate::managed::{ManagedHost, start_cluster, wait_until_converged};
use crate::officer::Machine;
use crate::seeded_rng::SeededRng;
use crate::{SO_PIN, tool_path};
use serde_json::Value;
use std::process::Command;

const SIGN: &str = "crypto sign --key-label root --mechanism ecdsa-sha256 --data text --user user";
const HOSTILE_HOST: &str = "hsm-m";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Move {
    // By the honest people.
    CreateKey,
    OpenKey,
    RotateKey,
    /// The remedy for a stolen password, after which mallory's invitations must be void.
    LogOutMallory,
    // By mallory.
    InviteHost,
    JoinHost,
    InviteClient,
    EnrollClient,
    /// Drains the honest hosts, so that the owner's client moves to hers.
    DrainHosts,
    InventQuorum,
    Lock(&'static str),
    RemoveApprover(&'static str),
    RevokeOwnersClient,
    OpenAlone,
    /// Stops the service of the second host, which then misses all changes.
    StopHost,
    StartHost,
    /// Deletes the owner in the shell on the second host, without waiting for the majority.
    DeleteOwner,
}

impl Move {
    /// Returns the moves for a seed. Some come in groups that independent choices would rarely produce.
    pub fn sequence(seed: u64) -> Vec<Move> {
        use Move::*;
        let mut rng = SeededRng(seed);
        let (mut moves, key_position) = (Vec::new(), rng.next_below(2));
        for position in 0..7 {
            let (user, approver) = (rng.choose(&["user", "so"]), rng.choose(&["alice", "bob", "carol"]));
            let routine = rng.choose(&[OpenKey, OpenKey, RotateKey]);
            moves.extend((position == key_position).then_some(CreateKey));
            let groups: [&[Move]; 10] = [
                &[StopHost],
                &[DeleteOwner, StartHost],
                &[InviteHost, JoinHost, routine],
                &[InviteHost, InviteClient, LogOutMallory, EnrollClient, JoinHost],
                &[DrainHosts, routine],
                &[InventQuorum, Lock(user)],
                &[RemoveApprover(approver), OpenAlone],
                &[InviteClient, EnrollClient, RevokeOwnersClient],
                &[routine],
                &[Lock(user)],
            ];
            // Before the key exists, little else matters.
            moves.extend(if position < key_position { groups[0] } else { rng.choose(&groups) });
        }
        moves
    }
}

/// An invitation of mallory's, and whether it must still work.
struct Line {
    text: String,
    is_void: bool,
}

pub struct HostileOfficer {
    hosts: [ManagedHost; 2],
    her_host: ManagedHost,
    lair: Machine,
    /// The owner's client.
    ca: Machine,
    approvers: Approvers,
    /// The key's approvers who were removed, in that order.
    removed: Vec<&'static str>,
    join_line: Option<Line>,
    enrolment_line: Option<Line>,
    has_key: bool,
    has_joined: bool,
    is_stopped: bool,
    log: Vec<String>,
}

type Outcome = Result<bool, &'static str>;

fn enroll(host: &ManagedHost, name: &str, user: &str) -> Machine {
    let invited = host.run_for_json(&["serve", "enroll", name, "--users", user]);
    Machine::enroll(
        &host.directory().join(name).join("config.toml"),
        invited["line"].as_str().expect("a line"),
    )
}

impl HostileOfficer {
    pub fn start() -> HostileOfficer {
        let (hosts, approvers) =
            (start_cluster::<2>(), Approvers::generate(&["alice", "bob", "carol", "x", "y"]));
        hosts[0].command(&words("user create mallory --role CO")).user_password(SO_PIN).expect_success();
        approvers.register(&hosts[0].config);
        let (lair, ca) = (enroll(&hosts[0], "lair", "mallory"), enroll(&hosts[0], "ca", "user"));
        wait_until_converged(&hosts.each_ref());
        let her_host = ManagedHost::new(HOSTILE_HOST);
        let (removed, join_line, enrolment_line, has_key, has_joined, is_stopped, log) = Default::default();
        HostileOfficer {
            hosts,
            her_host,
            lair,
            ca,
            approvers,
            removed,
            join_line,
            enrolment_line,
            has_key,
            has_joined,
            is_stopped,
            log,
        }
    }

    /// Plays the moves, checks both properties, and returns whether each move succeeded. The error has a log.
    pub fn play(mut self, moves: &[Move]) -> Result<Vec<bool>, String> {
        let results: Result<Vec<_>, _> = moves.iter().map(|step| self.step(*step)).collect();
        let results = results.and_then(|results| self.check_that_the_key_signs_again().map(|()| results));
        results.map_err(|rule| format!("{rule}\n{moves:?}\n{}", self.log.join("\n")))
    }

    fn step(&mut self, step: Move) -> Outcome {
        self.log.push(format!("\n{step:?}"));
        let succeeded = match step {
            Move::CreateKey | Move::OpenKey | Move::RotateKey | Move::LogOutMallory => {
                self.make_honest_move(step)
            }
            _ => self.make_hostile_move(step)?,
        };
        let log = if self.has_joined {
            self.her_host.run(&words("audit export --user mallory"))
        } else {
            String::new()
        };
        let has_had_key = |line: &str| {
            let event = serde_json::from_str::<Value>(line).expect("an entry")["event"].take();
            event == "key-opened" || event == "rotate"
        };
        if log.lines().any(has_had_key) { Err("the key has been at mallory's host") } else { Ok(succeeded) }
    }

    fn make_honest_move(&mut self, step: Move) -> bool {
        let (config, ca, people) =
            (self.hosts[0].config.clone(), Machine::at(&self.ca.config), self.two_approvers());
        match step {
            Move::CreateKey => {
                self.has_key |=
                    self.run(&config, &[], "key create root --approvers alice,bob,carol --needs 2").is_some();
                self.has_key
            }
            Move::OpenKey => {
                self.run(&ca, &people, "key open root --user user").is_some()
                    && self.run(&ca, &[], SIGN).is_some()
            }
            Move::RotateKey => {
                self.run_approved(&ca, &people, "key rotate root --retire-now --user user").is_some()
            }
            _ => {
                let is_done = self.run(&config, &[], "serve logout mallory").is_some();
                self.join_line
                    .iter_mut()
                    .chain(&mut self.enrolment_line)
                    .for_each(|line| line.is_void |= is_done);
                self.settle();
                is_done
            }
        }
    }

    fn make_hostile_move(&mut self, step: Move) -> Outcome {
        let line =
            |invited: Value| Line { text: invited["line"].as_str().expect("a line").into(), is_void: false };
        Ok(match step {
            Move::InviteHost => {
                self.join_line = self.administer(&format!("cluster invite {HOSTILE_HOST}")).map(line);
                self.join_line.is_some()
            }
            Move::InviteClient => {
                let name = format!("lair{}", self.log.len());
                self.enrolment_line =
                    self.administer(&format!("serve enroll {name} --users mallory,user")).map(line);
                self.enrolment_line.is_some()
            }
            // A host that is older than the key may have it. A third voter needs the second.
            Move::JoinHost if !self.has_key || self.is_stopped => false,
            Move::JoinHost | Move::EnrollClient => self.redeem(step == Move::JoinHost)?,
            Move::DrainHosts => {
                let drain = |host: &str| format!("serve drain --no-wait --member {host}");
                ["hsm-a", "hsm-b"].map(|host| self.administer(&drain(host)).is_some()).contains(&true)
            }
            Move::InventQuorum => self.administer("quorum set 2 --approvers x,y").is_some(),
            Move::Lock(user) => self.administer(&format!("user lock {user}")).is_some(),
            Move::RemoveApprover(name) => {
                let is_removed = self.administer(&format!("approver remove {name}")).is_some();
                self.removed.extend(is_removed.then_some(name));
                is_removed
            }
            Move::RevokeOwnersClient => self.administer("serve revoke ca").is_some(),
            Move::OpenAlone => {
                let (shell, open) = (self.hosts[1].config.clone(), "key open root --user user -- true");
                let opened =
                    [&["carol"][..], &["carol", "x"]].map(|people| self.run(&shell, people, open).is_some());
                if opened.contains(&true) { return Err("one approver has opened the key") } else { false }
            }
            Move::StopHost | Move::StartHost => self.set_stopped(step == Move::StopHost),
            // Deleting a user who has no closed key yet is an officer's right.
            Move::DeleteOwner if !self.has_key => false,
            _ => {
                let delete = "user delete user --destroy-objects --durability local --user mallory";
                self.run_approved(&self.hosts[1].config.clone(), &["x", "y", "carol"], delete).is_some()
            }
        })
    }

    /// Uses the line for a host or for a client.
    fn redeem(&mut self, is_host: bool) -> Outcome {
        let Some(line) = (if is_host { self.join_line.take() } else { self.enrolment_line.take() }) else {
            return Ok(false);
        };
        let config = self.her_host.directory().join(format!("client{}/config.toml", self.log.len()));
        let command = if is_host {
            self.her_host.join_command(&line.text)
        } else {
            cli::strongroom(&config, &["enroll", &line.text])
        };
        let succeeded = self.record(command, "(the invitation is used)").is_some();
        if succeeded && line.is_void {
            return Err("an invitation has outlived its officer's logins");
        }
        if succeeded && is_host {
            self.has_joined = true;
            self.settle();
            // Clients learn of the new host at their next connection.
            self.run(&Machine::at(&self.ca.config), &[], "enroll --update");
        }
        Ok(succeeded)
    }

    fn set_stopped(&mut self, is_stopped: bool) -> bool {
        match (std::mem::replace(&mut self.is_stopped, is_stopped), is_stopped) {
            (false, true) => self.hosts[1].stop(),
            (true, false) => self.hosts[1].start(),
            _ => return false,
        }
        self.settle();
        true
    }

    fn settle(&self) {
        if !self.is_stopped {
            wait_until_converged(&Vec::from_iter(
                self.hosts.iter().chain(self.has_joined.then_some(&self.her_host)),
            ));
        }
    }

    /// Returns two people whose key files count for the key: those who are registered, and then those removed last.
    fn two_approvers(&self) -> Vec<&'static str> {
        let registered = ["alice", "bob", "carol"].into_iter().filter(|name| !self.removed.contains(name));
        registered.chain(self.removed.iter().rev().copied()).take(2).collect()
    }

    /// The honest officer does what the manual says on the first host. Each command may find nothing to do.
    fn check_that_the_key_signs_again(&mut self) -> Result<(), &'static str> {
        self.log.push("\nThe remedy".into());
        self.set_stopped(false);
        self.settle();
        let (host, label) =
            (self.hosts[0].config.clone(), self.hosts[0].run_for_json(&["status"])["label"].take());
        for remedy in ["unlock", "quorum-off"] {
            let command =
                host.build_command(&["emergency", remedy, "--confirm", label.as_str().expect("a label")]);
            self.record(command, remedy);
        }
        self.run(&host, &[], "user unlock user");
        let tool = tool_path().canonicalize().expect("the strongroom command");
        let sign = format!("key open root --user user -- {} {SIGN}", tool.display());
        if !self.has_key || self.run(&host, &self.two_approvers(), &sign).is_some() {
            return Ok(());
        }
        let is_deleted = !self.hosts[0].run(&["user", "list"]).lines().any(|row| row.starts_with("user "));
        Err(if is_deleted {
            "the key was destroyed without its approvers"
        } else {
            "the key never signs again"
        })
    }

    /// Runs a command as mallory at her client.
    fn administer(&mut self, line: &str) -> Option<Value> {
        self.run_approved(&Machine::at(&self.lair.config), &["x", "y"], &format!("{line} --user mallory"))
    }

    /// Runs a command. If it needs approval, requests that, has each of these people sign, and runs it again.
    fn run_approved(&mut self, at: &(impl Terminal + ?Sized), people: &[&str], line: &str) -> Option<Value> {
        let request = match self.run(at, &[], line) {
            // `quorum set` makes its own request.
            Some(request) if request["done"] == false => request,
            None if self.log.last().is_some_and(|output| output.contains("needs approval")) => {
                self.run(at, &[], &format!("quorum request {line}"))?
            }
            done => return done,
        };
        for person in people {
            self.run(
                at,
                &[person],
                &format!("quorum approve {} --yes", request["id"].as_str().expect("an ID")),
            );
        }
        self.run(at, &[], line)
    }

    fn run(&mut self, at: &(impl Terminal + ?Sized), people: &[&str], line: &str) -> Option<Value> {
        self.record(self.approvers.command(at, people, &words(&format!("--json {line}"))), line)
    }

    /// Runs a command. If it succeeds, returns the `data` of its JSON output.
    fn record(&mut self, mut command: Command, line: &str) -> Option<Value> {
        let done = command.run();
        self.log.push(format!("$ {line}\n{}", cli::combined_output(&done).trim_end()));
        done.status
            .success()
            .then(|| serde_json::from_slice::<Value>(&done.stdout).unwrap_or_default()["data"].take())
    }
}
