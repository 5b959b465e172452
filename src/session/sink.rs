//! The destination of log and trace lines: standard error, or a file that several processes append to. Each line is a
//! single write.
//!
//! No lock is taken, not even Rust's lock on standard error, because a forked child could inherit it locked.

use rustix::fs::OFlags;
use std::fs::{File, Metadata};
use std::io::{Result, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use strongroom_base::descriptors::avoid_standard_streams;
use strongroom_base::directory::locate;
use strongroom_store::create_file;

pub(crate) enum LogSink {
    StandardError,
    /// A log file. `file_id` holds its device and inode numbers. They are used to detect that a daemonising application
    /// has closed our file descriptor and reused the descriptor number for another file.
    File {
        path: PathBuf,
        mode: u32,
        file: File,
        file_id: (u64, u64),
    },
}

fn device_and_inode(found: &Metadata) -> (u64, u64) {
    (found.dev(), found.ino())
}

fn open(path: &Path, mode: u32) -> Result<File> {
    // Root's program may log in a directory that others can write.
    let location = locate(path)?;
    // Ignore the error if the file already exists. It is opened below in either case.
    let _ = create_file(&location.pinned_path(), mode, Some(&location.directory.pinned_path()));
    location.open(OFlags::WRONLY | OFlags::APPEND | OFlags::CREATE, mode).and_then(avoid_standard_streams)
}

impl LogSink {
    /// Opens the file at `path`, creating it with `mode` if necessary. The special path `stderr` selects standard
    /// error.
    pub(crate) fn open(path: &Path, mode: u32) -> Result<LogSink> {
        if path == Path::new("stderr") {
            return Ok(LogSink::StandardError);
        }
        // Programs change their working directory, so the path is made absolute now.
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let file = open(&path, mode)?;
        let opened_id = device_and_inode(&file.metadata()?);
        Ok(LogSink::File { path, mode, file, file_id: opened_id })
    }

    /// Returns whether both sinks write to the same destination.
    pub(crate) fn has_same_destination(&self, other: &LogSink) -> bool {
        match (self, other) {
            (LogSink::StandardError, LogSink::StandardError) => true,
            (LogSink::File { path, file_id, .. }, LogSink::File { path: other, file_id: other_id, .. }) => {
                (path, file_id) == (other, other_id)
            }
            _ => false,
        }
    }

    /// Writes a line to the log or trace. Errors are ignored, because a PKCS#11 call must not fail just because a line
    /// was lost.
    pub(crate) fn write(&self, line: &str) {
        let _ = match self {
            LogSink::StandardError => write_to_standard_error(line.as_bytes()),
            LogSink::File { path, mode, file, file_id: opened_id } => {
                let is_same =
                    |now: Result<Metadata>| now.is_ok_and(|now| device_and_inode(&now) == *opened_id);
                // Reopens the log file by path, which is needed after log rotation has renamed it. This can fail inside
                // a chroot.
                let reopen_and_write =
                    || open(path, *mode).and_then(|mut file| file.write_all(line.as_bytes()));
                if !is_same(file.metadata()) {
                    reopen_and_write()
                } else if is_same(std::fs::metadata(path)) || reopen_and_write().is_err() {
                    // Write through the original descriptor, and fall back to standard error if that fails (for example
                    // on a full disk). The fallback is safe: our descriptor is intact, so the application has not
                    // closed and reused its descriptors.
                    (&*file).write_all(line.as_bytes()).or_else(|_| write_to_standard_error(line.as_bytes()))
                } else {
                    Ok(())
                }
            }
        };
    }
}

fn write_to_standard_error(mut bytes: &[u8]) -> Result<()> {
    while !bytes.is_empty() && !strongroom_base::warning::is_stderr_closed() {
        let written = rustix::io::retry_on_intr(|| rustix::io::write(std::io::stderr(), bytes))?;
        bytes = &bytes[written..];
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Log rotation renames the file. Running programs must not keep writing to the old one.
    #[test]
    fn log_is_reopened_after_rotation() {
        let directory = tempfile::tempdir().unwrap();
        let (path, old) = (directory.path().join("log"), directory.path().join("log.1"));
        let sink = LogSink::open(&path, 0o600).unwrap();
        sink.write("first\n");
        std::fs::rename(&path, &old).unwrap();
        sink.write("second\n");
        sink.write("third\n");
        assert_eq!(std::fs::read_to_string(&old).unwrap(), "first\n");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "second\nthird\n");
        // Delete the directory, so that the log cannot be reopened. The next line then goes to the descriptor that is
        // already open.
        std::fs::remove_dir_all(directory.path()).unwrap();
        sink.write("fourth\n");
    }
}
