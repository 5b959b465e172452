//! Checks permissions without opening the file, because closing it would release this process's POSIX locks on it.

pub use rustix::fs::Access;
use rustix::fs::{AtFlags, CWD, access, accessat, stat};
use rustix::io::{Errno, Result};
use rustix::process::{getegid, geteuid, getgid, getuid};
use std::path::Path;

/// Succeeds if the effective user has this access, or if only opening the file can tell.
pub fn check_access(path: &Path, wanted: Access) -> Result<()> {
    let ask = |wanted| accessat(CWD, path, wanted, AtFlags::EACCESS);
    match ask(wanted) {
        // Old seccomp profiles answer every `faccessat2` like this. The older call knows only the real user, without capabilities.
        Err(Errno::PERM) if ask(Access::EXISTS) == Err(Errno::PERM) => {
            if (getuid(), getgid()) == (geteuid(), getegid())
                && (getuid().is_root() || !may_override_permissions())
            {
                access(path, wanted)
            } else {
                stat(path).map(drop)
            }
        }
        result => result,
    }
}

fn may_override_permissions() -> bool {
    /// CAP_DAC_OVERRIDE and CAP_DAC_READ_SEARCH.
    const CAPABILITIES: u64 = 0b110;
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("CapEff:")?.trim(), 16).ok());
    effective.is_some_and(|effective| effective & CAPABILITIES != 0)
}
