//! Tests that a correct PIN always logs in: with many concurrent processes and threads, processes killed or stopped
//! during a login, forks, a token file locked by another process, and a wrong clock.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, combined_output};
use pkcs11_tests::clock::shifted_clock_env;
use pkcs11_tests::exclusive::ExclusiveFixture;
use pkcs11_tests::forked::ForkedChild;
use pkcs11_tests::role::{self, Role};
use pkcs11_tests::{Module, PIN, RW, call, cheap_config};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};
use std::ptr::null_mut;
use std::time::Duration;

const WORKER_PROCESS_COUNT: usize = 12;
const PIN_FAILURE_FLAGS: CK_FLAGS = CKF_USER_PIN_COUNT_LOW | CKF_USER_PIN_FINAL_TRY | CKF_USER_PIN_LOCKED;

#[test]
fn concurrent_correct_logins_cause_no_lockout() {
    let at = ExclusiveFixture::with_token();
    let workers: Vec<_> = (0..WORKER_PROCESS_COUNT)
        .map(|_| {
            role::command("role_worker")
                .env("STRONGROOM_CONFIG", &at.config)
                .stdout(Stdio::null())
                .stderr(Stdio::piped())
                .spawn()
                .expect("worker")
        })
        .collect();
    for worker in workers {
        let output = worker.wait_with_output().expect("worker");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    assert_eq!(at.flags() & PIN_FAILURE_FLAGS, 0, "no failed login should be counted");
}

/// Child process: repeatedly initialises the library, logs in and finalises.
#[test]
#[ignore = "a role of the test above"]
fn role_worker() {
    let module = Module::load();
    for _ in 0..20 {
        assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
        module.user();
        assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    }
}

/// Runs as a child process. For each command `login PIN` from the parent test, it calls C_Login and prints the return
/// code.
#[test]
#[ignore = "a role of the tests below"]
fn role_login() {
    let module = Module::load();
    assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
    let session = module.session(RW).expect("session");
    role::serve_requests(|_, pin| {
        let code = module.login(session, CKU_USER, pin.as_bytes()).err().unwrap_or(CKR_OK);
        call!(module, C_Logout, session);
        code.to_string()
    });
}

/// A process stopped with SIGSTOP. Dropping this value resumes the process, even if the test fails.
struct StoppedProcess(Role);

impl StoppedProcess {
    fn stop(role: Role) -> StoppedProcess {
        let stopped = StoppedProcess(role);
        stopped.signal(libc::SIGSTOP);
        stopped
    }

    fn signal(&self, signal: i32) {
        // SAFETY: signals a child that has not been reaped, so its process ID cannot have been reused.
        assert_eq!(unsafe { libc::kill(self.0.pid() as libc::pid_t, signal) }, 0);
    }
}

impl Drop for StoppedProcess {
    fn drop(&mut self) {
        self.signal(libc::SIGCONT);
    }
}

/// Creates a token whose password KDF is slow enough to interrupt a process during a login.
fn create_token_with_slow_kdf() -> ExclusiveFixture {
    let at = ExclusiveFixture::new();
    let config = std::fs::read_to_string(&at.config).expect("configuration");
    std::fs::write(&at.config, config.replace("passes = 1", "passes = 12")).expect("configuration");
    at.module.initialize(&at.config).expect("C_Initialize");
    at.module.create_token();
    at
}

#[test]
fn interrupted_logins_cause_no_lockout() {
    let at = create_token_with_slow_kdf();
    let right = format!("login {}", std::str::from_utf8(PIN).expect("text"));
    let mut stopped = Vec::new();
    for moment in 0..16 {
        let mut worker = Role::start(&at.config, "role_login");
        worker.send(&right);
        std::thread::sleep(Duration::from_millis(moment * 8));
        match moment % 4 {
            0 => stopped.push(StoppedProcess::stop(worker)),
            _ => worker.kill(),
        }
    }
    at.reinitialize();
    let session = at.module.session(RW).expect("session");
    at.module.login(session, CKU_USER, PIN).expect("interrupted logins must not lock the user out");
    assert_eq!(at.flags() & PIN_FAILURE_FLAGS, 0);
    for mut worker in stopped {
        worker.signal(libc::SIGCONT);
        assert_eq!(worker.0.read_response(), CKR_OK.to_string(), "the resumed login should succeed");
    }
    assert_eq!(at.flags() & PIN_FAILURE_FLAGS, 0);
}

/// Returns this process's peak resident memory, in MiB.
fn peak_memory_mib() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").expect("status");
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("VmHWM");
    line.trim().trim_end_matches(" kB").parse::<usize>().expect("a number") / 1024
}

/// Logs in with each PIN in a separate thread, all at once. Returns the count of each return code.
fn login_concurrently(module: &Module, pins: &[Vec<u8>]) -> BTreeMap<CK_RV, usize> {
    let start = std::sync::Barrier::new(pins.len());
    let log_in = |pin: &Vec<u8>| {
        let session = module.session(RW).expect("session");
        start.wait();
        module.login(session, CKU_USER, pin).err().unwrap_or(CKR_OK)
    };
    let mut code_counts = BTreeMap::new();
    std::thread::scope(|scope| {
        let threads: Vec<_> = pins.iter().map(|pin| scope.spawn(move || log_in(pin))).collect();
        for thread in threads {
            *code_counts.entry(thread.join().expect("thread")).or_default() += 1;
        }
    });
    code_counts
}

/// Concurrent logins must not all run the password KDF at once. With the default parameters, each run takes 64 MiB.
#[test]
fn a_hundred_threads_that_log_in_at_once_need_little_memory() {
    let (_directory, config) = cheap_config();
    std::fs::write(&config, "[[slot]]\nid = 0\npath = \"token.db\"\n").expect("configuration");
    let mut process = Role::start(&config, "role_threads");
    assert_eq!(process.request("right 100"), "1+99", "expected 1 CKR_OK and 99 CKR_USER_ALREADY_LOGGED_IN");
    assert_eq!(process.request("wrong 8"), "5+3", "expected 5 CKR_PIN_INCORRECT and 3 CKR_PIN_LOCKED");
    let peak = process.request_number("peak now");
    assert!((64..300).contains(&peak), "{peak} MiB");
    process.finish();
}

#[test]
#[ignore = "a role of the test above"]
fn role_threads() {
    let module = Module::load();
    assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
    module.create_token();
    role::serve_requests(|word, number| {
        let pins = |pin: &dyn Fn(usize) -> Vec<u8>| (0..number.parse().expect("a number")).map(pin).collect();
        let (pins, wanted): (Vec<_>, _) = match word {
            "right" => (pins(&|_| PIN.to_vec()), [CKR_OK, CKR_USER_ALREADY_LOGGED_IN]),
            "wrong" => (pins(&|n| format!("guess {n}").into_bytes()), [CKR_PIN_INCORRECT, CKR_PIN_LOCKED]),
            _ => return peak_memory_mib().to_string(),
        };
        let code_counts = login_concurrently(&module, &pins);
        assert_eq!(call!(module, C_CloseAllSessions, 0), CKR_OK);
        let count = wanted.map(|code| code_counts.get(&code).copied().unwrap_or_default());
        format!("{}+{}", count[0], count[1])
    });
}

/// Web servers fork workers while other threads are logging in. Those threads do not exist in the child, so the child
/// must not wait for them.
#[test]
fn child_forked_during_a_login_can_log_in() {
    let at = create_token_with_slow_kdf();
    at.reinitialize();
    let session = at.module.session(RW).expect("session");
    std::thread::scope(|scope| {
        let guesser = scope.spawn(|| {
            let guess = |n: u32| at.module.login(session, CKU_USER, format!("guess {n}").as_bytes());
            (0..4).map(guess).collect::<Vec<_>>()
        });
        let mut children = Vec::new();
        while children.len() < 6 && !guesser.is_finished() {
            children.push(ForkedChild::start(|| {
                let started = at.module.initialize(&at.config).is_ok();
                let session = at.module.session(RW);
                started && session.is_ok_and(|session| at.module.login(session, CKU_USER, PIN).is_ok())
            }));
            std::thread::sleep(Duration::from_millis(30));
        }
        assert!(!children.is_empty());
        assert!(children.into_iter().all(ForkedChild::wait_for_success));
        assert_eq!(guesser.join().expect("thread"), [Err(CKR_PIN_INCORRECT); 4]);
    });
}

/// Child process: begins a write transaction on the token file and keeps it open.
#[test]
#[ignore = "a role of the test below"]
fn role_holder() {
    let config = std::env::var("STRONGROOM_CONFIG").expect("configuration");
    let file = rusqlite::Connection::open(Path::new(&config).with_file_name("token.db")).expect("token");
    file.execute_batch("BEGIN IMMEDIATE").expect("begin");
    role::serve_requests(|_, _| "held".into());
}

fn build_cli_command(config: &Path, password: &str, arguments: &[&str]) -> Command {
    let mut command = cli::command(config, arguments);
    command.env("STRONGROOM_PASSWORD", password);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

#[test]
fn stopped_writer_is_reported_and_does_not_block_valid_logins() {
    let at = ExclusiveFixture::with_token();
    at.reinitialize();
    let holder = StoppedProcess::stop(Role::start(&at.config, "role_holder"));
    let number = format!("pid {}", holder.0.pid());
    let guess = build_cli_command(&at.config, "not-the-pin", &["key", "list", "--user", "user"])
        .spawn()
        .expect("run");
    let session = at.module.session(RW).expect("session");
    at.module.login(session, CKU_USER, PIN).expect("a valid login should not need the write lock");
    let guess = guess.wait_with_output().expect("guess");
    let text = combined_output(&guess);
    assert!(
        !guess.status.success() && text.contains("held the write lock on the token file for 10 s"),
        "{text}"
    );
    assert!(text.contains(&number), "{number}: {text}");
    drop(holder);
}

#[test]
fn commands_work_with_a_clock_before_1970_or_after_9999() {
    let at = ExclusiveFixture::with_token();
    let pin = std::str::from_utf8(PIN).expect("text");
    for shift in ["-60y", "+9000y"] {
        let run = |arguments: &[&str]| {
            let output = build_cli_command(&at.config, pin, arguments)
                .envs(shifted_clock_env(shift))
                .output()
                .expect("run");
            assert!(output.status.success(), "{shift} {arguments:?}: {}", combined_output(&output));
            combined_output(&output)
        };
        let (label, user) = (format!("made{shift}"), ["--user", "user"]);
        let key = ["key", "generate-symmetric", "aes", "--key-length-bytes", "32", "--label", &label];
        run(&[&key[..], &user].concat());
        assert!(run(&["key", "list", "--user", "user"]).contains(&label));
        run(&["audit", "verify"]);
        run(&["verify"]);
    }
}
