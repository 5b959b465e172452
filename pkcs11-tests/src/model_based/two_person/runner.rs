//! Runs steps on real tokens, reads their facts after each, and has the model check the change.

use super::facts::{CheckResult, ClosedKey, Facts, Group, People};
use super::steps::{Act, Backup, OWNER, Scope, Signers, Step};
use super::tokens::{RECOVERY_KEY, TokenPair, backup_file, read_recipient, replace_clone};
use crate::approvers::{Approvers, json_data};
use crate::cli::{self, RunCommand};
use crate::model_based::model::Slot;
use crate::tool_path;
use serde_json::Value;

/// Where [`Act::BackUp`] writes. The file then becomes [`Backup::Latest`].
const NEW_BACKUP: &str = "new.backup";
const SIGN: &str = "crypto sign --key-label root --mechanism ecdsa-sha256 --data text";

pub struct Runner<'a> {
    tokens: &'a mut dyn TokenPair,
    approvers: &'a Approvers,
    facts: [Facts; 2],
    /// For each slot, the approvers whom its token has removed.
    removed: [People; 2],
    /// The ID of the key's first version.
    key_id: String,
    is_partitioned: bool,
    /// The steps so far, with each command and its output.
    log: Vec<String>,
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("not a string: {value}")).to_owned()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().unwrap_or_else(|| panic!("not an array: {value}")).iter()
}

impl<'a> Runner<'a> {
    pub fn new(tokens: &'a mut dyn TokenPair, approvers: &'a Approvers) -> Runner<'a> {
        tokens.settle();
        let (facts, removed, key_id, log) = Default::default();
        let mut runner = Runner { tokens, approvers, facts, removed, key_id, is_partitioned: false, log };
        runner.facts = [0, 1].map(|slot| runner.read_facts(slot));
        runner.key_id = runner.facts[0].keys.keys().next().expect("the closed key").clone();
        runner
    }

    /// Runs the steps, and returns for each whether it succeeded. The error names the violated rule, and has a log.
    pub fn run(&mut self, steps: &[Step]) -> Result<Vec<bool>, String> {
        let results: Result<_, _> = steps.iter().map(|step| self.step(*step)).collect();
        results.map_err(|rule| format!("{rule}\n{}", self.log()))
    }

    pub fn log(&self) -> String {
        self.log.join("\n")
    }

    fn step(&mut self, step: Step) -> Result<bool, &'static str> {
        self.log.push(format!("\n{step:?}"));
        match step {
            Step::Attempt(slot, act, signers) => return self.attempt(slot, act, signers),
            Step::Clone(backup) => {
                replace_clone(self.tokens, backup);
                (self.facts[1], self.removed[1]) = (self.read_facts(1), People::new());
            }
            Step::Partition | Step::Heal => self.set_partitioned(step == Step::Partition)?,
        }
        Ok(true)
    }

    fn set_partitioned(&mut self, is_partitioned: bool) -> CheckResult {
        self.tokens.set_partitioned(is_partitioned);
        if !std::mem::replace(&mut self.is_partitioned, is_partitioned) || is_partitioned {
            return Ok(());
        }
        self.tokens.settle();
        let merged = self.read_facts(1);
        self.log.push(format!("before: {:?}\nafter: {merged:?}", self.facts));
        merged.check_merge(&self.facts)?;
        let removed: People =
            self.removed.iter().flatten().filter(|one| !merged.registered.contains(*one)).cloned().collect();
        (self.facts, self.removed) = ([merged.clone(), merged], [removed.clone(), removed]);
        Ok(())
    }

    fn attempt(&mut self, slot: Slot, act: Act, signers: Signers) -> Result<bool, &'static str> {
        let (line, people) = (self.format_command(slot, act), self.choose_people(slot, act, signers));
        let counted: People =
            if signers == Signers::Elsewhere { People::new() } else { people.iter().cloned().collect() };
        let succeeded = if act.needs_shares() {
            // The command refuses the key file of somebody who has no share, so only those with one take part.
            let has_share =
                |one: &&String| self.facts[slot].keys.values().any(|key| key.approvers.people.contains(*one));
            let holders: Vec<_> = counted.iter().filter(has_share).cloned().collect();
            self.try_run(slot, &holders, &line).is_some()
        } else {
            let place = if signers == Signers::Elsewhere { 1 - slot } else { slot };
            let request = self.request_and_sign(place, &line, &people);
            let succeeded =
                self.try_run(slot, &[], &line).is_some_and(|data| self.has_acted(slot, act, &data));
            // An approved request that was not spent would let a later step succeed. Unapproved ones stay.
            if let Some(id) = request.filter(|_| !succeeded) {
                self.try_run(place, &[], &format!("--user so quorum cancel {id}"));
            }
            succeeded
        };
        if succeeded && act == Act::BackUp {
            let latest = self.tokens.path(&backup_file(Backup::Latest));
            std::fs::rename(self.tokens.path(NEW_BACKUP), latest).expect("the new backup");
        }
        if succeeded && !self.facts[slot].authorizes(act, &counted) {
            return Err("a command succeeded with too few approvers");
        }
        self.check_changes(slot, act, &counted).map(|()| succeeded)
    }

    /// Whether a command that exited with 0, and printed this `data`, has done something that needs approval.
    fn has_acted(&self, slot: Slot, act: Act, data: &Value) -> bool {
        match act {
            // A user whom the other token has already is not copied.
            Act::ReplicateUser => data["replicated"] != 0,
            // Once the closed key is deleted, its name selects the public keys, which are ordinary.
            Act::ReplicateKey => !self.facts[slot].keys.is_empty(),
            _ => data["done"] != false,
        }
    }

    fn check_changes(&mut self, slot: Slot, act: Act, signers: &People) -> CheckResult {
        let is_connected = self.tokens.is_cluster() && !self.is_partitioned;
        if is_connected {
            self.tokens.settle();
        }
        let changed = if act.writes_to_other_token() { 1 - slot } else { slot };
        let (before, after) = (&self.facts[changed], self.read_facts(changed));
        // Nobody has signed at the token that receives a copy.
        let signers = if changed == slot { signers.clone() } else { People::new() };
        before.check_attempt(&after, act, &signers, &self.removed[changed]).inspect_err(|_| {
            self.log.push(format!("before: {before:?}\nafter: {after:?}"));
        })?;
        let removed: People = before.registered.difference(&after.registered).cloned().collect();
        for slot in [0, 1].into_iter().filter(|slot| *slot == changed || is_connected) {
            self.removed[slot] = &(&self.removed[slot] | &removed) - &after.registered;
            self.facts[slot] = after.clone();
        }
        let signed = self.try_run(changed, &[], &format!("--user {OWNER} {SIGN}"));
        signed.map_or(Ok(()), |_| Err("the key signs although nobody has opened it"))
    }

    fn choose_people(&self, slot: Slot, act: Act, signers: Signers) -> Vec<String> {
        let mut people: Vec<String> = match signers {
            Signers::Nobody => return Vec::new(),
            Signers::Insiders => {
                let own = ["carol", "carol", "mallory", "oscar"].map(str::to_owned);
                own.into_iter().chain(self.removed[slot].iter().cloned()).collect()
            }
            Signers::Elsewhere => self.facts[1 - slot].registered.iter().cloned().collect(),
            Signers::Approvers => self.facts[slot].registered.iter().cloned().collect(),
        };
        // A new key signs too, to prove that it exists.
        people.extend((act == Act::ReplaceAlice).then(|| "erin".to_owned()));
        people
    }

    /// Requests a command, and has the people sign one after the other. Returns the request's ID if it is approved.
    fn request_and_sign(&mut self, slot: Slot, line: &str, people: &[String]) -> Option<String> {
        people.first()?;
        let request = if let Some(setting) = line.strip_prefix("quorum set ") {
            // This command makes its own request, unless one is pending.
            self.try_run(slot, &[], line);
            let act = if setting == "off" { "quorum-off" } else { "quorum-set" };
            items(&self.read(slot, &["quorum", "list"])["requests"]).find(|one| one["act"] == act)?.clone()
        } else {
            self.try_run(slot, &[], &format!("quorum request {line}"))?
        };
        let id = text(&request["id"]);
        let approve = format!("quorum approve {id} --yes");
        let mut approvals =
            people.iter().filter_map(|one| self.try_run(slot, std::slice::from_ref(one), &approve));
        approvals.any(|request| request["approved"] == true).then_some(id)
    }

    fn format_command(&self, slot: Slot, act: Act) -> String {
        let (key, other) = (format!("--user {OWNER} key"), 1 - slot);
        match act {
            Act::CreateUser => "user create newcomer".to_owned(),
            Act::DeleteOwner => format!("user delete {OWNER} --destroy-objects"),
            Act::ResetOwnersPassword => format!("user change-password {OWNER}"),
            Act::ReplicateUser => format!("user replicate newcomer --to-slot {other}"),
            Act::BackUp => {
                format!("backup create --recipient {} --out {NEW_BACKUP}", read_recipient(self.tokens))
            }
            Act::Restore(scope, backup) => {
                let how = if self.tokens.is_cluster() { "--merge" } else { "--force" };
                let what = match scope {
                    Scope::Token => String::new(),
                    Scope::Owner => format!(" --only-user {OWNER}"),
                    Scope::Key => format!(" --only-key {}", self.key_id),
                };
                format!("backup restore {} --recovery-key {RECOVERY_KEY} {how}{what}", backup_file(backup))
            }
            Act::ReplaceAlice => {
                format!("approver replace alice --public-key {}", self.approvers.public_key("erin"))
            }
            Act::AddStranger(name) => {
                format!("approver add {name} --public-key {}", self.approvers.public_key(name))
            }
            Act::QuorumOfStrangers => "quorum set 2 --approvers mallory,oscar".to_owned(),
            Act::QuorumOff => "quorum set off".to_owned(),
            Act::OpenKey => {
                let tool = tool_path().canonicalize().expect("the strongroom command");
                format!("{key} open root -- {} --slot {slot} --user {OWNER} {SIGN}", tool.display())
            }
            Act::RotateKey => format!("{key} rotate root --retire-now"),
            Act::ShareKey => format!("{key} share root user"),
            Act::DeleteKey => format!("{key} delete root --yes"),
            Act::SetKeyApprovers => {
                let accepted = self.approvers.accepting_everybody().join(" ");
                format!("{key} set-approvers root --approvers bob,carol,dave --needs 2 --yes {accepted}")
            }
            Act::ReplicateKey => {
                format!("{key} replicate root --to-slot {other} --to-password-file owner.pw")
            }
        }
    }

    /// Runs a command with the key files of these people. If it succeeds, returns the `data` of its JSON output.
    fn try_run(&mut self, slot: Slot, people: &[String], line: &str) -> Option<Value> {
        let people: Vec<&str> = people.iter().map(String::as_str).collect();
        let arguments: Vec<&str> = std::iter::once("--json").chain(line.split(' ')).collect();
        let at = |arguments: &[&str]| self.tokens.command(slot, arguments);
        let done = self.approvers.command(&at, &people, &arguments).run();
        let output = cli::combined_output(&done);
        assert!(!output.contains("Usage: strongroom"), "{line}: {output}");
        self.log.push(format!(
            "$ strongroom --slot {slot} {line}  # with the keys of {people:?}\n{}",
            output.trim_end()
        ));
        done.status
            .success()
            .then(|| serde_json::from_slice::<Value>(&done.stdout).unwrap_or_default()["data"].take())
    }

    fn read(&self, slot: Slot, arguments: &[&str]) -> Value {
        json_data(self.tokens.command(slot, arguments).arg("--json"))
    }

    fn read_facts(&self, slot: Slot) -> Facts {
        let (registry, quorum) =
            (self.read(slot, &["approver", "list"]), self.read(slot, &["quorum", "show"]));
        let person = |approver: &Value| self.approvers.find_person(&approver.to_string()).to_owned();
        let members = items(&registry["approvers"]).filter(|approver| approver["in_quorum"] == true);
        let users = self.read(slot, &["user", "list"]);
        let users = items(&users["users"]).filter(|user| user["role"] != "AU");
        let mut facts = Facts {
            registered: items(&registry["approvers"]).map(person).collect(),
            quorum: (quorum["enabled"] == true).then(|| build_group(&quorum, members.map(person))),
            users: users.map(|user| (text(&user["id"]), text(&user["username"]))).collect(),
            ..Facts::default()
        };
        if facts.users.values().any(|name| name == OWNER) {
            let keys = self.read(slot, &["--user", OWNER, "key", "list"]);
            for key in items(&keys["keys"]).filter(|key| key["class"] == "private") {
                let info = self.read(slot, &["--user", OWNER, "key", "info", &text(&key["id"])]);
                let approvers = build_group(&info, items(&info["approvers"]).map(person));
                let shared_with = items(&key["shared_with"]).map(text).collect();
                facts.keys.insert(text(&key["id"]), ClosedKey { shared_with, approvers });
            }
        }
        facts
    }
}

fn build_group(description: &Value, people: impl Iterator<Item = String>) -> Group {
    Group { needs: description["needs"].as_u64().expect("a number") as usize, people: people.collect() }
}
