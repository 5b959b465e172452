//! Tests a cluster in which some hosts still run the real build of an earlier release. `ci/test earlier` builds those,
//! and runs these tests.

use crate::support::managed_cluster::{assert_healthy, print_statuses};
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::conversation::Player;
use pkcs11_tests::formats::{earlier_release, with_program};
use pkcs11_tests::managed::{ManagedHost, poll_slowly, wait_until_converged};
use serde_json::Value;
use std::path::PathBuf;

struct Release {
    commit: &'static str,
    /// Whether `cluster remove` can drain a host of this release.
    can_drain: bool,
}

/// The releases with a managed etcd: 0.6.0, 0.5.0 and 0.4.0.
const RELEASES: [Release; 3] = [
    Release { commit: "cd7c3b5b", can_drain: true },
    Release { commit: "45dcdc83", can_drain: true },
    Release { commit: "656116e", can_drain: false },
];

impl Release {
    fn program(&self) -> PathBuf {
        earlier_release(self.commit).join("strongroom")
    }
}

/// Starts a host of the release, one of the current build, and another of the release. Each has invited the next.
fn start_mixed_cluster(release: &Release) -> [ManagedHost; 3] {
    println!("with hosts of {}", release.commit);
    let mut hosts = ["hsm-a", "hsm-b", "hsm-c"].map(ManagedHost::new);
    hosts[0].program = Some(release.program());
    hosts[2].program = Some(release.program());
    hosts[0].create();
    hosts[1].join(&hosts[0]);
    hosts[2].join(&hosts[1]);
    wait_until_converged(&hosts.each_ref());
    hosts
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn mixed_cluster_replicates_serves_clients_and_is_upgraded() {
    RELEASES.iter().for_each(use_and_upgrade_mixed_cluster);
}

fn use_and_upgrade_mixed_cluster(release: &Release) {
    let mut hosts = start_mixed_cluster(release);
    let client = hosts[1].enroll_client("web");
    hosts.iter().for_each(|host| host.create_key(&host.name));
    wait_until_converged(&hosts.each_ref());

    let message = client.with_file_name("message");
    std::fs::write(&message, "a message").expect("a file");
    // Returns the commands of both builds that sign at one host.
    let sign_at = |host: &ManagedHost, key: &str| {
        let mut current = cli::strongroom(&client, &["crypto", "sign", key, "--member", &host.address]);
        current.arg("--data-path").arg(&message).args(["--out", "/dev/null"]);
        [with_program(&release.program(), &current), current]
    };
    for (host, owner) in [(0, 1), (1, 2), (2, 0)] {
        hosts[host].wait_for_key(&hosts[owner].name);
        sign_at(&hosts[host], &hosts[owner].name).iter_mut().for_each(|sign| drop(sign.expect_success()));
    }
    for (from, to) in [(0, 1), (1, 2)] {
        let key = &hosts[from].name;
        hosts[from].run(&["key", "suspend", key]);
        poll_slowly("the other build refuses the key", || {
            let output = cli::combined_output(&sign_at(&hosts[to], key)[0].run());
            if output.contains("CKR_KEY_FUNCTION_NOT_PERMITTED") { Ok(()) } else { Err(output) }
        });
    }

    hosts[1].create_key("ended");
    poll_slowly("the command knows the members' levels", || {
        let changed = hosts[1].run_for_json(&cli::words("key set-attribute ended --name sign --value false"));
        let older = changed["outdated_members"].as_array().map_or(0, Vec::len);
        if older == 2 { Ok(()) } else { Err(changed.to_string()) }
    });
    // The older build has kept the statement's record readable, and obeys the attribute.
    wait_until_converged(&hosts.each_ref());
    poll_slowly("the other build refuses the usage", || {
        let output = cli::combined_output(&sign_at(&hosts[0], "ended")[0].run());
        if output.contains("CKR_KEY_FUNCTION_NOT_PERMITTED") { Ok(()) } else { Err(output) }
    });

    hosts[2].stop();
    hosts[2].program = None;
    hosts[2].start();
    hosts[2].wait_until_connected();
    hosts[2].create_key("upgraded");
    hosts[0].wait_for_key("upgraded");
    assert_eq!(hosts[1].run_for_json(&["cluster", "remove", "hsm-a"])["drained"], release.can_drain);
    wait_until_converged(&[&hosts[1], &hosts[2]]);
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn reverted_host_heals_beside_hosts_of_the_earlier_release() {
    for release in &RELEASES {
        let hosts = start_mixed_cluster(release);
        if let Err(panic) = std::panic::catch_unwind(|| revert_current_host(&hosts)) {
            print_statuses(&hosts);
            std::panic::resume_unwind(panic);
        }
    }
}

fn revert_current_host(hosts: &[ManagedHost; 3]) {
    let [released, current, _] = hosts;
    let sign = ["crypto", "sign", "suspended", "--data", "text"];
    assert_healthy(&hosts.each_ref());
    current.create_key("suspended");
    current.run_for_json(&sign);
    current.stop();
    let image = current.copy_disk();
    current.start();
    assert_healthy(&hosts.each_ref());
    current.create_key("before-the-revert");
    released.run(&["key", "suspend", "suspended"]);
    wait_until_converged(&hosts.each_ref());

    current.restore_disk(&image);
    // Otherwise, the host's last report could be mistaken for its recovery.
    released.wait_for_status("a voter is down", |status| status["managed_etcd"]["live_voters"] == 2);
    current.start();
    current.wait_for_key("before-the-revert");
    assert_healthy(&hosts.each_ref());
    cli::assert_contains(&current.run_expecting_failure(&sign), "CKR_KEY_FUNCTION_NOT_PERMITTED");
    current.create_key("after-the-revert");
    released.wait_for_key("after-the-revert");
}

const ENROL: &str = r#"
    run serve enroll web
    connect tls {"name":"slot-0"}
    > bytes "0x82"
    < bytes "0x82"
    > cbor {"call":"enroll","code":"$code","key":"$public_key"}
    < cbor {"value":["$certificate","<any>"]}
"#;

/// Without ALPN, so that a host sends no notices of its state.
const LOG_IN: &str = r#"
    eventually
    connect tls {"name":"slot-0","certificate":"$certificate"}
    > bytes ["0x81",0,0,0]
    < bytes "0x81"
    < credential "<bytes>"
    > call ["C_OpenSession",[0,6,0,0,8],[8,8]]
    < result {"code":0,"outputs":{"8":1}}
    > call ["C_Login",[1,1,8,9],[8,"user-1234"]]
    < result {"code":0}
"#;

/// The memory of three templates that begin with CKA_TOKEN and CKA_LABEL: at address 1000 for generating an AES key, at
/// 2000 for a P-256 public key, and at 3000 for importing an AES key.
const TEMPLATES: &str = r#"[100,"0x01"],[200,"$label"],[300,[32]],[400,"0x06082a8648ce3d030107"],[500,[4]],[600,[31]],
    [700,[1,2,3,4]],[1000,[1,100,1,3,200,8,353,300,8]],[2000,[1,100,1,3,200,8,384,400,10]],
    [3000,[1,100,1,3,200,8,0,500,8,256,600,8,17,700,32]]"#;

/// The calls that create token objects, with the number of those objects. They return handles at addresses 8 and 16.
const CREATIONS: [(&str, usize); 3] = [
    (r#""C_GenerateKey",[1,40,1000,3,8],[40,[4224,0,0]],[8,8]"#, 1),
    (r#""C_GenerateKeyPair",[1,40,2000,3,1000,2,8,16],[40,[4160,0,0]],[8,8],[16,8]"#, 2),
    (r#""C_CreateObject",[1,3000,5,8],[8,8]"#, 1),
];

/// The reserved addresses of an idempotency key: in a first attempt or a retry at the same host, and at another host.
const SAME_HOST: i64 = -16;
const OTHER_HOST: i64 = -32;

/// Sends a creation whose idempotency key is made from its label of eight letters. Returns the handles.
fn create(player: &mut Player, call: &str, label: &str, key_address: i64) -> Value {
    let request = format!(r#"> call [{call},{TEMPLATES},[{key_address},["$label","$label"]]]"#);
    player.variables.set("label", label);
    player.play(&request.replace('\n', ""));
    let result = player.receive_result().expect("a response");
    assert_eq!(result["code"], 0, "{call}, {label}, {key_address}: {result}");
    result["outputs"].clone()
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn creation_that_is_retried_at_the_other_build_creates_nothing_twice() {
    RELEASES.iter().for_each(retry_creations_at_the_other_build);
}

fn retry_creations_at_the_other_build(release: &Release) {
    let hosts = start_mixed_cluster(release);
    let mut players = [&hosts[0], &hosts[1]]
        .map(|host| Player::new(&host.config, &host.directory().join("socket"), &host.address));
    players[0].play(ENROL);
    let certificate = players[0].variables.get("certificate").clone();
    players[1].variables.set("certificate", certificate);
    players.iter_mut().for_each(|player| drop(player.play(LOG_IN)));

    let mut created = Vec::new();
    for (first, second) in [(0, 1), (1, 0)] {
        for (index, (call, count)) in CREATIONS.into_iter().enumerate() {
            let label = format!("from-{first}-{index}");
            let handles = create(&mut players[first], call, &label, SAME_HOST);
            hosts[second].wait_for_key(&label);
            // A retry at the same host also meets the other build, if that host was upgraded in between.
            for key_address in [OTHER_HOST, SAME_HOST] {
                assert_eq!(
                    create(&mut players[second], call, &label, key_address),
                    handles,
                    "{call}, {label}"
                );
            }
            created.push((label, count));
        }
    }
    wait_until_converged(&hosts.each_ref());
    for host in &hosts {
        let list = host.run(&["key", "list"]);
        for (label, count) in &created {
            let rows = list.lines().filter(|row| row.starts_with(label)).count();
            assert_eq!(rows, *count, "{label} at {}:\n{list}", host.name);
        }
    }
}
