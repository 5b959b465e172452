//! Finds, stops and starts a service that systemd does not manage. Everything here runs as the service's account.

use super::account::{ServiceAccount, detach};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use strongroom_base::real_path::real_path;
use strongroom_protocol::admin::report::{Failure, failure};

/// A service drains its clients for up to 20 seconds, and then stops etcd.
const STOP_TIMEOUT: Timespec = Timespec { tv_sec: 60, tv_nsec: 0 };
/// The variables that the service needs to find and open its tokens.
const SERVICE_VARIABLES: [&str; 5] =
    ["PATH", "HOME", "XDG_DATA_HOME", "CREDENTIALS_DIRECTORY", SEAL_VARIABLE];
const SEAL_VARIABLE: &str = "STRONGROOM_SEAL_PASSPHRASE";
const MAX_QUOTED_LOG_BYTES: u64 = 4096;

/// Who listens on the service's socket.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Listener {
    Nobody,
    /// `strongroom serve` with this configuration, which this command can restart.
    Service(u32),
    /// systemd, a container's first process, or a service with another configuration.
    Other,
}

/// `daemon` is the process that runs the token's etcd, which may still have an earlier `socket`.
pub(super) fn find_listener(socket: &Path, daemon: Option<u32>, config: &Path) -> Listener {
    let classify =
        |pid| if pid > 1 && serves(pid, config) { Listener::Service(pid) } else { Listener::Other };
    let Ok(stream) = UnixStream::connect(socket) else { return daemon.map_or(Listener::Nobody, classify) };
    let peer = rustix::net::sockopt::socket_peercred(&stream).ok();
    peer.map_or(Listener::Other, |peer| classify(peer.pid.as_raw_nonzero().get().cast_unsigned()))
}

/// Returns whether a process is `strongroom serve`, and its command line names no other configuration.
fn serves(pid: u32, config: &Path) -> bool {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let words: Vec<&[u8]> = line.split(|byte| *byte == 0).collect();
    let named = words.windows(2).find_map(|pair| match pair[0] {
        b"--config" => Some(pair[1]),
        word => word.strip_prefix(b"--config="),
    });
    let is_ours = |named: &Path| config.ends_with(named) || real_path(named).ok() == real_path(config).ok();
    words.contains(&&b"serve"[..]) && named.is_none_or(|named| is_ours(Path::new(OsStr::from_bytes(named))))
}

/// Sends SIGTERM to a process, and waits until it has exited.
pub(super) fn stop(pid: u32, what: &str) -> Result<(), Failure> {
    let stopped = || -> rustix::io::Result<bool> {
        let process = pidfd_open(
            Pid::from_raw(pid.cast_signed()).ok_or(rustix::io::Errno::SRCH)?,
            PidfdFlags::empty(),
        )?;
        pidfd_send_signal(&process, Signal::TERM)?;
        Ok(poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&STOP_TIMEOUT))? > 0)
    };
    let reason = match stopped() {
        Ok(true) | Err(rustix::io::Errno::SRCH) => return Ok(()),
        Ok(false) => "it is still running after a minute".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(failure!("The {what} (process {pid}) could not be stopped: {reason}.")
        .hint("stop it, and run this command again."))
}

/// Builds the command line of the service. Of Strongroom's variables it gets only those that it reads, and of root's
/// environment only [`SERVICE_VARIABLES`].
pub(super) fn build_serve_command(config: &Path, account: &ServiceAccount) -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("--config").arg(config).arg("serve");
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        let is_inherited =
            !account.is_assumed && (!text.starts_with("STRONGROOM_") || text == "STRONGROOM_TRACE");
        if !is_inherited && !SERVICE_VARIABLES.contains(&&*text) {
            command.env_remove(&name);
        }
    }
    Ok(command)
}

pub(super) fn log_path(token: &Path) -> PathBuf {
    token.with_extension("log")
}

pub(super) fn pid_path(token: &Path) -> PathBuf {
    token.with_extension("pid")
}

fn open_private(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    let opened = options.create(true).mode(0o600).custom_flags(libc::O_NOFOLLOW).open(path);
    opened.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}

pub(super) fn write_pid_file(token: &Path, pid: u32) -> io::Result<()> {
    open_private(&pid_path(token), OpenOptions::new().write(true).truncate(true))?
        .write_all(format!("{pid}\n").as_bytes())
}

/// A service that this command has started in the background.
pub(super) struct BackgroundService {
    child: Child,
    log: PathBuf,
    /// Where this service's part of the log begins.
    log_offset: u64,
}

impl BackgroundService {
    pub(super) fn spawn(mut command: Command, token: &Path) -> io::Result<BackgroundService> {
        let log = log_path(token);
        let file = open_private(&log, OpenOptions::new().append(true))?;
        // Fail before there is a service that nobody knows of.
        open_private(&pid_path(token), OpenOptions::new().write(true))?;
        let log_offset = file.metadata()?.len();
        command.current_dir("/").stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        command.env_remove("NOTIFY_SOCKET");
        detach(&mut command);
        let child = command.spawn()?;
        write_pid_file(token, child.id())?;
        Ok(BackgroundService { child, log, log_offset })
    }

    /// Returns the service's last words if it has exited.
    pub(super) fn exit_reason(&mut self) -> Option<String> {
        let status = self.child.try_wait().ok()??;
        let mut text = Vec::new();
        let _ = File::open(&self.log).and_then(|mut file| {
            let tail = file.metadata()?.len().saturating_sub(MAX_QUOTED_LOG_BYTES);
            file.seek(SeekFrom::Start(tail.max(self.log_offset)))?;
            file.take(MAX_QUOTED_LOG_BYTES).read_to_end(&mut text)
        });
        Some(format!("{}{status}", String::from_utf8_lossy(&text)))
    }
}
