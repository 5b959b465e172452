//! Drives real tokens for the model-based test, with one process for each user. Owners' commands run through the CLI,
//! and each user's resulting access is probed through the module.

use super::commands::{ArgumentNames, Command, Step};
use super::environment::{self, PASSWORD_VARIABLES, TestEnvironment};
use super::model::{AUDITOR, AccessFact, Day, Delivery, Key, KeyUse, Model, Slot, USERS, User, VersionId};
use super::rules::Rule;
use crate::cli::{self, RunCommand};
use crate::role::Role;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The manual guarantees that a change takes effect in all processes within 50 ms.
pub const PROPAGATION_DELAY: Duration = Duration::from_millis(55);

/// A difference between the behaviour of a real token and the model's prediction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ModelMismatch {
    /// A user can do something that the model forbids.
    UnexpectedAccess(Slot, AccessFact),
    /// A user cannot do something that the model allows.
    MissingAccess(Slot, AccessFact),
    /// A command that should succeed failed with this message.
    CommandFailed(String),
    /// The auditor was given a key, or finds one.
    AuditorHasKey,
    /// A user found a key with this label that was never created.
    UnknownKey(User, String),
}

impl std::fmt::Display for ModelMismatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let at = |slot: &Slot| if *slot == 0 { String::new() } else { format!(" (slot {slot})") };
        match self {
            ModelMismatch::UnexpectedAccess(slot, fact) => write!(f, "{fact}, and must not{}", at(slot)),
            ModelMismatch::MissingAccess(slot, fact) => {
                write!(f, "it must be so, and is not: {fact}{}", at(slot))
            }
            ModelMismatch::CommandFailed(words) => write!(f, "the last command is refused: {words}"),
            ModelMismatch::AuditorHasKey => write!(f, "the auditor {AUDITOR} gets a key, and must not"),
            ModelMismatch::UnknownKey(user, label) => {
                write!(f, "{user} finds a key {label} that nobody made")
            }
        }
    }
}

/// The operations that succeeded and those that failed when users probed a token after a command.
#[derive(Default)]
struct ObservedAccess {
    can: BTreeSet<AccessFact>,
    cannot: BTreeSet<AccessFact>,
}

pub struct ModelDriver<S> {
    pub site: S,
    users: Vec<Role>,
    known: ObservedKeys,
}

/// One ciphertext for each key version.
type Ciphertexts = BTreeMap<VersionId, String>;

/// The ids, labels and ciphertexts observed in the current tokens.
#[derive(Default)]
struct ObservedKeys {
    ids: BTreeMap<String, VersionId>,
    labels: BTreeMap<(Slot, VersionId), String>,
    data: Ciphertexts,
    /// The commands so far, as a shell script.
    script: Vec<String>,
}

impl<S: TestEnvironment> ModelDriver<S> {
    /// Starts one process for each user. `role` is the name of the `#[ignore]`d test that serves as such a process's
    /// main function.
    pub fn new(mut site: S, role: &str) -> ModelDriver<S> {
        let (config, environment) = (site.begin(), site.users_environment());
        let users = USERS.map(|_| Role::start_with(&config, role, &environment)).into();
        ModelDriver { site, users, known: ObservedKeys::default() }
    }

    /// Resets the test to fresh tokens.
    pub fn begin(&mut self) {
        let config = self.site.begin();
        self.known = ObservedKeys::default();
        for (user, role) in USERS.iter().zip(&mut self.users) {
            let password = PASSWORD_VARIABLES[1].1;
            role.send(&format!("begin {}|{user}:{password}|{}", config.display(), self.site.tokens()));
        }
        self.users.iter_mut().for_each(|role| assert_eq!(role.read_response(), "ready"));
    }

    /// Applies a command to both the tokens and the model, then checks every user's access against the model.
    pub fn step(&mut self, step: Step, model: &mut Model) -> Result<(), ModelMismatch> {
        let (slot, command) = step;
        match (self.run(step, model), command.key_for_auditor()) {
            (Ok(_), Some(_)) => return Err(ModelMismatch::AuditorHasKey),
            (Err(_), Some(key)) => self.check_auditor_finds_no_key(slot, key, model)?,
            (Ok(report), None) => match command {
                Command::Replicate(key) => model.replicate(key, &self.known.parse_delivery(&report)),
                _ => model.apply(slot, &command),
            },
            (Err(_), None) if command.may_be_rejected(&model.tokens[slot]) => {}
            (Err(words), None) => return Err(ModelMismatch::CommandFailed(words)),
        }
        self.site.settle(model.relation);
        std::thread::sleep(PROPAGATION_DELAY);
        let data = self.known.data.clone();
        (0..self.site.tokens())
            .try_for_each(|slot| self.observe(slot, &data, model)?.compare(slot, model))?;
        model.settle();
        Ok(())
    }

    /// Runs a command on the real tokens, and returns its standard output. The error is its standard error output.
    fn run(&mut self, (slot, command): Step, model: &Model) -> Result<String, String> {
        let token = &model.tokens[slot];
        let words = |for_script| {
            let names = CommandNames { known: &self.known, site: &self.site, slot, for_script };
            command.args(token, &names)
        };
        let (words, script) = (words(false), words(true));
        if words.is_empty() {
            self.known.script.push(self.site.perform_event(&command, model.today));
            return Ok(String::new());
        }
        let by =
            command.acting_user(token).map_or(Vec::new(), |user| vec!["--user".to_owned(), user.to_owned()]);
        let options = [environment::slot_options(slot), by].concat();
        let script = [&["strongroom".to_owned()], &options[..], &script].concat();
        self.known.script.push(script.join(" "));
        let done = self.shell(model).args(options).args(words).run();
        if done.status.success() {
            Ok(String::from_utf8_lossy(&done.stdout).into_owned())
        } else {
            Err(String::from_utf8_lossy(&done.stderr).trim().to_owned())
        }
    }

    fn shell(&self, model: &Model) -> std::process::Command {
        let mut shell = cli::program();
        shell
            .current_dir(self.site.directory())
            .envs(PASSWORD_VARIABLES)
            .envs(self.site.environment(model.today));
        shell.env("STRONGROOM_CONFIG", "config.toml");
        shell
    }

    /// Searches for a key with a command that accepts any role, because the auditor has no PKCS#11 login.
    fn check_auditor_finds_no_key(&self, slot: Slot, key: Key, model: &Model) -> Result<(), ModelMismatch> {
        let mut shell = self.shell(model);
        shell.args(environment::slot_options(slot)).args(["--user", AUDITOR]);
        let done = shell.args(["key", "set-attribute", key, "--name", "label", "--value", key]).run();
        let is_hidden = cli::combined_output(&done).contains("that you can see");
        if is_hidden { Ok(()) } else { Err(ModelMismatch::AuditorHasKey) }
    }

    /// Probes what each user can do with the token in `slot`. `data` holds the ciphertexts created before the last
    /// command, which the users try to decrypt.
    fn observe(
        &mut self,
        slot: Slot,
        data: &Ciphertexts,
        model: &Model,
    ) -> Result<ObservedAccess, ModelMismatch> {
        let ciphertexts: String = data.values().map(|data| format!("|{data}")).collect();
        self.users.iter_mut().for_each(|role| role.send(&format!("try {slot}{ciphertexts}")));
        let responses: Vec<Value> = self
            .users
            .iter_mut()
            .map(|role| serde_json::from_str(&role.read_response()).expect("JSON"))
            .collect();
        for (user, response) in USERS.iter().zip(&responses) {
            for one in json_array(&response["found"]) {
                self.known.record_version(slot, user, (json_string(&one[0]), json_string(&one[1])), model)?;
            }
        }
        let mut observed = ObservedAccess::default();
        for (user, response) in USERS.iter().zip(&responses) {
            self.known.record_response(user, response, data, &mut observed);
        }
        let made = responses.iter().flat_map(|response| json_array(&response["makes"]));
        for one in made.filter(|one| one[1] != "") {
            self.known
                .data
                .entry(self.known.ids[json_string(&one[0])])
                .or_insert_with(|| json_string(&one[1]).to_owned());
        }
        Ok(observed)
    }

    /// Returns a shell script that reproduces the commands since the last reset.
    pub fn script(&self) -> String {
        let is_dated = |line: &String| line.contains("FAKETIME") || line.contains("--until");
        let setup = self.site.setup(self.known.script.iter().any(is_dated));
        [setup, self.known.script.clone()].concat().join("\n")
    }
}

fn json_array(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn json_string(value: &Value) -> &str {
    value.as_str().expect("a text")
}

impl ObservedKeys {
    /// Records the id and label of a key version that a user's object search returned.
    fn record_version(
        &mut self,
        slot: Slot,
        user: User,
        (id, label): (&str, &str),
        model: &Model,
    ) -> Result<(), ModelMismatch> {
        let known = self.ids.get(id).copied().or_else(|| {
            let is_named = |version: &VersionId| label.split('.').next() == Some(version.0);
            let is_new = |version: &VersionId| !self.ids.values().any(|known| known == version);
            model.tokens[slot].versions.keys().copied().find(|version| is_named(version) && is_new(version))
        });
        let version = known.ok_or_else(|| ModelMismatch::UnknownKey(user, label.to_owned()))?;
        if self.ids.insert(id.to_owned(), version).is_none() {
            self.script.push(format!("{}=$(id {label})", shell_variable_name(version)));
        }
        self.labels.insert((slot, version), label.to_owned());
        Ok(())
    }

    /// Interprets the output of `key replicate`, which names versions by their labels in the first token.
    fn parse_delivery(&self, report: &str) -> Delivery {
        let words_before = |phrases: [&str; 2]| -> Vec<&str> {
            let starts = report.lines().flat_map(|line| phrases.map(|phrase| line.split_once(phrase)));
            starts.flatten().flat_map(|(names, _)| names.split([' ', ','])).collect()
        };
        let copied = words_before([" is there now", " are there now"]);
        let newer = words_before([" was changed more recently", " were changed more recently"]);
        if copied.is_empty() {
            return Delivery::Restrictions;
        }
        // The two keys of a pair have one label.
        let is_kept = |label: &str| newer.contains(&label) && !copied.contains(&label);
        let kept = self.labels.iter().filter(|((slot, _), label)| *slot == 0 && is_kept(label));
        Delivery::Versions { kept: kept.map(|((_, version), _)| *version).collect() }
    }

    fn record_response(
        &self,
        user: User,
        response: &Value,
        data: &Ciphertexts,
        observed: &mut ObservedAccess,
    ) {
        let version = |one: &Value| self.ids[json_string(&one[0])];
        for one in json_array(&response["found"]).iter().filter(|one| json_string(&one[1]) == version(one).0)
        {
            observed.can.insert(AccessFact::Finds(user, version(one)));
        }
        for one in json_array(&response["makes"]) {
            observed.can.insert(AccessFact::CanUse(user, KeyUse::EncryptOrSign, version(one)));
        }
        for (id, does) in data.keys().zip(json_array(&response["opens"])) {
            observed.add(does == true, AccessFact::CanUse(user, KeyUse::Decrypt, *id));
        }
        for one in json_array(&response["went_on"]) {
            let what = if one[1] == true { KeyUse::EncryptOrSign } else { KeyUse::Decrypt };
            observed.add(one[2] == true, AccessFact::CanContinue(user, what, version(one)));
        }
    }
}

impl ObservedAccess {
    fn add(&mut self, can: bool, fact: AccessFact) {
        if can { &mut self.can } else { &mut self.cannot }.insert(fact);
    }

    /// Compares the observed access with the model's prediction.
    fn compare(&self, slot: Slot, model: &Model) -> Result<(), ModelMismatch> {
        let right = model.facts(slot);
        let counts = |fact: &&AccessFact| {
            model.is_enabled(Rule::OperationsEnd) || !matches!(fact, AccessFact::CanContinue(..))
        };
        if let Some(wrong) = self.can.difference(&right).find(counts) {
            return Err(ModelMismatch::UnexpectedAccess(slot, *wrong));
        }
        let mut right = right.iter().filter(counts);
        let missing = right.find(|fact| !self.can.contains(fact) || self.cannot.contains(fact));
        missing.map_or(Ok(()), |fact| Err(ModelMismatch::MissingAccess(slot, *fact)))
    }
}

/// Supplies the labels, ids and dates for command lines. In the reproduction script, shell variables stand for the ids.
struct CommandNames<'a, S> {
    known: &'a ObservedKeys,
    site: &'a S,
    slot: Slot,
    for_script: bool,
}

impl<S: TestEnvironment> ArgumentNames for CommandNames<'_, S> {
    fn label(&self, version: VersionId) -> String {
        let label = self.known.labels.get(&(self.slot, version));
        label.cloned().unwrap_or_else(|| version.0.to_owned())
    }

    fn id(&self, version: VersionId) -> String {
        let found = self.known.ids.iter().find(|(_, known)| **known == version).expect("an id");
        if self.for_script { format!("${}", shell_variable_name(version)) } else { found.0.clone() }
    }

    fn date(&self, day: Day) -> String {
        self.site.date(day)
    }
}

fn shell_variable_name((key, number): VersionId) -> String {
    format!("{key}_{number}")
}
