//! Tests the client's transport under conditions that daemons face: newly forked workers, an unavailable DNS resolver,
//! names with several addresses, interval timers, connection limits and long outages. Names are resolved by the mock
//! resolver `c/resolver.c`.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand, run_for_json, strongroom};
use pkcs11_tests::forked::ForkedChild;
use pkcs11_tests::network::{Host, address, create_enrolment_string};
use pkcs11_tests::role::{Role, serve_requests};
use pkcs11_tests::service::socket;
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{Module, call, cheap_config, steps};
use std::io::Write;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::ptr::null_mut;
use std::time::{Duration, Instant};

/// All hosts listen on this port, because the addresses of one DNS name share a port.
const HOST_PORT: u16 = 19_466;

/// The polling interval for conditions that take several seconds to become true.
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns a loopback address that no other test uses.
fn allocate_unique_ip() -> String {
    let address = address();
    let (ip, port) = address.split_once(':').expect("a port");
    let count = port.parse::<u16>().expect("a number") - 20_000;
    format!("127.{}.{}", 130 + count, ip.splitn(3, '.').nth(2).expect("an IPv4 address with four octets"))
}

fn host_ip(host: &Host) -> &str {
    host.address.split_once(':').expect("a port").0
}

/// A test fixture: a token, its hosts, and the mock DNS names that its clients can resolve.
struct Deployment {
    hosts: Vec<Host>,
    config: PathBuf,
    environment: Vec<(String, String)>,
    temp_dir: tempfile::TempDir,
}

impl Deployment {
    /// Creates a token and starts its hosts. `settings` are added to the configuration's `[service]` table.
    fn new(hosts: usize, settings: &str) -> Deployment {
        let (directory, config) = cheap_config();
        std::fs::write(&config, format!("{}[service]\n{settings}", read_file_or_empty(&config)))
            .expect("a configuration");
        run_for_json(&config, &["cluster", "activate"]);
        pkcs11_tests::create_crypto_user(&config, "user", pkcs11_tests::PIN);
        let start = |_| {
            let mut host = Host {
                config: config.clone(),
                address: format!("{}:{HOST_PORT}", allocate_unique_ip()),
                service: None,
            };
            host.restart(&[]);
            host
        };
        let resolver = steps::build_preload_library(directory.path(), "resolver");
        let environment = [("LD_PRELOAD", &*resolver), ("TEST_NAMES", directory.path())]
            .map(|(name, path)| (name.to_owned(), path.display().to_string()));
        Deployment {
            hosts: (0..hosts).map(start).collect(),
            config,
            environment: environment.into(),
            temp_dir: directory,
        }
    }

    /// Enrols a client that knows its hosts by these names or IP addresses. Returns its configuration.
    fn enrolled_client_config(&self, name: &str, hosts: &[&str]) -> PathBuf {
        let config = self.temp_dir.path().join(name).join("config.toml");
        let first = &self.hosts[0].address;
        run_for_json(&config, &["enroll", &create_enrolment_string(&self.config, name, &[first], &[])]);
        let hosts: Vec<_> = hosts.iter().map(|host| format!("\"tls:{host}:{HOST_PORT}\"")).collect();
        let edit = |line: &str| match line.starts_with("service =") {
            true => format!("service = [{}]\n", hosts.join(", ")),
            false => format!("{line}\n"),
        };
        write_config_with_log(&config, &read_file_or_empty(&config).lines().map(edit).collect::<String>())
    }

    /// Writes a client configuration that uses the first host's Unix socket, and returns its path.
    fn write_local_client_config(&self) -> PathBuf {
        let socket = self.config.with_file_name(&self.hosts[0].address);
        let slot = format!("[[slot]]\nservice = \"unix:{}\"\n", socket.display());
        write_config_with_log(&self.temp_dir.path().join("local.toml"), &slot)
    }

    /// Starts a client process that has called only `C_Initialize`.
    fn start_client_process(&self, client: &Path) -> Role {
        Role::start_with(client, "role_program", &self.environment)
    }

    /// Sets the addresses that a name resolves to. With no addresses, lookups of the name fail.
    fn set_dns_addresses(&self, name: &str, addresses: &[&str]) {
        std::fs::write(self.temp_dir.path().join(name), addresses.join("\n")).expect("a name");
    }

    fn count_dns_lookups(&self) -> usize {
        read_file_or_empty(&self.temp_dir.path().join("lookups")).lines().count()
    }

    /// Returns the index of the only host among these that has served calls.
    fn active_host(&self, among: impl IntoIterator<Item = usize>) -> usize {
        let used: Vec<usize> = among.into_iter().filter(|host| self.hosts[*host].calls() > 0).collect();
        assert_eq!(used.len(), 1, "{used:?}");
        used[0]
    }
}

fn read_file_or_empty(file: &Path) -> String {
    std::fs::read_to_string(file).unwrap_or_default()
}

fn write_config_with_log(client: &Path, text: &str) -> PathBuf {
    std::fs::write(client, format!("log = {:?}\n{text}", client.with_extension("log")))
        .expect("a configuration");
    client.to_owned()
}

/// Counts the occurrences of a text in a client's log.
fn count_in_log(client: &Path, text: &str) -> usize {
    read_file_or_empty(&client.with_extension("log")).matches(text).count()
}

/// Sends a command to a client process. Returns its return code, and the seconds that it took.
fn run_timed_command(program: &mut Role, command: &str) -> (CK_RV, u64) {
    let begun = Instant::now();
    (program.request_number(command), begun.elapsed().as_secs())
}

/// An address that drops connection requests, because its backlog is full.
struct UnresponsiveAddress {
    ip: String,
    _sockets: (TcpListener, TcpStream),
}

impl UnresponsiveAddress {
    fn new() -> UnresponsiveAddress {
        let ip = allocate_unique_ip();
        let listener = TcpListener::bind((&*ip, HOST_PORT)).expect("a port");
        // SAFETY: changes the backlog of our own socket.
        assert_eq!(unsafe { libc::listen(listener.as_raw_fd(), 0) }, 0);
        let queued = TcpStream::connect((&*ip, HOST_PORT)).expect("a connection");
        UnresponsiveAddress { ip, _sockets: (listener, queued) }
    }
}

/// Interrupts the calling thread ten times a second, as an interval timer does.
fn start_interrupt_timer() {
    extern "C" fn ignore(_: libc::c_int) {}
    // SAFETY: the handler does nothing.
    let thread = unsafe {
        libc::signal(libc::SIGUSR1, ignore as *const () as libc::sighandler_t);
        libc::pthread_self()
    };
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(Duration::from_millis(100));
            // SAFETY: the target thread stays alive until the process is killed, so its ID remains valid.
            unsafe { libc::pthread_kill(thread, libc::SIGUSR1) };
        }
    });
}

/// Calls `C_GetTokenInfo`, which always reaches the service and needs no session.
fn call_get_token_info(module: &Module) -> CK_RV {
    call!(module, C_GetTokenInfo, 0, &mut CK_TOKEN_INFO::default())
}

#[test]
#[ignore = "a process of other tests"]
fn role_program() {
    let module = &Module::load();
    let initialize = || assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
    let call_service = || call_get_token_info(module);
    // Calls the service `count` times, and returns the highest return code, which is `CKR_OK` only if all calls
    // succeeded.
    let repeat = |count: &str| {
        (0..count.parse().expect("a number")).map(|_: u32| call_service()).max().expect("a call")
    };
    initialize();
    serve_requests(|word, rest| {
        let code = match word {
            "call" => repeat(rest),
            "threads" => std::thread::scope(|scope| {
                let threads = [(); 6].map(|()| scope.spawn(|| repeat(rest)));
                threads.map(|thread| thread.join().expect("a thread")).into_iter().max().expect("a call")
            }),
            "present" => (0..rest.parse().expect("a number")).fold(0, |flags, _: u32| {
                let mut info = CK_SLOT_INFO::default();
                assert_eq!(call!(module, C_GetSlotInfo, 0, &mut info), CKR_OK);
                flags | info.flags & CKF_TOKEN_PRESENT
            }),
            // Forks a worker that calls `C_Initialize` again, as libp11 does, and then calls the service. Replies 0 if
            // that call returns the code given in the request.
            "worker" => {
                let work = || {
                    initialize();
                    call_service().to_string() == rest
                };
                CK_RV::from(!ForkedChild::start(work).wait_for_success())
            }
            "reload" => {
                assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
                initialize();
                repeat(rest)
            }
            "timer" => {
                start_interrupt_timer();
                CKR_OK
            }
            _ => panic!("{word}"),
        };
        code.to_string()
    });
}

#[test]
fn forked_and_reinitialized_clients_wait_for_a_service_restart() {
    let mut site = Deployment::new(1, "");
    for client in
        [site.enrolled_client_config("web", &[host_ip(&site.hosts[0])]), site.write_local_client_config()]
    {
        let mut program = site.start_client_process(&client);
        assert_eq!(program.request_number("call 1"), CKR_OK);
        for words in ["worker 0", "reload 1"] {
            site.hosts[0].kill();
            let before = count_in_log(&client, "no service responds");
            program.send(words);
            wait_until("it misses the service", || count_in_log(&client, "no service responds") > before);
            site.hosts[0].restart(&[]);
            assert_eq!(program.read_response(), "0", "{words} at {client:?}");
        }
    }
}

/// Checks that a client needs no DNS after `C_Initialize`, because the resolver may be unavailable later: in a chroot,
/// or during a DNS outage.
#[test]
fn failover_and_workers_need_no_resolver_after_c_initialize() {
    let mut site = Deployment::new(2, "");
    let names = ["a.test", "b.test"];
    names.iter().zip(&site.hosts).for_each(|(name, host)| site.set_dns_addresses(name, &[host_ip(host)]));
    let mut program = site.start_client_process(&site.enrolled_client_config("web", &names));
    names.iter().for_each(|name| site.set_dns_addresses(name, &[]));
    assert_eq!((program.request_number("call 1"), program.request_number("worker 0")), (CKR_OK, 0));
    assert_eq!(site.count_dns_lookups(), 2);
    let first = site.active_host(0..2);
    site.hosts[first].kill();
    assert_eq!((program.request_number("call 1"), program.request_number("worker 0")), (CKR_OK, 0));
    site.hosts[first].restart(&[]);
    wait_until("it returns to its host", || {
        program.request_number("call 1") == CKR_OK && site.hosts[first].calls() > 0
    });
}

#[test]
fn program_starts_without_dns_from_the_saved_addresses() {
    let mut site = Deployment::new(2, "");
    let (client, environment) = (site.temp_dir.path().join("web/config.toml"), site.environment.clone());
    let run = |words: &[&str]| strongroom(&client, words).envs(environment.clone()).expect_success();
    site.set_dns_addresses("hsm.test", &[host_ip(&site.hosts[0])]);
    run(&["enroll", &create_enrolment_string(&site.config, "web", &[&format!("hsm.test:{HOST_PORT}")], &[])]);
    site.set_dns_addresses("hsm.test", &[]);
    let mut program = site.start_client_process(&client);
    assert_eq!(program.request_number("call 1"), CKR_OK);

    // DNS takes precedence: at once in a new program, and in a running one when the saved address fails.
    site.set_dns_addresses("hsm.test", &[host_ip(&site.hosts[1])]);
    let mut later = site.start_client_process(&client);
    assert_eq!(later.request_number("call 1"), CKR_OK);
    assert!(site.hosts[1].calls() > 0);
    site.hosts[0].kill();
    assert_eq!(program.request_number("call 1"), CKR_OK);

    // An update saves the new address silently, and one without DNS keeps it.
    assert_eq!(run(&["enroll", "--update", "--all"]), "");
    site.set_dns_addresses("hsm.test", &[]);
    assert_eq!(run(&["enroll", "--update", "--all"]), "");
    assert_eq!(site.start_client_process(&client).request_number("call 1"), CKR_OK);
}

#[test]
fn a_name_is_looked_up_again_when_its_address_fails() {
    let mut site = Deployment::new(2, "");
    site.set_dns_addresses("hsm.test", &[host_ip(&site.hosts[0])]);
    let mut program = site.start_client_process(&site.enrolled_client_config("web", &["hsm.test"]));
    assert_eq!(program.request_number("call 1"), CKR_OK);
    site.set_dns_addresses("hsm.test", &[host_ip(&site.hosts[1])]);
    assert_eq!((program.request_number("threads 20"), site.count_dns_lookups()), (CKR_OK, 1));
    site.hosts[0].kill();
    assert_eq!((program.request_number("call 1"), site.count_dns_lookups()), (CKR_OK, 2));
}

#[test]
fn one_host_of_several_is_found_at_its_new_address() {
    let mut site = Deployment::new(3, "");
    let names = ["a.test", "b.test"];
    names.iter().zip(&site.hosts).for_each(|(name, host)| site.set_dns_addresses(name, &[host_ip(host)]));
    let mut program = site.start_client_process(&site.enrolled_client_config("web", &names));
    assert_eq!(program.request_number("call 1"), CKR_OK);
    let preferred = site.active_host(0..2);
    site.hosts[preferred].kill();
    site.set_dns_addresses(names[preferred], &[host_ip(&site.hosts[2])]);
    wait_until("it follows the name", || {
        std::thread::sleep(SLOW_POLL_INTERVAL);
        assert_eq!(program.request_number("call 1"), CKR_OK);
        site.count_dns_lookups() > 2 && site.hosts[2].calls() > 0
    });
    assert_eq!(site.count_dns_lookups(), 3);
}

#[test]
fn a_failed_lookup_is_not_repeated_for_each_call() {
    let site = Deployment::new(1, "");
    let mut program = site.start_client_process(&site.enrolled_client_config("web", &["hsm.test"]));
    let (code, seconds) = run_timed_command(&mut program, "call 50");
    assert_eq!(code, CKR_TOKEN_NOT_PRESENT);
    assert!(site.count_dns_lookups() as u64 <= 3 + seconds, "{}", site.count_dns_lookups());
    site.set_dns_addresses("hsm.test", &[host_ip(&site.hosts[0])]);
    wait_until("the name is found", || program.request_number("call 1") == CKR_OK);
}

#[test]
fn a_name_with_several_addresses_fails_over_between_them() {
    let site = Deployment::new(3, "");
    site.set_dns_addresses("hsm.test", &site.hosts.iter().map(host_ip).collect::<Vec<_>>());
    let mut program = site.start_client_process(&site.enrolled_client_config("web", &["hsm.test"]));
    assert_eq!((program.request_number("call 1"), site.active_host(0..3)), (CKR_OK, 0));
    site.hosts[0].service().freeze();
    let (code, seconds) = run_timed_command(&mut program, "call 1");
    assert!(code == CKR_OK && seconds < 10, "{code:#x} after {seconds} s");
    assert_eq!(program.request_number("worker 0"), 0);
    site.hosts[0].service().signal(libc::SIGCONT);
    assert_eq!(program.request_number("threads 50"), CKR_OK);
    assert!(site.hosts[site.active_host(1..3)].calls() > 300, "the client must keep using the new address");
}

#[test]
fn address_at_its_connection_limit_is_skipped() {
    let site = Deployment::new(2, "connections = 1\n");
    site.set_dns_addresses("hsm.test", &[host_ip(&site.hosts[0]), host_ip(&site.hosts[1])]);
    let client = site.enrolled_client_config("web", &["hsm.test"]);
    let mut first = site.start_client_process(&client);
    assert_eq!((first.request_number("call 1"), site.active_host(0..2)), (CKR_OK, 0));
    let mut second = site.start_client_process(&client);
    assert_eq!(second.request_number("call 1"), CKR_OK);
    second.kill();
    wait_until("a command passes it over too", || {
        let listed = strongroom(&client, &["key", "list"]).envs(site.environment.clone()).output();
        listed.expect("the command").status.success()
    });
}

/// Checks that the client does not wait for each unresponsive address in turn. That would take 12 seconds for the eight
/// addresses here.
#[test]
fn unresponsive_addresses_delay_a_command_only_briefly() {
    let (site, silent) = (Deployment::new(1, ""), [(); 8].map(|()| UnresponsiveAddress::new()));
    let addresses: Vec<&str> = silent.iter().map(|hole| &*hole.ip).chain([host_ip(&site.hosts[0])]).collect();
    site.set_dns_addresses("hsm.test", &addresses);
    let mut list = strongroom(&site.enrolled_client_config("web", &["hsm.test"]), &["key", "list"]);
    let begun = Instant::now();
    let listed = list.envs(site.environment.clone()).output().expect("the command");
    assert!(listed.status.success() && begun.elapsed().as_secs() < 10, "{listed:?}, {:?}", begun.elapsed());
}

#[test]
fn an_interval_timer_does_not_prevent_a_failover() {
    let site = Deployment::new(2, "");
    let mut program = site.start_client_process(
        &site.enrolled_client_config("web", &[host_ip(&site.hosts[0]), host_ip(&site.hosts[1])]),
    );
    assert_eq!((program.request_number("timer on"), program.request_number("call 1")), (CKR_OK, CKR_OK));
    let first = site.active_host(0..2);
    site.hosts[first].service().freeze();
    program.send("call 1");
    wait_until("the other host gets the call", || site.hosts[1 - first].calls() > 0);
    assert_eq!(program.read_response(), "0");
}

/// Checks that threads share the client's existing connections when the service refuses more. They must not connect to
/// the DNS name's second address, because the service there does not have this client's sessions.
#[test]
fn threads_share_connections_when_the_service_is_at_its_limit() {
    let site = Deployment::new(2, "connections = 2\n");
    site.set_dns_addresses("hsm.test", &[host_ip(&site.hosts[0]), host_ip(&site.hosts[1])]);
    for (client, refusals) in
        [(site.enrolled_client_config("web", &["hsm.test"]), 2), (site.write_local_client_config(), 1)]
    {
        let mut program = site.start_client_process(&client);
        let (mut calls, begun) = (0, Instant::now());
        wait_until("connections are refused", || {
            std::thread::sleep(SLOW_POLL_INTERVAL);
            assert_eq!(program.request_number("threads 20"), CKR_OK);
            calls += 120;
            assert_eq!(count_in_log(&client, "no service responds"), 0);
            count_in_log(&client, "cannot open an additional connection") >= refusals
        });
        assert!(
            count_in_log(&client, "cannot open an additional connection") as u64
                <= 1 + begun.elapsed().as_secs() / 5
        );
        assert_eq!(site.hosts[0].calls(), calls, "the client must not drop any connection");
        program.kill();
        wait_until("its connections end", || site.hosts[0].calls() == 0);
    }
}

/// Calls time out after 30 seconds, so this test takes that long. All of its cases share that wait.
#[test]
fn calls_fail_fast_after_a_30_second_outage_and_then_recover() {
    let (site, hole) = (Deployment::new(2, ""), UnresponsiveAddress::new());
    let (first, second) = (host_ip(&site.hosts[0]), host_ip(&site.hosts[1]));
    let clients = [
        site.enrolled_client_config("one", &[first]),
        site.enrolled_client_config("two", &[first, second]),
        site.write_local_client_config(),
    ];
    let unreachable = site.enrolled_client_config("late", &["late.test"]);
    site.set_dns_addresses("late.test", &[&hole.ip]);
    let mut programs = clients.each_ref().map(|client| site.start_client_process(client));
    for program in &mut programs {
        assert_eq!((program.request_number("timer on"), program.request_number("call 1")), (CKR_OK, CKR_OK));
    }
    site.hosts.iter().for_each(|host| host.service().freeze());
    let fails_at_once = |program: &mut Role| {
        for (words, expected) in [("call 50", CKR_TOKEN_NOT_PRESENT), ("present 50", 0), ("worker 224", 0)] {
            let (code, seconds) = run_timed_command(program, words);
            assert!(code == expected && seconds < 4, "{words}: {code:#x} after {seconds} s");
        }
    };
    let recovers =
        |program: &mut Role| wait_until("it recovers", || program.request_number("call 1") == CKR_OK);
    std::thread::scope(|scope| {
        // Each client's call must time out after about 30 seconds, although the frozen services never answer.
        let waits = programs.each_mut().map(|program| {
            scope.spawn(|| {
                let (code, seconds) = run_timed_command(program, "call 1");
                assert!(
                    [CKR_TOKEN_NOT_PRESENT, CKR_DEVICE_REMOVED].contains(&code)
                        && (29..36).contains(&seconds),
                    "{code:#x} after {seconds} s"
                );
                fails_at_once(program);
            })
        });
        let begun = Instant::now();
        let late = scope.spawn(|| {
            let mut late = site.start_client_process(&unreachable);
            assert_eq!(late.request_number("present 1"), 0);
            fails_at_once(&mut late);
            late
        });
        while !waits.iter().all(|wait| wait.is_finished()) && begun.elapsed().as_secs() < 50 {
            std::thread::sleep(SLOW_POLL_INTERVAL);
        }
        site.hosts.iter().for_each(|host| host.service().signal(libc::SIGCONT));
        site.set_dns_addresses("late.test", &[first]);
        recovers(&mut late.join().expect("the client that started during the outage"));
    });
    for program in &mut programs {
        recovers(program);
        assert_eq!(program.request_number("present 1"), CKF_TOKEN_PRESENT);
    }
}

#[test]
fn client_disconnect_is_not_logged_as_a_warning() {
    /// A guard that kills the service process when it is dropped.
    struct KillOnDrop(std::process::Child);
    impl Drop for KillOnDrop {
        fn drop(&mut self) {
            let _ = self.0.kill().and_then(|()| self.0.wait());
        }
    }
    let (directory, config) = cheap_config();
    let (log, socket) = (directory.path().join("log"), socket(&config));
    let mut serve = cli::program();
    serve.arg("--config").arg(&config).args(["serve", "--socket"]).arg(&socket);
    let _service =
        KillOnDrop(serve.stderr(std::fs::File::create(&log).expect("a log")).spawn().expect("a service"));
    wait_until("the service listens", || socket.exists() && UnixStream::connect(&socket).is_ok());
    let greeting = [&[0x81][..], &[0; 24]].concat();
    let mut deaf = UnixStream::connect(&socket).expect("a connection");
    deaf.shutdown(Shutdown::Read).and_then(|()| deaf.write_all(&greeting)).expect("a greeting");
    wait_until("the service closes the connection", || deaf.write(&[]).is_err());
    let mut wrong = UnixStream::connect(&socket).expect("a connection");
    wrong.write_all(&[&greeting[..], &[1, 0, 0, 0, 0xff]].concat()).expect("a malformed request");
    wait_until("real trouble is logged", || read_file_or_empty(&log).contains("a malformed request"));
    assert!(!read_file_or_empty(&log).contains("Broken pipe"), "{}", read_file_or_empty(&log));
}
