//! Remote clients while the hosts of their cluster are replaced, become stale, are killed and are drained, in random
//! order. Each kind of event happens once, or for as long as `SOAK_SECONDS` says. The properties:
//!
//! * A running program's signatures never fail, although nobody updates its files.
//! * Five seconds after a suspension, neither that program nor a new process signs with the key.
//! * Changes succeed while one host is stale, and no acknowledged key is lost or created twice.
//! * Clients leave a removed host that keeps serving, and new processes do not log in there.
//! * A client that was off all the time catches up, given the address of one member.

use crate::support::served::{ServedCluster, find_private_keys, generate_key_pair};
use crate::support::{A, B, C};
use cryptoki_sys::*;
use pkcs11_tests::cli::{RunCommand, run_for_json, strongroom};
use pkcs11_tests::fault_proxy::Direction;
use pkcs11_tests::keys::sign;
use pkcs11_tests::network::{Host, load_client_module};
use pkcs11_tests::seeded_rng::{SeededRng, env_setting};
use pkcs11_tests::wait::{poll_until_ok, poll_until_some, wait_until};
use pkcs11_tests::{Module, RW, call};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// How long clients may use a host that is out of sync.
const STALENESS_LIMIT: Duration = Duration::from_secs(5);
const SIGNATURE_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug)]
enum Event {
    Stale,
    ReplaceRunningHost,
    ReplaceDeadHost,
    ReplaceHostThatKeepsServing,
    Kill,
    Drain,
}

struct Soak<'a> {
    cluster: ServedCluster,
    rng: SeededRng,
    /// The member name of each host.
    names: [String; 3],
    /// The running program, and the session in which it makes changes.
    program: (&'a Module, CK_SESSION_HANDLE),
    /// The configuration of a client that runs `enroll --update` after each replacement, and only short processes.
    updated_client: PathBuf,
    /// The labels of the keys whose creation was acknowledged.
    created: Vec<String>,
}

fn command_signs(client: &Path, label: &str) -> bool {
    strongroom(client, &["crypto", "sign", label, "--data", "text", "--json"]).run().status.success()
}

impl Soak<'_> {
    fn run(&mut self, event: Event) {
        // Events at the host in use matter most.
        let in_use = self.host_in_use();
        let host = if matches!(event, Event::Kill) { self.rng.next_below(3) } else { in_use };
        println!("{event:?} at {}", self.names[host]);
        match event {
            Event::Stale => self.suspend_behind_stale_host(host),
            Event::ReplaceRunningHost => self.remove(host),
            Event::ReplaceDeadHost => {
                self.cluster.services[host].kill();
                self.cluster.hosts.kill_agent(host);
                self.remove(host);
            }
            Event::ReplaceHostThatKeepsServing => self.remove_unreachable_host(host),
            Event::Kill => self.cluster.services[host].restart(&[]),
            Event::Drain => {
                self.cluster.services[host].run_serve_command(&["drain"]);
                assert_ne!(self.host_in_use(), host);
                self.cluster.services[host].restart(&[]);
            }
        }
        if !matches!(event, Event::Stale | Event::Kill | Event::Drain) {
            self.rebuild(host);
        }
        self.create_key();
        assert!(command_signs(&self.updated_client, "site"));
    }

    /// Waits until exactly one host receives the running program's calls, and returns it.
    fn host_in_use(&self) -> usize {
        let calls = || -> Vec<u64> { self.cluster.services.iter().map(Host::calls).collect() };
        let mut before = calls();
        poll_until_some("one host gets the calls", || {
            let after = calls();
            let busy: Vec<_> = [A, B, C].into_iter().filter(|host| after[*host] > before[*host]).collect();
            before = after;
            (busy.len() == 1).then(|| busy[0])
        })
    }

    fn create_key(&mut self) -> (String, CK_OBJECT_HANDLE) {
        let ((module, session), label) = (self.program, format!("key-{}", self.created.len()));
        let key = generate_key_pair(module, session, &label).expect("a healthy host should create the key");
        self.created.push(label.clone());
        (label, key)
    }

    fn suspend_behind_stale_host(&mut self, host: usize) {
        let ((module, session), (label, key)) = (self.program, self.create_key());
        wait_until("all have the key", || {
            [A, B, C].into_iter().all(|host| self.cluster.count_private_keys(host, &label) == 1)
        });
        let (hosts, cause) = (&mut self.cluster.hosts, self.rng.next_below(4));
        match cause {
            0 => hosts.proxies[host].cut(),
            1 => hosts.proxies[host].hold(Direction::Response),
            2 => hosts.signal_agent(host, libc::SIGSTOP),
            _ => hosts.kill_agent(host),
        }
        let deadline = Instant::now() + STALENESS_LIMIT;
        hosts.strongroom((host + 1) % 3, &["key", "suspend", &label], "");
        // The limit is a promise about time, so no condition can replace this wait.
        std::thread::sleep(deadline.saturating_duration_since(Instant::now()));
        assert_ne!(sign(module, session, key), CKR_OK, "cause {cause}");
        assert!(!command_signs(&self.updated_client, &label), "cause {cause}");
        self.create_key();
        let hosts = &mut self.cluster.hosts;
        hosts.proxies[host].heal();
        hosts.kill_agent(host);
        hosts.start_agent(host);
    }

    fn remove(&self, host: usize) {
        self.cluster.hosts.strongroom((host + 1) % 3, &["cluster", "remove", &self.names[host]], "");
    }

    fn remove_unreachable_host(&self, host: usize) {
        self.cluster.hosts.proxies[host].cut();
        self.remove(host);
        let removed = &self.cluster.services[host];
        // The program may leave sooner, because the host is stale. But it is trusted until both others have signed.
        self.wait_for_status("a new process follows the member list without the host", |table| {
            let has_dropped =
                find_row(table, &removed.address).is_none_or(|row| row.contains("not a member"));
            has_dropped && table.contains("answers")
        });
        wait_until("the program leaves the removed host", || !removed.has_login());
        // This client's file still lists the removed host.
        let module = load_client_module(&self.updated_client);
        module.user();
        assert!(!removed.has_login(), "{:?}", removed.connections());
        assert_eq!(call!(module, C_Finalize, std::ptr::null_mut()), CKR_OK);
    }

    fn rebuild(&mut self, host: usize) {
        self.names[host] = format!("host-{}", self.created.len());
        self.cluster.rebuild_host(host, &self.names[host]);
        let address = &self.cluster.services[host].address;
        self.wait_for_status("the other client finds the new host", |table| {
            find_row(table, address).is_some_and(|row| row.contains("answers"))
        });
        run_for_json(&self.updated_client, &["enroll", "--update"]);
    }

    /// Waits until a new process of the updated client prints the expected table of hosts.
    fn wait_for_status(&self, what: &str, is_expected: impl Fn(&str) -> bool) {
        poll_until_ok(what, || {
            let status = strongroom(&self.updated_client, &["serve", "status"]).run();
            is_expected(&String::from_utf8_lossy(&status.stdout)).then_some(()).ok_or(format!("{status:?}"))
        });
    }
}

fn find_row<'a>(table: &'a str, address: &str) -> Option<&'a str> {
    table.lines().find(|row| row.contains(address))
}

/// Returns each kind of event once, in random order.
fn shuffled_events(rng: &mut SeededRng) -> [Event; 6] {
    use Event::*;
    let mut events = [Stale, ReplaceRunningHost, ReplaceDeadHost, ReplaceHostThatKeepsServing, Kill, Drain];
    events.sort_by_cached_key(|_| rng.next_u64());
    events
}

#[test]
fn clients_follow_random_changes() {
    let (seconds, seed) = (env_setting("SOAK_SECONDS", 0), env_setting("SOAK_SEED", 1));
    println!("SOAK_SEED={seed}");
    let cluster = ServedCluster::new(3, "");
    let [running_client, updated_client, off_client] =
        ["running", "updated", "off"].map(|name| cluster.enroll(name));
    let first_address = cluster.services[A].address.clone();
    let module = load_client_module(&running_client);
    let session = module.user();
    let site = generate_key_pair(&module, session, "site").expect("a pair");
    let (rng, names) = (SeededRng(seed), ["a", "b", "c"].map(String::from));
    let mut soak =
        Soak { cluster, rng, names, program: (&module, session), updated_client, created: Vec::new() };
    let end = Instant::now() + Duration::from_secs(seconds);
    std::thread::scope(|scope| {
        // Dropping the sender stops the signer, also after a panic.
        let (_running, stopped) = channel::<()>();
        let (module, session) = (&module, module.session(RW).expect("a session"));
        let signer = scope.spawn(move || {
            while stopped.recv_timeout(SIGNATURE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                assert_eq!(sign(module, session, site), CKR_OK);
            }
        });
        loop {
            shuffled_events(&mut soak.rng).into_iter().for_each(|event| soak.run(event));
            if Instant::now() >= end || signer.is_finished() {
                break;
            }
        }
    });

    soak.cluster.hosts.assert_all_converged();
    for label in &soak.created {
        assert_eq!(find_private_keys(&module, session, label).len(), 1, "{label}");
    }
    let text = std::fs::read_to_string(&off_client).expect("a configuration");
    std::fs::write(&off_client, text.replace(&first_address, &soak.cluster.services[A].address))
        .expect("write");
    assert!(command_signs(&off_client, "site"));
}
