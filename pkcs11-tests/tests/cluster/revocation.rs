//! Tests that taking a right away never waits for etcd, and that renewals and wrong clocks undo no revocation.

use crate::support::{A, B, C, TestCluster};
use cryptoki_sys::*;
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output, run_for_json, strongroom};
use pkcs11_tests::clock::shifted_clock_env;
use pkcs11_tests::keys::{SUSPENDED, bytes, number, sign};
use pkcs11_tests::network::{Host, create_enrolment_string, enroll, load_client_module};
use pkcs11_tests::wait::wait_until;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

struct Site {
    /// The services of hosts A and B.
    services: [Host; 2],
    hosts: TestCluster,
}

impl Site {
    fn config(&self, host: usize) -> PathBuf {
        self.hosts.single_host_config(host, "background = false\n[service]\nlogin_hours = 12")
    }

    /// Returns a client's row of `serve clients` on a host, or null.
    fn client(&self, host: usize, name: &str) -> Value {
        let clients = run_for_json(&self.config(host), &["serve", "clients"])["clients"].take();
        clients.as_array().expect("rows").iter().find(|row| row["name"] == name).cloned().unwrap_or_default()
    }

    /// Enrols a client at B, which it is to use first, and waits until the other hosts know it.
    fn enroll(&self, name: &str, more: &[&str]) -> PathBuf {
        let client = enroll(&[&self.services[B], &self.services[A]], name, more);
        wait_until("all know it", || {
            [A, C].iter().all(|host| self.client(*host, name)["state"] == "enrolled")
        });
        client
    }
}

/// Runs a command that must take effect but fail, and returns what it shows.
fn run_pending(config: &Path, arguments: &[&str]) -> Value {
    let output = strongroom(config, arguments).arg("--json").run();
    assert_eq!(output.status.code(), Some(1), "{}", combined_output(&output));
    let mut output: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_contains(output["data"].as_str().expect("a message"), "in effect on this host");
    output["shown"].take()
}

#[test]
fn revocations_take_effect_without_etcd() {
    let hosts = TestCluster::new();
    let start = |host| {
        Host::start(&hosts.single_host_config(host, "background = false\n[service]\nlogin_hours = 12"))
    };
    let mut site = Site { services: [A, B].map(start), hosts };
    site.hosts.strongroom(A, &["user", "create", "bob"], "");
    for label in ["site", "by-command", "by-attribute", "deleted"] {
        site.hosts.generate_pair(site.hosts.user(A), label);
    }
    check_healthy_members_confirm(&site);
    check_wrong_clock_is_outvoted(&mut site);
    check_partitioned_host(&site);
    check_removal_without_etcd(&site);
}

fn check_healthy_members_confirm(site: &Site) {
    // A member that is slow on a loaded machine is rightly named, so repeat the command.
    wait_until("all confirm", || {
        let output = site.hosts.strongroom(A, &["user", "lock", "bob"], "");
        assert_ne!(output.contains("everywhere"), output.contains("Not yet confirmed"), "{output}");
        output.contains("everywhere")
    });
    let is_locked = |host| {
        let users = run_for_json(&site.config(host), &["user", "list"])["users"].take();
        users.as_array().expect("rows").iter().any(|user| user["username"] == "bob" && user["locked"] == true)
    };
    assert!(is_locked(B) && is_locked(C));
    site.hosts.strongroom(A, &["user", "unlock", "bob"], "");
    wait_until("all confirm to a client of the service", || {
        let suspended = run_for_json(&site.services[A].service().client, &["key", "suspend", "deleted"]);
        suspended["unconfirmed_members"].as_array().expect("names").is_empty()
    });
    assert_contains(&combined_output(&site.hosts.try_strongroom(A, &["expiring"], "")), "host.pem");
    let doctor = combined_output(&site.hosts.try_strongroom(A, &["doctor", "--quick"], ""));
    assert!(doctor.contains("ca.pem (") && doctor.contains("host.pem ("), "{doctor}");
}

fn check_wrong_clock_is_outvoted(site: &mut Site) {
    let client = site.enroll("timed", &["--for", "30h", "--renew"]);
    wait_until("B knows the other clocks", || {
        let peers = site.hosts.replicator_status(B).unwrap_or_default()["peers"].take();
        peers
            .as_array()
            .is_some_and(|peers| peers.iter().filter(|peer| peer["boot_time"].is_u64()).count() == 2)
    });
    let before = site.client(B, "timed");

    // B is a day behind. A accepts the login ticket that it issues.
    site.services[A].kill();
    site.services[B].restart(&shifted_clock_env("-1d"));
    let module = load_client_module(&client);
    let session = module.user();
    let found = module.find(session, &[bytes(CKA_LABEL, b"site"), number(CKA_CLASS, CKO_PRIVATE_KEY)]);
    let key = found.expect("a search")[0];
    site.services[A].restart(&[]);
    site.services[B].kill();
    assert_eq!(sign(&module, session, key), CKR_OK);

    // B is a day ahead. It rejects the ticket, which does not end the login, and it renews nothing.
    site.services[B].restart(&shifted_clock_env("+1d"));
    site.services[A].kill();
    std::thread::scope(|scope| {
        let signer = scope.spawn(|| sign(&module, session, key));
        wait_until("B has seen the ticket", || signer.is_finished() || site.services[B].calls() >= 3);
        site.services[A].restart(&[]);
        assert_ne!(signer.join().expect("a thread"), CKR_USER_NOT_LOGGED_IN);
    });
    assert_eq!(sign(&module, session, key), CKR_OK);
    assert_eq!(site.client(B, "timed"), before);
    let doctor = strongroom(&site.config(B), &["doctor", "--quick"]).envs(shifted_clock_env("+1d")).run();
    assert_contains(&combined_output(&doctor), "clock differs");
    site.services[B].restart(&[]);

    // With the right clock, a renewal that is due happens, and is replicated.
    let mut renew = strongroom(&site.config(A), &["serve", "renew", "timed", "--for", "60s", "--json"]);
    let renewed: Value =
        serde_json::from_str(&renew.envs(shifted_clock_env("-24")).expect_success()).expect("JSON");
    wait_until("the client renews itself", || {
        let until = site.client(C, "timed")["until"].take();
        until != before["until"] && until != renewed["data"]["until"]
    });
}

fn check_partitioned_host(site: &Site) {
    let (hosts, a, b) = (&site.hosts, site.config(A), site.config(B));
    for name in ["at-a", "at-b"] {
        site.enroll(name, &["--for", "1d"]);
    }
    hosts.partition(B);

    assert_eq!(
        hosts.strongroom(A, &["serve", "revoke", "at-a"], "").matches("Not yet confirmed by: b").count(),
        1
    );
    // B has not heard of that, and writes newer versions of the record.
    for _ in 0..2 {
        run_for_json(&b, &["serve", "renew", "at-a", "--durability", "local"]);
    }
    let deleted = run_for_json(&a, &["key", "delete", "deleted", "--yes"]);
    assert_eq!(deleted["unconfirmed_members"][0], "b");

    let others = json!(["a", "c"]);
    assert_eq!(run_pending(&b, &["serve", "revoke", "at-b"])["unconfirmed_members"], others);
    assert_eq!(site.client(B, "at-b"), Value::Null);
    let locked = hosts.try_strongroom(B, &["user", "lock", "bob"], "");
    assert!(!locked.status.success());
    assert_contains(&combined_output(&locked), "logged out on this host. Not yet confirmed by: a, c.");
    assert_contains(&hosts.run_expecting_failure(B, &["--user", "bob", "key", "list"]), "locked");
    assert_eq!(site.services[B].run_serve_command(&["logout", "bob"])["unconfirmed_members"], others);

    let remote = &site.services[B].service().client;
    assert_eq!(run_pending(remote, &["key", "suspend", "by-command"])["unconfirmed_members"], others);
    let session = hosts.user(B);
    let keys = ["by-command", "by-attribute"].map(|label| hosts.find(session, label)[0]);
    let suspend = |value| pkcs11_tests::keys::set(&hosts.module, session, keys[1], SUSPENDED, &[value]);
    assert_eq!(hosts.sign(session, keys[1]), CKR_OK);
    assert_eq!((suspend(CK_TRUE), suspend(CK_FALSE)), (CKR_PENDING, CKR_TOKEN_WRITE_PROTECTED));
    assert!(keys.iter().all(|key| hosts.sign(session, *key) != CKR_OK));

    hosts.heal(B);
    hosts.assert_all_converged();
    assert!(["at-a", "at-b"].iter().all(|name| site.client(A, name).is_null()));
    assert_contains(&hosts.run_expecting_failure(A, &["--user", "bob", "key", "list"]), "locked");
    let session = hosts.user(A);
    assert_ne!(hosts.sign(session, hosts.find(session, "by-attribute")[0]), CKR_OK);
}

fn check_removal_without_etcd(site: &Site) {
    let hosts = &site.hosts;
    create_enrolment_string(&site.config(C), "of-c", &[&site.services[A].address], &[]);
    wait_until("B knows it", || !site.client(B, "of-c").is_null());
    hosts.partition(B);
    let removed = run_pending(&site.config(B), &["cluster", "remove", "c"]);
    assert_eq!((&removed["clients"], &removed["clients_of_unknown_host"]), (&json!(["of-c"]), &json!([])));
    assert_eq!((&removed["epoch"], &removed["unconfirmed_members"]), (&Value::Null, &json!(["a"])));
    assert_eq!(removed["members"].as_array().expect("names").len(), 2);

    hosts.heal(B);
    wait_until("the agent starts the epoch", || hosts.status(A)["epoch"] == 2);
    hosts.assert_converged(&[A, B]);
    assert_eq!(run_for_json(&site.config(B), &["cluster", "remove", "c"])["epoch"], 2);
}
