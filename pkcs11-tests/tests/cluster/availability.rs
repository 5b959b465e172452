//! Tests a host's own view of its availability: staleness, `max_staleness` and draining. `declining` tests how current
//! programs react; the client here behaves like one of build 02bb76b, which reads no notices.

use crate::support::served::ServedCluster;
use crate::support::{A, B};
use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand, assert_contains, combined_output, run_for_json};
use pkcs11_tests::metrics_endpoint::{not_ready_causes, scrape_checked_by_promtool};
use pkcs11_tests::native::decode_response;
use pkcs11_tests::network::{Host, address, load_client_module};
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{RW, call};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

const FRESH: u8 = 1;
const DRAINING: u8 = 2;
const STALE: u8 = 3;
const REFUSING: u8 = 4;

/// No client may use a host for longer than this after it has lost sync.
const PROMISED_STALENESS: Duration = Duration::from_secs(5);

/// A TLS connection without ALPN, through `openssl s_client`.
struct OlderClient(Child);

/// A buffer of a request: its address, and its content or its length.
type Region<'a> = (u64, Result<&'a [u8], u32>);
const BUFFER: u64 = 1 << 40;
const LENGTH: u64 = 1 << 41;

fn prefixed(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_le_bytes(), bytes].concat()
}

impl OlderClient {
    /// Connects as the enrolled client with this configuration, and exchanges the greeting.
    fn connect(host: &Host, client: &Path, greeting: &[u8]) -> OlderClient {
        let mut openssl = Command::new("openssl");
        openssl.args(["s_client", "-quiet", "-servername", "slot-0", "-connect", &host.address, "-cert"]);
        openssl.arg(client.with_file_name("client-0.pem"));
        openssl.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut client = OlderClient(openssl.spawn().expect("openssl"));
        client.exchange(greeting, greeting.len()).expect("a greeting");
        client
    }

    /// Connects with the native protocol, and opens a session. Returns `None` if the host disconnects.
    fn open(host: &Host, client: &Path) -> Option<(OlderClient, u64)> {
        let mut client = OlderClient::connect(host, client, &[&[0x81][..], &[0; 24]].concat());
        let session = client.call("C_OpenSession", &[0, RW, 0, 0, BUFFER], &[(BUFFER, Err(8))])?;
        Some((client, u64::from_le_bytes(session[0].1[..].try_into().expect("a handle"))))
    }

    fn exchange(&mut self, sent: &[u8], length: usize) -> Option<Vec<u8>> {
        let mut received = vec![0; length];
        self.0.stdin.as_mut()?.write_all(sent).ok()?;
        self.0.stdout.as_mut()?.read_exact(&mut received).ok().map(|()| received)
    }

    fn request(&mut self, message: &[u8]) -> Option<Vec<u8>> {
        let length = self.exchange(&prefixed(message), 4)?;
        self.exchange(&[], u32::from_le_bytes(length.try_into().ok()?) as usize)
    }

    /// Makes a call that must succeed, unless the host disconnects. Returns its outputs.
    fn call(&mut self, name: &str, words: &[u64], regions: &[Region<'_>]) -> Option<Vec<(u64, Vec<u8>)>> {
        let mut message = prefixed(name.as_bytes());
        message.extend((words.len() as u32).to_le_bytes());
        message.extend(words.iter().flat_map(|word| word.to_le_bytes()));
        message.extend((regions.len() as u32).to_le_bytes());
        for (address, content) in regions {
            message.extend(address.to_le_bytes());
            message.push(content.is_ok().into());
            message.extend(content.map_or_else(|length| length.to_le_bytes().to_vec(), prefixed));
        }
        let (code, outputs) = decode_response(&self.request(&message)?);
        assert_eq!(code, CKR_OK, "{name}");
        Some(outputs)
    }

    fn digest_init(&mut self, session: u64) -> bool {
        let mechanism = [CKM_SHA256, 0, 0].map(u64::to_le_bytes).concat();
        self.call("C_DigestInit", &[session, BUFFER], &[(BUFFER, Ok(&mechanism))]).is_some()
    }

    /// Adds more input than a client could replay.
    fn digest_update(&mut self, session: u64) -> bool {
        let part = vec![7; 80 << 10];
        self.call("C_DigestUpdate", &[session, BUFFER, part.len() as u64], &[(BUFFER, Ok(&part))]).is_some()
    }

    fn digest_final(&mut self, session: u64) -> bool {
        let length = 32u64.to_le_bytes();
        let regions = [(BUFFER, Err(32)), (LENGTH, Ok(&length[..]))];
        self.call("C_DigestFinal", &[session, BUFFER, LENGTH], &regions).is_some()
    }
}

impl Drop for OlderClient {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).expect("stop openssl");
    }
}

fn probe_with(host: &Host, probe: &[u8]) -> u8 {
    let (mut socket, mut answer) = (TcpStream::connect(&host.address).expect("a connection"), [0]);
    socket.write_all(probe).and_then(|()| socket.read_exact(&mut answer)).expect("an answer");
    answer[0]
}

fn probe(host: &Host) -> u8 {
    probe_with(host, &[0xff, 2])
}

fn wait_for(host: &Host, availability: u8) {
    wait_until("the host has the expected availability", || probe(host) == availability);
}

/// Builds a `serve` subcommand for this host's socket.
fn serve_command(host: &Host, args: &[&str]) -> Command {
    let mut command = cli::strongroom(&host.config, &[&["serve"], args].concat());
    command.arg("--socket").arg(host.config.with_file_name(&host.address));
    command
}

fn monitoring_check(host: &Host) -> Output {
    cli::strongroom(&host.config, &["cluster", "status", "--check"]).run()
}

#[test]
fn host_knows_and_enforces_its_availability() {
    let mut cluster = ServedCluster::new(2, "");
    let client = cluster.enroll("web1");
    check_drain(&cluster.services[A], &client);
    check_hung_agent(&cluster, &client);
    check_orderly_stop(&mut cluster, &client);
    check_background_replication(&mut cluster);
}

fn check_drain(host: &Host, client: &Path) {
    wait_until("A has heard of B", || {
        host.run_serve_command(&["status"])["slots"][0]["has_live_peer"] == true
    });
    let (mut older, running) = OlderClient::open(host, client).expect("a session");
    let other = older.call("C_OpenSession", &[0, RW, 0, 0, BUFFER], &[(BUFFER, Err(8))]).expect("a session");
    let other = u64::from_le_bytes(other[0].1[..].try_into().expect("a handle"));
    assert!(older.digest_init(running) && older.digest_update(running));

    let timed_out = serve_command(host, &["drain", "--timeout", "0"]).run();
    assert_eq!(timed_out.status.code(), Some(1));
    assert_contains(&combined_output(&timed_out), "client web1 at 127.0.0.1: 1 multi-part operation");
    wait_for(host, DRAINING);
    assert_contains(
        &serve_command(host, &["status"]).expect_success(),
        "The drain is waiting for client web1",
    );
    // The probe of an older library is answered later than that library waits, so it does not come back.
    let began = Instant::now();
    probe_with(host, &[0xff]);
    assert!(began.elapsed() > Duration::from_millis(250));

    // Disconnecting the client for its new operation would also end the running one.
    let mut drain =
        serve_command(host, &["drain"]).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("drain");
    let mut progress = [0; 23];
    drain.stderr.as_mut().expect("a pipe").read_exact(&mut progress).expect("progress");
    assert_eq!(&progress, b"Waiting for client web1");
    assert!(older.digest_init(other) && older.digest_final(other) && older.digest_update(running));
    assert!(drain.try_wait().expect("drain").is_none());
    assert!(older.digest_final(running) && drain.wait().expect("drain").success());
    assert!(!older.digest_init(running), "it is sent away between its operations");

    let (mut returned, session) = OlderClient::open(host, client).expect("a session");
    assert!(returned.digest_init(session) && returned.digest_final(session), "it has no other host");
    assert_eq!(host.run_serve_command(&["drain", "--undo"])["draining"], false);
    wait_for(host, FRESH);
}

/// Two services share A's token, and only one of them has `max_staleness`.
fn check_hung_agent(cluster: &ServedCluster, client: &Path) {
    let (host, metrics) = (&cluster.services[A], address());
    let options = format!("background = false\n[service]\nmax_staleness = \"6s\"\nmetrics = \"{metrics}\"");
    let strict = Host::start(&cluster.hosts.single_host_config(A, &options));
    wait_for(&strict, FRESH);
    let (mut connected, session) = OlderClient::open(&strict, client).expect("a session");

    cluster.hosts.signal_agent(A, libc::SIGSTOP);
    let hung = Instant::now();
    wait_until("the host is stale", || {
        let (is_late, is_stale) = (hung.elapsed() > PROMISED_STALENESS, probe(host) == STALE);
        assert!(is_stale || !is_late);
        is_stale
    });
    let check = monitoring_check(host);
    assert_eq!(check.status.code(), Some(2));
    let (doctor, on_client) = (
        cli::strongroom(&host.config, &["doctor"]).run(),
        cli::strongroom(client, &["serve", "status"]).run(),
    );
    for output in [check, doctor, on_client, serve_command(host, &["status"]).run()] {
        assert_contains(&combined_output(&output), "has stalled");
    }
    assert!(OlderClient::open(host, client).is_some(), "by default, a stale host serves");

    wait_for(&strict, REFUSING);
    assert_eq!(not_ready_causes(&metrics), ["stale"]);
    let page = scrape_checked_by_promtool(&metrics);
    assert_contains(&page, "strongroom_service_availability{slot=\"0\",state=\"refusing\"} 1");
    assert_contains(&page, "strongroom_service_stale{slot=\"0\",reason=\"stalled\"} 1");
    assert!(!connected.digest_init(session) && OlderClient::open(&strict, client).is_none());
    let open = OlderClient::connect(&strict, client, &[0x82]).request(b"\xa2\x64call\x64open\x64slot\x00");
    assert_contains(&String::from_utf8_lossy(&open.expect("a response")), "max_staleness");
    let local = load_client_module(&strict.service().client);
    local.user();
    call!(local, C_Finalize, std::ptr::null_mut());
    assert!(run_for_json(&strict.service().client, &["key", "list"])["keys"].is_array());

    cluster.hosts.signal_agent(A, libc::SIGCONT);
    wait_until("it serves again", || OlderClient::open(&strict, client).is_some());
    wait_until("it is ready again", || not_ready_causes(&metrics).is_empty());
    wait_until("the check passes", || monitoring_check(host).status.success());
}

fn check_orderly_stop(cluster: &mut ServedCluster, client: &Path) {
    let host = &mut cluster.services[A];
    let (mut older, session) = OlderClient::open(host, client).expect("a session");
    assert!(older.digest_init(session) && older.digest_update(session));
    host.service().signal(libc::SIGTERM);
    wait_until("the host drains", || older.digest_update(session) && probe(host) != FRESH);
    assert!(older.digest_update(session) && older.digest_final(session));
    host.service.take().expect("the service").wait();
}

fn check_background_replication(cluster: &mut ServedCluster) {
    cluster.hosts.kill_agent(B);
    wait_for(&cluster.services[B], STALE);
    assert_eq!(
        cluster.services[B].run_serve_command(&["status"])["slots"][0]["reason"],
        "replication is not running"
    );
    let replicating = Host::start(&cluster.hosts.single_host_config(B, "background = true"));
    [&replicating, &cluster.services[B]].into_iter().for_each(|host| wait_for(host, FRESH));
}
