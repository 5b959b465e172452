//! Tests a batch of `crypto sign` over several hosts that fail or disagree. `cli::batches` tests its inputs and output.

use pkcs11_tests::cheap_config;
use pkcs11_tests::cli::{self, RunCommand, assert_contains};
use pkcs11_tests::fault_proxy::Direction;
use pkcs11_tests::network::{Host, RecordingProxy, create_enrolment_string};
use pkcs11_tests::relay::Relay;
use pkcs11_tests::remote_token::{RemoteToken, enroll_behind};
use pkcs11_tests::wait::{WAIT_TIMEOUT, wait_until};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Output, Stdio};
use std::sync::mpsc::{Receiver, channel};

/// A running `crypto sign --digests -`. Its digests are the numbers from zero.
struct Signer {
    child: Child,
    output: Receiver<String>,
    sent: usize,
    signed: Vec<String>,
}

impl Signer {
    fn start(client: &Path, key: &str) -> Signer {
        let mut command = cli::strongroom(client, &["crypto", "sign", key, "--digests", "-"]);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("strongroom");
        let (stdout, (sender, output)) = (BufReader::new(child.stdout.take().expect("a pipe")), channel());
        std::thread::spawn(move || {
            stdout.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Signer { child, output, sent: 0, signed: Vec::new() }
    }

    /// Returns whether the command still reads its input.
    fn send(&mut self, count: usize) -> bool {
        let lines: String = (self.sent..self.sent + count).map(|number| format!("{number:064x}\n")).collect();
        self.sent += count;
        self.child.stdin.as_mut().expect("a pipe").write_all(lines.as_bytes()).is_ok()
    }

    /// Sends digests and waits for their results, while the input stays open.
    fn sign(&mut self, count: usize) {
        assert!(self.send(count));
        while self.signed.len() < self.sent {
            self.signed.push(self.output.recv_timeout(WAIT_TIMEOUT).expect("a result"));
        }
    }

    /// Signs until the host behind `relay` has returned more than a handshake and a login take.
    fn sign_until_used(&mut self, relay: &Relay) {
        let before = relay.traffic().response_bytes;
        wait_until("the host signs", || {
            self.sign(50);
            relay.traffic().response_bytes > before + 8000
        });
    }

    /// Holds back a host's responses, and sends digests until it has received some.
    fn strand_digests_at(&mut self, relay: &Relay) {
        relay.hold(Direction::Response);
        let before = relay.traffic().request_bytes;
        wait_until("the host gets digests", || self.send(20) && relay.traffic().request_bytes > before);
    }

    /// Ends the input, and asserts that the results are in order and without gaps.
    fn finish(self) -> (Output, Vec<String>) {
        let Signer { child, output, mut signed, .. } = self;
        let ended = child.wait_with_output().expect("the command ends");
        signed.extend(output);
        for (number, line) in signed.iter().enumerate() {
            assert!(line.ends_with(&format!("==  {number:064x}")), "result {number}: {line}");
        }
        (ended, signed)
    }

    /// Asserts that every digest got a signature that the token in `config` verifies.
    fn assert_complete(self, config: &Path, key: &str) {
        let (sent, (ended, signed)) = (self.sent, self.finish());
        assert!(ended.status.success() && signed.len() == sent, "{} of {sent}: {ended:?}", signed.len());
        let list = config.with_file_name("signed");
        std::fs::write(&list, signed.join("\n")).expect("a list");
        cli::strongroom(config, &["crypto", "verify", key, "--digests", list.to_str().expect("text")])
            .expect_success();
    }
}

/// Adds a second host of the same token file, and a client of both.
fn add_host(token: &RemoteToken) -> (Host, Relay, PathBuf) {
    let host = Host::start(&token.host.config);
    let relay = Relay::tcp(&host.address);
    let client = enroll_behind(&token.host.config, "both", &[&token.relay, &relay]);
    (host, relay, client)
}

#[test]
fn a_host_that_dies_loses_no_result() {
    let mut token = RemoteToken::with_one_key_pair();
    let (_second, relay, client) = add_host(&token);
    let mut signer = Signer::start(&client, "key-0");
    signer.sign(1);
    signer.sign_until_used(&relay);
    signer.strand_digests_at(&token.relay);
    token.host.kill();
    token.relay.cut();
    signer.sign(100);
    signer.assert_complete(&client, "key-0");
}

#[test]
fn a_host_that_hangs_loses_no_result() {
    let token = RemoteToken::with_one_key_pair();
    let (second, relay, client) = add_host(&token);
    let mut signer = Signer::start(&client, "key-0");
    signer.sign_until_used(&relay);
    second.service().freeze();
    signer.strand_digests_at(&relay);
    signer.sign(1);
    signer.assert_complete(&client, "key-0");
}

#[test]
fn a_connection_that_stays_silent_is_given_up_although_its_host_is_healthy() {
    let token = RemoteToken::with_one_key_pair();
    let proxy = RecordingProxy::in_front_of(&token.host);
    let client = token.directory().join("proxied/config.toml");
    cli::run_for_json(
        &client,
        &["enroll", &create_enrolment_string(&token.host.config, "proxied", &[&proxy.address], &[])],
    );
    let mut signer = Signer::start(&client, "key-0");
    signer.sign(1);
    proxy.drop_responses();
    signer.sign(1);
    signer.assert_complete(&client, "key-0");
}

#[test]
fn a_batch_waits_for_its_only_host_to_restart_and_keeps_its_key() {
    let mut token = RemoteToken::with_one_key_pair();
    let mut signer = Signer::start(&token.client, "key-0");
    signer.sign(1);
    token.host.kill();
    cli::run_for_json(
        &token.host.config,
        &["key", "set-attribute", "key-0", "--name", "label", "--value", "old"],
    );
    cli::run_for_json(&token.host.config, &["key", "create", "key-0"]);
    assert!(signer.send(20));
    token.host.restart(&[]);
    signer.assert_complete(&token.client, "old");
}

#[test]
fn a_host_without_the_key_is_passed_over() {
    let mut token = RemoteToken::with_one_key_pair();
    let (directory, config) = cheap_config();
    let mut behind = Host { config, address: pkcs11_tests::network::address(), service: None };
    let relay = Relay::tcp(&behind.address);
    let orders = [("first", [&relay, &token.relay]), ("last", [&token.relay, &relay])];
    let clients = orders.map(|(name, relays)| enroll_behind(&token.host.config, name, &relays));
    token.host.kill();
    for name in ["token.db", "token.db-wal", "token.seal"]
        .into_iter()
        .filter(|name| token.directory().join(name).exists())
    {
        std::fs::copy(token.directory().join(name), directory.path().join(name)).expect("a copy");
    }
    token.host.restart(&[]);
    behind.restart(&[]);
    cli::run_for_json(&token.host.config, &["key", "create", "new"]);
    for client in clients {
        let mut signer = Signer::start(&client, "new");
        let before = relay.traffic().round_trips;
        // Connecting, logging in and searching take fewer round trips, so the host has been asked again.
        wait_until("the host is asked for the key", || {
            signer.sign(10);
            relay.traffic().round_trips > before + if client.ends_with("first/config.toml") { 22 } else { 7 }
        });
        signer.assert_complete(&token.host.config, "new");
    }
}

#[test]
fn a_suspension_stops_the_batch() {
    let token = RemoteToken::with_one_key_pair();
    let (_second, relay, client) = add_host(&token);
    let mut signer = Signer::start(&client, "key-0");
    signer.sign_until_used(&relay);
    cli::run_for_json(&client, &["key", "suspend", "key-0"]);
    for host in [&token.client, &enroll_behind(&token.host.config, "second", &[&relay])] {
        cli::run_expecting_failure(host, &["crypto", "sign", "key-0", "--data", "text"]);
    }
    let signed_before = signer.sent;
    signer.send(100);
    wait_until("the command ends with its input still open", || {
        signer.child.try_wait().expect("wait").is_some()
    });
    let (ended, signed) = signer.finish();
    assert_eq!((ended.status.code(), signed.len()), (Some(1), signed_before));
    assert_contains(&cli::combined_output(&ended), "key resume");
}

#[test]
fn long_requests_and_responses_do_not_block_each_other() {
    let token = RemoteToken::with_one_key_pair();
    cli::run_for_json(&token.client, &["key", "create", "ml-dsa", "--type", "ML-DSA-87"]);
    let run = |line: &str| {
        token.strongroom(&line.split(' ').collect::<Vec<_>>()).current_dir(token.directory()).expect_success()
    };
    for (name, length) in [("short", 1), ("medium", 100 << 10), ("long", 300 << 10)] {
        std::fs::write(token.directory().join(name), vec![7; length]).expect("a file");
    }
    std::fs::write(
        token.directory().join("list"),
        format!("{}medium\nmedium\nlong\nshort\n", "short\n".repeat(100)),
    )
    .expect("a list");
    run("crypto sign ml-dsa --files-from list --out signed");
    assert_eq!(run("crypto verify ml-dsa --files-from signed").lines().count(), 104);
}
