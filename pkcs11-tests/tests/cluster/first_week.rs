//! Plays docs/tutorials/cluster.md: a managed cluster's first week, administered from the officers' own machines.

use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output};
use pkcs11_tests::managed::{ManagedHost, start_cluster, wait_until_converged};
use pkcs11_tests::network::create_enrolment_string;
use pkcs11_tests::officer::{MAX_ROUND_TRIPS, Machine};
use pkcs11_tests::relay::Relay;
use pkcs11_tests::{PIN, SO_PIN};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;

const MANUAL: &str = include_str!("../../../docs/tutorials/cluster.md");

/// The password that officers give to new accounts.
const TEMPORARY_PASSWORD: &[u8] = PIN;

/// A line of the page: `MACHINE$ COMMAND`, which may end in `# fails`.
struct Step {
    machine: &'static str,
    words: Vec<&'static str>,
    fails: bool,
}

/// Returns the steps of each day.
fn read_days() -> Vec<Vec<Step>> {
    let parse = |line: &'static str| {
        let (machine, command) = line.split_once(['$', '#']).expect("a prompt");
        let words = command.trim_end_matches("# fails").split_whitespace().collect();
        Step { machine, words, fails: line.ends_with("# fails") }
    };
    let blocks = MANUAL.split("```text\n").skip(1).filter_map(|rest| rest.split("```").next());
    blocks.map(|block| block.lines().map(parse).collect()).collect()
}

struct Week {
    days: std::vec::IntoIter<Vec<Step>>,
    hosts: BTreeMap<&'static str, ManagedHost>,
    /// Has a directory for each client.
    directory: tempfile::TempDir,
    /// The password that is typed at each client, if it is not the temporary one.
    passwords: BTreeMap<&'static str, Vec<u8>>,
    /// The values of the page's placeholders.
    placeholders: BTreeMap<&'static str, String>,
}

/// What each command of a day printed.
struct Day(Vec<(String, String)>);

impl Day {
    /// Returns the output of the first command that contains these words.
    #[track_caller]
    fn output_of(&self, words: &str) -> &str {
        &self.0.iter().find(|(command, _)| command.contains(words)).expect("the page has this command").1
    }
}

impl Week {
    fn new() -> Week {
        let directory = tempfile::tempdir().expect("a directory");
        let units = directory.path().display().to_string();
        Week {
            days: read_days().into_iter(),
            hosts: BTreeMap::new(),
            directory,
            passwords: [("desk", SO_PIN.to_vec())].into(),
            placeholders: [("/etc/systemd/system", units)].into(),
        }
    }

    fn play_next_day(&mut self) -> Day {
        let mut steps = self.days.next().expect("another day");
        for Step { machine, words, .. } in &steps {
            assert!(!self.hosts.contains_key(machine), "{words:?} is typed on {machine} after its first day");
        }
        steps.retain(|step| step.words[0] != "systemctl");
        Day(steps.iter().map(|step| (step.words.join(" "), self.play(step))).collect())
    }

    fn play(&mut self, step: &Step) -> String {
        let fill = |word: &&str| self.placeholders.get(word).cloned().unwrap_or_else(|| (*word).to_owned());
        let words: Vec<String> = step.words[1..].iter().map(fill).collect();
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let mut command = match step.machine.starts_with("hsm-") {
            true => self.host_command(step.machine, &words),
            false => self.client_command(step.machine, &words),
        };
        let ran = command.run();
        let (output, stdout) = (combined_output(&ran), String::from_utf8_lossy(&ran.stdout));
        assert_eq!(ran.status.code(), Some(step.fails.into()), "{}: {words:?}: {output}", step.machine);
        let mut printed = stdout.split_whitespace().map(str::to_owned);
        match words[..] {
            ["client" | "cluster", "invite", ..] => {
                self.placeholders.insert("LINE", printed.next_back().expect("a line"));
            }
            ["backup", "recovery-key", ..] => {
                self.placeholders.insert("RECIPIENT", printed.next().expect("a public key"));
            }
            ["user", "set-password", ..] => drop(self.passwords.remove("web1")),
            _ => {}
        }
        // A person types more slowly than changes are replicated.
        if matches!(words[..], ["user", ..] | ["client" | "cluster", "join", ..]) {
            self.wait_until_converged();
        }
        output
    }

    fn host_command(&mut self, name: &'static str, words: &[&str]) -> Command {
        let host = self.hosts.entry(name).or_insert_with(|| ManagedHost::new(name));
        match words {
            ["cluster", "create"] => host.create_command(),
            ["cluster", "join", line] => host.join_command(line),
            _ => host.command(words),
        }
    }

    /// Builds a command whose environment answers its password prompts.
    fn client_command(&mut self, name: &'static str, words: &[&str]) -> Command {
        let mut command = self.client(name).command(words);
        let password = self.passwords.get(name).map_or(TEMPORARY_PASSWORD, Vec::as_slice).to_vec();
        command.officer_password(&password).user_password(&password);
        let new_password = match words {
            ["user", "change-password", ..] => {
                self.passwords.insert(name, format!("password-of-{name}").into());
                &self.passwords[name]
            }
            _ => TEMPORARY_PASSWORD,
        };
        command.env("STRONGROOM_NEW_PASSWORD", str::from_utf8(new_password).expect("text"));
        command
    }

    fn client(&self, name: &str) -> Machine {
        let directory = self.directory.path().join(name);
        std::fs::create_dir_all(&directory).expect("a directory");
        Machine::at(&directory.join("config.toml"))
    }

    fn wait_until_converged(&self) {
        wait_until_converged(&Vec::from_iter(self.hosts.values()));
    }
}

fn read_entries(files: impl IntoIterator<Item = PathBuf>) -> Vec<Value> {
    let text: String =
        files.into_iter().map(|file| std::fs::read_to_string(file).expect("an export")).collect();
    text.lines().map(|line| serde_json::from_str(line).expect("an entry")).collect()
}

/// Returns `PERSON at CLIENT` for each entry of this event.
fn actors(entries: &[Value], event: &str) -> BTreeSet<String> {
    let text = |value: &Value| value.as_str().unwrap_or("none").to_owned();
    let describe =
        |entry: &Value| text(&entry["actor"]["name"]) + " at " + &text(&entry["process"]["client"]);
    entries.iter().filter(|entry| entry["event"] == event).map(describe).collect()
}

#[test]
fn nobody_logs_in_to_a_host_after_its_first_day() {
    let mut week = Week::new();

    let hosts = week.play_next_day();
    for name in ["hsm-a", "hsm-b", "hsm-c"] {
        assert_contains(hosts.output_of("cluster status"), name);
    }
    // What the timer runs.
    week.hosts["hsm-a"].run(&["backup", "create", "--scheduled"]);

    let people = week.play_next_day();
    for name in ["desk", "laptop", "web1", "review"] {
        assert_contains(people.output_of("client list"), name);
    }

    let lock = week.play_next_day();
    assert_contains(lock.output_of("crypto sign"), "web is locked");

    let backup = week.play_next_day();
    assert!(week.client("desk").path("thursday.strongroom-backup").is_file());
    let private_keys =
        backup.output_of("backup verify").lines().find(|line| line.starts_with("private keys"));
    assert_eq!(private_keys.and_then(|line| line.split(' ').next_back()), Some("1"));
    assert_eq!(backup.output_of("backup list").matches(" good").count(), 1, "only the scheduled backup");

    let audit = week.play_next_day();
    assert_contains(audit.output_of("audit list"), "locked");
    assert_contains(audit.output_of("user lock"), "auditor");
    let exports = std::fs::read_dir(week.client("review").path("week-1")).expect("the exports");
    let exports: Vec<_> = exports.map(|file| file.expect("a file").path()).collect();
    assert_eq!(exports.len(), 3, "{exports:?}");
    let entries = read_entries(exports);
    for (event, expected) in [
        ("member-invited", &["so at desk"][..]),
        ("locked", &["carol at laptop"]),
        ("client-revoked", &["carol at laptop"]),
        ("password-changed", &["carol at laptop", "erin at review", "web at web1"]),
    ] {
        assert_eq!(Vec::from_iter(actors(&entries, event)), expected, "{event}");
    }

    week.play_next_day();
    assert!(!read_entries([week.client("desk").path("hsm-c.jsonl")]).is_empty());
    week.hosts.remove("hsm-c");
    week.wait_until_converged();
    assert_contains(&week.hosts["hsm-d"].run(&["user", "list"]), "carol");
    assert!(week.days.next().is_none(), "the page has another day");
}

/// Returns the round trips of a command at each host. A client checks the health of a host that works on a request for
/// long. That takes another connection and two round trips, but no time, so it is not counted.
fn count_round_trips(links: &[Relay; 2], command: impl FnOnce()) -> [u64; 2] {
    let before = links.each_ref().map(|link| link.traffic());
    command();
    [0, 1].map(|host| {
        let traffic = links[host].traffic() - before[host];
        traffic.round_trips.saturating_sub(2 * traffic.connections.saturating_sub(1))
    })
}

/// `performance::round_trips` counts the commands that need no cluster.
#[test]
fn each_cluster_command_takes_at_most_ten_round_trips() {
    /// Before the login, a client connects to all hosts in parallel, surveys them, and may ask for their names.
    const MAX_PARALLEL_ROUND_TRIPS: u64 = 5;
    let [a, b] = start_cluster();
    let links = [&a, &b].map(|host| Relay::tcp(&host.address));
    let addresses = links.each_ref().map(|link| &*link.address);
    let line = create_enrolment_string(&a.config, "desk", &addresses, &["--users", "so"]);
    let desk = Machine::at(&a.directory().join("desk/config.toml"));
    pkcs11_tests::cli::run_for_json(&desk.config, &["enroll", &line]);
    wait_until_converged(&[&a, &b]);
    let mut too_slow = Vec::new();
    for (line, hosts) in [
        ("cluster status", 1),
        ("cluster list", 1),
        ("cluster verify", 1),
        ("user lock user", 1),
        ("cluster invite hsm-c", 1),
        ("verify --member hsm-b", 1),
        ("audit export --all-members --out logs", 2),
        ("audit verify --all-members --against logs", 2),
        ("audit list --all-members", 2),
        ("cluster rotate", 1),
        ("cluster remove hsm-b", 1),
    ] {
        let mut counts = count_round_trips(&links, || drop(desk.run(&Vec::from_iter(line.split(' ')))));
        println!("strongroom {line}: {counts:?} round trips");
        counts.sort_unstable();
        let limit_at_other = if hosts == 1 { MAX_PARALLEL_ROUND_TRIPS } else { MAX_ROUND_TRIPS };
        if counts[0] > limit_at_other || !(1..=MAX_ROUND_TRIPS).contains(&counts[1]) {
            too_slow.push((line, counts));
        }
    }
    assert!(too_slow.is_empty(), "{too_slow:?}");
}
