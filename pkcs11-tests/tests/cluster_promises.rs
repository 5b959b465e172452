//! Model-based test that owners' changes to their keys take effect on all hosts of a cluster, including across a
//! partition. `promises.rs` does the same for one token and its clone, and explains how to use this test.
//!
//! It also checks that locking a user ends the logins of idle applications on other hosts.

#[path = "cluster/hosts.rs"]
#[allow(dead_code)]
mod hosts;

use hosts::{A, C, Hosts, soon};
use pkcs11_tests::promises::commands::Command;
use pkcs11_tests::promises::house::{HOLDS_AFTER, House};
use pkcs11_tests::promises::invariants::program::{self, Program};
use pkcs11_tests::promises::model::{Day, Model, Relation, USERS};
use pkcs11_tests::promises::rules::Rule;
use pkcs11_tests::promises::search::{self, search};
use pkcs11_tests::promises::site::{SECRETS, Site, Variables, written};
use pkcs11_tests::promises::user;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

/// Subprocess entry point for a user.
#[test]
#[ignore = "a role of the test below"]
fn role_user() {
    user::play();
}

/// Subprocess entry point for an idle application.
#[test]
#[ignore = "a role of the test below"]
fn role_program() {
    program::play();
}

const DAY: Duration = Duration::from_secs(86_400);

/// An upper bound on the duration of one sequence.
const ONE_SEQUENCE: Duration = Duration::from_secs(90);

/// Two hosts of a three-host cluster, as slots 0 and 1. The second has durability `local`, so its users can keep
/// writing during a partition.
struct Pair {
    hosts: Hosts,
    first_day: SystemTime,
}

impl Pair {
    fn new() -> Pair {
        let hosts = Hosts::new();
        USERS.iter().for_each(|user| drop(hosts.strongroom(A, &["user", "create", user], SECRETS[1].1)));
        let pair = Pair { hosts, first_day: SystemTime::now() };
        std::fs::create_dir(pair.folder()).expect("folder");
        let slots = [A, C].into_iter().enumerate().map(|(slot, host)| pair.configuration(slot, host));
        std::fs::write(pair.folder().join("config.toml"), slots.collect::<String>()).expect("configuration");
        pair
    }

    /// Returns a host's configuration as this slot, with absolute paths so that it works from another directory.
    fn configuration(&self, slot: usize, host: usize) -> String {
        let text =
            std::fs::read_to_string(self.hosts.alone(host, "background = false")).expect("configuration");
        let home = self.hosts.folder().display();
        let files = ["host-", "ca.pem", "host.", "engine.pw"];
        let text = files
            .iter()
            .fold(text, |text, file| text.replace(&format!("\"{file}"), &format!("\"{home}/{file}")));
        text.replace("id = 0", &format!("id = {slot}"))
    }
}

impl Site for Pair {
    fn begin(&mut self) -> PathBuf {
        self.hosts.mend(C);
        self.settle(Relation::Connected);
        for user in USERS {
            let list = self.hosts.strongroom(A, &["--user", user, "key", "list", "--json"], SECRETS[1].1);
            let list: serde_json::Value = serde_json::from_str(&list).expect("JSON");
            for key in
                list["data"]["keys"].as_array().expect("keys").iter().filter(|key| key["owner"] == user)
            {
                let id = key["id"].as_str().expect("an id");
                let class = if key["class"] == "public" { &["--class", "public"][..] } else { &[] };
                let words = [&["--user", user, "key", "delete", id, "--yes", "--only"], class].concat();
                self.hosts.strongroom(A, &words, SECRETS[1].1);
            }
        }
        self.settle(Relation::Connected);
        // Make sure that the sequence does not cross midnight.
        let since_midnight = || {
            SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("a time").as_secs()
                % DAY.as_secs()
        };
        while since_midnight() + ONE_SEQUENCE.as_secs() > DAY.as_secs() {
            std::thread::sleep(Duration::from_secs(1));
        }
        self.first_day = SystemTime::now();
        self.folder().join("config.toml")
    }

    fn folder(&self) -> PathBuf {
        self.hosts.folder().join("pair")
    }

    fn tokens(&self) -> usize {
        2
    }

    fn happens(&mut self, command: &Command, _today: Day) -> String {
        match command {
            Command::CutOff => {
                self.hosts.wires[C].cut();
                self.hosts.cut_off(C);
                "# Here the host of slot 1 is cut off.".to_owned()
            }
            Command::Heal => {
                self.hosts.mend(C);
                "# Here the hosts reach each other again.".to_owned()
            }
            other => panic!("{other:?}"),
        }
    }

    fn date(&self, day: Day) -> String {
        let distance = DAY * day.unsigned_abs();
        written(if day < 0 { self.first_day - distance } else { self.first_day + distance })
    }

    fn environment(&self, _today: Day) -> Variables {
        Vec::new()
    }

    fn users_environment(&self) -> Variables {
        Vec::new()
    }

    fn settle(&mut self, relation: Relation) {
        if relation != Relation::Connected {
            return;
        }
        soon("all hosts have the change", || {
            let said = self.hosts.strongroom(A, &["cluster", "status", "--json"], "");
            let said: serde_json::Value = serde_json::from_str(&said).expect("JSON");
            let same = |row: &serde_json::Value| row["same_digest"] == true && row["pending"] == 0;
            said["data"]["members"].as_array().expect("rows").iter().all(same).then_some(())
        });
    }

    fn setup(&self, _has_dates: bool) -> Vec<String> {
        let lines = [
            "# Slots 0 and 1 are two hosts of one cluster; slot 1 has durability = \"local\".",
            "# `examples/cluster-of-three/run` makes such hosts. Users: alice, bob and eve.",
        ];
        lines.map(str::to_owned).into()
    }
}

/// An application on the second host is idle while the first host locks and then unlocks its user. If partitioned
/// meanwhile, the second host never sees the locked state.
fn a_lock_ends_idle_logins_on_other_hosts(pair: &mut Pair) {
    let config = pair.begin();
    let mut idle = Program::start(&config, "role_program");
    for (lift, is_cut_off) in [("unlock", false), ("set-password", true), ("unlock", true)] {
        idle.log_in(&config, 1, "alice", "web").expect("a login");
        assert!(idle.is_logged_in());
        pair.settle(Relation::Connected);
        if is_cut_off {
            pair.happens(&Command::CutOff, 0);
        }
        for verb in ["lock", lift] {
            pair.hosts.strongroom(A, &["user", verb, "alice"], SECRETS[1].1);
        }
        pair.happens(&Command::Heal, 0);
        pair.settle(Relation::Connected);
        std::thread::sleep(HOLDS_AFTER);
        assert!(!idle.is_logged_in(), "still logged in after lock and {lift}; cut off: {is_cut_off}");
    }
}

#[test]
fn what_is_done_to_a_key_holds_on_all_hosts() {
    // Both parts share one cluster, which takes long to start.
    let mut pair = Pair::new();
    a_lock_ends_idle_logins_on_other_hosts(&mut pair);
    let mut house = House::new(pair, "role_user");
    let model = |left_out: &[Rule]| Model::new(2, Relation::Connected, left_out);
    for (rule, steps) in Rule::OF_HOSTS {
        assert!(
            search::differ(steps, [model(&[]), model(&[rule])]),
            "{rule:?}: the sequence does not show it"
        );
        if let Err((_, wrong)) = search::play(&mut house, steps, model(&[])) {
            panic!("{rule:?}: {wrong}\n{}", house.said());
        }
    }
    search(vec![house], &model(&[]), 6);
}
