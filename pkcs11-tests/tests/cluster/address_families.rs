//! Hosts with IPv6, IPv4 or both. They use the default port, so each test has a network namespace of its own.

use crate::support::managed_network::run_in_namespaces;
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output, run_for_json};
use pkcs11_tests::managed::ManagedHost;
use pkcs11_tests::steps::build_preload_library;
use std::fs;
use std::net::TcpStream;
use std::process::Command;

fn run(line: &str) {
    Command::new("sh").args(["-ec", line]).expect_success();
}

/// Builds a `cluster` command without the fixture's addresses.
fn set_up(host: &ManagedHost, line: &str) -> Command {
    let mut command = host.command(&["cluster"]);
    command.args(line.split(' ')).arg("--etcd").arg(&host.etcd);
    command
}

/// Returns whether the default port accepts IPv4, and whether it accepts IPv6.
fn accepted_families() -> [bool; 2] {
    ["127.0.0.1:9466", "[::1]:9466"].map(|address| TcpStream::connect(address).is_ok())
}

#[test]
fn hosts_whose_names_have_only_ipv6_addresses_form_a_cluster() {
    run_in_namespaces("role_ipv6_names");
}

#[test]
#[ignore = "a role of the cluster's tests"]
fn role_ipv6_names() {
    run("ip link set lo up; ip address add 2001:db8::1 dev lo nodad");
    let [a, b] = ["hsm-a", "hsm-b"].map(ManagedHost::new);
    let names = a.directory().join("names");
    fs::write(&names, "2001:db8::1 hsm-a hsm-b\n").unwrap();
    Command::new("mount").arg("--bind").arg(names).arg("/etc/hosts").expect_success();

    let refusal = set_up(&a, "create --name hsm-a --listen 0.0.0.0:9466").expect_failure();
    assert_contains(&refusal, "accepts only IPv4");
    assert!(!a.directory().join("token.db").exists());

    set_up(&a, "create --name hsm-a --label ours").expect_success();
    assert!(!fs::read_to_string(&a.config).unwrap().contains("dual_stack"));
    let joined = set_up(&b, "join --listen [::]:9467").arg(a.invite("hsm-b")).expect_success();
    assert_contains(&joined, "of token ours and is in sync");
    let client = a.enroll_client("web");
    run_for_json(&client, &["key", "create", "signing"]);
    run_for_json(&client, &["crypto", "sign", "signing", "--data", "text"]);

    let invitation = a.run_for_json(&["serve", "enroll", "old", "--hosts", "127.0.0.1:9466"]);
    run_for_json(&a.directory().join("old/config.toml"), &["enroll", invitation["line"].as_str().unwrap()]);
    assert_contains(&a.run(&["audit", "list", "--json"]), "\"127.0.0.1\"");
}

#[test]
fn new_host_listens_on_all_families_of_its_kernel() {
    run_in_namespaces("role_kernel_settings");
}

#[test]
#[ignore = "a role of the cluster's tests"]
fn role_kernel_settings() {
    run("ip link set lo up; echo 1 >/proc/sys/net/ipv6/bindv6only");
    let host = ManagedHost::new("hsm-a");
    set_up(&host, "create --name hsm-a --advertise 127.0.0.1:9466").expect_success();
    assert_eq!(accepted_families(), [true, true]);
    host.kill();

    // A configuration of an earlier release keeps its meaning, and its host still starts.
    fs::write(&host.config, fs::read_to_string(&host.config).unwrap().replace("dual_stack = true", ""))
        .unwrap();
    assert_contains(&combined_output(&set_up(&host, "create").run()), "Warning: Other machines would");
    assert_eq!(accepted_families(), [false, true]);
    host.kill();

    let no_ipv6 = build_preload_library(host.directory(), "no_ipv6");
    set_up(&host, "create").env("LD_PRELOAD", no_ipv6).expect_success();
    assert_eq!(accepted_families(), [true, false]);
}
