//! The Windows implementation of the platform-specific functions. The Linux module `system.rs` has the same items, and
//! documents them.

pub use std::path::absolute as real_path;

use crate::win32;
use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::windows::io::AsHandle;
use std::path::{Path, PathBuf};
use strongroom_base::path::parent_directory;
use strongroom_model::config::windows as windows_config;
use tempfile::NamedTempFile;

pub const ADMINISTRATOR: &str = "an administrator";
pub const END_OF_INPUT: &str = "Ctrl-Z";
pub const TEMP_DIR_VARIABLE: &str = "TMP";

/// The path of a file that is to be written. Only on Linux is its directory held.
pub struct HeldPath(PathBuf);

impl HeldPath {
    pub fn of_name(path: &Path) -> io::Result<HeldPath> {
        Ok(HeldPath(path.to_owned()))
    }

    pub fn of_target(path: &Path) -> io::Result<HeldPath> {
        Ok(HeldPath(real_path(path).unwrap_or_else(|_| path.to_owned())))
    }

    pub fn open(&self, options: &mut OpenOptions) -> io::Result<File> {
        options.open(&self.0)
    }

    pub fn as_path(&self) -> &Path {
        &self.0
    }
}

/// Returns options for writing. A new file inherits the ACL of its directory.
pub fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true);
    options
}

/// Does nothing, because [`replace`] preserves the file's ACL.
pub fn inherit(_: &File, _: &Path, _: bool) -> io::Result<bool> {
    Ok(true)
}

/// Always false: a file has the ACL of its folder, or of the file that it replaces.
pub fn is_too_open(_: &Metadata, _: bool) -> bool {
    false
}

pub fn make_private(_: &File) -> io::Result<()> {
    Ok(())
}

pub fn replace(temporary: NamedTempFile, path: &Path) -> io::Result<()> {
    if !path.is_file() {
        return temporary.persist(path).map(drop).map_err(|error| error.error);
    }
    let (file, temporary) = temporary.keep().map_err(|error| error.error)?;
    drop(file);
    win32::replace_file(path, &temporary).inspect_err(|_| {
        // `ReplaceFileW` can fail after it has removed the old file. The temporary file is then the only copy, and is kept.
        if path.exists() {
            let _ = std::fs::remove_file(&temporary);
        }
    })
}

/// Always `None`: every file has a name.
pub fn create_anonymous_file(_: &Path, _: OpenOptions) -> Option<File> {
    None
}

pub fn name_anonymous_file(_: &File, _: &Path) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Flushes the file, which on NTFS also commits its rename.
pub fn sync_name(file: &File, _: &Path) -> io::Result<()> {
    file.sync_all()
}

/// Always false: ACLs are not inspected.
pub fn others_can_write(_: &Metadata) -> bool {
    false
}

pub fn standard_output() -> io::Result<File> {
    io::stdout().as_handle().try_clone_to_owned().map(File::from)
}

/// Returns the length of a disk file, or `None` for a pipe or a device. It seeks instead of reading metadata, because
/// Windows reports a pipe as a file, and Wine has no metadata for standard input.
pub fn length(mut file: &File) -> io::Result<Option<u64>> {
    if !win32::is_disk_file(file) {
        return Ok(None);
    }
    let (position, end) = (file.stream_position()?, file.seek(SeekFrom::End(0))?);
    file.seek(SeekFrom::Start(position)).map(|_| Some(end))
}

/// Returns the existing configuration file if there is an accessible one. Otherwise returns the machine-wide path if this
/// account can write there, or else the per-account path.
pub fn default_config_path() -> PathBuf {
    let of_machine = || {
        windows_config::machine_config_path()
            .filter(|file| tempfile::tempfile_in(parent_directory(file)).is_ok())
    };
    windows_config::find_accessible()
        .or_else(of_machine)
        .or_else(windows_config::user_config_path)
        .unwrap_or_else(|| "config.toml".into())
}

/// Positional reads and writes. Unlike their Linux counterparts, they move the file position.
pub trait FileExt {
    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
}

impl FileExt for File {
    fn read_exact_at(mut self: &File, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.seek(SeekFrom::Start(offset))?;
        self.read_exact(bytes)
    }

    fn write_all_at(mut self: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.seek(SeekFrom::Start(offset))?;
        self.write_all(bytes)
    }
}

/// Returns the directory for this account's own data.
pub fn data_directory() -> Option<PathBuf> {
    Some(strongroom_model::config::windows::user_config_path()?.parent()?.to_owned())
}

/// A directory in the account's profile inherits its private permissions.
pub fn create_private_directory(path: &Path) -> io::Result<()> {
    std::fs::create_dir_all(path)
}
