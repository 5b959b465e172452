//! The destination of log and trace lines: standard error, or a file that several processes append to. Each line is a
//! single write.
//!
//! No lock is taken, not even Rust's lock on standard error, because a forked child could inherit it locked.

use crate::store::make_file;
use std::fs::{File, Metadata, OpenOptions};
use std::io::{Result, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use strongroom_base::path::folder_of;

pub enum Sink {
    StandardError,
    /// `file_id` is the device and inode at the time of opening. A daemonising application may close all descriptors
    /// and reuse the number for another file.
    File {
        path: PathBuf,
        mode: u32,
        file: File,
        is: (u64, u64),
    },
}

fn identity(found: &Metadata) -> (u64, u64) {
    (found.dev(), found.ino())
}

fn open(path: &Path, mode: u32) -> Result<File> {
    // Fails if the file exists, in which case it is simply opened.
    let _ = make_file(path, mode, Some(folder_of(path)));
    OpenOptions::new().append(true).create(true).mode(mode).open(path)
}

impl Sink {
    /// Opens standard error for the path `stderr`, else a file. A file that does not exist is created with `mode`.
    pub fn open(path: &Path, mode: u32) -> Result<Sink> {
        if path == Path::new("stderr") {
            return Ok(Sink::StandardError);
        }
        // Programs change their working directory, so the path is made absolute now.
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let file = open(&path, mode)?;
        let is = identity(&file.metadata()?);
        Ok(Sink::File { path, mode, file, is })
    }

    /// Returns whether both sinks write to the same destination.
    pub fn is(&self, other: &Sink) -> bool {
        match (self, other) {
            (Sink::StandardError, Sink::StandardError) => true,
            (Sink::File { path, is, .. }, Sink::File { path: other, is: its, .. }) => {
                (path, is) == (other, its)
            }
            _ => false,
        }
    }

    /// Writes a line. Never fails: a call must not fail because of a lost line.
    pub fn write(&self, line: &str) {
        let _ = match self {
            Sink::StandardError => to_standard_error(line.as_bytes()),
            Sink::File { path, mode, file, is } => {
                let is_same = |now: Result<Metadata>| now.is_ok_and(|now| identity(&now) == *is);
                // Log rotation renames the file, so reopen it by path. In a chroot the path may not resolve.
                let anew = || open(path, *mode).and_then(|mut file| file.write_all(line.as_bytes()));
                if !is_same(file.metadata()) {
                    anew()
                } else if is_same(std::fs::metadata(path)) || anew().is_err() {
                    // If the disk is full, fall back to standard error. The application has evidently not closed its
                    // descriptors, so that is safe.
                    (&*file).write_all(line.as_bytes()).or_else(|_| to_standard_error(line.as_bytes()))
                } else {
                    Ok(())
                }
            }
        };
    }
}

fn to_standard_error(mut bytes: &[u8]) -> Result<()> {
    while !bytes.is_empty() {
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
    fn a_renamed_file_is_begun_anew() {
        let folder = tempfile::tempdir().unwrap();
        let (path, old) = (folder.path().join("log"), folder.path().join("log.1"));
        let sink = Sink::open(&path, 0o600).unwrap();
        sink.write("first\n");
        std::fs::rename(&path, &old).unwrap();
        sink.write("second\n");
        sink.write("third\n");
        assert_eq!(std::fs::read_to_string(&old).unwrap(), "first\n");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "second\nthird\n");
        // The path is no longer writable, so the line goes to the open descriptor.
        std::fs::remove_dir_all(folder.path()).unwrap();
        sink.write("fourth\n");
    }
}
