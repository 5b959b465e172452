//! Copies POSIX access control lists. With an ACL, the mode's group bits are its mask, so the same mode with another ACL
//! would admit other accounts.

use rustix::fs::{Stat, XattrFlags, fgetxattr, fremovexattr, fsetxattr, lgetxattr};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

const ATTRIBUTE: &str = "system.posix_acl_access";

/// The kernel's limit for an extended attribute.
const MAX_LENGTH: usize = 64 << 10;

/// The attribute is a version number of this length, and entries in the order of their tags and IDs.
const HEADER_LENGTH: usize = 4;
const OWNER_TAG: u16 = 1;
const USER_TAG: u16 = 2;
const OWNING_GROUP_TAG: u16 = 4;
const GROUP_TAG: u16 = 8;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct AclEntry {
    tag: u16,
    id: u32,
    permissions: u16,
}

impl AclEntry {
    fn parse(bytes: &[u8; 8]) -> AclEntry {
        AclEntry {
            tag: u16::from_le_bytes([bytes[0], bytes[1]]),
            permissions: u16::from_le_bytes([bytes[2], bytes[3]]),
            id: u32::from_le_bytes([bytes[4], bytes[5], bytes[6], bytes[7]]),
        }
    }

    fn to_bytes(self) -> Vec<u8> {
        [&self.tag.to_le_bytes()[..], &self.permissions.to_le_bytes(), &self.id.to_le_bytes()].concat()
    }
}

pub fn copy_acl(from: &File, to: &File) -> io::Result<()> {
    write(to.as_fd(), read(|buffer| fgetxattr(from, ATTRIBUTE, buffer))?)
}

/// Gives a file the ACL of `from`. If it has another owner or group, entries with the IDs of the former ones keep their
/// access. `from` is not opened, because closing it would release this process's POSIX locks.
pub(crate) fn grant_same_access(from: (&Path, &Stat), to: (BorrowedFd<'_>, &Stat)) -> io::Result<()> {
    let ((path, source), (file, target)) = (from, to);
    let acl = read(|buffer| lgetxattr(path, ATTRIBUTE, buffer))?;
    let acl = acl.as_deref().and_then(|acl| acl.split_at_checked(HEADER_LENGTH)).map(|(header, entries)| {
        let mut entries: Vec<_> = entries.as_chunks().0.iter().map(AclEntry::parse).collect();
        if target.st_uid != source.st_uid {
            name_in_entry(&mut entries, OWNER_TAG, USER_TAG, source.st_uid);
        }
        if target.st_gid != source.st_gid {
            name_in_entry(&mut entries, OWNING_GROUP_TAG, GROUP_TAG, source.st_gid);
            entries.iter_mut().filter(|one| one.tag == OWNING_GROUP_TAG).for_each(|one| one.permissions = 0);
        }
        entries.sort_unstable();
        header.iter().copied().chain(entries.into_iter().flat_map(AclEntry::to_bytes)).collect()
    });
    write(file, acl)
}

/// Gives the user or group `id` the permissions of the entry with the tag `unnamed`.
fn name_in_entry(entries: &mut Vec<AclEntry>, unnamed: u16, tag: u16, id: u32) {
    let applies = |one: &AclEntry| one.tag == unnamed || (one.tag, one.id) == (tag, id);
    let permissions = entries.iter().filter(|one| applies(one)).fold(0, |all, one| all | one.permissions);
    entries.retain(|one| (one.tag, one.id) != (tag, id));
    entries.push(AclEntry { tag, id, permissions });
}

fn read(get: impl Fn(&mut [u8]) -> rustix::io::Result<usize>) -> io::Result<Option<Vec<u8>>> {
    // Most files have no ACL. Asking for its length first spares this process and the kernel a large buffer each.
    let mut acl = Vec::new();
    let length = get(&mut acl).and_then(|_| {
        acl.resize(MAX_LENGTH, 0);
        get(&mut acl)
    });
    match length {
        Err(Errno::NODATA | Errno::NOTSUP) => Ok(None),
        length => Ok(Some(acl[..length?].to_vec())),
    }
}

fn write(file: BorrowedFd<'_>, acl: Option<Vec<u8>>) -> io::Result<()> {
    if read(|buffer| fgetxattr(file, ATTRIBUTE, buffer))? == acl {
        return Ok(());
    }
    match acl {
        Some(acl) => Ok(fsetxattr(file, ATTRIBUTE, &acl, XattrFlags::empty())?),
        None => Ok(fremovexattr(file, ATTRIBUTE)?),
    }
}
