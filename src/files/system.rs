//! Linux implementations of platform-specific operations. `windows.rs` has the same interface.

pub use std::os::unix::fs::FileExt;
pub use strongroom_base::directory::HeldPath;
pub use strongroom_base::real_path::real_path;

use rustix::fs::{
    AtFlags, CWD, Mode, OFlags, XattrFlags, fgetxattr, fremovexattr, fsetxattr, getxattr, linkat,
};
use rustix::io::Errno;
use rustix::process::{geteuid, umask};
use std::fs::{DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use strongroom_base::path::parent_directory;
use strongroom_model::config::{Config, base_directory};
use tempfile::NamedTempFile;

/// The name of the administrator account, for messages.
pub const ADMINISTRATOR: &str = "root";

/// The key combination that ends terminal input.
pub const END_OF_INPUT: &str = "Ctrl-D";

/// The environment variable for the temporary directory.
pub const TEMP_DIR_VARIABLE: &str = "TMPDIR";

/// Takes the owner's bits out of the umask, because a directory that is created under `umask 177` cannot be entered. Call
/// it before any thread starts.
pub fn keep_own_permissions() {
    let others = Mode::RWXG | Mode::RWXO;
    umask(umask(others) & others);
}

/// Returns options for writing a file that only its owner can read.
pub fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).mode(0o600);
    options
}

/// Gives a temporary file the owner, permissions, access control list and SELinux label of the file that it will replace.
/// Returns false if this account is not allowed to. With `is_private`, only the owner's permissions are kept.
pub fn inherit(temporary: &File, replaced: &Path, is_private: bool) -> io::Result<bool> {
    let before = replaced.metadata()?;
    let own = temporary.metadata()?;
    if (own.uid(), own.gid()) != (before.uid(), before.gid())
        && fchown(temporary, Some(before.uid()), Some(before.gid())).is_err()
    {
        return Ok(false);
    }
    // With a list, the mode's group bits are its mask. So the list comes first, and a private file's list has no effect.
    let lists: &[&str] = if is_private { &[] } else { &["system.posix_acl_access", "system.nfs4_acl"] };
    if lists
        .iter()
        .chain(&["security.selinux"])
        .any(|name| copy_extended_attribute(replaced, temporary, name).is_err())
    {
        return Ok(false);
    }
    let kept = if is_private { 0o700 } else { 0o777 };
    temporary.set_permissions(Permissions::from_mode(before.mode() & kept)).map(|()| true)
}

/// Removes the attribute if `from` has none, because a new file inherits its directory's default list.
fn copy_extended_attribute(from: &Path, to: &File, name: &str) -> Result<(), Errno> {
    /// The kernel's limit for the value of an extended attribute.
    const MAX_VALUE_LENGTH: usize = 64 << 10;
    let mut wanted = vec![0; MAX_VALUE_LENGTH];
    let mut present = vec![0; MAX_VALUE_LENGTH];
    match (getxattr(from, name, &mut wanted[..]), fgetxattr(to, name, &mut present[..])) {
        (Ok(length), Ok(present_length)) if wanted[..length] == present[..present_length] => Ok(()),
        (Ok(length), _) => fsetxattr(to, name, &wanted[..length], XattrFlags::empty()),
        (Err(Errno::NODATA), Ok(_)) => fremovexattr(to, name),
        (Err(Errno::NODATA | Errno::NOTSUP), _) => Ok(()),
        (Err(error), _) => Err(error),
    }
}

/// Whether a regular file is open to other accounts. With `allows_group`, its group does not count.
pub fn is_too_open(file: &Metadata, allows_group: bool) -> bool {
    file.is_file() && file.mode() & if allows_group { 0o007 } else { 0o077 } != 0
}

pub fn make_private(file: &File) -> io::Result<()> {
    file.set_permissions(Permissions::from_mode(0o600))
}

/// Renames a temporary file to `path`, replacing any existing file.
pub fn replace(temporary: NamedTempFile, path: &Path) -> io::Result<()> {
    temporary.persist(path).map(drop).map_err(|error| error.error)
}

/// Creates a file without a name in `directory`. Returns `None` if that fails, or if it could not be named later.
pub fn create_anonymous_file(directory: &Path, mut options: OpenOptions) -> Option<File> {
    let file = options.custom_flags(OFlags::TMPFILE.bits().cast_signed()).open(directory).ok()?;
    descriptor_path(&file).exists().then_some(file)
}

/// Gives a file from [`create_anonymous_file`] a name, which must not exist yet.
pub fn name_anonymous_file(file: &File, path: &Path) -> io::Result<()> {
    Ok(linkat(CWD, descriptor_path(file), CWD, path, AtFlags::SYMLINK_FOLLOW)?)
}

fn descriptor_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Makes the name `path`, which `file` has just got, survive a power failure.
pub fn sync_name(file: &File, path: &Path) -> io::Result<()> {
    file.sync_all()?;
    match File::open(parent_directory(path)).and_then(|directory| directory.sync_all()) {
        // A directory may be writable but not readable, and some file systems cannot sync one.
        Err(error)
            if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput) =>
        {
            Ok(())
        }
        synced => synced,
    }
}

pub fn others_can_write(file: &Metadata) -> bool {
    file.mode() & 0o022 != 0
}

pub fn standard_output() -> io::Result<File> {
    io::stdout().as_fd().try_clone_to_owned().map(File::from)
}

/// Returns the length of a regular file in bytes, or `None` for a pipe or a device.
pub fn length(file: &File) -> io::Result<Option<u64>> {
    file.metadata().map(|file| file.is_file().then_some(file.len()))
}

/// Returns the path of the configuration file that this account's programs read. If none exists yet, returns the
/// system-wide path for root, and the per-user path for other accounts.
pub fn default_config_path() -> PathBuf {
    let for_all = PathBuf::from("/etc/strongroom/config.toml");
    let own = base_directory("XDG_CONFIG_HOME", ".config")
        .map(|directory| directory.join("strongroom/config.toml"));
    let own = own.filter(|_| !rustix::process::geteuid().is_root());
    Config::default_path().or(own).unwrap_or(for_all)
}

/// Returns the directory for this account's own data.
pub fn data_directory() -> Option<PathBuf> {
    base_directory("XDG_DATA_HOME", ".local/share").map(|directory| directory.join("strongroom"))
}

pub fn create_private_directory(path: &Path) -> io::Result<()> {
    std::os::unix::fs::DirBuilderExt::mode(std::fs::DirBuilder::new().recursive(true), 0o700).create(path)
}

/// Creates a configuration that the service's account can read, whatever root's umask is. It holds no secret.
pub fn create_readable(path: &Path, text: &str) -> io::Result<()> {
    // The path may be a symbolic link to a file that does not exist yet.
    let path = path.read_link().map_or(path.to_owned(), |target| parent_directory(path).join(target));
    let missing: Vec<_> = path.ancestors().skip(1).take_while(|directory| !directory.exists()).collect();
    for directory in missing.into_iter().rev() {
        DirBuilder::new().mode(0o755).create(directory)?;
        if geteuid().is_root() {
            std::fs::set_permissions(directory, Permissions::from_mode(0o755))?;
        }
    }
    let file = crate::output::create_temporary_file(&path, text.as_bytes())?;
    file.as_file().set_permissions(Permissions::from_mode(0o644))?;
    file.as_file().sync_all()?;
    sync_name(&file.persist_noclobber(&path)?, &path)
}
