//! Tests that running programs leave a host that is draining or stale, and stay there if no host is better.

use crate::support::served::{ServedCluster, find_private_keys, generate_key_pair};
use crate::support::{A, B};
use cryptoki_sys::*;
use pkcs11_tests::cli::{assert_contains, run_for_json};
use pkcs11_tests::fault_proxy::Direction;
use pkcs11_tests::keys::{P256, SUSPENDED, set, sign};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::relay::Relay;
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{Module, PIN, RW, call};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::ptr::null_mut;
use std::time::{Duration, Instant};

const FRESH: u8 = 1;
const DRAINING: u8 = 2;
const STALE: u8 = 3;
const REFUSING: u8 = 4;

/// More input than the client can replay.
const LONG: usize = 100 << 10;

struct Site {
    cluster: ServedCluster,
    /// The clients reach each host through a relay, which counts round trips.
    relays: [Relay; 2],
}

/// A logged-in program.
struct Program {
    module: Module,
    session: CK_SESSION_HANDLE,
}

impl Site {
    fn enroll(&self, name: &str) -> PathBuf {
        let client = self.cluster.enroll(name);
        let through_relay = |text: String, host: usize| {
            text.replace(&self.cluster.services[host].address, &self.relays[host].address)
        };
        let text = [A, B].into_iter().fold(std::fs::read_to_string(&client).expect("a file"), through_relay);
        let log = client.with_file_name("client.log");
        std::fs::write(&client, format!("log = {log:?}\n{text}\nservice_discovery = false\n"))
            .expect("a file");
        client
    }

    /// Waits until a host answers health checks with this availability.
    fn wait_for(&self, host: usize, availability: u8) {
        wait_until("the host has the expected availability", || {
            let mut probe = TcpStream::connect(&self.cluster.services[host].address).expect("a connection");
            let mut answer = Vec::new();
            probe.write_all(&[0xff, 0x02]).and_then(|()| probe.read_to_end(&mut answer)).expect("an answer");
            answer == [availability]
        });
    }

    fn drain(&self, host: usize) {
        self.cluster.services[host].run_serve_command(&["drain", "--no-wait"]);
        self.wait_for(host, DRAINING);
    }

    fn resume(&self, host: usize) {
        self.cluster.services[host].run_serve_command(&["drain", "--undo"]);
    }

    /// Starts a program whose home is this host, by draining the other one meanwhile.
    fn start_at<T>(&self, host: usize, start: impl FnOnce() -> T) -> T {
        self.drain(1 - host);
        let started = start();
        self.resume(1 - host);
        self.wait_for(1 - host, FRESH);
        started
    }

    /// Returns the round trips that `work` makes to A and to B.
    fn round_trips(&self, work: impl FnOnce()) -> [u64; 2] {
        let mut at_b = 0;
        let at_a = self.relays[A].measure(|| at_b = self.relays[B].measure(work).round_trips).round_trips;
        [at_a, at_b]
    }
}

impl Program {
    /// Logs in, and searches for a private key, which also chooses the home host.
    fn start(client: &Path, label: &str) -> (Program, CK_OBJECT_HANDLE) {
        let module = load_client_module(client);
        let session = module.user();
        let key = find_private_keys(&module, session, label)[0];
        assert_eq!(sign(&module, session, key), CKR_OK);
        (Program { module, session }, key)
    }

    fn sign(&self, key: CK_OBJECT_HANDLE) -> CK_RV {
        sign(&self.module, self.session, key)
    }

    /// Starts an encryption in a new session, with `length` bytes of input so far. Returns that session.
    fn begin_encryption(&self, length: usize) -> CK_SESSION_HANDLE {
        let (session, mut iv) = (self.module.session(RW).expect("a session"), [1u8; 16]);
        let key = self.module.aes_with_all_usages(session);
        let mut cbc =
            CK_MECHANISM { mechanism: CKM_AES_CBC, pParameter: iv.as_mut_ptr().cast(), ulParameterLen: 16 };
        assert_eq!(call!(self.module, C_EncryptInit, session, &mut cbc, key), CKR_OK);
        assert_eq!(self.encrypt(session, length), CKR_OK);
        session
    }

    fn encrypt(&self, session: CK_SESSION_HANDLE, length: usize) -> CK_RV {
        let (mut input, mut output, mut written) = (vec![0; length], vec![0; length], length as CK_ULONG);
        let (input, output) = (input.as_mut_ptr(), output.as_mut_ptr());
        call!(self.module, C_EncryptUpdate, session, input, length as CK_ULONG, output, &mut written)
    }

    fn finish_encryption(&self, session: CK_SESSION_HANDLE) -> CK_RV {
        let (mut output, mut written) = ([0; 16], 16);
        call!(self.module, C_EncryptFinal, session, output.as_mut_ptr(), &mut written)
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        call!(self.module, C_Finalize, null_mut());
    }
}

fn read_log(client: &Path) -> String {
    std::fs::read_to_string(client.with_file_name("client.log")).expect("a log")
}

#[test]
fn programs_use_the_best_host() {
    let cluster = ServedCluster::new(2, "quorum_timeout_ms = 2000");
    let relays = [A, B].map(|host| Relay::tcp(&cluster.services[host].address));
    let mut site = Site { cluster, relays };
    let client = site.enroll("web1");
    for label in ["site", "suspended"] {
        let module = load_client_module(&client);
        generate_key_pair(&module, module.user(), label).expect("a key pair");
        call!(module, C_Finalize, null_mut());
        wait_until("B has it", || {
            [A, B].iter().all(|host| site.cluster.count_private_keys(*host, label) == 1)
        });
    }
    check_drain(&site, &client);
    check_stale_host(&site, &client);
    check_cluster_without_etcd(&mut site, &client);
    check_unreplicated_change(&mut site, &client);
}

/// A running operation ends at the draining host, new work starts at the other one, and then the program leaves.
fn check_drain(site: &Site, client: &Path) {
    let (program, key) = site.start_at(A, || Program::start(client, "site"));
    let (running, session_key) =
        (program.begin_encryption(LONG), program.module.generate_ec_pair(program.session, P256));
    site.drain(A);
    // The program has seen B draining, and takes up to a second to ask it again.
    wait_until("the program uses B", || {
        assert_eq!(program.sign(session_key.private), CKR_OK);
        site.cluster.services[B].has_login()
    });
    let calls = site.cluster.services[A].calls();
    (0..10).for_each(|_| assert_eq!([program.sign(session_key.private), program.sign(key)], [CKR_OK; 2]));
    assert_eq!(site.cluster.services[A].calls(), calls);
    assert_eq!([program.encrypt(running, 16), program.finish_encryption(running)], [CKR_OK; 2]);
    wait_until("the program has left A", || {
        program.sign(key) == CKR_OK && !site.cluster.services[A].has_login()
    });

    // With no better host, a draining one serves new work too.
    site.drain(B);
    assert_eq!([program.sign(session_key.private), program.sign(key)], [CKR_OK; 2]);
    [A, B].into_iter().for_each(|host| site.resume(host));
}

/// Programs are idle at A while it is cut off from etcd. Then each makes one kind of call.
fn check_stale_host(site: &Site, client: &Path) {
    let revoked_client = site.enroll("web2");
    let (revoked, revoked_key) = site.start_at(B, || Program::start(&revoked_client, "site"));
    let ([(signer, suspended), (writer, key), (changer, doomed), (streamer, _), (pin_changer, _)], running) =
        site.start_at(A, || {
            let programs =
                ["suspended", "site", "suspended", "site", "site"].map(|label| Program::start(client, label));
            let running = [16, LONG].map(|length| programs[3].0.begin_encryption(length));
            // Let a signature wait at A for its data.
            let mut ecdsa =
                CK_MECHANISM { mechanism: CKM_ECDSA_SHA256, pParameter: null_mut(), ulParameterLen: 0 };
            let (signer, key) = &programs[0];
            assert_eq!(call!(signer.module, C_SignInit, signer.session, &mut ecdsa, *key), CKR_OK);
            (programs, running)
        });

    // A does not know yet that it is cut off. A creation stays pending there, and another change goes on to B.
    site.cluster.hosts.proxies[A].hold(Direction::Request);
    std::thread::scope(|scope| {
        scope.spawn(|| assert_eq!(set(&changer.module, changer.session, doomed, SUSPENDED, &[1]), CKR_OK));
        assert_eq!(generate_key_pair(&writer.module, writer.session, "pending"), Err(CKR_PENDING));
    });
    site.wait_for(A, STALE);
    let calls = site.cluster.services[A].calls();

    let (mut data, mut signature, mut length) = ([0; 8], [0; 64], 64);
    let (data, signature) = (data.as_mut_ptr(), signature.as_mut_ptr());
    assert_eq!(
        call!(signer.module, C_Sign, signer.session, data, 8, signature, &mut length),
        CKR_KEY_FUNCTION_NOT_PERMITTED
    );
    assert_eq!(signer.sign(suspended), CKR_KEY_FUNCTION_NOT_PERMITTED);
    let created = generate_key_pair(&writer.module, writer.session, "after").expect("a key pair");
    assert_eq!([writer.sign(created), writer.sign(key)], [CKR_OK; 2]);
    assert_eq!(site.cluster.count_private_keys(B, "after"), 1);
    assert!(!read_log(client).contains("has not received"), "{}", read_log(client));
    // This function is never retried. The PIN is wrong, so that the other programs stay logged in.
    assert_eq!(pin_changer.module.set_pin(pin_changer.session, b"not-the-pin", PIN), Err(CKR_PIN_INCORRECT));
    assert_eq!([streamer.encrypt(running[0], 16), streamer.finish_encryption(running[0])], [CKR_OK; 2]);

    // A does not hear of this revocation.
    run_for_json(&site.cluster.services[B].config, &["serve", "revoke", "web2"]);
    let is_connected = |row: &serde_json::Value| row.to_string().contains("web2");
    wait_until("B has disconnected it", || !site.cluster.services[B].connections().iter().any(is_connected));
    let start = Instant::now();
    assert_eq!([(); 3].map(|()| revoked.sign(revoked_key)), [CKR_DEVICE_REMOVED; 3]);
    assert!(start.elapsed() < Duration::from_secs(20), "the program waited as in an outage");
    assert_contains(&read_log(&revoked_client), "revoked");
    assert!(site.cluster.services[A].calls() <= calls, "the stale host has executed a call");

    // An operation that cannot move goes on at A, but not for long.
    assert_eq!(streamer.encrypt(running[1], 16), CKR_OK);
    wait_until("it has ended", || {
        std::thread::sleep(Duration::from_millis(100));
        streamer.encrypt(running[1], 16) == CKR_DEVICE_ERROR
    });
}

/// A is still stale, and now B loses etcd too.
fn check_cluster_without_etcd(site: &mut Site, client: &Path) {
    let (program, key) = Program::start(client, "site");
    let running = [16, LONG].map(|length| program.begin_encryption(length));
    site.cluster.hosts.proxies[B].cut();
    site.wait_for(B, STALE);
    for session in running {
        assert_eq!([program.encrypt(session, 16), program.finish_encryption(session)], [CKR_OK; 2]);
    }
    (0..2).for_each(|_| assert_eq!(program.sign(key), CKR_OK));
    let [at_a, at_b] = site.round_trips(|| (0..200).for_each(|_| assert_eq!(program.sign(key), CKR_OK)));
    // The client also probes the hosts now and then.
    assert!((200..260).contains(&(at_a + at_b)), "{at_a} + {at_b} round trips");

    for host in [A, B] {
        let config = site
            .cluster
            .hosts
            .single_host_config(host, "background = false\n[service]\nmax_staleness = \"5s\"");
        site.cluster.services[host].config = config;
        site.cluster.services[host].restart(&[]);
        site.wait_for(host, REFUSING);
    }
    assert_eq!(program.sign(key), CKR_DEVICE_ERROR);
    assert_contains(&read_log(client), "max_staleness");
    site.cluster.hosts.heal(B);
    site.wait_for(B, FRESH);
    wait_until("the login is restored", || program.sign(key) == CKR_OK);
}

/// With `local` durability, A accepts a change that it cannot replicate. That must not keep the program from B.
fn check_unreplicated_change(site: &mut Site, client: &Path) {
    let config = site.cluster.services[A].config.clone();
    let text = std::fs::read_to_string(&config).expect("a file");
    let text = text.replace("\"quorum\"", "\"local\"").replace("max_staleness = \"5s\"", "");
    std::fs::write(&config, text).expect("a file");
    site.cluster.services[A].restart(&[]);
    site.cluster.hosts.heal(A);
    site.wait_for(A, FRESH);
    let (program, key) = site.start_at(A, || Program::start(client, "site"));
    site.cluster.hosts.proxies[A].cut();
    generate_key_pair(&program.module, program.session, "local").expect("a key pair");
    assert_eq!([A, B].map(|host| site.cluster.count_private_keys(host, "local")), [1, 0]);
    site.wait_for(A, STALE);
    assert_eq!(program.sign(key), CKR_OK);
    generate_key_pair(&program.module, program.session, "later").expect("a key pair");
    assert_eq!([A, B].map(|host| site.cluster.count_private_keys(host, "later")), [0, 1]);
    assert_contains(&read_log(client), "has not received the changes");
}
