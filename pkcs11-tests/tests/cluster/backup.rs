//! Tests backups of a three-host cluster, and clones (independent clusters that start with a copy of its keys).
//!
//! A backup that is merged on one host replicates to all hosts. Destroyed records stay destroyed unless an officer
//! restores them by name. A clone uses another etcd, and receives later keys and users only on request. The tests share
//! one cluster (`support/shared.rs`), so each must use unique names.

use crate::support::shared::hosts;
use crate::support::{A, B, C, TestCluster};
use cryptoki_sys::*;
use pkcs11_tests::cli::{self, KillOnDrop, RunCommand, combined_output};
use pkcs11_tests::etcd::{Etcd, USER};
use pkcs11_tests::fault_proxy::FaultProxies;
use pkcs11_tests::keys::bytes;
use pkcs11_tests::wait::poll_until_some;
use pkcs11_tests::{PIN, SO_PIN};
use serde_json::Value;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const PASSPHRASE: &str = "correct horse battery";

/// Builds a `strongroom` command for a configuration and slot, with the officer's password set. `password` is the
/// user's password; if it is empty, the default is used.
fn command(config: &Path, slot: usize, words: &[&str], password: &str) -> Command {
    let mut command = cli::command(config, words);
    command.args(["--slot", &slot.to_string()]).officer_password(SO_PIN);
    command.env("STRONGROOM_BACKUP_PASSPHRASE", PASSPHRASE);
    let password = if password.is_empty() { std::str::from_utf8(PIN).expect("text") } else { password };
    command.env("STRONGROOM_PASSWORD", password);
    command
}

fn run_ok(command: &mut Command) -> String {
    command.expect_success()
}

fn assert_fails(command: &mut Command, expected: &[&str]) {
    let printed = command.expect_failure();
    assert!(expected.iter().all(|word| printed.contains(word)), "{expected:?} in {printed}");
}

fn parse_json(text: &str) -> Value {
    serde_json::from_str(text).expect("JSON")
}

fn back_up(hosts: &TestCluster, host: usize, name: &str) -> PathBuf {
    let file = hosts.directory().join(name).with_extension("strongroom-backup");
    let name = file.to_str().expect("text").to_owned();
    run_ok(&mut command(&hosts.config, host, &["backup", "create", "--out", &name], ""));
    file
}

fn restore_command(hosts: &TestCluster, host: usize, file: &Path, more: &[&str]) -> Command {
    let words = [&["backup", "restore", file.to_str().expect("text"), "--json"], more].concat();
    command(&hosts.config, host, &words, "")
}

fn assert_presence_on_all_hosts(hosts: &TestCluster, label: &str, is_present: bool) {
    for host in [A, B, C] {
        let user = hosts.user(host);
        let found = || (hosts.find(user, label).is_empty() != is_present).then_some(());
        poll_until_some(&format!("{label} on {host}: {is_present}"), found);
        if is_present {
            assert_eq!(hosts.sign(user, hosts.find(user, label)[0]), CKR_OK, "{label} on {host}");
        }
    }
}

/// Creates a backup and then makes it out of date. Before the backup, the key `kept` is shared with the user `name`.
/// After the backup, the key `doomed` is destroyed and that user is deleted. Returns the backup's path and the ID of
/// the destroyed key.
fn create_stale_backup(hosts: &TestCluster, name: &str, [kept, doomed]: [&str; 2]) -> (PathBuf, String) {
    let user = hosts.user(A);
    hosts.generate_pair(user, kept);
    hosts.generate_pair(user, doomed);
    hosts.strongroom(A, &["user", "create", name, "--role", "CU"], "its-9876");
    hosts.strongroom(A, &["key", "share", kept, "--with", name], "");
    let stale = back_up(hosts, A, name);
    let key = hosts.find(user, doomed)[0];
    let id = hosts.unique_id(key);
    assert_eq!(hosts.destroy(user, key), CKR_OK);
    hosts.strongroom(A, &["user", "delete", name], "");
    assert_presence_on_all_hosts(hosts, doomed, false);
    (stale, id)
}

#[test]
fn stale_backup_does_not_resurrect_destroyed_records() {
    let hosts = &*hosts();
    let (stale, id) = create_stale_backup(hosts, "bob", ["stays", "gone"]);
    // Restoring into a cluster requires `--merge` or `--new-cluster`, and only an officer may merge.
    assert_fails(&mut restore_command(hosts, A, &stale, &["--force"]), &["--merge", "--new-cluster"]);
    for more in [&["--only-user", "bob"][..], &["--only-key", &id]] {
        assert_fails(&mut restore_command(hosts, A, &stale, more), &["--merge", "--new-cluster"]);
    }
    assert_fails(&mut restore_command(hosts, A, &stale, &["--merge", "--user", "user"]), &["an officer"]);
    let merged = parse_json(&run_ok(&mut restore_command(hosts, A, &stale, &["--merge"])));
    let data = &merged["data"];
    assert_eq!((&data["users"], &data["objects"]), (&0.into(), &0.into()), "{data}");
    assert_eq!(data["merged"]["destroyed"], 2, "the key and bob: {data}");
    hosts.assert_all_converged();
    assert_presence_on_all_hosts(hosts, "gone", false);
    for host in [A, B, C] {
        assert_eq!(hosts.log_in(host, b"bob:its-9876").err(), Some(CKR_PIN_INCORRECT));
    }
}

/// Host C generates keys while partitioned. If C is then lost, merging its backup recovers those keys.
#[test]
fn backup_of_lost_host_is_merged() {
    let hosts = &*hosts();
    hosts.partition(C);
    let user = hosts.user(C);
    hosts.generate_pair(user, "only-on-c");
    let file = back_up(hosts, C, "c");
    let user = hosts.user(A);
    assert!(hosts.find(user, "only-on-c").is_empty());
    let merged = parse_json(&run_ok(&mut restore_command(hosts, A, &file, &["--merge"])));
    assert_eq!(merged["data"]["objects"], 2, "expected the private and the public key: {merged}");
    let there = hosts.user(B);
    let key = poll_until_some("B has it from A", || hosts.find(there, "only-on-c").first().copied());
    assert_eq!(hosts.sign(there, key), CKR_OK);
    hosts.heal(C);
    hosts.assert_all_converged();
    assert_presence_on_all_hosts(hosts, "only-on-c", true);
}

#[test]
fn officer_restores_destroyed_records_by_name() {
    let hosts = &*hosts();
    let (stale, id) = &create_stale_backup(hosts, "dan", ["kept", "doomed"]);
    run_ok(&mut restore_command(hosts, B, stale, &["--merge", "--only-key", id]));
    assert_presence_on_all_hosts(hosts, "doomed", true);
    run_ok(&mut restore_command(hosts, A, stale, &["--merge", "--only-user", "dan"]));
    for host in [A, B, C] {
        let dan = poll_until_some("dan is back", || hosts.log_in(host, b"dan:its-9876").ok());
        let key =
            poll_until_some("with what is shared with him", || hosts.find(dan, "kept").first().copied());
        assert_eq!(hosts.sign(dan, key), CKR_OK);
        hosts.log_out(dan);
    }
    hosts.assert_all_converged();
    // Restored keys can be changed and destroyed like all others.
    let user = hosts.user(C);
    let key = hosts.find(user, "doomed")[0];
    assert_eq!(hosts.set_attributes(user, key, &[bytes(CKA_LABEL, b"doomed-again")]), CKR_OK);
    assert_presence_on_all_hosts(hosts, "doomed-again", true);
    let user = hosts.user(B);
    assert_eq!(hosts.destroy(user, hosts.find(user, "doomed-again")[0]), CKR_OK);
    assert_presence_on_all_hosts(hosts, "doomed-again", false);
    hosts.assert_all_converged();
}

/// A host in another region, with three slots. Slot 0 uses a separate etcd, if there is one. Slot 1 uses the first
/// cluster's etcd with another prefix, and slot 2 uses it with the same prefix.
struct RemoteSite {
    etcd: Option<(Etcd, FaultProxies)>,
    folder: tempfile::TempDir,
    config: PathBuf,
}

impl RemoteSite {
    fn new(hosts: &TestCluster, has_etcd: bool) -> RemoteSite {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let etcd = has_etcd.then(|| {
            let etcd = Etcd::start(directory.path());
            let proxies = etcd.start_fault_proxies();
            (etcd, proxies)
        });
        let source_path = hosts.config.parent().expect("the parent directory").display().to_string();
        let slot = |id: usize, proxies: &FaultProxies, base_path: &str, prefix: &str| {
            let endpoints: Vec<String> =
                proxies.ports.iter().map(|port| format!("\"https://127.0.0.1:{port}\"")).collect();
            format!(
                "[[slot]]\nid = {id}\npath = \"far-{id}/token.db\"\n[slot.kdf]\nmemory_kib = 8192\npasses = 1\n\
                 [slot.cluster]\nendpoints = [{}]\nca = \"{base_path}ca.pem\"\ncertificate = \"{base_path}host.pem\"\n\
                 key = \"{base_path}host.key\"\nuser = \"{USER}\"\npassword_file = \"{base_path}engine.pw\"\n\
                 prefix = \"{prefix}\"\n",
                endpoints.join(", ")
            )
        };
        let source_path = format!("{source_path}/");
        let slots = [
            etcd.as_ref().map_or_else(String::new, |(_, proxies)| slot(0, proxies, "", "strongroom/")),
            slot(1, &hosts.proxies[A], &source_path, "strongroom/clone/"),
            slot(2, &hosts.proxies[A], &source_path, "strongroom/"),
        ];
        let config = directory.path().join("far.toml");
        std::fs::write(&config, slots.concat()).expect("configuration");
        RemoteSite { etcd, folder: directory, config }
    }

    fn command(&self, slot: usize, words: &[&str]) -> Command {
        command(&self.config, slot, words, "")
    }

    fn agent(&self, slot: usize) -> KillOnDrop {
        let agent = self.command(slot, &["agent"]).stderr(Stdio::null()).spawn().expect("agent");
        let output = self.folder.path().join(format!("far-{slot}/token.sync"));
        let agent = KillOnDrop(agent);
        poll_until_some("the far agent is connected", || {
            (parse_json(&std::fs::read_to_string(&output).ok()?)["connected"] == true).then_some(())
        });
        agent
    }

    fn list_keys(&self, slot: usize) -> String {
        run_ok(&mut self.command(slot, &["key", "list", "--json"]))
    }

    fn assert_can_sign(&self, slot: usize, label: &str) {
        let words =
            ["crypto", "sign", "--mechanism", "ecdsa-sha256", "--key-label", label, "--data", "x", "--json"];
        run_ok(&mut self.command(slot, &words));
    }
}

#[test]
fn clone_has_all_keys_and_later_ones_replicate_on_request() {
    let hosts = &*hosts();
    let remote = RemoteSite::new(hosts, true);
    let _agent = clone(hosts, &remote);
    check_replication_to_clone(hosts, &remote);
}

/// Runs `cluster clone`, which copies the token into a new, independent cluster. An officer approves the request as for
/// a joining host. Returns the new cluster's replication agent.
fn clone(hosts: &TestCluster, remote: &RemoteSite) -> KillOnDrop {
    hosts.generate_pair(hosts.user(A), "of-a");
    hosts.generate_pair(hosts.user(C), "of-c");
    hosts.assert_all_converged();
    let source_path = hosts.config.to_str().expect("text");
    let words = ["cluster", "clone", "--from-config", source_path, "--from-slot", "1", "--name", "far"];
    let mut clone = remote.command(0, &words);
    let mut clone = clone.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let clone = clone.as_mut().expect("strongroom");
    let mut lines = BufReader::new(clone.stderr.take().expect("stderr")).lines();
    let fingerprint = lines.by_ref().map(|line| line.expect("line").trim().to_owned());
    let fingerprint = fingerprint.skip_while(|line| !line.is_empty()).nth(1).expect("a fingerprint");
    let approve = ["cluster", "approve", &fingerprint, "--as-clone", "--json"];
    let approved = poll_until_some("the request is there", || {
        let output = command(&hosts.config, A, &approve, "").run();
        output.status.success().then(|| parse_json(&combined_output(&output)))
    });
    let code = approved["data"]["code"].as_str().expect("a code");
    writeln!(clone.stdin.take().expect("stdin"), "{code}").expect("the code");
    let report: Vec<String> = lines.map(|line| line.expect("line")).collect();
    assert!(clone.wait().expect("strongroom").success(), "{report:?}");
    assert!(!remote.folder.path().join("far-0/token.clone-draft").exists());
    // The clone has all keys, and the two clusters have separate members.
    remote.assert_can_sign(0, "of-a");
    remote.assert_can_sign(0, "of-c");
    let agent = remote.agent(0);
    poll_until_some("everything is in the far etcd", || {
        let status = parse_json(&run_ok(&mut remote.command(0, &["cluster", "status", "--json"])));
        let rows = status["data"]["members"].as_array().expect("rows").clone();
        (rows.len() == 1 && rows[0]["pending"] == 0).then_some(())
    });
    let members = |etcd: &Etcd| -> Vec<String> {
        etcd.keys("strongroom/")
            .into_iter()
            .filter(|key| key.contains("/m/") && !key.contains("/clone/"))
            .collect()
    };
    let (here, there) =
        (members(&hosts.etcd), members(&remote.etcd.as_ref().expect("the remote site's etcd").0));
    assert_eq!((here.len(), there.len()), (3, 1));
    assert!(!here.contains(&there[0]));
    let log = hosts.strongroom(A, &["audit", "list", "--json"], "");
    assert!(log.contains("clone-approved"));
    assert!(run_ok(&mut remote.command(0, &["audit", "list", "--json"])).contains("cluster-cloned"));
    assert!(run_ok(&mut remote.command(0, &["verify"])).contains(" 0 faults"));
    agent
}

fn check_replication_to_clone(hosts: &TestCluster, remote: &RemoteSite) {
    let user = hosts.user(A);
    hosts.generate_pair(user, "later");
    assert!(!remote.list_keys(0).contains("later"), "keys must not replicate to a clone automatically");
    let to = remote.config.to_str().expect("text").to_owned();
    let replicate = |words: &[&str], who: &str, password: &str, there: &str| {
        let words = [words, &["--to-config", &to, "--user", who, "--json"]].concat();
        let mut command = command(&hosts.config, A, &words, password);
        command.env("STRONGROOM_DESTINATION_PIN", there);
        command
    };
    let pin = std::str::from_utf8(PIN).expect("text");
    let officer = std::str::from_utf8(SO_PIN).expect("text");
    let owner = |key: &str| replicate(&["key", "replicate", key], "user", "", pin);
    assert_fails(&mut replicate(&["key", "replicate", "later"], "user", "", "wrong-one"), &["is wrong"]);
    let done = parse_json(&run_ok(&mut owner("later")));
    assert_eq!(done["data"]["replicated"], 2, "expected the private and the public key");
    remote.assert_can_sign(0, "later");
    assert_eq!(parse_json(&run_ok(&mut owner("later")))["data"]["same"], 2);
    // A shared key can be replicated only after the users with whom it is shared. Only an officer can replicate a user.
    hosts.strongroom(A, &["user", "create", "carol", "--role", "CU"], "carol-9876");
    hosts.strongroom(A, &["key", "share", "later", "--with", "carol"], "");
    assert_fails(&mut owner("later"), &["strongroom user replicate carol"]);
    assert_fails(&mut replicate(&["user", "replicate", "carol"], "user", "", pin), &["an officer"]);
    run_ok(&mut replicate(&["user", "replicate", "carol"], "so", "", officer));
    let private = hosts.find(hosts.user(A), "later")[0];
    let id = hosts.unique_id(private);
    run_ok(&mut replicate(&["key", "replicate", &id], "so", "", officer));
    let shared = command(&remote.config, 0, &["key", "list", "--user", "carol", "--json"], "carol-9876");
    let mut shared = shared;
    assert!(run_ok(&mut shared).contains("later"));
    // A key that was destroyed in the destination cluster cannot be replicated to it again.
    run_ok(&mut remote.command(0, &["key", "delete", "later", "--yes"]));
    assert_fails(&mut owner("later"), &["destroyed at the destination"]);
    let logs = [
        (hosts.strongroom(A, &["audit", "list", "--json"], ""), "replicated-out"),
        (run_ok(&mut remote.command(0, &["audit", "list", "--json"])), "replicated-in"),
    ];
    for (log, event) in logs {
        assert_eq!(
            log.matches(event).count(),
            4,
            "expected events for both keys, carol, and the shared private key"
        );
    }
    assert!(run_ok(&mut remote.command(0, &["verify"])).contains(" 0 faults"));
}

#[test]
fn clone_from_backup_cannot_replace_the_cluster() {
    let hosts = &*hosts();
    let (remote, user) = (RemoteSite::new(hosts, false), hosts.user(A));
    hosts.generate_pair(user, "backed-up");
    let stale = back_up(hosts, A, "cloned");
    assert_eq!(hosts.destroy(user, hosts.find(user, "backed-up")[0]), CKR_OK);
    let file = stale.to_str().expect("text");
    assert_fails(&mut remote.command(2, &["backup", "restore", file]), &["cluster join", "--new-cluster"]);
    assert_fails(
        &mut remote.command(2, &["cluster", "clone", "--from-backup", file]),
        &["already has a cluster for this token"],
    );
    assert!(!remote.folder.path().join("far-2/token.db").exists());
    run_ok(&mut remote.command(1, &["cluster", "clone", "--from-backup", file, "--name", "cheap"]));
    remote.assert_can_sign(1, "backed-up");
    let listed = run_ok(&mut remote.command(1, &["cluster", "list", "--json"]));
    assert_eq!(parse_json(&listed)["data"]["members"].as_array().map(Vec::len), Some(1), "{listed}");
    // The restored token belongs to no cluster. `cluster init` must refuse the etcd prefix that the original cluster
    // uses.
    run_ok(&mut remote.command(2, &["backup", "restore", file, "--new-cluster"]));
    assert_fails(
        &mut remote.command(2, &["cluster", "init"]),
        &["already has a cluster for this token", "prefix"],
    );
    assert!(run_ok(&mut remote.command(2, &["verify"])).contains(" 0 faults"));
    hosts.assert_all_converged();
}
