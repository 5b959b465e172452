//! File system fault injection with the preloaded library `c/steps.c`. It counts a process's file operations (steps) in
//! a directory, and at a chosen step kills the process, tears a write, or simulates a full disk.

use std::ffi::CString;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the number that `ci/seed` derives from the commit.
fn commit_seed() -> usize {
    let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../ci/seed")).output().expect("ci/seed");
    String::from_utf8_lossy(&output.stdout).trim().parse().expect("TEST_SEED: a number")
}

/// Returns which file operations get a fault in this run, as the first operation's number and the stride. The first
/// number follows from the commit, so that all operations are covered over time. The variable `STEPS` overrides it
/// with a number, or with `all` for every operation (`ci/soak`).
pub fn first_step_and_stride(stride: usize) -> (usize, usize) {
    match std::env::var("STEPS").as_deref() {
        Ok("all") => (1, 1),
        Ok(first) => (first.parse().expect("STEPS: `all` or a number"), stride),
        Err(_) => (1 + commit_seed() % stride, stride),
    }
}

/// Returns the faults to inject in this run: every third one by default, or those that the environment variable `STEPS`
/// selects.
pub fn select_faults<T>(faults: impl IntoIterator<Item = T>) -> Vec<T> {
    let (first, stride) = first_step_and_stride(3);
    faults.into_iter().skip(first - 1).step_by(stride).collect()
}

/// Compiles `c/steps.c` into a shared library in `directory`, for use with `LD_PRELOAD`.
pub fn build_fault_injection_library(directory: &Path) -> PathBuf {
    build_preload_library(directory, "steps")
}

/// Compiles `c/NAME.c` into a shared library in `directory`, for use with `LD_PRELOAD`.
pub fn build_preload_library(directory: &Path, name: &str) -> PathBuf {
    let preloaded = directory.join(name).with_extension("so");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("c").join(name).with_extension("c");
    let built = Command::new("cc")
        .args(["-shared", "-fPIC", "-O1", "-Wall", "-Wextra", "-Werror", "-o"])
        .args([&preloaded, &source])
        .arg("-ldl")
        .status()
        .expect("a C compiler");
    assert!(built.success());
    preloaded
}

/// Returns the environment variables that preload the fault injection library into a process. The library counts file
/// operations in `directory`, and injects the fault `mode` at operation number `step`.
pub fn environment(library: &Path, directory: &Path, mode: &str, step: usize) -> Vec<(String, String)> {
    let text = |path: &Path| path.to_str().expect("path").to_owned();
    let value = |name: &str, value: String| (name.to_owned(), value);
    vec![
        value("LD_PRELOAD", text(library)),
        value("STEPS_FOLDER", text(directory)),
        value("STEPS_MODE", mode.to_owned()),
        value("STEPS_AT", step.to_string()),
    ]
}

/// Kills a process at a chosen step, counted from a moment that the test chooses. Besides file operations, each new
/// connection is a step.
pub struct Countdown {
    file: tempfile::NamedTempFile,
}

impl Default for Countdown {
    fn default() -> Countdown {
        Countdown { file: tempfile::NamedTempFile::new().expect("a temporary file") }
    }
}

impl Countdown {
    /// Returns the environment variables that subject a program to this countdown, if it has this command-line argument.
    pub fn environment(&self, library: &Path, directory: &Path, argument: &str) -> Vec<(String, String)> {
        let paths =
            [("LD_PRELOAD", library), ("STEPS_FOLDER", directory), ("STEPS_COUNTDOWN", self.file.path())];
        let variables = paths.map(|(name, path)| (name, path.to_str().expect("path")));
        let variables = variables.into_iter().chain([("STEPS_ARGUMENT", argument)]);
        variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    /// Starts the countdown. With `step` 1, the process is killed before its next step.
    pub fn start(&self, step: usize) {
        std::fs::write(self.file.path(), vec![0; step]).expect("write the countdown");
    }

    /// Stops the countdown. Returns the number of steps that were left, which is 0 if the process was killed.
    pub fn stop(&self) -> usize {
        // Moves the file away first, so that the process cannot shorten it after it was measured.
        let stopped = self.file.path().with_extension("stopped");
        std::fs::rename(self.file.path(), &stopped).expect("a running countdown");
        let left = std::fs::read(&stopped).expect("read the countdown").len();
        std::fs::remove_file(stopped).expect("delete the countdown");
        left
    }
}

/// Looks up a function of the preloaded library by name.
fn lookup_function<T: Copy>(name: &str) -> T {
    let name = CString::new(name).expect("name");
    // SAFETY: `name` is a valid C string.
    let found = unsafe { libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr()) };
    assert!(!found.is_null(), "c/steps.c is not preloaded");
    // SAFETY: the caller names the function's type.
    unsafe { std::mem::transmute_copy(&found) }
}

/// Starts counting this process's file operations, and injects the fault `mode` at `step`.
pub fn arm(mode: &str, step: i64) {
    let mode = CString::new(mode).expect("mode");
    let arm: unsafe extern "C" fn(*const libc::c_char, libc::c_long) = lookup_function("steps_arm");
    // SAFETY: the function's type matches its declaration in `c/steps.c`.
    unsafe { arm(mode.as_ptr(), step) };
}

/// Stops fault injection, and returns the number of file operations counted since `arm`.
pub fn disarm() -> i64 {
    let disarm: unsafe extern "C" fn() -> libc::c_long = lookup_function("steps_disarm");
    // SAFETY: the function's type matches its declaration in `c/steps.c`.
    unsafe { disarm() }
}
