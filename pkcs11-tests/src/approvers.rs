//! A fixture for two-person control: approvers' key files, and the commands by which they approve.
//!
//! The key files belong to no token, so one [`Approvers`] can serve several.

use crate::cli::{self, CliFixture, RunCommand};
use crate::officer::Machine;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The passphrase of every key file.
pub const PASSPHRASE: &str = "an approver's passphrase";

/// A place where `strongroom` commands are typed, with the passwords of an officer and a user.
pub trait Terminal {
    fn build_command(&self, arguments: &[&str]) -> Command;
}

/// The path of a configuration, with the default passwords of [`cli::strongroom`].
impl Terminal for Path {
    fn build_command(&self, arguments: &[&str]) -> Command {
        // The option comes first, because the arguments may end with another program's command line.
        let mut command = cli::strongroom(self, &[] as &[&str]);
        command.args(arguments).stdin(Stdio::null());
        command
    }
}

impl Terminal for PathBuf {
    fn build_command(&self, arguments: &[&str]) -> Command {
        self.as_path().build_command(arguments)
    }
}

impl Terminal for Machine {
    fn build_command(&self, arguments: &[&str]) -> Command {
        let mut command = self.command(&[]);
        command.args(arguments);
        command
    }
}

impl Terminal for CliFixture {
    fn build_command(&self, arguments: &[&str]) -> Command {
        self.command(arguments)
    }
}

impl<F: Fn(&[&str]) -> Command> Terminal for F {
    fn build_command(&self, arguments: &[&str]) -> Command {
        self(arguments)
    }
}

/// The key files of several people, with the lowest passphrase cost.
pub struct Approvers {
    people: Vec<Person>,
    directory: tempfile::TempDir,
}

struct Person {
    name: String,
    public_key: String,
    fingerprint: String,
}

impl Approvers {
    /// Creates key files for alice, bob and carol.
    pub fn three() -> Approvers {
        Approvers::generate(&["alice", "bob", "carol"])
    }

    /// Creates a key file for each name. No token knows them yet.
    pub fn generate(names: &[&str]) -> Approvers {
        let directory = tempfile::tempdir().expect("temporary directory");
        let mut approvers = Approvers { people: Vec::new(), directory };
        for name in names {
            let mut command = cli::program();
            command.args(["--json", "approver", "keygen", &approvers.key_file(name)]);
            command.args(["--memory-kib", "8", "--passes", "1"]).env("HOME", approvers.directory.path());
            let created = json_data(command.env("STRONGROOM_APPROVER_PASSPHRASE", PASSPHRASE));
            let [public_key, fingerprint] =
                ["public_key", "fingerprint"].map(|field| created[field].as_str().expect(field).to_owned());
            approvers.people.push(Person { name: (*name).to_owned(), public_key, fingerprint });
        }
        approvers
    }

    pub fn names(&self) -> Vec<&str> {
        self.people.iter().map(|person| person.name.as_str()).collect()
    }

    /// Returns the absolute path of a person's key file, for `--approver-key`.
    pub fn key_file(&self, name: &str) -> String {
        self.directory.path().join(format!("{name}.key")).to_str().expect("a path").to_owned()
    }

    /// Returns a person's public line, for `--public-key`.
    pub fn public_key(&self, name: &str) -> &str {
        &self.people.iter().find(|person| person.name == name).expect("an approver's name").public_key
    }

    /// Returns the name of the person whose key's fingerprint occurs in a description.
    pub fn find_person(&self, description: &str) -> &str {
        &self
            .people
            .iter()
            .find(|person| description.contains(&person.fingerprint))
            .expect("a known key")
            .name
    }

    /// Builds a command that has the passphrase, and `--approver-key` for each of these people.
    pub fn command(&self, at: &(impl Terminal + ?Sized), people: &[&str], arguments: &[&str]) -> Command {
        let files: Vec<String> = people.iter().map(|name| self.key_file(name)).collect();
        let options: Vec<&str> = files.iter().flat_map(|file| ["--approver-key", file]).collect();
        let (own, program) = split_at_program(arguments);
        let mut command = at.build_command(&[own, &options, program].concat());
        command.env("STRONGROOM_APPROVER_PASSPHRASE", PASSPHRASE);
        command
    }

    /// Returns the options with which approvers accept each of these people for a key.
    pub fn accepting_everybody(&self) -> Vec<&str> {
        self.people.iter().flat_map(|person| ["--accept-approver", &person.fingerprint]).collect()
    }

    /// Registers everybody with a token that has no quorum yet.
    #[track_caller]
    pub fn register(&self, at: &(impl Terminal + ?Sized)) {
        for Person { name, public_key, .. } in &self.people {
            at.build_command(&["approver", "add", name, "--public-key", public_key]).expect_success();
        }
    }

    /// Makes these registered people the officers' quorum. They all sign, so they must include enough members of an
    /// earlier quorum.
    #[track_caller]
    pub fn set_quorum(&self, at: &(impl Terminal + ?Sized), needs: usize, people: &[&str]) {
        let arguments = ["quorum", "set", &needs.to_string(), "--approvers", &people.join(",")];
        let id = request_id(&json_data(at.build_command(&arguments).arg("--json")));
        self.approve(at, &id, people);
        assert_eq!(json_data(at.build_command(&arguments).arg("--json"))["done"], true);
    }

    /// Creates and registers alice, bob and carol, and sets a quorum of two of them.
    #[track_caller]
    pub fn with_two_of_three_quorum(at: &(impl Terminal + ?Sized)) -> Approvers {
        let approvers = Approvers::three();
        approvers.register(at);
        approvers.set_quorum(at, 2, &approvers.names());
        approvers
    }

    /// Builds one `quorum approve` command with the key files of these people.
    pub fn approve_command(&self, at: &(impl Terminal + ?Sized), id: &str, people: &[&str]) -> Command {
        self.command(at, people, &["quorum", "approve", id, "--yes"])
    }

    /// Approves a request as each of these people, and returns the request as JSON.
    #[track_caller]
    pub fn approve(&self, at: &(impl Terminal + ?Sized), id: &str, people: &[&str]) -> Value {
        json_data(self.approve_command(at, id, people).arg("--json"))
    }

    /// Requests a command, has these people approve it, and runs it. Returns its standard output.
    #[track_caller]
    pub fn run_approved(&self, at: &(impl Terminal + ?Sized), people: &[&str], arguments: &[&str]) -> String {
        self.approve(at, &request(at, arguments), people);
        at.build_command(arguments).expect_success()
    }

    /// Asserts that a command is the act with this name: it fails without a request, and with one that only alice has
    /// approved. It succeeds once bob has approved too, which spends the request. Returns the command's standard output.
    #[track_caller]
    pub fn assert_covered(&self, at: &(impl Terminal + ?Sized), act: &str, arguments: &[&str]) -> String {
        cli::assert_contains(&at.build_command(arguments).expect_failure(), "needs approval");
        let id = request(at, arguments);
        let accepted = if act == "key-set-approvers" { self.accepting_everybody() } else { Vec::new() };
        let approve = |name| json_data(self.approve_command(at, &id, &[name]).arg("--json").args(&accepted));
        let signed = approve("alice");
        assert_eq!(signed["act"], act);
        assert_eq!(signed["description"].as_str().and_then(|text| text.split(':').next()), Some(act));
        cli::assert_contains(
            &at.build_command(arguments).expect_failure(),
            &format!("request {id} waits for"),
        );
        approve("bob");
        let output = at.build_command(arguments).expect_success();
        assert!(!at.build_command(&["quorum", "list"]).expect_success().contains(&id), "{act} was not spent");
        output
    }

    /// Runs `key open` with these arguments through a service, and has these people approve the opening.
    #[track_caller]
    pub fn open_key(&self, at: &(impl Terminal + ?Sized), people: &[&str], arguments: &[&str]) {
        let opening = json_data(at.build_command(&[&["key", "open"], arguments].concat()).arg("--json"));
        self.approve(at, opening["request"].as_str().expect("a request's ID"), people);
    }
}

/// Runs `quorum request` with this command, and returns the request's ID.
#[track_caller]
pub fn request(at: &(impl Terminal + ?Sized), arguments: &[&str]) -> String {
    request_id(&json_data(&mut at.build_command(&[&["--json", "quorum", "request"], arguments].concat())))
}

fn request_id(request: &Value) -> String {
    request["id"].as_str().unwrap_or_else(|| panic!("no request: {request}")).to_owned()
}

/// Runs a command with `--json` that must succeed, and returns the `data` field of its output.
#[track_caller]
pub fn json_data(command: &mut Command) -> Value {
    serde_json::from_str::<Value>(&command.expect_success()).expect("JSON")["data"].take()
}

/// Splits arguments before `--`, where the command line of another program begins.
fn split_at_program<'a, 'b>(arguments: &'a [&'b str]) -> (&'a [&'b str], &'a [&'b str]) {
    arguments.split_at(arguments.iter().position(|word| *word == "--").unwrap_or(arguments.len()))
}
