//! Helpers for file paths: finding the parent directory, reporting I/O errors, and quoting for a shell.

use crate::error::{Cause, Error};
use std::io::ErrorKind;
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
