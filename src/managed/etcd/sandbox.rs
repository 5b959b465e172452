//! Confines the etcd process. It runs under the service's account, which can read the token and the seal key.
//!
//! The child enters the Landlock domain between `fork` and `exec`. No thread of the service may enter it, because
//! processes in one domain can trace each other.
#![allow(unsafe_code)]

// seccompiler is empty on big-endian machines.
#[cfg(target_endian = "little")]
mod seccomp;

use super::Result;
use landlock::{
    ABI, Access, AccessFs, AccessNet, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError, Scope,
    make_bitflags, path_beneath_rules,
};
use rustix::process::{Pid, Signal};
use rustix::thread::{CapabilitySet, CapabilitySets};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use strongroom_base::failure::Failure;

/// The newest Landlock ABI whose rights are denied. An older kernel enforces the rights that it knows.
const LANDLOCK_ABI: ABI = ABI::V10;
/// What a dynamically linked program or a wrapper script needs to read and execute. Missing paths are skipped.
const SYSTEM_PATHS: [&str; 7] =
    ["/lib", "/lib64", "/usr/lib", "/usr/lib64", "/bin", "/usr/bin", "/etc/ld.so.cache"];
const FIRST_INHERITED_DESCRIPTOR: RawFd = 3;
/// The number of descriptors that are checked one by one if the kernel lacks `close_range`.
const MAX_SCANNED_DESCRIPTORS: u64 = 1 << 20;

/// Checks that the kernel can confine etcd.
pub fn check_confinement() -> Result<()> {
    create_ruleset(Path::new("/dev/null"), None).map(drop)
}

/// Prepares a command that inherits no environment, descriptor or terminal, and that is killed when the thread that
/// spawns it ends. If `confine` is set, it has no network and no capability, and can write only in `work`.
pub(super) fn command(program: &Path, work: Option<&Path>, confine: bool) -> Result<Command> {
    let ruleset = confine.then(|| create_ruleset(program, work)).transpose()?;
    let filter = if confine { create_filter()? } else { Vec::new() };
    let parent = rustix::process::getpid();
    let mut command = Command::new(program);
    command.env_clear().current_dir(work.unwrap_or(Path::new("/")));
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    // SAFETY: the closure only makes system calls. It does not allocate, and takes no lock.
    unsafe {
        command.pre_exec(move || {
            ruleset.as_ref().map_or(Ok(()), enter_sandbox)?;
            install_filter(&filter)?;
            detach_from(parent)
        })
    };
    Ok(command)
}

fn create_ruleset(program: &Path, work: Option<&Path>) -> Result<OwnedFd> {
    let unavailable = || {
        Failure::new("etcd cannot be confined, because Landlock is not available.").hint(
            "Use Linux 5.13 or later with Landlock enabled. To run etcd with access to the token and the seal key, \
             pass --allow-unconfined-etcd, or set `confine_etcd = false` in [slot.cluster].",
        )
    };
    build_ruleset(program, work).map_err(|error| unavailable().because(error))?.ok_or_else(unavailable)
}

/// Returns `None` if the kernel has no Landlock.
fn build_ruleset(program: &Path, work: Option<&Path>) -> std::result::Result<Option<OwnedFd>, RulesetError> {
    let execute = make_bitflags!(AccessFs::{Execute | ReadFile});
    let read_write = make_bitflags!(AccessFs::{ReadFile | WriteFile | Truncate});
    // Without `MakeSym`, etcd cannot redirect the service to another file.
    let manage = make_bitflags!(AccessFs::{
        ReadDir | MakeDir | RemoveDir | MakeReg | RemoveFile | MakeSock | ResolveUnix
    });
    let ruleset = Ruleset::default()
        .handle_access(AccessFs::from_all(LANDLOCK_ABI))?
        .handle_access(AccessNet::from_all(LANDLOCK_ABI))?
        .scope(Scope::from_all(LANDLOCK_ABI))?
        .create()?
        .add_rules(path_beneath_rules(SYSTEM_PATHS, execute))?
        .add_rules(path_beneath_rules([program], execute))?
        .add_rules(path_beneath_rules(["/dev/urandom"], AccessFs::ReadFile))?
        .add_rules(path_beneath_rules(["/dev/null"], read_write))?
        .add_rules(path_beneath_rules(work, read_write | manage))?;
    Ok(ruleset.into())
}

fn enter_sandbox(ruleset: &OwnedFd) -> io::Result<()> {
    // This also keeps root from regaining its capabilities at `exec`.
    rustix::thread::set_no_new_privs(true)?;
    // The packaged unit has no capabilities, and forbids the call that drops them.
    if !rustix::thread::capabilities(None)?.permitted.is_empty() {
        let none = CapabilitySet::empty();
        let sets = CapabilitySets { effective: none, permitted: none, inheritable: none };
        rustix::thread::set_capabilities(None, sets)?;
    }
    // SAFETY: the call takes an open descriptor and flags, and no pointer.
    match unsafe { libc::syscall(libc::SYS_landlock_restrict_self, ruleset.as_raw_fd(), 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Returns the seccomp filter, which is empty on an architecture for which none can be built.
fn create_filter() -> Result<Vec<libc::sock_filter>> {
    #[cfg(target_endian = "little")]
    if let Ok(architecture) = std::env::consts::ARCH.try_into() {
        return seccomp::build_filter(architecture)
            .map_err(|error| Failure::new("The seccomp filter for etcd cannot be built.").because(error));
    }
    Ok(Vec::new())
}

/// Uses `prctl`, because systemd's `@system-service` lacks the `seccomp` call in version 252.
fn install_filter(filter: &[libc::sock_filter]) -> io::Result<()> {
    if filter.is_empty() {
        return Ok(());
    }
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_ptr().cast_mut() };
    let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
    // SAFETY: `program` points to `len` instructions, which the kernel only copies.
    match unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

fn detach_from(parent: Pid) -> io::Result<()> {
    // Ctrl-C then reaches only the service, which stops etcd after it has drained its clients.
    rustix::process::setsid()?;
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    if rustix::process::getppid() != Some(parent) {
        return Err(rustix::io::Errno::SRCH.into());
    }
    close_descriptors_on_exec();
    Ok(())
}

/// Landlock does not restrict descriptors that are already open, such as those that the service has inherited.
fn close_descriptors_on_exec() {
    let (first, flags) = (FIRST_INHERITED_DESCRIPTOR, libc::CLOSE_RANGE_CLOEXEC);
    // SAFETY: the call takes no pointer, and only sets a flag on descriptors.
    if unsafe { libc::syscall(libc::SYS_close_range, first, u32::MAX, flags) } == 0 {
        return;
    }
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX);
    for descriptor in first..limit.min(MAX_SCANNED_DESCRIPTORS) as RawFd {
        // SAFETY: the call takes no pointer, and fails harmlessly for a descriptor that is not open.
        unsafe { libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC) };
    }
}
