//! Helpers for file paths: finding the parent directory, reporting I/O errors, quoting for a shell, and the argument `-`.

use crate::error::{Cause, Error};
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::Path;

/// Converts an I/O error to a PKCS#11 error.
pub fn file_error(path: &Path, error: &std::io::Error) -> Error {
    let mapped = match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => Error::DeviceMemory,
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => Error::TokenWriteProtected,
        _ if is_about_opening(error) => Error::DeviceError.with_cause(Cause::UnopenedFile),
        _ => Error::DeviceError,
    };
    mapped.because(format_args!("{}: {error}", path.display()))
}

/// Returns whether an error only means that the file's name is too long, or that too many files are open.
pub fn is_about_opening(error: &std::io::Error) -> bool {
    #[cfg(unix)]
    if let Some(rustix::io::Errno::MFILE | rustix::io::Errno::NFILE) = rustix::io::Errno::from_io_error(error)
    {
        return true;
    }
    error.kind() == ErrorKind::InvalidFilename
}

/// The directory that contains a file: `.` for a bare file name.
pub fn parent_directory(path: &Path) -> &Path {
    path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Quotes a path for a POSIX shell.
#[cfg(unix)]
pub fn quoted(path: &Path) -> String {
    let name = path.display().to_string();
    shlex::try_quote(&name).map(|name| name.into_owned()).unwrap_or(name)
}

/// Quotes a path for cmd and PowerShell.
#[cfg(windows)]
pub fn quoted(path: &Path) -> String {
    let name = path.display().to_string();
    let is_plain = name.chars().all(|c| c.is_alphanumeric() || r"\/:._-".contains(c));
    if is_plain { name } else { format!("\"{name}\"") }
}

/// The argument that means standard input or standard output, in place of a file's name.
pub const STANDARD_STREAM: &str = "-";

pub fn is_standard_stream(path: &Path) -> bool {
    path.as_os_str() == STANDARD_STREAM
}

/// Opens a file that an argument names, or standard input for [`STANDARD_STREAM`].
pub fn open_argument(path: &Path) -> std::io::Result<File> {
    if is_standard_stream(path) { standard_input() } else { File::open(path) }
}

/// Reads all of what [`open_argument`] opens.
pub fn read_argument(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open_argument(path)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns standard input without its buffer, which would keep a copy of a secret.
pub fn standard_input() -> std::io::Result<File> {
    #[cfg(unix)]
    let copy = std::os::fd::AsFd::as_fd(&std::io::stdin()).try_clone_to_owned();
    #[cfg(windows)]
    let copy = std::os::windows::io::AsHandle::as_handle(&std::io::stdin()).try_clone_to_owned();
    copy.map(File::from)
}
