//! Runs each top-level module of a test program in a process and a session of its own.
//!
//! PKCS#11 state is process-wide, so tests that need different tokens cannot share a process. The tests of one module
//! do share one, and with it their fixtures. The new session gives `strongroom login` the live session leader that it
//! needs, and keeps the tests away from the developer's terminal.
//!
//! A program that uses [`isolate_modules!`](crate::isolate_modules) first acts as a supervisor. It lists the tests that
//! its arguments select, and starts itself once for each of their modules, one after the other. Only these children run
//! tests and print totals.

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicI32, Ordering};

/// The environment variable that limits a run to the tests of one top-level module. `ci/black-box` uses it to run
/// several modules in parallel.
const SELECTED_MODULE_VARIABLE: &str = "TEST_MODULE";
/// The environment variable that tells a child test process which top-level module it runs. The parent process sets it.
const RUNNING_MODULE_VARIABLE: &str = "RUNNING_TEST_MODULE";
/// The options of libtest whose value may be a separate argument.
const OPTIONS_WITH_VALUE: [&str; 7] =
    ["--color", "--format", "--logfile", "--shuffle-seed", "--skip", "--test-threads", "-Z"];

/// The process group of the running child.
static CHILD_GROUP: AtomicI32 = AtomicI32::new(0);

/// Makes a test program run each of its top-level modules in a separate process. Use it once, in `main.rs`.
#[macro_export]
macro_rules! isolate_modules {
    () => {
        // libtest generates `main` and has no hook, so the code that starts the child processes runs as an ELF
        // constructor, before `main`.
        #[used]
        #[unsafe(link_section = ".init_array")]
        static SUPERVISOR: extern "C" fn() = $crate::isolation::supervise;
    };
}

/// Returns the name of the top-level test module that this process runs or was started by. Returns `None` if the test
/// program does not use `isolate_modules!`.
pub fn running_module() -> Option<String> {
    std::env::var(RUNNING_MODULE_VARIABLE).ok()
}

/// Runs the selected tests in one child process per module, and then exits. Returns instead of exiting if libtest
/// should handle the arguments itself, as in a child process or for `--list`.
pub extern "C" fn supervise() {
    if running_module().is_some() {
        return;
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.iter().any(|argument| ["--list", "--help", "-h"].contains(&argument.as_str())) {
        return;
    }
    let mut modules = list_tests(&arguments);
    if modules.is_empty() {
        return;
    }
    if let Ok(selected) = std::env::var(SELECTED_MODULE_VARIABLE) {
        modules.retain(|module, _| *module == selected);
    }
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGTERM] {
        // SAFETY: the handler calls only async-signal-safe functions.
        unsafe { libc::signal(signal, forward_signal as *const () as libc::sighandler_t) };
    }
    let options = strip_name_filters(&arguments);
    modules.retain(|module, tests| !run_module(module, tests, &options));
    for module in modules.keys() {
        eprintln!("error: tests failed in the module `{module}`");
    }
    std::process::exit(if modules.is_empty() { 0 } else { 101 });
}

fn current_exe_command() -> Command {
    Command::new(std::env::current_exe().expect("path of the current executable"))
}

/// Returns the names of the tests that the arguments select, by top-level module. Exits if libtest rejects them.
fn list_tests(arguments: &[String]) -> BTreeMap<String, Vec<String>> {
    let list = current_exe_command()
        .arg("--list")
        .args(arguments)
        .stderr(Stdio::inherit())
        .output()
        .expect("a list");
    if !list.status.success() {
        std::process::exit(101);
    }
    let mut modules = BTreeMap::<_, Vec<_>>::new();
    for test in String::from_utf8_lossy(&list.stdout).lines().filter_map(|line| line.strip_suffix(": test")) {
        let (module, _) = test.split_once("::").expect("main.rs has modules, and no tests");
        modules.entry(module.to_owned()).or_default().push(test.to_owned());
    }
    modules
}

/// Returns libtest's arguments without the name filters and `--exact`.
fn strip_name_filters(arguments: &[String]) -> Vec<&str> {
    let mut is_value = false;
    let is_option = |argument: &&str| {
        let keep = is_value || argument.starts_with('-') && !["--exact", "--"].contains(argument);
        is_value = !is_value && OPTIONS_WITH_VALUE.contains(argument);
        keep
    };
    arguments.iter().map(String::as_str).filter(is_option).collect()
}

/// Runs these tests in a new process and session. Returns whether they passed.
fn run_module(module: &str, tests: &[String], options: &[&str]) -> bool {
    let mut command = current_exe_command();
    command.args(options).arg("--exact").args(tests).env(RUNNING_MODULE_VARIABLE, module);
    // SAFETY: both calls are async-signal-safe, and affect only the child.
    unsafe {
        command.pre_exec(|| {
            if libc::setsid() < 0 || libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) < 0 {
                return Err(std::io::Error::last_os_error());
            }
            Ok(())
        })
    };
    let mut child = command.spawn().expect("a test process");
    CHILD_GROUP.store(child.id().cast_signed(), Ordering::SeqCst);
    let status = child.wait().expect("its exit status");
    CHILD_GROUP.store(0, Ordering::SeqCst);
    if status.code().is_none() {
        eprintln!("error: the process of the module `{module}` crashed: {status}");
    }
    status.success()
}

/// Forwards a signal to the child's process group, and exits. The child runs in its own Unix session, so Ctrl-C would
/// not reach it otherwise.
extern "C" fn forward_signal(signal: libc::c_int) {
    let group = CHILD_GROUP.load(Ordering::SeqCst);
    // SAFETY: both calls are async-signal-safe, and the process group is that of our own child.
    unsafe {
        if group > 0 {
            libc::kill(-group, signal);
        }
        libc::_exit(128 + signal);
    }
}
