//! Starts a host's service in the way that suits the machine, and waits until the host is in sync.
//!
//! A service that systemd does not manage is found, stopped and started as the service's account.

use super::HostSetup;
use super::account::{ServiceAccount, detach, find_clients_group};
use crate::setup::service;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde_json::{Value, json};
use std::ffi::OsStr;
use std::fs::{File, OpenOptions, Permissions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use strongroom_base::hint::{Hint, hint};
use strongroom_base::path::parent_directory;
use strongroom_base::real_path::real_path;
use strongroom_base::warning::print_stderr;
use strongroom_managed::control::ControlClient;
use strongroom_managed::layout::EtcdLayout;
use strongroom_model::config::ServiceConfig;
use strongroom_protocol::admin::report::{Failure, failure};
use strongroom_store::sync_lock;
use strongroom_store::sync_time::boot_clock;
use strongroom_token::Token;

/// How long a command waits while the reason for waiting does not change.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why [`HostSetup::wait_until`] has to keep waiting.
pub struct WaitReason {
    pub text: String,
    /// Whether the numbers in the text show progress. Those in an error may change with each attempt.
    pub shows_progress: bool,
}

impl<T: Into<String>> From<T> for WaitReason {
    fn from(text: T) -> WaitReason {
        WaitReason { text: text.into(), shows_progress: false }
    }
}

/// How the service runs.
pub enum Started {
    Unit,
    Background {
        pid: u32,
        log: PathBuf,
        pid_file: PathBuf,
    },
    /// It was running already, and something else has started it.
    Running,
    /// `--no-start` was given.
    No,
}

impl Started {
    pub fn is_running(&self) -> bool {
        !matches!(self, Started::No)
    }

    pub fn describe(&self) -> Hint {
        let install = "install the systemd units that `strongroom serve --print-unit service` and `strongroom serve \
                       --print-unit socket` print.";
        match self {
            Started::Unit => {
                "The service runs as the systemd unit strongroom-serve, and starts at boot.".into()
            }
            Started::Running => "The service is running.".into(),
            Started::Background { pid, log, .. } => {
                hint!(
                    "The service runs in the background as process {pid}, and logs to {log}.\nIt does not start at boot. To \
                 make it permanent, stop it with `kill {pid}`, and ",
                    pid,
                    log = log.display()
                ) + install
            }
            Started::No => {
                hint!("The service was not started. Run or restart `strongroom serve`, or ") + install
            }
        }
    }

    pub fn to_json(&self) -> Value {
        match self {
            Started::Unit => json!({ "mode": "systemd", "unit": "strongroom-serve.service" }),
            Started::Running => json!({ "mode": "running" }),
            Started::Background { pid, log, pid_file } => json!({
                "mode": "background", "pid": pid, "log": log.to_string_lossy(), "pid_file": pid_file.to_string_lossy()
            }),
            Started::No => json!({ "mode": "not_started" }),
        }
    }
}

/// Returns the process ID of the service that runs this token's etcd.
pub(super) fn find_daemon(token: &Path) -> Option<u32> {
    ControlClient::of_token(token).view().ok().map(|view| view.pid)
}

fn build_start_error(error: std::io::Error) -> Failure {
    failure!("The service could not be started: {error}.")
        .hint("correct that, and run this command again; it continues where it stopped.")
}

impl HostSetup {
    /// Starts the service, and waits only until it replicates the token. With `--foreground`, this process calls
    /// `before_exec` and becomes the service instead.
    pub fn launch(&mut self, before_exec: impl FnOnce()) -> Result<Started, Failure> {
        self.port = None;
        if self.options.no_start {
            return Ok(Started::No);
        }
        let token = self.slot.path.clone();
        let is_current = self.is_service_current();
        if let Some(unit) = &self.unit {
            // A service that was started by hand has the port.
            if let Listener::Service(pid) = self.listener {
                service::stop(pid, "service")?;
            }
            self.account.as_invoker(|| unit.start(!is_current))??;
        } else if !is_current {
            self.spawn(before_exec)?;
        }
        let mut pid = 0;
        self.wait_until("the service does not respond", || {
            pid = find_daemon(&token).ok_or("it has not opened its control socket")?;
            let is_replicating = sync_lock::holder_pid(&token) == Some(pid);
            is_replicating
                .then_some(())
                .ok_or_else(|| "another process is still replicating the token".into())
        })?;
        let (log, pid_file) = (service::log_path(&token), service::pid_path(&token));
        let is_ours = std::fs::read_to_string(&pid_file).is_ok_and(|text| text.trim() == pid.to_string());
        Ok(match &self.unit {
            Some(_) => Started::Unit,
            None if is_ours => Started::Background { pid, log, pid_file },
            None => Started::Running,
        })
    }

    /// Returns whether the service runs the token's etcd, and has started since the configuration last changed.
    pub(super) fn is_service_current(&self) -> bool {
        let modified = |path: &Path| path.metadata().and_then(|found| found.modified()).ok();
        let started = modified(&EtcdLayout::of_token(&self.slot.path).control_socket());
        !self.file.has_changes()
            && started >= modified(&self.file.path)
            && find_daemon(&self.slot.path).is_some()
    }

    fn spawn(&mut self, before_exec: impl FnOnce()) -> Result<(), Failure> {
        if let Listener::Service(pid) = self.listener {
            print_stderr(format_args!("Restarting the service (process {pid}).\n"));
            service::stop(pid, "service")?;
        }
        self.create_socket_directory()?;
        let mut command =
            service::build_serve_command(&self.file.path, &self.account).map_err(build_start_error)?;
        if self.options.foreground {
            before_exec();
            return Err(build_start_error(command.exec()));
        }
        let service = BackgroundService::spawn(command, &self.slot.path).map_err(build_start_error)?;
        self.background.replace(Some(service));
        Ok(())
    }

    /// Creates the directory of the default socket, where only root may, and gives it to the service's account.
    fn create_socket_directory(&self) -> Result<(), Failure> {
        let (account, directory) = (&self.account, parent_directory(&self.service.socket));
        if !account.is_assumed || self.service.socket != ServiceConfig::default().socket || directory.exists()
        {
            return Ok(());
        }
        let create = || {
            std::fs::create_dir(directory)?;
            // The socket inherits the group, as it gets it from the packaged socket unit.
            let group = find_clients_group().unwrap_or(account.gid);
            std::os::unix::fs::lchown(directory, Some(account.uid), Some(group))?;
            std::fs::set_permissions(directory, Permissions::from_mode(0o2755))
        };
        account.as_invoker(create)?.map_err(build_start_error)
    }

    pub fn wait_until_fresh(&self, token: &Token, mut progress: impl FnMut(u64, u64)) -> Result<(), Failure> {
        let began = boot_clock();
        // A host stays fresh for seconds after its former service or agent has stopped.
        let is_new = !matches!(self.listener, Listener::Nobody) || self.was_external() || self.unit.is_some();
        let mut last_count = None;
        self.wait_until("this host is not in sync with its cluster", || {
            let freshness = token.freshness();
            let status = sync_lock::read_status(token.path()).unwrap_or_default();
            if let Some((done, all)) = status.reading {
                progress(done, all);
                return Err(WaitReason {
                    text: format!("it has read {done} of {all} records"),
                    shows_progress: true,
                });
            }
            let is_confirmed = status.connected && (!is_new || freshness.synced_at >= Some(began));
            match freshness.stale_reason {
                None if is_confirmed => Ok(()),
                None => Err("etcd has not confirmed its state yet".into()),
                // The records may still be arriving from a member.
                Some(reason) => {
                    let (_, count) =
                        token.store().and_then(|store| store.digest_summary()).unwrap_or_default();
                    let is_receiving = last_count.replace(count).is_some_and(|last| count > last);
                    Err(if is_receiving {
                        WaitReason { text: format!("{reason}; it has {count} records"), shows_progress: true }
                    } else {
                        reason.to_string().into()
                    })
                }
            }
        })
    }

    /// Polls `check` until it succeeds. Fails if the service exits, or if `check` gives no new reason for a minute.
    /// `what` describes that failure.
    pub fn wait_until(
        &self,
        what: &str,
        mut check: impl FnMut() -> Result<(), WaitReason>,
    ) -> Result<(), Failure> {
        /// Reasons may alternate while nothing advances, so only one that is new counts as progress.
        const REMEMBERED_REASONS: usize = 64;
        let (mut seen, mut deadline) = (std::collections::VecDeque::new(), Instant::now());
        loop {
            let Err(reason) = check() else { return Ok(()) };
            let exited = self.background.borrow_mut().as_mut().and_then(BackgroundService::exit_reason);
            if let Some(last_words) = exited {
                return Err(Failure::new("The service has exited.")
                    .because(last_words)
                    .hint("correct that, and run this command again; it continues where it stopped."));
            }
            let kind: String =
                reason.text.chars().filter(|c| reason.shows_progress || !c.is_ascii_digit()).collect();
            if !seen.contains(&kind) {
                seen.truncate(REMEMBERED_REASONS);
                seen.push_front(kind);
                deadline = Instant::now() + WAIT_TIMEOUT;
            } else if Instant::now() >= deadline {
                return Err(self.build_timeout_error(what, &reason.text));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn build_timeout_error(&self, what: &str, reason: &str) -> Failure {
        let log = match self.unit {
            Some(_) => "`journalctl -u strongroom-serve`".to_owned(),
            None => service::log_path(&self.slot.path).display().to_string(),
        };
        let view = ControlClient::of_token(&self.slot.path).view().ok();
        let failure = failure!("The service was started, but {what}.").because(reason);
        let is_alone = view
            .as_ref()
            .is_some_and(|view| view.peers.iter().map(|peer| peer.responds).max() == Some(false));
        let reconnect = match is_alone {
            true => {
                "no other host responds: if they have moved too, run `strongroom cluster reconnect ADDRESS` with \
                 the new address of each. "
            }
            false => "",
        };
        view.and_then(|view| view.this_host.report?.problem).into_iter().fold(failure, Failure::because).hint(Hint::from(reconnect) + hint!(
            "{log} and `strongroom cluster status` show more. The service keeps trying; run this command \
             again to wait for it.",
            log
        ))
    }
}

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
