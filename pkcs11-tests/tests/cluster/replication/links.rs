//! Network problems between a host and etcd: a slow link, and unresponsive DNS servers.

use crate::support::shared::hosts;
use crate::support::{A, B, TestCluster};
use cryptoki_sys::*;
use pkcs11_tests::cli;
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::steps;
use pkcs11_tests::wait::poll_until_some;
use std::process::Child;
use std::time::{Duration, Instant};

/// The minimum duration of the slow download. It exceeds the timeout after which a host considers etcd unresponsive.
const MIN_TRANSFER_TIME: Duration = Duration::from_secs(5);
/// The slow link's bandwidth, in bytes per second.
const BYTES_PER_SECOND: usize = 100_000;

/// Checks that a slow download is not mistaken for a dead connection. Host B has missed so many records that one
/// response from etcd takes longer than B's timeout for an unresponsive etcd.
#[test]
fn a_host_catches_up_over_a_slow_link() {
    let hosts = &mut *hosts();
    hosts.stop_agent(B);
    let user = hosts.user(A);
    let size = 32_768;
    for label in 0..=(MIN_TRANSFER_TIME.as_secs() as usize * BYTES_PER_SECOND / size) as u8 {
        let value = vec![label; size];
        let own = [yes(CKA_TOKEN), number(CKA_CLASS, CKO_DATA), bytes(CKA_LABEL, &[label])];
        hosts.create(user, &[&own[..], &[bytes(CKA_VALUE, &value)]].concat());
    }
    let begun = Instant::now();
    hosts.proxies[B].limit_bandwidth(BYTES_PER_SECOND);
    hosts.start_agent(B);
    let took = begun.elapsed();
    println!("read over a slow link in {took:?}");
    assert!(took >= MIN_TRANSFER_TIME, "the bandwidth limit had no effect");
    hosts.proxies[B].heal();
    hosts.assert_all_converged();
}

/// Starts host B's replication agent with the etcd endpoints listed in `more`, followed by the real endpoints if `own`
/// is true. A preloaded library makes DNS lookups hang for names that end in `.silent`.
fn spawn_agent_with_endpoints(hosts: &TestCluster, more: &str, own: bool) -> Child {
    let config = hosts.single_host_config(B, "");
    let text = std::fs::read_to_string(&config).expect("configuration");
    let (before, endpoints) = text.split_once("endpoints = [").expect("endpoints");
    let (endpoints, after) = endpoints.split_once(']').expect("the end of the endpoint list");
    let endpoints = if own { endpoints } else { "" };
    let config = config.with_extension("silent.toml");
    std::fs::write(&config, format!("{before}endpoints = [{more}{endpoints}]{after}"))
        .expect("configuration");
    let _ = std::fs::remove_file(hosts.file(B).with_extension("sync"));
    let mut command = cli::program();
    command.arg("agent").arg("--config").arg(&config);
    command
        .env("LD_PRELOAD", steps::build_preload_library(hosts.directory(), "names"))
        .spawn()
        .expect("agent")
}

/// A hanging DNS lookup delays neither the use of another endpoint nor the agent's shutdown.
#[test]
fn hanging_dns_lookup_delays_neither_connect_nor_shutdown() {
    let hosts = &mut *hosts();
    hosts.stop_agent(B);
    // Stops an agent, which must exit without waiting for the hanging DNS lookup.
    let end = |mut agent: Child| {
        // SAFETY: the target is our own child, which has not been reaped.
        assert_eq!(unsafe { libc::kill(agent.id() as i32, libc::SIGTERM) }, 0);
        assert!(poll_until_some("the agent ends", || agent.try_wait().expect("agent")).success());
    };
    let begun = Instant::now();
    let first = spawn_agent_with_endpoints(hosts, "\"https://one.silent:2379\", ", true);
    hosts.wait_until_connected(B);
    println!("connected {:?} after a look-up began that nobody answers", begun.elapsed());
    end(first);
    let only = spawn_agent_with_endpoints(hosts, "\"https://one.silent:2379\"", false);
    poll_until_some("it looks the name up", || {
        hosts.replicator_status(B).filter(|output| output["connected"] == false)
    });
    end(only);
    hosts.start_agent(B);
}
