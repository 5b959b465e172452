//! Safe wrappers for the Win32 functions on files.
#![allow(unsafe_code)]

use std::fs::File;
use std::io::{Error, Result};
use std::os::windows::ffi::OsStrExt;
use std::os::windows::io::AsRawHandle;
use std::path::Path;
use std::ptr::null;
use windows_sys::Win32::Storage::FileSystem::{FILE_TYPE_DISK, GetFileType, ReplaceFileW};

/// Replaces `old` with `new`, preserving the ACL of `old`.
pub(crate) fn replace_file(old: &Path, new: &Path) -> Result<()> {
    let [old, new] = [old, new].map(|path| path.as_os_str().encode_wide().chain([0]).collect::<Vec<_>>());
    // SAFETY: the paths are null-terminated, and the other pointers are optional.
    let is_replaced = unsafe { ReplaceFileW(old.as_ptr(), new.as_ptr(), null(), 0, null(), null()) } != 0;
    if is_replaced { Ok(()) } else { Err(Error::last_os_error()) }
}

/// Checks for a disk file, as opposed to a pipe, a console or a device.
pub(crate) fn is_disk_file(file: &File) -> bool {
    // SAFETY: the handle is open.
    unsafe { GetFileType(file.as_raw_handle()) == FILE_TYPE_DISK }
}
