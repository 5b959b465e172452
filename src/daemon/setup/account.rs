//! The Unix account that a host's service runs as.
//!
//! That account can replace every file beside the token with a symbolic link. So a command that root has started becomes
//! the account before it opens any of them, and is root again only to write root's own files and to call systemd.

#![allow(unsafe_code)]

use crate::setup::lookup_group_id;
use rustix::process::{getegid, geteuid};
use std::ffi::OsString;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use strongroom_protocol::admin::report::{Failure, failure};

/// The account that the packages create.
const PACKAGED_ACCOUNT: &str = "strongroom";
/// The kernel's limit on the symbolic links in one path.
const MAX_LINKS: usize = 40;
const GROUP_WRITABLE: u32 = 0o020;
pub(super) const WORLD_WRITABLE: u32 = 0o002;
const STICKY: u32 = 0o1000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ServiceAccount {
    pub(super) name: String,
    pub(super) uid: u32,
    pub(super) gid: u32,
    groups: Vec<u32>,
    /// Whether root has started the command, and this is another account.
    pub(super) is_assumed: bool,
}

impl ServiceAccount {
    fn current() -> ServiceAccount {
        let (uid, gid) = (geteuid().as_raw(), getegid().as_raw());
        ServiceAccount {
            name: strongroom_server::account::name(uid),
            uid,
            gid,
            groups: Vec::new(),
            is_assumed: false,
        }
    }

    /// Looks up an account other than root, by name or UID.
    fn look_up(account: &str) -> Option<ServiceAccount> {
        let ask = |program, args: [&str; 2]| {
            String::from_utf8(Command::new(program).args(args).output().ok()?.stdout).ok()
        };
        let line = ask("getent", ["passwd", account])?;
        let [name, _, uid, gid, ..] = line.split(':').collect::<Vec<_>>()[..] else { return None };
        let groups = ask("id", ["-G", name]).unwrap_or_default();
        let groups = groups.split_whitespace().filter_map(|group| group.parse().ok()).collect();
        let (uid, gid) = (uid.parse().ok().filter(|uid| *uid != 0)?, gid.parse().ok()?);
        Some(ServiceAccount { name: name.to_owned(), uid, gid, groups, is_assumed: true })
    }

    /// Returns the account as which this command must use `path`. For root, that is the last other account that owns a
    /// part of the path, or the packages' account if its group may write to one.
    pub(super) fn for_path(path: &Path) -> ServiceAccount {
        if !geteuid().is_root() {
            return ServiceAccount::current();
        }
        let steps = walk(path).0;
        let packaged = ServiceAccount::look_up(PACKAGED_ACCOUNT).filter(|account| {
            steps.iter().any(|step| {
                !step.is_symlink() && step.gid() == account.gid && step.mode() & GROUP_WRITABLE != 0
            })
        });
        let owner = || {
            let (uid, gid) = steps.iter().map(|step| (step.uid(), step.gid())).rfind(|(uid, _)| *uid != 0)?;
            // A container's volume often belongs to a UID that has no name.
            let unnamed =
                ServiceAccount { name: uid.to_string(), uid, gid, groups: Vec::new(), is_assumed: true };
            ServiceAccount::look_up(&unnamed.name).or(Some(unnamed))
        };
        packaged.or_else(owner).unwrap_or_else(ServiceAccount::current)
    }

    /// Returns whether the account can change what `path` leads to. Root must then not use the path.
    pub(super) fn controls(&self, path: &Path) -> bool {
        let (steps, is_complete) = walk(path);
        let may_write = |step: &Metadata| {
            let is_member = step.gid() == self.gid || self.groups.contains(&step.gid());
            step.mode() & WORLD_WRITABLE != 0 || is_member && step.mode() & GROUP_WRITABLE != 0
        };
        steps.iter().enumerate().any(|(index, step)| {
            // In a sticky directory, only its owner can replace an existing entry.
            let is_protected = step.mode() & STICKY != 0 && (is_complete || index + 1 < steps.len());
            step.uid() == self.uid || !step.is_symlink() && may_write(step) && !is_protected
        })
    }

    /// Makes the whole process act as this account. The saved UID stays 0, which `execve` discards: no child can become
    /// root again.
    pub(super) fn assume(&self) -> Result<(), Failure> {
        if !self.is_assumed {
            return Ok(());
        }
        set_ids(self.uid, self.gid, &self.groups).map_err(|error| {
            failure!("This command cannot act as the account {}: {error}.", self.name)
                .hint("run it as that account.")
        })
    }

    /// Runs `work` as the account that started the command. It must use no path that this account controls.
    pub(super) fn as_invoker<T>(&self, work: impl FnOnce() -> T) -> Result<T, Failure> {
        self.release()?;
        let result = work();
        self.assume().map(|()| result)
    }

    /// Undoes [`ServiceAccount::assume`].
    pub(super) fn release(&self) -> Result<(), Failure> {
        if !self.is_assumed {
            return Ok(());
        }
        set_ids(0, 0, &[]).map_err(|error| failure!("This command cannot become root again: {error}."))
    }
}

/// Returns the group that the packages create for programs that connect to the service.
pub(super) fn find_clients_group() -> Option<u32> {
    lookup_group_id("strongroom-clients")
}

/// Sets the real and effective IDs of all threads, in a process whose saved UID is 0.
fn set_ids(uid: u32, gid: u32, groups: &[u32]) -> io::Result<()> {
    // SAFETY: `setgroups` reads `groups.len()` values from the slice. The other calls take only numbers.
    let is_done = unsafe {
        libc::setresuid(0, 0, 0) == 0
            && libc::setgroups(groups.len(), groups.as_ptr()) == 0
            && libc::setresgid(gid, gid, gid) == 0
            && libc::setresuid(uid, uid, 0) == 0
    };
    if is_done { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Gives a child a session of its own, and none of this process's descriptors but the standard ones. It then outlives
/// the terminal, cannot type into it, and keeps no pipe of a calling script open.
pub(super) fn detach(command: &mut Command) {
    let entries = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let open: Vec<i32> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    let in_child = move || {
        for descriptor in open.iter().filter(|descriptor| **descriptor > 2) {
            // SAFETY: The call takes only numbers, and fails harmlessly for a descriptor that has been closed.
            unsafe { libc::fcntl(*descriptor, libc::F_SETFD, libc::FD_CLOEXEC) };
        }
        rustix::process::setsid().map(drop).map_err(io::Error::from)
    };
    // SAFETY: The closure makes only system calls, and neither allocates nor locks.
    unsafe { command.pre_exec(in_child) };
}

/// Returns the metadata of each existing component of a path, and whether the path's end was reached. It follows only
/// symbolic links that belong to root, and ends at any other.
fn walk(path: &Path) -> (Vec<Metadata>, bool) {
    let reversed = |path: &Path| path.iter().rev().map(OsString::from).collect::<Vec<_>>();
    let mut remaining = reversed(&std::path::absolute(path).unwrap_or_else(|_| path.to_owned()));
    let (mut current, mut steps, mut links) = (PathBuf::new(), Vec::new(), 0);
    while let Some(name) = remaining.pop() {
        current.push(name);
        let Ok(step) = current.symlink_metadata() else { return (steps, false) };
        let (is_link, owner) = (step.is_symlink(), step.uid());
        steps.push(step);
        if is_link {
            links += 1;
            let target = current.read_link().ok().filter(|_| owner == 0 && links <= MAX_LINKS);
            let Some(target) = target else { return (steps, false) };
            current.pop();
            remaining.extend(reversed(&target));
        }
    }
    (steps, true)
}
