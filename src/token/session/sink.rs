//! Where the lines of the log and of the trace go: standard error, or a file that several processes append to. Each
//! line is one write.
//!
//! There is no lock here, and standard error's own is not taken: a forked child could find it locked for ever.

use crate::store::make_file;
use std::fs::{File, Metadata, OpenOptions};
use std::io::{Result, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use strongroom_base::path::folder_of;

pub enum Sink {
    StandardError,
    /// `is` identifies the file (device and inode) as it was when opened. A program that becomes a daemon may close
    /// every descriptor it finds, and the number may then belong to a file of its own.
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
    // Fails if there is one, which is opened then.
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

    /// Whether both write to the same place.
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
                // Whoever rotates logs renames the file, and the path leads to the next one. In a chroot it leads nowhere.
                let anew = || open(path, *mode).and_then(|mut file| file.write_all(line.as_bytes()));
                if !is_same(file.metadata()) {
                    anew()
                } else if is_same(std::fs::metadata(path)) || anew().is_err() {
                    // A full disk: the host's descriptors are as they were, so standard error is still that.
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

    /// A rotation of logs renames the file. Programs that run on must not write into the old one.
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
        // Nobody can write below the path any more: the lines go where they can.
        std::fs::remove_dir_all(folder.path()).unwrap();
        sink.write("fourth\n");
    }
}
