//! Tests the etcd maintenance that an operator must do, and the hosts' warnings when it is neglected. `ci/test full` runs
//! this with Debian's etcd, and with the newest release.

use crate::support::{A, B, C, PendingJoin, TestCluster};
use cryptoki_sys::CKR_OK;
use pkcs11_tests::wait::poll_until_some;
use serde_json::Value;

/// The number of status updates that a host publishes in a day.
const STATUS_UPDATES_PER_DAY: u32 = 17_280;
const COMPACTION_WARNING: &str = "etcd's history is not being compacted";

#[test]
fn hosts_warn_operator_about_needed_maintenance() {
    let mut hosts = TestCluster::with_first_host(&[]);
    join_host_during_etcd_member_outage(&mut hosts);
    hosts.join(C, "c");
    hosts.module.initialize(&hosts.config).expect("C_Initialize");
    // Host C has not published its status to etcd yet. With durability `local`, a host sends nothing until its
    // replication agent runs.
    check_members_publish_their_version(&mut hosts);
    hosts.stop_agent(C);
    hosts.generate_pair(hosts.user(C), "only-on-c");
    check_uncompacted_history_is_reported(&mut hosts);
    remove_host_with_unreplicated_changes(&hosts);
    poll_until_some("all is well", || {
        let (code, output) = run_status_check(&hosts);
        (code == 0 && output.starts_with("OK - 2 of 2 members in sync")).then_some(())
    });
}

/// Checks that commands warn while host C's software version is unknown, and stop warning once C's replication agent
/// has published it.
fn check_members_publish_their_version(hosts: &mut TestCluster) {
    let warning = |hosts: &TestCluster| {
        let locked = hosts.try_strongroom(A, &["user", "lock", "user"], "");
        assert!(locked.status.success());
        hosts.strongroom(A, &["user", "unlock", "user"], "");
        String::from_utf8_lossy(&locked.stderr).into_owned()
    };
    poll_until_some("only c is unknown", || warning(hosts).contains("not seen yet: c.").then_some(()));
    hosts.start_agent(C);
    poll_until_some("c is known", || (!warning(hosts).contains("Members")).then_some(()));
    hosts.assert_all_converged();
    let status = hosts.status(C);
    assert!(status["version"].is_string() && status["feature_level"].as_u64() >= Some(1), "{status}");
}

fn join_host_during_etcd_member_outage(hosts: &mut TestCluster) {
    let pending_join = PendingJoin::new(hosts, hosts.command(B, &["cluster", "join", "--name", "b"]));
    hosts.etcd.kill_member(0);
    let code = poll_until_some("it is approved", || hosts.approve(&pending_join.fingerprint));
    let (joined, output) = pending_join.enter_code(&code);
    assert!(joined, "{output}");
    hosts.etcd.start_member(0);
    hosts.etcd.wait_for_member(0);
    hosts.start_agent(B);
}

/// Runs `cluster status --check` on A. Returns the exit code and the single line of output.
fn run_status_check(hosts: &TestCluster) -> (i32, String) {
    let output = hosts.try_strongroom(A, &["cluster", "status", "--check"], "");
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    let text = String::from_utf8(output.stdout).expect("text");
    assert_eq!(text.lines().count(), 1, "{text}");
    (output.status.code().expect("an exit code"), text)
}

/// Returns whether `strongroom doctor` on host A warns about etcd.
fn doctor_warns(hosts: &TestCluster) -> bool {
    let output = hosts.try_strongroom(A, &["doctor", "--quick", "--json"], "").stdout;
    let output: Value = serde_json::from_slice(&output).expect("JSON");
    let findings =
        output.get("shown").unwrap_or(&output["data"])["findings"].as_array().expect("findings").clone();
    findings.iter().any(|one| one["check"] == "slot 0: etcd" && one["state"] == "look")
}

/// Checks that hosts warn when etcd's history, which still holds a destroyed key, has not been compacted for a
/// simulated day. If etcd lets the hosts compact, checks that they do so instead.
fn check_uncompacted_history_is_reported(hosts: &mut TestCluster) {
    let user = hosts.user(A);
    hosts.generate_pair(user, "doomed");
    let doomed = hosts.find(user, "doomed")[0];
    let record_key = format!("{}r/{}", hosts.etcd_prefix(), hosts.unique_id(doomed));
    let alive = hosts.etcd.revision() as u64;
    let is_left_to_operator = !hosts.etcd.lets_hosts_compact();
    if is_left_to_operator {
        let own = hosts.status(A)["peer"].as_str().expect("an id").to_owned();
        let status = hosts.etcd.keys("strongroom/status/").into_iter().find(|key| key.ends_with(&own));
        hosts.stop_agent(A);
        hosts.etcd.put_repeatedly(&status.expect("a status"), STATUS_UPDATES_PER_DAY);
        hosts.start_agent(A);
    }
    assert_eq!(hosts.destroy(user, doomed), CKR_OK);
    let warns = |hosts: &TestCluster| run_status_check(hosts).1.contains(COMPACTION_WARNING);
    if is_left_to_operator {
        poll_until_some("the monitor is warned", || warns(hosts).then_some(()));
        assert!(doctor_warns(hosts) && hosts.etcd.has_revision(&record_key, alive));
        assert!(hosts.strongroom(A, &["cluster", "status"], "").contains(COMPACTION_WARNING));
    } else {
        poll_until_some("the agent compacts", || {
            (!hosts.etcd.has_revision(&record_key, alive)).then_some(())
        });
    }
    // Follow the steps in examples/external-etcd/README.md to purge the destroyed key from etcd's history immediately.
    let output = hosts.strongroom(A, &["cluster", "status"], "");
    let revision = output.split_once("etcd: revision ").and_then(|(_, rest)| rest.split(',').next());
    hosts.etcd.etcdctl(&["compaction", revision.expect("a revision")]);
    assert!(!hosts.etcd.has_revision(&record_key, alive));
    hosts.stop_agent(A);
    hosts.start_agent(A);
    assert!(!warns(hosts) && !doctor_warns(hosts));
    assert_eq!(
        hosts.log(A).matches(COMPACTION_WARNING).count(),
        usize::from(is_left_to_operator),
        "the warning should be logged once, and only if hosts cannot compact"
    );
}

fn remove_host_with_unreplicated_changes(hosts: &TestCluster) {
    poll_until_some("c is silent", || run_status_check(hosts).1.contains("c is silent").then_some(()));
    let text = hosts.strongroom(A, &["cluster", "remove", "c"], "");
    assert!(text.contains("No other member has the changes made on c after 20"), "{text}");
    let file = hosts.directory().join("of-c");
    let file = file.to_str().expect("text");
    let run = |host: usize, words: &[&str]| {
        let mut command = hosts.command(host, words);
        let output = command.env("STRONGROOM_BACKUP_PASSPHRASE", "correct horse battery").output();
        let output = output.expect("strongroom");
        assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
    };
    run(C, &["backup", "create", "--out", file]);
    run(A, &["backup", "restore", file, "--merge"]);
    let user = hosts.user(B);
    let key = poll_until_some("the others have it", || hosts.find(user, "only-on-c").first().copied());
    assert_eq!(hosts.sign(user, key), CKR_OK);
}
