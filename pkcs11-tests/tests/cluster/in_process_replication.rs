//! Tests which process replicates a host's changes. It can be the agent (`strongroom agent`), which has precedence; a
//! background thread in an application that loaded the module; or the thread that makes a write.
//!
//! The test applications are separate processes on host B. They fork, are killed, and exit in various ways. The tests
//! share one cluster (`support/shared.rs`), so each must use unique names.

use crate::support::{A, B, TestCluster, shared};
use cryptoki_sys::*;
use pkcs11_tests::descriptor_reuse::ApplicationFiles;
use pkcs11_tests::forked::{ForkedChild, are_standard_streams_closed, close_standard_streams};
use pkcs11_tests::keys::{P256, bytes, yes};
use pkcs11_tests::role::{Role, serve_requests};
use pkcs11_tests::wait::{WAIT_TIMEOUT, poll_until_some};
use pkcs11_tests::{Module, PIN, RW, call};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::Child;
use std::ptr::{addr_of_mut, null_mut};
use std::time::{Duration, Instant};

/// A configuration line with a quorum timeout long enough for writes to be acknowledged even on a busy machine.
const LONG_QUORUM_TIMEOUT: &str = "quorum_timeout_ms = 30000";
const LONG_QUORUM_TIMEOUT_NO_THREAD: &str = "background = false\nquorum_timeout_ms = 30000";

/// Returns the shared test cluster after killing host B's replication agent, so that applications on B must replicate
/// for themselves.
fn cluster_without_agent_on_b() -> shared::ClusterGuard {
    let mut hosts = shared::hosts();
    hosts.kill_agent(B);
    hosts
}

/// Starts host B's replication agent, and checks that all hosts converge, even if the test's applications were killed
/// or partitioned.
fn assert_converges_with_agent(hosts: &mut TestCluster) {
    hosts.start_agent(B);
    hosts.assert_all_converged();
}

/// Starts an application process on host B, which calls C_Initialize and logs in. `threads` is `allowed` or
/// `forbidden`, and says whether the module may create threads.
fn program(config: &Path, threads: &str) -> Role {
    let mut role = Role::start(config, "role_program");
    let answer = role.request(&format!("initialize {threads}"));
    assert!(answer.starts_with("0:"), "C_Initialize: {answer}");
    assert_eq!(role.request("threads -"), "0:0", "no thread should start before the first use");
    assert_eq!(role.request("login -"), "0");
    role
}

/// The resident memory of a process, in MiB.
fn resident_mib(process: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).expect("status");
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).expect("a line");
    line.split_whitespace().nth(1).expect("KiB").parse::<u64>().expect("a number") / 1024
}

/// Generates a key pair in the application. Returns how long that took.
fn time_key_generation(role: &mut Role, label: &str) -> Duration {
    let answer = role.request(&format!("pair {label}"));
    let (code, micros) = answer.split_once(':').expect("code and time");
    assert_eq!(code, "0", "{label}");
    Duration::from_micros(micros.parse().expect("a number"))
}

/// Waits until the process with this ID has taken over replication for host B. Returns how long that took.
fn wait_until_replicator_is(hosts: &TestCluster, process: u32) -> Duration {
    let since = Instant::now();
    poll_until_some("it keeps B in step", || {
        let output = hosts.replicator_status(B)?;
        (output["pid"] == process && output["connected"] == true).then_some(())
    });
    since.elapsed()
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times[times.len() / 2]
}

#[test]
fn caller_replicates_its_write_without_background_thread() {
    let hosts = &*cluster_without_agent_on_b();
    let never = hosts.single_host_config(B, LONG_QUORUM_TIMEOUT_NO_THREAD);
    let config = hosts.single_host_config(B, LONG_QUORUM_TIMEOUT);
    for (what, config, threads) in [("forbidden", &config, "forbidden"), ("switched off", &never, "allowed")]
    {
        let mut role = program(config, threads);
        let times: Vec<_> =
            (0..7).map(|n| time_key_generation(&mut role, &format!("alone-{threads}-{n}"))).collect();
        println!("threads {what}: a quorum write that connects by itself: {:?}", median(times));
        assert_eq!(role.request("threads -"), "0:0", "no thread should be running when threads are {what}");
        assert!(hosts.replicator_status(B).is_none(), "replication should stop when the call returns");
        role.finish();
    }
    let begun = Instant::now();
    hosts.strongroom(
        B,
        &["key", "generate-symmetric", "aes", "--key-length-bytes", "32", "--label", "by-command"],
        "",
    );
    println!("the command, without an agent: {:?}", begun.elapsed());
    let user = hosts.user(A);
    poll_until_some("all are on A", || hosts.find(user, "alone-forbidden-6").first().copied());
    assert_eq!(hosts.find(user, "alone-allowed-6").len(), 1);
    // When several applications without a replication thread write at once, they connect to etcd one at a time. Each
    // also sends the others' pending changes.
    let mut roles: Vec<_> = (0..6).map(|_| program(&never, "allowed")).collect();
    let begun = Instant::now();
    roles.iter_mut().enumerate().for_each(|(n, role)| role.send(&format!("pair crowd-{n}")));
    let responses: Vec<_> = roles.iter_mut().map(Role::read_response).collect();
    println!("6 programs at once, each by itself: {:?}", begun.elapsed());
    assert!(responses.iter().all(|answer| answer.starts_with("0:")), "{responses:?}");
    roles.into_iter().for_each(Role::finish);
    // When etcd is unreachable, a write fails with the same error as it does with a replication agent.
    hosts.proxies[B].cut();
    let mut role = program(&never, "allowed");
    let answer = role.request("pair unreachable");
    assert!(answer.starts_with(&format!("{CKR_TOKEN_WRITE_PROTECTED}:")), "{answer}");
    hosts.proxies[B].heal();
    assert_eq!(role.request("find unreachable"), "0", "the rejected write should have no effect");
    time_key_generation(&mut role, "reachable");
    role.finish();
}

/// Checks that a broken etcd connection does not raise SIGPIPE. The test applications use the default action, so the
/// signal would kill them.
#[test]
fn caller_survives_broken_connection() {
    let hosts = &mut *cluster_without_agent_on_b();
    for config in [hosts.single_host_config(B, "background = false"), hosts.single_host_config(B, "")] {
        let mut role = program(&config, "allowed");
        assert_eq!(role.request("sigpipe default"), "done");
        for round in 0..6 {
            role.send(&format!("pair broken-{round}"));
            std::thread::sleep(Duration::from_millis(40 * round));
            hosts.proxies[B].cut();
            role.read_response();
            hosts.proxies[B].heal();
        }
        poll_until_some("it is back", || role.request("pair mended").starts_with("0:").then_some(()));
        role.finish();
    }
    assert_converges_with_agent(hosts);
}

#[test]
fn replication_keeps_no_descriptor_of_a_standard_stream() {
    let hosts = &mut *cluster_without_agent_on_b();
    for options in [LONG_QUORUM_TIMEOUT, LONG_QUORUM_TIMEOUT_NO_THREAD] {
        let mut role = Role::start(&hosts.single_host_config(B, options), "role_without_standard_streams");
        assert_eq!(role.request("write -"), "true", "{options}");
        role.finish();
    }
    assert_converges_with_agent(hosts);
}

#[test]
#[ignore = "a role of the test above"]
fn role_without_standard_streams() {
    let write = || {
        close_standard_streams();
        let module = Module::load();
        assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
        let public = [bytes(CKA_EC_PARAMS, P256)];
        module.generate_pair(module.user(), CKM_EC_KEY_PAIR_GEN, &public, &[yes(CKA_TOKEN)]).expect("a key");
        // The background thread may have a file open for a moment.
        poll_until_some("the numbers are free", || are_standard_streams_closed().then_some(true))
    };
    serve_requests(|_, _| ForkedChild::start(write).wait_for_success().to_string());
}

/// Simulates a daemon that closes all file descriptors, including the module's etcd connection and lock file, and
/// reuses their numbers. The module connects again, and must not damage the daemon's files.
///
/// The daemon runs without the module's background thread, which would race with the closing of descriptors: see
/// docs/specification/storage.md.
#[test]
fn a_program_that_reuses_all_descriptors_keeps_its_files() {
    let hosts = &mut *cluster_without_agent_on_b();
    let mut daemon = program(&hosts.single_host_config(B, LONG_QUORUM_TIMEOUT_NO_THREAD), "allowed");
    time_key_generation(&mut daemon, "before-closing");
    assert_ne!(daemon.request_number("reuse all"), 0);
    poll_until_some("it has given up the lock", || hosts.replicator_status(B).is_none().then_some(()));
    assert!(daemon.request("pair without-descriptors").starts_with("0:"));
    hosts.start_agent(B);
    poll_until_some("the agent sends it", || {
        daemon.request("pair after-closing").starts_with("0:").then_some(())
    });
    assert_eq!(daemon.request("intact -"), "true");
    daemon.finish();
    hosts.kill_agent(B);
    assert_converges_with_agent(hosts);
}

#[test]
fn replication_fails_over_when_process_is_killed() {
    let hosts = &mut *cluster_without_agent_on_b();
    let config = hosts.single_host_config(B, LONG_QUORUM_TIMEOUT);
    let mut first = program(&config, "allowed");
    let before = resident_mib(first.pid());
    println!(
        "C_Initialize, and a thread is connected after {:?}",
        wait_until_replicator_is(hosts, first.pid())
    );
    println!("memory of the program before and after: {before} and {} MiB", resident_mib(first.pid()));
    let blocked = u64::from_str_radix(&first.request("blocked -"), 16).expect("a mask");
    let all = (1..32).filter(|signal| ![4, 5, 7, 8, 9, 11, 19, 31].contains(signal));
    assert!(all.into_iter().all(|signal| blocked & (1 << (signal - 1)) != 0), "{blocked:x}");
    let mut second = program(&config, "allowed");
    let times: Vec<_> = (0..7).map(|n| time_key_generation(&mut first, &format!("own-thread-{n}"))).collect();
    println!("a quorum write by the program's own thread: {:?}", median(times));
    let times: Vec<_> =
        (0..7).map(|n| time_key_generation(&mut second, &format!("others-thread-{n}"))).collect();
    println!("a quorum write by another program's thread: {:?}", median(times));
    println!("8 threads that make 5 pairs each: {}", second.request("storm 8"));
    let user = hosts.user(A);
    poll_until_some("they are on A", || hosts.find(user, "others-thread-6").first().copied());
    hosts.generate_pair(user, "for-b");
    poll_until_some("and A's are here", || (second.request("find for-b") == "1").then_some(()));
    let mut taken = Vec::new();
    for _ in 0..3 {
        let next = second.pid();
        first.kill();
        taken.push(wait_until_replicator_is(hosts, next));
        first = std::mem::replace(&mut second, program(&config, "allowed"));
    }
    println!("killed, and the next one is connected after {taken:?}");
    // A write succeeds even between the death of one replicating process and the takeover by the next.
    first.kill();
    println!("the first write after a kill: {:?}", time_key_generation(&mut second, "in-the-gap"));
    // Kill the replicating process before it has sent another application's change. That application must then send the
    // change itself, from its background thread or within the blocked call.
    let first = kill_replicator_during_write(hosts, second, program(&config, "allowed"), "by-its-thread");
    let threadless = program(&hosts.single_host_config(B, LONG_QUORUM_TIMEOUT_NO_THREAD), "allowed");
    kill_replicator_during_write(hosts, first, threadless, "by-itself").finish();
    assert_converges_with_agent(hosts);
}

/// Freezes the process that replicates for host B, lets `writer` start generating a key, and then kills the frozen
/// process. Asserts that the write still succeeds, and returns `writer`.
fn kill_replicator_during_write(
    hosts: &TestCluster,
    replicator: Role,
    mut writer: Role,
    label: &str,
) -> Role {
    wait_until_replicator_is(hosts, replicator.pid());
    send_signal(replicator.pid(), libc::SIGSTOP);
    writer.send(&format!("pair {label}"));
    std::thread::sleep(Duration::from_millis(300));
    let killed = Instant::now();
    replicator.kill();
    let answer = writer.read_response();
    println!("killed before it sent a change, which was sent {label} {:?} later", killed.elapsed());
    assert!(answer.starts_with("0:"), "{answer}");
    writer
}

/// The files and connections that a process has open, as the links in /proc name them.
fn open_descriptors(process: u32) -> Vec<String> {
    let entries = std::fs::read_dir(format!("/proc/{process}/fd")).expect("descriptors").flatten();
    entries
        .filter_map(|entry| std::fs::read_link(entry.path()).ok())
        .map(|to| to.display().to_string())
        .collect()
}

/// Returns the number of TCP connections that a process has to any of these ports.
fn connection_count(process: u32, ports: &[u16]) -> usize {
    let table = std::fs::read_to_string("/proc/net/tcp").expect("connections");
    let of_these = |row: &&str| {
        let remote = row.split_whitespace().nth(2).and_then(|far| far.split_once(':')).map(|(_, port)| port);
        remote.is_some_and(|port| ports.iter().any(|wanted| format!("{wanted:04X}") == port))
    };
    let inodes = table.lines().filter(of_these).filter_map(|row| row.split_whitespace().nth(9));
    let sockets: Vec<_> = inodes.map(|inode| format!("socket:[{inode}]")).collect();
    open_descriptors(process).iter().filter(|link| sockets.contains(link)).count()
}

#[test]
fn forked_child_inherits_no_connection_or_lock() {
    let hosts = &mut *cluster_without_agent_on_b();
    let config = hosts.single_host_config(B, LONG_QUORUM_TIMEOUT);
    let (mut parent, ports) = (program(&config, "allowed"), &hosts.proxies[B].ports);
    wait_until_replicator_is(hosts, parent.pid());
    assert_eq!(connection_count(parent.pid(), ports), 1);
    let child: u32 = parent.request("fork idle").parse().expect("a process");
    assert_eq!(connection_count(child, ports), 0, "the child must not inherit the etcd connection");
    let inherited = open_descriptors(child);
    let ours = |link: &&String| link.contains("inotify") || link.contains(".sync");
    assert_eq!(inherited.iter().find(ours), None);
    time_key_generation(&mut parent, "after-a-fork");
    // Fork repeatedly while the parent's background thread is receiving keys from host A. Each child uses the module
    // that it inherited.
    let user = hosts.user(A);
    parent.send("forks 60");
    (0..20).for_each(|n| hosts.generate_pair(user, &format!("while-b-forks-{n}")));
    println!("60 forks, of a program whose thread takes 20 pairs: {} us", parent.read_response());
    poll_until_some("all have come", || (parent.request("find while-b-forks-19") == "1").then_some(()));
    assert_eq!(connection_count(parent.pid(), ports), 1, "the parent's connection should stay open");
    // The child outlives its parent, and holds none of the parent's locks.
    let other = program(&config, "allowed");
    parent.kill();
    let taken = wait_until_replicator_is(hosts, other.pid());
    println!("killed, with a child that lives on, and the next one is connected after {taken:?}");
    end(child);
    other.finish();
    // A child that calls C_Initialize starts its own background thread.
    let mut parent = program(&config, "allowed");
    wait_until_replicator_is(hosts, parent.pid());
    let child: u32 = parent.request("fork own").parse().expect("a process");
    parent.kill();
    wait_until_replicator_is(hosts, child);
    end(child);
    assert_converges_with_agent(hosts);
}

fn send_signal(process: u32, signal: i32) {
    // SAFETY: the target was started by this test or by one of its helper processes, and lives until the test kills it.
    assert_eq!(unsafe { libc::kill(process as i32, signal) }, 0);
}

fn end(child: u32) {
    send_signal(child, libc::SIGKILL);
}

/// Reads an agent's log until a line contains `what`.
fn wait_for_log_line(agent: &mut Child, what: &str) {
    let stderr = agent.stderr.as_mut().expect("stderr");
    let mut lines = BufReader::new(stderr).lines().map(|line| line.expect("line"));
    assert!(lines.any(|line| line.contains(what)), "the agent never logged {what:?}");
}

#[test]
fn agent_takes_precedence_over_background_threads() {
    let hosts = &*cluster_without_agent_on_b();
    let config = hosts.single_host_config(B, LONG_QUORUM_TIMEOUT);
    let mut role = program(&config, "allowed");
    wait_until_replicator_is(hosts, role.pid());
    let mut agent = hosts.spawn_extra_agent(B, &[]);
    let taken = wait_until_replicator_is(hosts, agent.id());
    println!("an agent starts, and is connected in a thread's place after {taken:?}");
    let times: Vec<_> = (0..7).map(|n| time_key_generation(&mut role, &format!("by-an-agent-{n}"))).collect();
    println!("a quorum write by an agent: {:?}", median(times));
    let mut second = hosts.spawn_extra_agent(B, &[]);
    wait_for_log_line(&mut second, "Another agent is already replicating this token.");
    assert_eq!(second.wait().expect("agent").code(), Some(1));
    let mut standby = hosts.spawn_extra_agent(B, &["--standby"]);
    wait_for_log_line(&mut standby, "standing by: another agent, process");
    agent.kill().expect("kill");
    let taken = wait_until_replicator_is(hosts, standby.id());
    println!("killed, and the agent that stood by is connected after {taken:?}");
    standby.kill().expect("kill");
    let taken = wait_until_replicator_is(hosts, role.pid());
    println!("killed, and the thread is connected again after {taken:?}");
    agent.wait().expect("agent");
    standby.wait().expect("agent");
    role.finish();
}

#[test]
fn a_program_starts_and_ends_without_waiting_for_etcd() {
    let hosts = &*cluster_without_agent_on_b();
    let config = hosts.single_host_config(B, "");
    hosts.proxies[B].cut();
    let mut role = Role::start(&config, "role_program");
    // A call that waited for etcd would always exceed the time limits below. A correct call may exceed them
    // occasionally on a busy machine, so retry.
    let took =
        |answer: String| -> u64 { answer.strip_prefix("0:").expect("CKR_OK").parse().expect("a number") };
    poll_until_some("C_Initialize and C_Finalize are fast without etcd", || {
        let begun = took(role.request("initialize allowed"));
        assert_eq!(role.request("login -"), "0");
        poll_until_some("the thread knows that it is cut off", || {
            (hosts.replicator_status(B)?["last_error"] != "").then_some(())
        });
        let ended = took(role.request("finalize -"));
        println!("without etcd: C_Initialize {begun} us, C_Finalize {ended} us");
        assert_eq!(role.request("threads -"), "0:0");
        (begun < 500_000 && ended < 1_000_000).then_some(())
    });
    hosts.proxies[B].heal();
    // Repeat the check while etcd is reachable.
    assert!(role.request("initialize allowed").starts_with("0:"));
    assert_eq!(role.request("login -"), "0");
    wait_until_replicator_is(hosts, role.pid());
    let answer = role.request("finalize -");
    println!("connected: C_Finalize {} us", &answer[2..]);
    assert_eq!(role.request("threads -"), "0:0");
    assert!(hosts.replicator_status(B).is_none());
    role.finish();
}

#[test]
fn program_with_background_thread_exits_cleanly() {
    let hosts = &*cluster_without_agent_on_b();
    let config = hosts.single_host_config(B, "");
    for exit_method in ["exit", "dlclose", "return"] {
        let mut role = program(&config, "allowed");
        wait_until_replicator_is(hosts, role.pid());
        let begun = Instant::now();
        if exit_method != "return" {
            role.send(&format!("end {exit_method}"));
        }
        role.finish();
        assert!(begun.elapsed() < WAIT_TIMEOUT, "{exit_method}");
    }
}

/// The state of the test application, a subprocess that calls the module when the test requests it.
struct Program {
    own: ApplicationFiles,
    module: Option<Module>,
    session: CK_SESSION_HANDLE,
    /// How many threads there were before the module was loaded.
    before: usize,
}

impl Program {
    fn module(&self) -> &Module {
        self.module.as_ref().expect("the module")
    }

    fn time_call(f: impl FnOnce() -> CK_RV) -> String {
        let begun = Instant::now();
        let code = f();
        format!("{code}:{}", begun.elapsed().as_micros())
    }

    fn initialize(&self, threads: &str) -> CK_RV {
        let mut arguments = CK_C_INITIALIZE_ARGS { flags: CKF_OS_LOCKING_OK, ..Default::default() };
        if threads == "forbidden" {
            arguments.flags |= CKF_LIBRARY_CANT_CREATE_OS_THREADS;
        }
        call!(self.module(), C_Initialize, addr_of_mut!(arguments).cast())
    }

    fn log_in(&mut self) -> CK_RV {
        self.session = self.module().session(RW).expect("a session");
        self.module().login(self.session, CKU_USER, PIN).err().unwrap_or(CKR_OK)
    }

    fn pair(&self, label: &str) -> CK_RV {
        self.generate_pair_in_session(self.session, label)
    }

    fn generate_pair_in_session(&self, session: CK_SESSION_HANDLE, label: &str) -> CK_RV {
        let own = [yes(CKA_TOKEN), bytes(CKA_LABEL, label.as_bytes())];
        let public = [&own[..], &[bytes(CKA_EC_PARAMS, P256)]].concat();
        let made = self.module().generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &own);
        made.err().unwrap_or(CKR_OK)
    }

    fn handle_request(&mut self, word: &str, rest: &str) -> String {
        match word {
            "initialize" => Self::time_call(|| self.initialize(rest)),
            "finalize" => Self::time_call(|| call!(self.module(), C_Finalize, null_mut())),
            "login" => self.log_in().to_string(),
            "pair" => Self::time_call(|| self.pair(rest)),
            "find" => {
                let wanted = [bytes(CKA_LABEL, rest.as_bytes()), yes(CKA_PRIVATE)];
                self.module().find(self.session, &wanted).expect("find").len().to_string()
            }
            "storm" => self.generate_concurrently(rest.parse().expect("a number")),
            "threads" => format!("{}:{}", process_threads().0.len(), process_threads().1 - self.before),
            "blocked" => blocked_signals(),
            "reuse" => self.own.replace_descriptors(rest).to_string(),
            "intact" => self.own.are_intact().to_string(),
            "sigpipe" => {
                // SAFETY: this only restores the default SIGPIPE action, which the Rust runtime had changed.
                unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };
                "done".into()
            }
            "fork" => self.fork(rest),
            "forks" => self.fork_repeatedly(rest.parse().expect("a number")),
            "end" => self.end(rest),
            other => panic!("{other}?"),
        }
    }

    /// Generates key pairs in `threads` threads concurrently. Returns the elapsed time and the CPU time.
    fn generate_concurrently(&self, threads: usize) -> String {
        let (begun, used) = (Instant::now(), cpu_time());
        std::thread::scope(|scope| {
            for thread in 0..threads {
                scope.spawn(move || {
                    let session = self.module().session(RW).expect("a session");
                    let pair = |n| self.generate_pair_in_session(session, &format!("storm-{thread}-{n}"));
                    assert!((0..5).all(|n| pair(n) == CKR_OK));
                });
            }
        });
        format!("{:?},processor:{:?}", begun.elapsed(), cpu_time() - used)
    }

    /// Forks a child that lives until it is killed.
    fn fork(&mut self, what: &str) -> String {
        // SAFETY: the child only calls the module, as real applications do, and sleeps.
        match unsafe { libc::fork() } {
            0 => {
                if what == "own" {
                    assert_eq!(self.initialize("allowed"), CKR_OK);
                    assert_eq!(self.log_in(), CKR_OK);
                    assert_eq!(self.pair("by-a-child"), CKR_OK);
                    assert_eq!(process_threads().0.len(), 1);
                }
                loop {
                    std::thread::sleep(Duration::from_secs(60));
                }
            }
            child => {
                assert!(child > 0);
                child.to_string()
            }
        }
    }

    /// Forks children that each search for a key and exit; an alarm kills a stuck child. Returns the elapsed
    /// microseconds.
    fn fork_repeatedly(&self, times: usize) -> String {
        let begun = Instant::now();
        for _ in 0..times {
            // SAFETY: the child only calls the module, and exits without running the test binary's exit handlers.
            match unsafe { libc::fork() } {
                0 => unsafe {
                    libc::alarm(20);
                    let wanted = [bytes(CKA_LABEL, b"after-a-fork"), yes(CKA_PRIVATE)];
                    let found = self.module().find(self.session, &wanted);
                    libc::_exit(i32::from(found.map(|keys| keys.len()) != Ok(1)))
                },
                child => {
                    let mut status = 0;
                    // SAFETY: `child` is our own child, and `status` is writable.
                    assert_eq!(unsafe { libc::waitpid(child, &mut status, 0) }, child);
                    assert_eq!(status, 0, "a forked child failed or timed out");
                }
            }
        }
        begun.elapsed().as_micros().to_string()
    }

    fn end(&mut self, exit_method: &str) -> ! {
        std::io::stdout().flush().expect("flush");
        if exit_method == "dlclose" {
            self.module = None;
            std::thread::sleep(Duration::from_millis(400));
        }
        std::process::exit(0)
    }
}

/// Returns the CPU time that this process has used.
fn cpu_time() -> Duration {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `now` is a writable `timespec`.
    unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &mut now) };
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

/// Returns the `/proc` directories of the threads that the PKCS#11 module started, and the number of all other threads
/// in this process.
fn process_threads() -> (Vec<std::path::PathBuf>, usize) {
    let process_threads =
        std::fs::read_dir("/proc/self/task").expect("tasks").flatten().map(|task| task.path());
    let name = |task: &Path| std::fs::read_to_string(task.join("comm")).unwrap_or_default();
    let (ours, others): (Vec<_>, Vec<_>) =
        process_threads.partition(|task| name(task).starts_with("strongroom"));
    (ours, others.len())
}

/// Returns the signal mask of the module's background thread, in hex, from the `SigBlk` line in `/proc`.
fn blocked_signals() -> String {
    let status = std::fs::read_to_string(process_threads().0[0].join("status")).expect("status");
    let line = status.lines().find(|line| line.starts_with("SigBlk:")).expect("a line");
    line.split_whitespace().nth(1).expect("a mask").to_owned()
}

#[test]
#[ignore = "the program on host B"]
fn role_program() {
    let before = process_threads().1;
    let mut program =
        Program { module: Some(Module::load()), session: 0, before, own: ApplicationFiles::default() };
    serve_requests(|word, rest| program.handle_request(word, rest));
}
