//! Finds the etcd program, and asks it for its version.

use super::{EtcdVersion, Result, sandbox};
use rustix::fs::OFlags;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};
use strongroom_base::failure::{Failure, failure};

/// The path of the packaged program, relative to the prefix under which Strongroom is installed.
const PACKAGED_PROGRAM: &str = "libexec/strongroom/etcd";
const VERSION_TIMEOUT: Duration = Duration::from_secs(20);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_VERSION_OUTPUT_BYTES: u64 = 4096;
pub(super) const INSTALL_ADVICE: &str = "Install the package strongroom-etcd, or run `ci/install strongroom-etcd` in a \
    checkout. To use another program, name it with --etcd, or with `etcd` in [slot.cluster].";

/// Returns the absolute path of the configured program, or else that of the packaged one. Never searches `PATH`.
pub fn find_program(configured: Option<&Path>) -> Result<PathBuf> {
    let candidates: Vec<PathBuf> = match configured {
        Some(program) => vec![std::path::absolute(program).unwrap_or_else(|_| program.to_owned())],
        None => {
            let executable = std::env::current_exe().unwrap_or_default();
            let prefixes = executable.ancestors().nth(2).into_iter().chain([Path::new("/usr")]);
            prefixes.map(|prefix| prefix.join(PACKAGED_PROGRAM)).collect()
        }
    };
    candidates.iter().find(|program| program.is_file()).cloned().ok_or_else(|| {
        let expected = candidates.first().map(|program| program.display().to_string()).unwrap_or_default();
        failure!("There is no etcd program at {expected}.").hint(INSTALL_ADVICE)
    })
}

/// Checks that the program runs, in the sandbox if `confine` is set, and that its version is supported.
pub fn check_program(program: &Path, confine: bool) -> Result<EtcdVersion> {
    let version = read_version(program, confine)?;
    version.check_supported().map(|()| version)
}

/// An etcd program whose version is known.
#[derive(Clone)]
pub(super) struct Program {
    pub(super) path: PathBuf,
    pub(super) version: EtcdVersion,
    /// The file's inode and change time, which an upgrade changes.
    identity: (u64, i64, i64),
}

impl Program {
    /// Finds the program. Runs it to read its version, unless it is still the file `known`.
    pub(super) async fn inspect(
        configured: Option<&Path>,
        confine: bool,
        known: Option<&Program>,
    ) -> Result<Program> {
        let path = find_program(configured)?;
        let file = path.metadata().map_err(|error| cannot_run(&path, error))?;
        let identity = (file.ino(), file.ctime(), file.ctime_nsec());
        if let Some(known) = known.filter(|known| known.path == path && known.identity == identity) {
            return Ok(known.clone());
        }
        let read = move || read_version(&path, confine).map(|version| Program { path, version, identity });
        tokio::task::spawn_blocking(read).await.map_err(|panic| Failure::new(panic.to_string()))?
    }
}

fn read_version(program: &Path, confine: bool) -> Result<EtcdVersion> {
    let mut command = sandbox::command(program, None, confine)?;
    let child = command.arg("--version").stdout(Stdio::piped()).spawn();
    let output = child.and_then(read_output).map_err(|error| cannot_run(program, error))?;
    let version = output.lines().find_map(|line| EtcdVersion::parse(line.strip_prefix("etcd Version: ")?));
    version.ok_or_else(|| cannot_run(program, "its option --version prints no version of etcd"))
}

/// Waits for the child, and returns what it has printed. Kills it after [`VERSION_TIMEOUT`].
fn read_output(mut child: Child) -> std::io::Result<String> {
    let started = Instant::now();
    while child.try_wait()?.is_none() {
        if started.elapsed() > VERSION_TIMEOUT {
            child.kill()?;
        }
        std::thread::sleep(EXIT_POLL_INTERVAL);
    }
    let mut output = Vec::new();
    if let Some(pipe) = child.stdout.take() {
        // A child of the program may still hold the pipe open. The read then fails after the last byte.
        rustix::fs::fcntl_setfl(&pipe, OFlags::NONBLOCK)?;
        let _ = pipe.take(MAX_VERSION_OUTPUT_BYTES).read_to_end(&mut output);
    }
    Ok(String::from_utf8_lossy(&output).into_owned())
}

pub(super) fn cannot_run(program: &Path, cause: impl ToString) -> Failure {
    failure!("{} cannot be run as etcd.", program.display()).because(cause).hint(INSTALL_ADVICE)
}
