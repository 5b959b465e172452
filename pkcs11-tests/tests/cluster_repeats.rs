//! Tests that commands which change cluster membership can be interrupted and rerun: the rerun finishes the work, and
//! the hosts converge. Also covers changes to etcd's users, and a host that some members do not know.
//!
//! Here etcd issues signed login tokens (JWT), which every change to its users invalidates.

#[path = "cluster_repeats/cut_off.rs"]
mod cut_off;
#[path = "cluster/hosts.rs"]
#[allow(dead_code, reason = "shared by several tests")]
mod hosts;

use cryptoki_sys::*;
use hosts::{A, Asking, B, C, Hosts, soon};
use serde_json::Value;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

const TOKENS: [&str; 2] = ["--auth-token", "jwt,priv-key=engine.pw,sign-method=HS256"];

#[test]
fn a_cluster_stays_one() {
    let mut hosts = Hosts::founded(&TOKENS);
    hosts.join(C, "c");
    hosts.start_agent(C);
    hosts.stop_agent(C);
    approved_while_the_agent_sleeps(&mut hosts);
    not_known_to_all(&mut hosts);
    etcds_users_change(&mut hosts);
    without_inotify(&mut hosts);
    cut_off::at_its_steps(&mut hosts);
    hosts.all_the_same();
}

/// A approves B's join request while A's agent is frozen. Repeated approvals return the same code.
fn approved_while_the_agent_sleeps(hosts: &mut Hosts) {
    hosts.signal_agent(A, libc::SIGSTOP);
    let asking = Asking::new(hosts, hosts.command(B, &["cluster", "join", "--name", "b"]));
    let code = hosts.approve(&asking.fingerprint).expect("a code");
    let request = format!("strongroom/join/{}", asking.fingerprint);
    soon("B has its answer", || hosts.etcd.keys(&request).is_empty().then_some(()));
    assert_eq!(hosts.approve(&asking.fingerprint).as_ref(), Some(&code), "for who missed it");
    let (joined, said) = asking.answer(&code);
    assert!(joined, "{said}");
    hosts.start_agent(B);
    hosts.module.initialize(&hosts.config).expect("C_Initialize");
    hosts.pair(hosts.user(B), "by-the-new-host");
    hosts.signal_agent(A, libc::SIGCONT);
    let user = hosts.user(A);
    soon("A has it", || hosts.find(user, "by-the-new-host").first().copied());
}

/// The id of the member with this name.
fn member(hosts: &Hosts, name: &str) -> String {
    let list = hosts.strongroom(A, &["cluster", "status", "--json"], "");
    let list: Value = serde_json::from_str(&list).expect("JSON");
    let rows = list["data"]["members"].as_array().expect("members");
    let row = rows.iter().find(|row| row["name"] == name).expect("the member");
    row["peer"].as_str().expect("an id").to_owned()
}

/// Regression test for a state that a repeated approval could leave: etcd has only the member record that B wrote
/// itself, and C never received another.
fn not_known_to_all(hosts: &mut Hosts) {
    let record = format!("{}m/{}", hosts.prefix(), member(hosts, "b"));
    for host in [A, B] {
        hosts.stop_agent(host);
    }
    hosts.etcd.control(&["del", &record]);
    hosts.start_agent(B);
    soon("B writes its own record", || hosts.etcd.keys(&record).pop());
    hosts.begin_agent(C);
    let why =
        soon("B knows", || Some(hosts.cut_off(B)).filter(|why| why.contains("not known as a member by c")));
    let user = hosts.user(B);
    assert_eq!(hosts.try_pair(user, "refused"), Err(CKR_TOKEN_WRITE_PROTECTED), "{why}");
    let check = hosts.try_strongroom(B, &["cluster", "status", "--check"], "");
    let said = String::from_utf8_lossy(&[check.stdout, check.stderr].concat()).into_owned();
    assert!(check.status.code() == Some(2) && said.contains("not known as a member by c"), "{said}");
    let doctor = hosts.try_strongroom(B, &["doctor", "--quick", "--json"], "");
    assert!(String::from_utf8_lossy(&doctor.stdout).contains("not known as a member by c"));
    hosts.stop_agent(B);
    assert_eq!(hosts.try_pair(user, "refused"), Err(CKR_TOKEN_WRITE_PROTECTED), "without an agent");
    hosts.begin_agent(B);
    // A knows B, and sends C its record.
    hosts.start_agent(A);
    [B, C].iter().for_each(|host| hosts.connected(*host));
    hosts.pair(hosts.user(B), "known-again");
    hosts.all_the_same();
    assert!(hosts.find(hosts.user(C), "refused").is_empty());
}

/// Changing etcd's users must not disconnect a host or leave a change unsent.
fn etcds_users_change(hosts: &mut Hosts) {
    let user = hosts.user(A);
    hosts.etcd.control(&["user", "add", "somebody:else"]);
    hosts.pair(user, "after-a-change");
    hosts.etcd.control(&["auth", "disable"]);
    hosts.pair(user, "without-authentication");
    hosts.stop_agent(A);
    hosts.start_agent(A);
    hosts.pair(user, "begun-without-authentication");
    hosts.etcd.control(&["auth", "enable"]);
    hosts.pair(user, "with-authentication");
    assert!(!hosts.log(A).contains("does not accept"), "{}", hosts.log(A));
    hosts.all_the_same();
}

/// B's agent runs in a user namespace that allows no inotify instance. Its log lines have no time, because systemd's
/// journal adds one.
fn without_inotify(hosts: &mut Hosts) {
    hosts.stop_agent(B);
    let log = hosts.folder().join("without-inotify.log");
    let journal = File::create(&log).expect("a file");
    let stream = journal.metadata().expect("a file");
    let agent = hosts.command(B, &["agent"]);
    let none = "echo 0 >/proc/sys/user/max_inotify_instances && exec \"$0\" \"$@\"";
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "sh", "-c", none]).arg(agent.get_program());
    command.args(agent.get_args()).envs(agent.get_envs().filter_map(|(name, value)| Some((name, value?))));
    command.env("JOURNAL_STREAM", format!("{}:{}", stream.dev(), stream.ino())).stderr(journal);
    let mut agent = command.spawn().expect("unshare, of util-linux");
    hosts.connected(B);
    hosts.pair(hosts.user(B), "looked-for");
    agent.kill().expect("kill");
    agent.wait().expect("agent");
    let said = std::fs::read_to_string(&log).expect("a log");
    assert!(said.contains("fs.inotify.max_user_instances"), "{said}");
    assert!(said.lines().all(|line| line.starts_with("strongroom: ")), "{said}");
    hosts.start_agent(B);
    let timed = |line: &str| line.split_once("Z strongroom: ").is_some_and(|(time, _)| time.len() == 19);
    assert!(hosts.log(B).lines().all(timed), "{}", hosts.log(B));
}
