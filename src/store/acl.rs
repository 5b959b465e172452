//! Keeps the access control list of a file that is replaced.

use rustix::fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr};
use rustix::io::Errno;
use std::fs::File;
use std::io;

/// With an ACL, the mode's group bits are its mask, so the same mode with another ACL would admit other accounts.
pub fn copy_acl(from: &File, to: &File) -> io::Result<()> {
    const NAME: &str = "system.posix_acl_access";
    const MAX_LENGTH: usize = 64 << 10;
    let mut acl = vec![0; MAX_LENGTH];
    match fgetxattr(from, NAME, &mut acl[..]) {
        Ok(length) => Ok(fsetxattr(to, NAME, &acl[..length], XattrFlags::empty())?),
        Err(Errno::NODATA | Errno::NOTSUP) => match fremovexattr(to, NAME) {
            Err(Errno::NODATA | Errno::NOTSUP) => Ok(()),
            removed => Ok(removed?),
        },
        Err(error) => Err(error.into()),
    }
}
