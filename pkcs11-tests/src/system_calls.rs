//! Counts a program's system calls with strace.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

pub struct SystemCallLog {
    /// A script that becomes the program, under the same PID. Programs that it starts are not traced.
    pub program: PathBuf,
    log: PathBuf,
}

impl SystemCallLog {
    pub fn new(directory: &Path, program: &Path) -> SystemCallLog {
        let (script, log) = (directory.join("traced"), directory.join("system-calls"));
        let strace = "strace -D -f -b execve -qq -e raw=all -e signal=none";
        let text =
            format!("#!/bin/sh\nexec {strace} -o '{}' '{}' \"$@\"\n", log.display(), program.display());
        std::fs::write(&script, text).expect("write the script");
        std::fs::set_permissions(&script, PermissionsExt::from_mode(0o755)).expect("set its mode");
        SystemCallLog { program: script, log }
    }

    /// Returns the names of all calls so far.
    pub fn calls(&self) -> Vec<String> {
        let text = std::fs::read_to_string(&self.log).expect("the log of strace");
        let name = |line: &str| Some(line.split_whitespace().nth(1)?.split_once('(')?.0.to_owned());
        text.lines().filter_map(name).collect()
    }

    /// Returns the names of the calls that begin while `work` runs.
    pub fn during(&self, work: impl FnOnce()) -> Vec<String> {
        let before = self.calls().len();
        work();
        self.calls().split_off(before)
    }
}
