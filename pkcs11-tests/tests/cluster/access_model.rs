//! Model-based test that owners' changes to their keys take effect on all hosts of a cluster, including across a
//! partition. `security::access_model` does the same for one token and its clone, and explains how to use this test.
//!
//! It also checks that locking a user ends the logins of idle applications on other hosts.

use crate::support::{A, C, TestCluster};
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::managed::shows_convergence;
use pkcs11_tests::model_based::commands::{Command, KeyTarget, VersionSelector};
use pkcs11_tests::model_based::driver::{ModelDriver, PROPAGATION_DELAY};
use pkcs11_tests::model_based::environment::{
    EnvironmentVariables, PASSWORD_VARIABLES, TestEnvironment, format_date,
};
use pkcs11_tests::model_based::invariants::program::{self, Program};
use pkcs11_tests::model_based::model::{AUDITOR, Day, Model, SIGNING_KEY_NAME, TokenRelation, USERS};
use pkcs11_tests::model_based::rules::Rule;
use pkcs11_tests::model_based::search::{self, search};
use pkcs11_tests::model_based::user;
use pkcs11_tests::wait::poll_until_some;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

/// The main function of a subprocess that acts as one token user. Not a test itself.
#[test]
#[ignore = "a role of the test below"]
fn role_user() {
    user::run_user_process();
}

/// The main function of a subprocess that logs in and then stays idle. Not a test itself.
#[test]
#[ignore = "a role of the test below"]
fn role_program() {
    program::run_application_process();
}

const DAY: Duration = Duration::from_secs(86_400);

/// An upper bound on the duration of one sequence.
const MAX_SEQUENCE_DURATION: Duration = Duration::from_secs(300);

/// Two hosts of a three-host cluster, configured as slots 0 and 1. The second host has durability `local` (writes do
/// not wait for etcd), so its users can keep writing during a partition.
struct HostPair {
    hosts: TestCluster,
    first_day: SystemTime,
}

impl HostPair {
    fn new() -> HostPair {
        let hosts = TestCluster::new();
        USERS
            .iter()
            .for_each(|user| drop(hosts.strongroom(A, &["user", "create", user], PASSWORD_VARIABLES[1].1)));
        hosts.strongroom(A, &["user", "create", AUDITOR, "--role", "auditor"], PASSWORD_VARIABLES[1].1);
        let pair = HostPair { hosts, first_day: SystemTime::now() };
        std::fs::create_dir(pair.directory()).expect("create the directory");
        let slots = [A, C].into_iter().enumerate().map(|(slot, host)| pair.configuration(slot, host));
        std::fs::write(pair.directory().join("config.toml"), slots.collect::<String>())
            .expect("configuration");
        pair
    }

    /// Returns a host's configuration as this slot, with absolute paths so that it works from another directory.
    fn configuration(&self, slot: usize, host: usize) -> String {
        let text = std::fs::read_to_string(self.hosts.single_host_config(host, "background = false"))
            .expect("configuration");
        let home = self.hosts.directory().display();
        let files = ["host-", "ca.pem", "host.", "engine.pw"];
        let text = files
            .iter()
            .fold(text, |text, file| text.replace(&format!("\"{file}"), &format!("\"{home}/{file}")));
        text.replace("id = 0", &format!("id = {slot}"))
    }
}

impl TestEnvironment for HostPair {
    fn begin(&mut self) -> PathBuf {
        self.hosts.heal(C);
        self.settle(TokenRelation::Connected);
        for user in USERS {
            let list =
                self.hosts.strongroom(A, &["--user", user, "key", "list", "--json"], PASSWORD_VARIABLES[1].1);
            let list: serde_json::Value = serde_json::from_str(&list).expect("JSON");
            for key in
                list["data"]["keys"].as_array().expect("keys").iter().filter(|key| key["owner"] == user)
            {
                let id = key["id"].as_str().expect("an id");
                let class = if key["class"] == "public" { &["--class", "public"][..] } else { &[] };
                let words = [&["--user", user, "key", "delete", id, "--yes", "--only"], class].concat();
                self.hosts.strongroom(A, &words, PASSWORD_VARIABLES[1].1);
            }
        }
        self.settle(TokenRelation::Connected);
        // Make sure that the sequence does not cross midnight.
        let since_midnight = || {
            SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("a time").as_secs()
                % DAY.as_secs()
        };
        while since_midnight() + MAX_SEQUENCE_DURATION.as_secs() > DAY.as_secs() {
            std::thread::sleep(Duration::from_secs(1));
        }
        self.first_day = SystemTime::now();
        self.directory().join("config.toml")
    }

    fn directory(&self) -> PathBuf {
        self.hosts.directory().join("pair")
    }

    fn tokens(&self) -> usize {
        2
    }

    fn perform_event(&mut self, command: &Command, _today: Day) -> String {
        match command {
            Command::Partition => {
                self.hosts.proxies[C].cut();
                self.hosts.wait_until_disconnected(C);
                "# Here the host of slot 1 is cut off.".to_owned()
            }
            Command::Heal => {
                self.hosts.heal(C);
                "# Here the hosts reach each other again.".to_owned()
            }
            other => panic!("{other:?}"),
        }
    }

    fn date(&self, day: Day) -> String {
        let distance = DAY * day.unsigned_abs();
        format_date(if day < 0 { self.first_day - distance } else { self.first_day + distance })
    }

    fn environment(&self, _today: Day) -> EnvironmentVariables {
        Vec::new()
    }

    fn users_environment(&self) -> EnvironmentVariables {
        Vec::new()
    }

    fn settle(&mut self, relation: TokenRelation) {
        if relation != TokenRelation::Connected {
            return;
        }
        // A host compares its own digest with those that the others have published, which may predate their last
        // change. So each host that makes changes is asked.
        let sees_no_difference = |host| {
            let output = self.hosts.strongroom(host, &["cluster", "status", "--json"], "");
            let output: serde_json::Value = serde_json::from_str(&output).expect("JSON");
            shows_convergence(&output["data"], 3)
        };
        poll_until_some("all hosts have the change", || {
            [A, C].into_iter().all(sees_no_difference).then_some(())
        });
    }

    fn setup(&self, _has_dates: bool) -> Vec<String> {
        let lines = [
            "# Slots 0 and 1 are two hosts of one cluster; slot 1 has durability = \"local\".",
            "# docs/guide/cluster.md sets up such hosts. Users: alice, bob and eve. Auditor: audrey.",
        ];
        lines.map(str::to_owned).into()
    }
}

/// Checks that locking a user on one host ends that user's idle login on another host, even if the user is unlocked
/// again at once. This must also hold if the other host is partitioned and never sees the locked state.
fn check_user_lock_ends_idle_logins(pair: &mut HostPair) {
    let config = pair.begin();
    let mut idle = Program::start(&config, "role_program");
    for (lift, is_partitioned) in [("unlock", false), ("set-password", true), ("unlock", true)] {
        idle.log_in(&config, 1, "alice", "web").expect("a login");
        assert!(idle.is_logged_in());
        pair.settle(TokenRelation::Connected);
        if is_partitioned {
            pair.perform_event(&Command::Partition, 0);
        }
        for verb in ["lock", lift] {
            pair.hosts.strongroom(A, &["user", verb, "alice"], PASSWORD_VARIABLES[1].1);
        }
        pair.perform_event(&Command::Heal, 0);
        pair.settle(TokenRelation::Connected);
        std::thread::sleep(PROPAGATION_DELAY);
        assert!(!idle.is_logged_in(), "still logged in after lock and {lift}; partitioned: {is_partitioned}");
    }
}

#[test]
fn key_changes_take_effect_on_all_hosts() {
    // This check dissolves its cluster, and a process can have only one at a time.
    check_lock_outlives_a_restore_at_any_host();
    // The account lock check and the model-based search share one cluster, because a cluster is slow to start.
    let mut pair = HostPair::new();
    check_user_lock_ends_idle_logins(&mut pair);
    let mut fixture = ModelDriver::new(pair, "role_user");
    let model = |left_out: &[Rule]| Model::new(2, TokenRelation::Connected, left_out);
    for (rule, steps) in Rule::CLUSTER_RULES {
        assert!(
            search::differ(steps, [model(&[]), model(&[rule])]),
            "{rule:?}: the sequence does not exercise this rule"
        );
        if let Err((_, wrong)) = search::run_sequence(&mut fixture, steps, model(&[])) {
            panic!("{rule:?}: {wrong}\n{}", fixture.script());
        }
    }
    check_transfer_at_a_slow_host(&mut fixture, model(&[]));
    search(vec![fixture], &model(&[]), 6);
}

/// A command at slot 1 ends before its change has left that host. On a slow link, the change is then still under way
/// when the first host is probed, unless `settle` has waited for it.
fn check_transfer_at_a_slow_host(driver: &mut ModelDriver<HostPair>, mut model: Model) {
    let target = |which| KeyTarget { key: SIGNING_KEY_NAME, which };
    let steps = [
        (0, Command::Create(SIGNING_KEY_NAME)),
        (0, Command::Rotate(SIGNING_KEY_NAME)),
        (0, Command::Finish(SIGNING_KEY_NAME)),
        (0, Command::Partition),
        (0, Command::Unshare(target(VersionSelector::One(2)), "bob")),
        (0, Command::Heal),
        (0, Command::Share(target(VersionSelector::One(2)), "bob")),
        (1, Command::Transfer(target(VersionSelector::All), "eve")),
    ];
    driver.begin();
    for (slot, command) in steps {
        if slot == 1 {
            driver.site.hosts.proxies[C].add_latency(Duration::from_millis(200));
        }
        if let Err(wrong) = driver.step((slot, command), &mut model) {
            panic!("{wrong}\n{}", driver.script());
        }
    }
    driver.site.hosts.proxies[C].add_latency(Duration::ZERO);
}

/// Only the audit log of the host that took a lock shows it, and only until that log is pruned.
fn check_lock_outlives_a_restore_at_any_host() {
    let mut pair = HostPair::new();
    let (config, directory) = (pair.begin(), pair.directory());
    let command = |slot: usize, line: &str| {
        let mut command = cli::command(&config, &cli::words(&format!("--slot {slot} {line}")));
        command.current_dir(&directory).envs(PASSWORD_VARIABLES).officer_password(pkcs11_tests::SO_PIN);
        command
    };
    for (slot, line) in [
        (0, "backup create --out backup-0"),
        (1, "backup create --out backup-1"),
        (0, "user lock alice"),
        (0, "user set-password alice"),
        (0, "audit export --out log"),
        (0, "audit prune --before 2999-01-01 --exported log"),
    ] {
        command(slot, line).expect_success();
    }
    pair.settle(TokenRelation::Connected);
    for (slot, host) in [(1, C), (0, A)] {
        command(slot, "--user alice key list").expect_success();
        pair.hosts.kill_agent(host);
        command(slot, &format!("backup restore backup-{slot} --new-cluster --force")).expect_success();
        cli::assert_contains(&command(slot, "--user alice key list").expect_failure(), "locked");
    }
    assert_eq!(pkcs11_tests::call!(pair.hosts.module, C_Finalize, std::ptr::null_mut()), 0);
}
