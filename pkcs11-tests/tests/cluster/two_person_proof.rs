//! Shows that fewer than M approvers cannot get at a closed key, whatever else they have.
//!
//! An independent reader gets both hosts' files with their seal keys, all passwords, older backups and etcd's whole history.
//! The same cluster then runs the model of `security::two_person_model` through partitions and merges.

mod dealings;
mod reader;

use crate::support::{A, C, TestCluster};
use cryptoki_sys::{CKA_LABEL, CKA_VALUE};
use dealings::{Dealing, combine_all, read_approver_key};
use pkcs11_tests::approvers::{Approvers, Terminal, json_data};
use pkcs11_tests::cli::RunCommand;
use pkcs11_tests::managed::shows_convergence;
use pkcs11_tests::model_based::two_person::scenarios::{self, IN_A_CLUSTER};
use pkcs11_tests::model_based::two_person::{self, Runner, Step, TokenPair};
use pkcs11_tests::seeded_rng::env_setting;
use pkcs11_tests::service::Service;
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{PIN, SO_PIN};
use reader::{Bytes, Evidence};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use strongroom_base::format::hex;

const PEOPLE: [&str; 4] = ["alice", "bob", "carol", "dave"];
const NEW_PASSWORD: &str = "chosen by the user";
const IMPORTED_VALUE: &[u8; 32] = b"\x01the imported key, which is shut";
const ORDINARY_VALUE: &[u8; 32] = b"\x02the value of an ordinary key...";

/// The dealings that [`live_through_history`] makes, each with its M and its approvers.
const DEALINGS: [(&str, usize, &[&str]); 4] = [
    ("generated 1 for 3", 2, &["alice", "bob", "carol"]),
    ("generated 2 for 3", 2, &["alice", "bob", "carol"]),
    ("imported 1 for 3", 2, &["bob", "carol", "dave"]),
    ("imported 1 for 4", 3, &PEOPLE),
];

/// Hosts A and C as slots 0 and 1. C has durability `local`, so it can write during a partition.
struct HostPair(TestCluster);

impl HostPair {
    fn start() -> HostPair {
        let mut hosts = TestCluster::with_first_host(&[]);
        hosts.join(C, "c");
        hosts.start_agent(C);
        let slot = |(slot, host)| {
            let text = std::fs::read_to_string(hosts.single_host_config(host, "background = false"));
            text.expect("configuration").replace("id = 0", &format!("id = {slot}"))
        };
        let slots = [(0, A), (1, C)].map(slot).concat();
        let pair = HostPair(hosts);
        std::fs::write(pair.config(), slots).expect("configuration");
        pair
    }
}

impl TokenPair for HostPair {
    fn config(&self) -> PathBuf {
        self.0.directory().join("pair.toml")
    }

    fn is_cluster(&self) -> bool {
        true
    }

    fn set_partitioned(&mut self, is_partitioned: bool) {
        if is_partitioned {
            self.0.proxies[C].cut();
            self.0.wait_until_disconnected(C);
        } else {
            self.0.heal(C);
        }
    }

    fn settle(&self) {
        wait_until("both hosts have the same records", || {
            [0, 1].into_iter().all(|slot| {
                let status = json_data(&mut self.command(slot, &["cluster", "status", "--json"]));
                shows_convergence(&status, 2)
            })
        });
    }
}

/// Does everything to two closed keys that handles their secret values or shares, with backups in between. When it
/// returns, a key is open in the service, and one approver has sent a share for another opening.
fn live_through_history(pair: &HostPair, approvers: &Approvers) -> Service {
    let at = |arguments: &[&str]| pair.command(0, arguments);
    let run = |line: &str| at(&line.split(' ').collect::<Vec<_>>()).expect_success();
    let recovery =
        json_data(&mut at(&["--json", "backup", "recovery-key", "generate", "--out", "recovery.key"]));
    let recipient = recovery["public_key"].as_str().expect("a public key");
    std::fs::write(pair.path("imported"), IMPORTED_VALUE).expect("the key's file");
    std::fs::write(pair.path("ordinary"), ORDINARY_VALUE).expect("the key's file");
    run("key import secret ordinary --key-type aes");
    run("key import secret imported --key-type aes --approvers alice,bob,carol,dave --needs 3");
    run("key create generated --approvers alice,bob,carol --needs 2");
    std::fs::remove_file(pair.path("imported")).expect("remove the key's file");
    run(&format!("backup create --recipient {recipient} --out older.backup"));

    approvers.run_approved(&at, &["alice", "bob"], &["key", "rotate", "generated", "--retire-now"]);
    let deal_again =
        ["key", "set-approvers", "imported", "--approvers", "bob,carol,dave", "--needs", "2", "--yes"];
    approvers
        .command(&at, &["alice", "bob", "dave"], &deal_again)
        .args(approvers.accepting_everybody())
        .expect_success();
    run("cluster rotate");
    at(&["--user", "user", "user", "change-password"])
        .env("STRONGROOM_NEW_PASSWORD", NEW_PASSWORD)
        .expect_success();

    let service = Service::start(&pair.0.single_host_config(A, "background = false"));
    let client = |arguments: &[&str]| {
        let mut command = service.client.build_command(arguments);
        command.env("STRONGROOM_PASSWORD", NEW_PASSWORD);
        command
    };
    approvers.open_key(&client, &["alice", "carol"], &["generated", "--uses", "5"]);
    client(&["crypto", "sign", "--key-label", "generated", "-m", "ecdsa-sha256", "--data", "text"])
        .expect_success();
    approvers.open_key(&client, &["bob"], &["imported"]);
    run(&format!("backup create --recipient {recipient} --out newer.backup"));
    pair.settle();
    service
}

fn collect_evidence(pair: &HostPair) -> Evidence {
    let mut evidence = Evidence::default();
    [A, C].into_iter().for_each(|host| evidence.add_token_file(&pair.0.file(host)));
    for backup in ["older.backup", "newer.backup"] {
        evidence.add_backup(&pair.path(backup), &pair.path("recovery.key"));
    }
    for (name, value) in pair.0.etcd.history("strongroom/") {
        evidence.add_etcd_value(&name, value);
    }
    evidence
}

/// Whether anything readable has this secret, as bytes or in hex.
fn reveals(evidence: &Evidence, secret: &[u8]) -> bool {
    let has =
        |needle: &[u8]| evidence.readable.iter().any(|bytes| memchr::memmem::find(bytes, needle).is_some());
    has(secret) || has(hex(secret).as_bytes())
}

/// Decrypts all records, and returns the dealings in the order of [`DEALINGS`].
fn find_dealings(evidence: &mut Evidence) -> Vec<Dealing> {
    let mut places: BTreeMap<Dealing, BTreeSet<&str>> = BTreeMap::new();
    for (object, found_in) in evidence.decrypt_records(&[PIN, SO_PIN, NEW_PASSWORD.as_bytes()]) {
        match Dealing::of(&object) {
            Some(dealing) => places.entry(dealing).or_default().extend(found_in),
            None => assert_eq!(object.bytes(CKA_LABEL), b"ordinary"),
        }
    }
    let mut found: Vec<_> = places.into_iter().collect();
    found.sort_by_key(|(dealing, _)| dealing.describe());
    let described: Vec<_> =
        found.iter().map(|(dealing, places)| (dealing.describe(), places.len())).collect();
    // The replaced dealing has left the files, but is still in a backup and in etcd's history.
    let expected =
        DEALINGS.map(|(name, ..)| (name.to_owned(), if name == "imported 1 for 4" { 2 } else { 3 }));
    assert_eq!(described, expected);
    found.into_iter().map(|(dealing, _)| dealing).collect()
}

fn check_that_only_enough_approvers_open_a_key(mut evidence: Evidence, approvers: &Approvers) {
    let dealings = find_dealings(&mut evidence);
    assert!(reveals(&evidence, ORDINARY_VALUE), "the search does not even find an ordinary key");
    let shares = PEOPLE.map(|name| {
        let key = read_approver_key(&approvers.key_file(name));
        dealings.iter().flat_map(|dealing| dealing.decrypt_shares(&key)).collect::<Vec<_>>()
    });
    let mut secrets: BTreeSet<Bytes> = shares.iter().flatten().map(|share| share[1..].to_vec()).collect();
    for coalition in 0..1 << PEOPLE.len() {
        let members: Vec<usize> = (0..PEOPLE.len()).filter(|person| coalition >> person & 1 == 1).collect();
        let their_shares: Vec<Bytes> = members.iter().flat_map(|person| shares[*person].clone()).collect();
        let candidates = &combine_all(&their_shares) | &evidence.keys;
        let names: Vec<&str> = members.iter().map(|person| PEOPLE[*person]).collect();
        for (dealing, (name, needs, holders)) in dealings.iter().zip(DEALINGS) {
            let are_enough = names.iter().filter(|name| holders.contains(name)).count() >= needs;
            let opened = dealing.open(&candidates);
            assert_eq!(opened.is_some(), are_enough, "{name} with the keys of {names:?}");
            secrets.extend(opened.into_iter().flat_map(|(q, key)| [q, key.bytes(CKA_VALUE).to_vec()]));
        }
    }
    // Thirteen shares, four different Qs, and the values of three keys.
    assert_eq!(secrets.len(), 13 + 4 + 3);
    assert!(secrets.contains(&IMPORTED_VALUE[..]), "the reader does not recover the imported key");
    for secret in secrets {
        assert!(!reveals(&evidence, &secret), "{} can be read without an approver's key", hex(&secret));
    }
}

/// One test, because a cluster is slow to start.
/// Threat model, "Two-person control": Fewer than M approvers cannot use or read a closed key.
/// Threat model, "Two-person control": all files, backups and passwords, etcd's history, and M−1 approvers' keys
/// Threat model, "Two-person control": also a copy of the token that they can decrypt, as with a holder's password
#[test]
fn too_few_approvers_get_no_key_and_achieve_nothing() {
    let (mut pair, approvers) = (HostPair::start(), two_person::generate_approvers());
    for name in PEOPLE {
        pair.command(0, &["approver", "add", name, "--public-key", approvers.public_key(name)])
            .expect_success();
    }
    pair.settle();
    let service = live_through_history(&pair, &approvers);
    check_that_only_enough_approvers_open_a_key(collect_evidence(&pair), &approvers);
    drop(service);

    two_person::set_up(&pair, &approvers);
    let mut runner = Runner::new(&mut pair, &approvers);
    scenarios::play(&mut runner, &IN_A_CLUSTER);
    // A cluster cannot be reset, so these sequences build on each other. Only `PROMISES` asks for them.
    let first = env_setting("PROMISES_SEED", 1);
    for seed in first..first + env_setting("PROMISES", 0) {
        let steps =
            [vec![Step::Partition], two_person::generate_sequence(seed, true), vec![Step::Heal]].concat();
        runner.run(&steps).unwrap_or_else(|failure| panic!("Seed {seed}: {failure}"));
    }
}
