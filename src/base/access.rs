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
        // Old seccomp profiles answer every `faccessat2` like this. The older call knows only the real user.
        Err(Errno::PERM) if ask(Access::EXISTS) == Err(Errno::PERM) => {
            if (getuid(), getgid()) == (geteuid(), getegid()) {
                access(path, wanted)
            } else {
                stat(path).map(drop)
            }
        }
        result => result,
    }
}
