//! `audit reconcile` in a cluster of three hosts.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand, words};
use pkcs11_tests::keys::{bytes, number};
use pkcs11_tests::managed::{ManagedHost, poll_slowly, start_cluster, wait_until_converged};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Module, call, check};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const SIGNATURES: u64 = 10_000;
const WITHHELD: u64 = 4711;

/// Runs the command in the directory of a configuration, and returns its exit code and report.
fn reconcile(config: &Path, arguments: &str) -> (i32, Value) {
    let mut command = cli::strongroom(config, &words(&format!("audit reconcile --json {arguments}")));
    let output = command.current_dir(config.parent().expect("a directory")).run();
    let mut json: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let report = json[if output.status.success() { "data" } else { "shown" }].take();
    assert!(report.is_object(), "{json}");
    (output.status.code().expect("an exit code"), report)
}

fn rows<'a>(report: &'a Value, list: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    report[list].as_array().expect("a list").iter()
}

fn reasons(report: &Value) -> BTreeSet<&str> {
    rows(report, "doubts").map(|doubt| doubt["reason"].as_str().expect("text")).collect()
}

/// Signs each number as a digest with the active version of the key, and writes one file for each signature.
fn publish(module: &Module, session: CK_SESSION_HANDLE, numbers: std::ops::Range<u64>, dist: &Path) {
    let template = [number(CKA_CLASS, CKO_PRIVATE_KEY), bytes(CKA_LABEL, b"release")];
    let key = module.find(session, &template).expect("a search")[0];
    for number in numbers {
        let (mut digest, mut signature) = (format!("{number:032}").into_bytes(), [0; 64]);
        check(call!(module, C_SignInit, session, &mut mechanism(CKM_ECDSA), key)).expect("C_SignInit");
        check(call!(module, C_Sign, session, digest.as_mut_ptr(), 32, signature.as_mut_ptr(), &mut 64))
            .expect("C_Sign");
        fs::write(dist.join(number.to_string()), signature).expect("a file");
    }
}

fn count_uses(host: &ManagedHost) -> usize {
    host.run(&words("audit list --event use")).lines().count()
}

#[test]
fn exactly_the_withheld_signature_is_named_after_a_failover_and_a_rotation() {
    let hosts = start_cluster::<3>();
    let all: Vec<_> = hosts.iter().collect();
    let line = hosts[0].run_for_json(&words("client invite runner --users user,so"));
    let client = hosts[0].directory().join("runner").join("config.toml");
    cli::run_for_json(&client, &["client", "join", line["line"].as_str().expect("a line")]);
    let (dist, file) = (client.with_file_name("dist"), |name| client.with_file_name(name));
    fs::create_dir(&dist).expect("a directory");
    hosts[0].run(&words("key create release --audit-use"));
    fs::write(file("v1.pem"), hosts[0].run(&words("key export release"))).expect("a file");
    wait_until_converged(&all);

    let module = load_client_module(&client);
    let session = module.user();
    publish(&module, session, 0..3000, &dist);
    let busiest = hosts.iter().max_by_key(|host| count_uses(host)).expect("a host");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            poll_slowly("the signatures continue", || {
                dist.join("3050").metadata().map_err(|error| error.to_string())
            });
            busiest.kill();
        });
        publish(&module, session, 3000..6000, &dist);
    });
    let (code, report) = reconcile(&client, "v1.pem dist");
    assert!(code != 0 && reasons(&report).contains("missing-member"), "{}", report["doubts"]);
    busiest.start();
    wait_until_converged(&all);
    hosts[1].run(&words("key rotate release --retire-now"));
    wait_until_converged(&all);
    publish(&module, session, 6000..SIGNATURES, &dist);
    assert!(hosts.iter().filter(|host| count_uses(host) > 0).count() >= 2, "the client has failed over");

    let (code, report) = reconcile(&client, "v1.pem dist");
    assert_eq!((code, &report["found"]), (0, &SIGNATURES.into()), "{}", report["doubts"]);
    fs::remove_file(dist.join(WITHHELD.to_string())).expect("a file");
    let run = |line| cli::strongroom(&client, &words(line)).current_dir(file("")).expect_success();
    run("audit export --all-members --out logs");
    fs::write(file("audit.pem"), run("audit key")).expect("a file");
    fs::write(file("v2.pem"), run("key export release")).expect("a file");
    fs::write(file("none.toml"), "").expect("a file");
    let offline = |exports: &str| {
        reconcile(&file("none.toml"), &format!("v1.pem dist --audit-key audit.pem {exports}"))
    };
    let digest: String = format!("{WITHHELD:032}").bytes().map(|byte| format!("{byte:02x}")).collect();
    for (code, report) in
        [reconcile(&client, "v1.pem dist"), reconcile(&client, "v2.pem dist"), offline("--exports logs")]
    {
        let named: Vec<_> = rows(&report, "not_found").filter(|one| one["state"] != "repeated").collect();
        assert_eq!((code, named.len(), reasons(&report).len()), (3, 1, 0), "{named:?} {}", report["doubts"]);
        assert_eq!(
            [&named[0]["digest"], &named[0]["client"], &named[0]["user"]],
            [&digest, "runner", "user"]
        );
        assert!(named[0]["host"].as_str().is_some_and(|host| host.starts_with("hsm-")));
    }

    // The logs themselves show that one is missing, whichever it is.
    for given in ["a", "b", "c", "ab", "ac", "bc"] {
        let exports: Vec<_> = given.chars().map(|host| format!("--exports logs/hsm-{host}.jsonl")).collect();
        assert!(reasons(&offline(&exports.join(" ")).1).contains("missing-member"), "{given}");
    }
}

#[test]
fn pruned_logs_and_removed_members_count_only_for_older_keys() {
    let hosts = start_cluster::<3>();
    let [a, b, c] = &hosts;
    let (config, file) = (&a.config, |name: &str| a.config.with_file_name(name).display().to_string());
    fs::create_dir_all(file("dist")).expect("a directory");
    let export = |host: &ManagedHost, name: &str| host.run(&["audit", "export", "--out", &file(name)]);
    let check = |key: &str, names: &str| {
        let exports: Vec<_> = names.split(' ').map(|name| format!("--exports {name}")).collect();
        let (code, report) = reconcile(config, &format!("{key} dist {}", exports.join(" ")));
        (code, reasons(&report).into_iter().collect::<Vec<_>>().join(" "))
    };
    a.run(&words("key create old --audit-use"));
    assert_eq!(reconcile(config, "old dist").0, 1, "a host has only its own log");
    export(c, "c-early");
    a.run(&words("cluster remove hsm-c"));
    wait_until_converged(&[a, b]);
    export(c, "c-late");
    for (host, name) in [(a, "a1"), (b, "b1")] {
        export(host, name);
        host.run(&["audit", "prune", "--before", "now", "--exported", &file(name)]);
    }
    a.run(&words("key create new --audit-use"));
    export(a, "a2");
    export(b, "b2");
    assert_eq!(check("new", "a2 b2"), (0, String::new()));
    assert_eq!(check("new", "a2"), (1, "missing-member".into()));
    assert_eq!(check("old", "a1 a2 b1 b2"), (1, "missing-member".into()));
    assert_eq!(check("old", "a1 a2 b1 b2 c-early"), (1, "missing-member".into()));
    assert_eq!(check("old", "a1 a2 b2 c-late"), (1, "missing-entries".into()));
    assert_eq!(check("old", "a1 a2 b1 b2 c-late"), (0, String::new()));
}

#[test]
fn members_stay_known_after_the_removal_of_the_host_that_admitted_them() {
    let hosts = start_cluster::<3>();
    let [_, b, c] = &hosts;
    let file = |name: &str| b.config.with_file_name(name).display().to_string();
    fs::create_dir_all(file("dist")).expect("a directory");
    b.run(&words("cluster remove hsm-a"));
    wait_until_converged(&[b, c]);
    b.run(&words("key create new --audit-use"));
    for (host, name) in [(b, "b"), (c, "c")] {
        host.run(&["audit", "export", "--out", &file(name)]);
    }
    assert_eq!(reconcile(&b.config, "new dist --exports b --exports c").0, 0);
    let (code, report) = reconcile(&b.config, "new dist");
    assert_eq!((code, reasons(&report)), (1, BTreeSet::from(["missing-member"])));
}

#[test]
fn a_member_whose_removal_is_in_a_lost_log_does_not_count_for_a_younger_key() {
    let hosts = start_cluster::<3>();
    let [a, b, _] = &hosts;
    fs::create_dir_all(a.config.with_file_name("dist")).expect("a directory");
    b.run(&words("cluster remove hsm-c"));
    wait_until_converged(&[a, b]);
    a.run(&words("cluster remove hsm-b"));
    a.run(&words("key create new --audit-use"));
    let (code, report) = reconcile(&a.config, "new dist");
    assert_eq!(code, 0, "{report}");
}

#[test]
fn an_export_names_the_members_that_its_host_has_not_admitted() {
    let hosts = start_cluster::<3>();
    let export = hosts[1].config.with_file_name("export");
    hosts[1].run(&["audit", "export", "--out", export.to_str().expect("text")]);
    let text = fs::read_to_string(export).expect("an export");
    let last: Value = serde_json::from_str(text.lines().last().expect("a checkpoint")).expect("JSON");
    assert_eq!(last["details"]["members"].as_str().expect("a list").split([',', ' ']).count(), 3, "{last}");
}
