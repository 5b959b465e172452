//! Tests that cluster membership commands can be interrupted and rerun: the rerun finishes the work, and the hosts
//! converge. Also tests changes to etcd's user accounts, and a host that some other members do not recognise.
//!
//! In these tests etcd issues JWT login tokens, which become invalid whenever its user accounts change.

mod interrupted;

use crate::support::{A, B, C, PendingJoin, TestCluster};
use cryptoki_sys::*;
use pkcs11_tests::wait::poll_until_some;
use pkcs11_tests::{call, cli};
use serde_json::Value;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

const JWT_OPTIONS: [&str; 2] = ["--auth-token", "jwt,priv-key=engine.pw,sign-method=HS256"];

#[test]
fn cluster_converges_after_interrupted_membership_changes() {
    for (series, first_step) in interrupted::select_first_steps().enumerate() {
        let mut hosts = TestCluster::with_first_host(&JWT_OPTIONS);
        hosts.join(C, "c");
        hosts.start_agent(C);
        // These checks do not depend on the step. They leave host B joined, and all agents running.
        if series == 0 {
            hosts.stop_agent(C);
            check_approval_while_agent_is_frozen(&mut hosts);
            check_member_unknown_to_another_host(&mut hosts);
            check_etcd_user_changes(&mut hosts);
            check_agent_without_inotify(&mut hosts);
        } else {
            hosts.join(B, "b");
            hosts.start_agent(B);
            hosts.module.initialize(&hosts.config).expect("C_Initialize");
        }
        interrupted::kill_commands_from_step(&mut hosts, first_step);
        hosts.assert_all_converged();
        assert_eq!(call!(hosts.module, C_Finalize, std::ptr::null_mut()), CKR_OK);
    }
}

/// Checks that host A can approve host B's join request while A's replication agent is frozen, and that a repeated
/// approval returns the same code.
fn check_approval_while_agent_is_frozen(hosts: &mut TestCluster) {
    hosts.signal_agent(A, libc::SIGSTOP);
    let pending_join = PendingJoin::new(hosts, hosts.command(B, &["cluster", "join", "--name", "b"]));
    let code = hosts.approve(&pending_join.fingerprint).expect("a code");
    let request = format!("strongroom/join/{}", pending_join.fingerprint);
    poll_until_some("B has its answer", || hosts.etcd.keys(&request).is_empty().then_some(()));
    assert_eq!(
        hosts.approve(&pending_join.fingerprint).as_ref(),
        Some(&code),
        "a repeated approval should return the same code"
    );
    let (joined, output) = pending_join.enter_code(&code);
    assert!(joined, "{output}");
    hosts.start_agent(B);
    hosts.module.initialize(&hosts.config).expect("C_Initialize");
    hosts.generate_pair(hosts.user(B), "by-the-new-host");
    hosts.signal_agent(A, libc::SIGCONT);
    let user = hosts.user(A);
    poll_until_some("A has it", || hosts.find(user, "by-the-new-host").first().copied());
}

/// The id of the member with this name.
fn member_id(hosts: &TestCluster, name: &str) -> String {
    let list = hosts.strongroom(A, &["cluster", "status", "--json"], "");
    let list: Value = serde_json::from_str(&list).expect("JSON");
    let rows = list["data"]["members"].as_array().expect("members");
    let row = rows.iter().find(|row| row["name"] == name).expect("the member");
    row["peer"].as_str().expect("an id").to_owned()
}

/// Checks recovery when host C does not recognise host B as a member. This happens if the only membership record for B
/// in etcd is the one that B wrote itself. A repeated approval used to cause that.
fn check_member_unknown_to_another_host(hosts: &mut TestCluster) {
    let record = format!("{}m/{}", hosts.etcd_prefix(), member_id(hosts, "b"));
    for host in [A, B] {
        hosts.stop_agent(host);
    }
    hosts.etcd.etcdctl(&["del", &record]);
    hosts.start_agent(B);
    poll_until_some("B writes its own record", || hosts.etcd.keys(&record).pop());
    hosts.spawn_agent(C);
    let reason = hosts.wait_until_disconnected_with(B, "not known as a member by c");
    let user = hosts.user(B);
    assert_eq!(hosts.try_generate_pair(user, "refused"), Err(CKR_TOKEN_WRITE_PROTECTED), "{reason}");
    let check = hosts.try_strongroom(B, &["cluster", "status", "--check"], "");
    let output = cli::combined_output(&check);
    assert!(check.status.code() == Some(2) && output.contains("not known as a member by c"), "{output}");
    let doctor = hosts.try_strongroom(B, &["doctor", "--quick", "--json"], "");
    assert!(String::from_utf8_lossy(&doctor.stdout).contains("not known as a member by c"));
    hosts.stop_agent(B);
    assert_eq!(hosts.try_generate_pair(user, "refused"), Err(CKR_TOKEN_WRITE_PROTECTED), "without an agent");
    hosts.spawn_agent(B);
    // Host A has B's member record, and replicates it to C.
    hosts.start_agent(A);
    [B, C].iter().for_each(|host| hosts.wait_until_connected(*host));
    hosts.generate_pair(hosts.user(B), "known-again");
    hosts.assert_all_converged();
    assert!(hosts.find(hosts.user(C), "refused").is_empty());
}

/// Changing etcd's users must not disconnect a host or leave a change unsent.
fn check_etcd_user_changes(hosts: &mut TestCluster) {
    let user = hosts.user(A);
    hosts.etcd.etcdctl(&["user", "add", "somebody:else"]);
    hosts.generate_pair(user, "after-a-change");
    hosts.etcd.etcdctl(&["auth", "disable"]);
    hosts.generate_pair(user, "without-authentication");
    hosts.stop_agent(A);
    hosts.start_agent(A);
    hosts.generate_pair(user, "begun-without-authentication");
    hosts.etcd.etcdctl(&["auth", "enable"]);
    hosts.generate_pair(user, "with-authentication");
    assert!(!hosts.log(A).contains("does not accept"), "{}", hosts.log(A));
    hosts.assert_all_converged();
}

/// Checks that host B's replication agent works without inotify, by running it in a user namespace that allows no
/// inotify instance. Also checks that it omits timestamps when it logs to systemd's journal.
fn check_agent_without_inotify(hosts: &mut TestCluster) {
    hosts.stop_agent(B);
    let log = hosts.directory().join("without-inotify.log");
    let journal = File::create(&log).expect("a file");
    let stream = journal.metadata().expect("a file");
    let agent = hosts.command(B, &["agent"]);
    let none = "echo 0 >/proc/sys/user/max_inotify_instances && exec \"$0\" \"$@\"";
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "sh", "-c", none]).arg(agent.get_program());
    command.args(agent.get_args()).envs(agent.get_envs().filter_map(|(name, value)| Some((name, value?))));
    command.env("JOURNAL_STREAM", format!("{}:{}", stream.dev(), stream.ino())).stderr(journal);
    let mut agent = command.spawn().expect("unshare (from util-linux) must be installed");
    hosts.wait_until_connected(B);
    hosts.generate_pair(hosts.user(B), "looked-for");
    agent.kill().expect("kill");
    agent.wait().expect("agent");
    let output = std::fs::read_to_string(&log).expect("a log");
    assert!(output.contains("fs.inotify.max_user_instances"), "{output}");
    assert!(output.lines().all(|line| line.starts_with("strongroom: ")), "{output}");
    hosts.start_agent(B);
    let timed = |line: &str| line.split_once("Z strongroom: ").is_some_and(|(time, _)| time.len() == 19);
    assert!(hosts.log(B).lines().all(timed), "{}", hosts.log(B));
}
