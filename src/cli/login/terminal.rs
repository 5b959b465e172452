//! Caches a login for a limited time in the current terminal (`strongroom login`).
//!
//! A background process holds the password in guarded memory, and gives it only to processes of the same account in the
//! same terminal session. It exits when the time is up, when the session leader exits, or on `strongroom logout`.
//! Nothing is written to a file: it listens on an abstract socket, which disappears with it.

use crate::identity::TerminalLogin;
use crate::output::{Failure, failure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::{Timeout, set_socket_timeout, socket_peercred};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
use rustix::process::{DumpableBehavior, geteuid, set_dumpable_behavior};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime};
use strongroom_base::format::hex;
use strongroom_crypto::{Hash, Secret};

/// Holds `SERVICE=TOKEN` under `key open -- COMMAND`: the login for that token also applies at its private service.
pub(crate) const TOKEN_ALIAS_VARIABLE: &str = "STRONGROOM_TOKEN_ALIAS";

/// The read timeout on both ends of the socket.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait when connecting to the login cache process while its listen backlog is full. That process accepts
/// promptly, so a longer wait means that another process has taken its socket name.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);

/// The byte that a command sends to the login cache process to fetch the user name and password.
const GET_LOGIN_REQUEST_BYTE: u8 = b'?';
const END_LOGIN_REQUEST_BYTE: u8 = b'x';

/// A terminal session, identified by its leader's PID and start time. The start time guards against PID reuse.
#[derive(Clone, Copy, PartialEq, Eq)]
struct TerminalSession {
    leader: u32,
    started: u64,
}

/// Returns the fields of /proc/PID/stat after the program name, which may contain any character.
fn read_proc_stat_fields(process: u32) -> Option<Vec<u64>> {
    let text = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    let fields = text.rsplit_once(')')?.1.split_whitespace().skip(1);
    Some(fields.map(|field| field.parse().unwrap_or_default()).collect())
}

impl TerminalSession {
    /// Returns the session of a process, or `None` if the session leader has exited.
    fn of_process(process: u32) -> Option<TerminalSession> {
        let leader =
            u32::try_from(*read_proc_stat_fields(process)?.get(2)?).ok().filter(|leader| *leader > 0)?;
        Some(TerminalSession { leader, started: *read_proc_stat_fields(leader)?.get(18)? })
    }

    fn of_current_process() -> Option<TerminalSession> {
        TerminalSession::of_process(std::process::id())
    }

    /// Returns whether the socket's peer process belongs to this Unix account and to this terminal session.
    fn contains_peer(self, stream: &UnixStream) -> bool {
        socket_peercred(stream).is_ok_and(|other| {
            let process = other.pid.as_raw_nonzero().get().unsigned_abs();
            other.uid == geteuid() && TerminalSession::of_process(process) == Some(self)
        })
    }

    /// Returns the socket address of the cached login for a token.
    fn address(self, token: &str) -> io::Result<SocketAddr> {
        let (account, TerminalSession { leader, started }) = (geteuid().as_raw(), self);
        let token = hex(&Hash::Sha256.digest(token.as_bytes())[..16]);
        SocketAddr::from_abstract_name(format!("strongroom-login-{account}-{leader}-{started}-{token}"))
    }
}

/// Connects with a short timeout, because any account can bind an abstract socket name and never accept.
fn connect_with_timeout(address: &SocketAddr) -> io::Result<UnixStream> {
    let name = SocketAddrUnix::new_abstract_name(address.as_abstract_name().unwrap_or_default())?;
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    set_socket_timeout(&socket, Timeout::Send, Some(CONNECT_TIMEOUT))?;
    connect(&socket, &name)?;
    Ok(socket.into())
}

/// Connects to the process that caches the login for a token, if there is one.
fn connect_to_login_cache(token: &str) -> Option<UnixStream> {
    let session = TerminalSession::of_current_process()?;
    let stream = connect_with_timeout(&session.address(token).ok()?).ok()?;
    stream.set_read_timeout(Some(READ_TIMEOUT)).ok()?;
    session.contains_peer(&stream).then_some(stream)
}

/// Fetches this terminal's cached login for a token.
pub(crate) fn fetch_cached_login(token: &str) -> Option<TerminalLogin> {
    let mut stream = connect_to_login_cache(token)?;
    stream.write_all(&[GET_LOGIN_REQUEST_BYTE]).ok()?;
    let response = read_secret(stream).ok()?;
    let end = response.iter().position(|byte| *byte == b'\n')?;
    let name = String::from_utf8(response[..end].to_vec()).ok()?;
    Some(TerminalLogin { name, password: Secret::from(&response[end + 1..]) })
}

/// Reads until end of file, keeping the data only in guarded memory.
fn read_secret(mut from: impl Read) -> io::Result<Secret> {
    let (mut all, mut length) = (Secret::zeroed(4096), 0);
    loop {
        match from.read(&mut all[length..])? {
            0 => break,
            count => length += count,
        }
    }
    all.truncate(length);
    Ok(all)
}

/// Ends the login that this terminal has for a token. Returns whether there was one.
pub(crate) fn end(token: &str) -> bool {
    let Some(mut stream) = connect_to_login_cache(token) else { return false };
    // Wait until the login cache process closes the connection. It does so only after releasing its socket name, so a
    // new cache process can then bind that name.
    stream.write_all(&[END_LOGIN_REQUEST_BYTE]).and_then(|()| read_secret(stream)).is_ok()
}

/// Starts the background process that caches the user name and password for this terminal.
pub(crate) fn spawn_login_cache(token: &str, login: &TerminalLogin, time: Duration) -> Result<(), Failure> {
    let instead = "set STRONGROOM_PASSWORD, or use `strongroom interactive`.";
    if TerminalSession::of_current_process().is_none() {
        let reason = "The login cannot be cached for this terminal: its session leader has exited, or is outside this \
         container.";
        return Err(Failure::new(reason).hint(instead));
    }
    end(token);
    let text = Secret::from([login.name.as_bytes(), b"\n", &login.password].concat());
    let started = || {
        let mut child = Command::new("/proc/self/exe")
            .arg0("strongroom")
            .args(["login", "--hold", token, "--for", &format!("{}s", time.as_secs())])
            .env_clear()
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            // Use a separate process group, so that Ctrl-C in the terminal does not kill the cache process.
            .process_group(0)
            .spawn()?;
        if let Some(mut input) = child.stdin.take() {
            input.write_all(&text)?;
        }
        // The child writes one byte when it is ready for requests.
        child.stdout.take().map_or(Ok(()), |mut output| output.read_exact(&mut [0]))
    };
    started().map_err(|error: io::Error| {
        let reason = match error.kind() {
            io::ErrorKind::UnexpectedEof => {
                "its socket cannot be created; another process may have taken the name".into()
            }
            _ => error.to_string(),
        };
        failure!("The login cannot be cached for this terminal: {reason}.").hint(instead)
    })
}

/// Serves the cached login until it ends. This runs in the process that [`spawn_login_cache`] starts.
pub(crate) fn serve_login_cache(token: &str, time: Duration) -> io::Result<()> {
    let (begun, until) = (Instant::now(), SystemTime::now() + time);
    // Make this process non-dumpable, so that other programs of the same account can neither trace it nor read the
    // password from its memory.
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    // Bypass `Stdin`, whose buffer would keep a copy of the password.
    let login = read_secret(File::from(io::stdin().as_fd().try_clone_to_owned()?))?;
    let session = TerminalSession::of_current_process().ok_or(io::ErrorKind::NotFound)?;
    let listener = UnixListener::bind_addr(&session.address(token)?)?;
    io::stdout().write_all(b"+")?;
    io::stdout().flush()?;
    let second = Timespec { tv_sec: 1, tv_nsec: 0 };
    // Check both clocks: the monotonic one stops during suspend, and the wall clock can be set back.
    while begun.elapsed() < time
        && SystemTime::now() < until
        && TerminalSession::of_current_process() == Some(session)
    {
        if poll(&mut [PollFd::new(&listener, PollFlags::IN)], Some(&second))? == 0 {
            continue;
        }
        let (mut stream, _) = listener.accept()?;
        if !session.contains_peer(&stream) || stream.set_read_timeout(Some(READ_TIMEOUT)).is_err() {
            continue;
        }
        let mut request = [0];
        match stream.read_exact(&mut request).map(|()| request[0]) {
            // Ignore a write error, which only means that the client has disconnected.
            Ok(GET_LOGIN_REQUEST_BYTE) => drop(stream.write_all(&login)),
            Ok(END_LOGIN_REQUEST_BYTE) => {
                drop(listener);
                break;
            }
            _ => {}
        }
    }
    Ok(())
}
