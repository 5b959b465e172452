//! Network problems between a host and etcd: a slow link, and unresponsive DNS servers.

use super::hosts::{A, B, Hosts, soon};
use super::shared::hosts;
use cryptoki_sys::*;
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::{steps, tool_path};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

/// Longer than a host's timeout for an unresponsive etcd.
const LONG: Duration = Duration::from_secs(5);
/// The slow link's bandwidth, in bytes per second.
const PACE: usize = 100_000;

/// B has missed so many records that downloading them, all in one page, takes longer than its timeout for an
/// unresponsive etcd.
#[test]
fn a_host_catches_up_over_a_slow_link() {
    let hosts = &mut *hosts();
    hosts.stop_agent(B);
    let user = hosts.user(A);
    let size = 32_768;
    for label in 0..=(LONG.as_secs() as usize * PACE / size) as u8 {
        let value = vec![label; size];
        let own = [yes(CKA_TOKEN), number(CKA_CLASS, CKO_DATA), bytes(CKA_LABEL, &[label])];
        hosts.create(user, &[&own[..], &[bytes(CKA_VALUE, &value)]].concat());
    }
    let begun = Instant::now();
    hosts.wires[B].pace(PACE);
    hosts.start_agent(B);
    let took = begun.elapsed();
    println!("read over a slow link in {took:?}");
    assert!(took >= LONG, "the link is not slow");
    hosts.wires[B].mend();
    hosts.all_the_same();
}

/// Starts B's agent with the endpoints in `more`, followed by the real ones if `own` is set. DNS lookups of names that
/// end in `.silent` hang.
fn agent(hosts: &Hosts, more: &str, own: bool) -> Child {
    let config = hosts.alone(B, "");
    let text = std::fs::read_to_string(&config).expect("configuration");
    let (before, endpoints) = text.split_once("endpoints = [").expect("endpoints");
    let (endpoints, after) = endpoints.split_once(']').expect("their end");
    let endpoints = if own { endpoints } else { "" };
    let config = config.with_extension("silent.toml");
    std::fs::write(&config, format!("{before}endpoints = [{more}{endpoints}]{after}"))
        .expect("configuration");
    let _ = std::fs::remove_file(hosts.file(B).with_extension("sync"));
    let mut command = Command::new(tool_path());
    command.arg("agent").arg("--config").arg(&config);
    command.env("LD_PRELOAD", steps::preloaded(hosts.folder(), "names")).spawn().expect("agent")
}

/// A hanging DNS lookup delays neither the use of another endpoint nor the agent's shutdown.
#[test]
fn silent_name_servers_delay_nothing() {
    let hosts = &mut *hosts();
    hosts.stop_agent(B);
    // The agent ends long before the look-up does.
    let end = |mut agent: Child| {
        // SAFETY: the target is our own child, which has not been reaped.
        assert_eq!(unsafe { libc::kill(agent.id() as i32, libc::SIGTERM) }, 0);
        assert!(soon("the agent ends", || agent.try_wait().expect("agent")).success());
    };
    let begun = Instant::now();
    let first = agent(hosts, "\"https://one.silent:2379\", ", true);
    hosts.connected(B);
    println!("connected {:?} after a look-up began that nobody answers", begun.elapsed());
    end(first);
    let only = agent(hosts, "\"https://one.silent:2379\"", false);
    soon("it looks the name up", || hosts.keeper(B).filter(|said| said["connected"] == false));
    end(only);
    hosts.start_agent(B);
}
