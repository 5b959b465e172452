//! Finds and signals the processes of a managed host. They are not children of the test, because `cluster create` and
//! `cluster join` start the daemon in the background.

use crate::wait::{WAIT_TIMEOUT, wait_until};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// A process, held by a pidfd, so that a signal can never reach another process that reuses its ID.
pub struct Process {
    pub pid: u32,
    pidfd: OwnedFd,
}

/// Returns the `strongroom serve` processes that were given this configuration file. The pid file would miss a daemon
/// whose setup command was killed before it wrote that file.
pub(super) fn find_daemons(config: &Path) -> Vec<Process> {
    find_processes(|pid| {
        let arguments = read_arguments(pid);
        let has = |word: &[u8]| arguments.iter().any(|argument| argument == word);
        let is_subcommand = has(b"status") || has(b"enroll") || has(b"clients");
        has(config.as_os_str().as_bytes()) && (has(b"serve") && !is_subcommand || has(b"--foreground"))
    })
}

fn find_processes(is_wanted: impl Fn(u32) -> bool) -> Vec<Process> {
    let entries = std::fs::read_dir("/proc").expect("list /proc").flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let mut found: Vec<Process> = pids.filter(|pid| is_wanted(*pid)).filter_map(Process::open).collect();
    // The first check may have seen an earlier owner of the ID.
    found.retain(|process| is_wanted(process.pid));
    // A child has its parent's arguments until it executes its own program.
    let pids: Vec<u32> = found.iter().map(|process| process.pid).collect();
    found.retain(|process| read_parent(process.pid).is_none_or(|parent| !pids.contains(&parent)));
    found
}

fn read_arguments(pid: u32) -> Vec<Vec<u8>> {
    let bytes = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    bytes.split(|byte| *byte == 0).map(<[u8]>::to_vec).collect()
}

fn read_parent(pid: u32) -> Option<u32> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()
}

impl Process {
    fn open(pid: u32) -> Option<Process> {
        // SAFETY: the call takes no pointer.
        let descriptor = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) };
        // SAFETY: the descriptor is new, and nothing else owns it.
        (descriptor >= 0).then(|| Process { pid, pidfd: unsafe { OwnedFd::from_raw_fd(descriptor as i32) } })
    }

    pub(super) fn find_etcd_child(&self) -> Option<Process> {
        let is_server = |pid| read_arguments(pid).iter().any(|argument| argument.starts_with(b"--data-dir"));
        find_processes(|pid| read_parent(pid) == Some(self.pid) && is_server(pid)).pop()
    }

    /// Sends a signal. It is not an error if the process has exited.
    pub fn signal(&self, signal: i32) {
        let no_info = std::ptr::null::<libc::siginfo_t>();
        // SAFETY: the descriptor is open, and the signal information may be null.
        unsafe { libc::syscall(libc::SYS_pidfd_send_signal, self.pidfd.as_raw_fd(), signal, no_info, 0) };
    }

    /// Sends SIGSTOP, and waits until no thread of the process runs.
    pub(super) fn pause(&self) {
        self.signal(libc::SIGSTOP);
        wait_until("the process has stopped", || {
            let threads =
                std::fs::read_dir(format!("/proc/{}/task", self.pid)).into_iter().flatten().flatten();
            let mut states =
                threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
            self.has_exited() || states.all(|state| state.contains(") T "))
        });
    }

    pub fn has_exited(&self) -> bool {
        self.exits_within(0)
    }

    /// Waits until all threads of the process have exited, and its files are closed.
    pub fn wait_for_exit(&self) {
        assert!(self.exits_within(WAIT_TIMEOUT.as_millis() as i32), "process {} does not exit", self.pid);
    }

    fn exits_within(&self, milliseconds: i32) -> bool {
        let mut request = libc::pollfd { fd: self.pidfd.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        loop {
            // SAFETY: the pointer is to one valid request.
            match unsafe { libc::poll(&mut request, 1, milliseconds) } {
                -1 if std::io::Error::last_os_error().kind() == std::io::ErrorKind::Interrupted => {}
                ready => return ready == 1,
            }
        }
    }
}
