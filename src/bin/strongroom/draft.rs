//! A file that is replaced as a whole or not at all: whoever had it keeps the last good copy if the disk is full.

use crate::system::{self, real_path};
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use strongroom::store::folder_of;
use tempfile::{Builder, NamedTempFile};

pub enum Draft {
    /// Beside the file, which it replaces in the end.
    Beside(NamedTempFile, PathBuf),
    /// The place itself: a device or a pipe, or a file in a folder that nothing can be added to.
    Itself(File),
}

impl Draft {
    /// Only the owner may read a new file: it may be decrypted data. One that is there keeps its owner and its permissions.
    pub fn new(path: &Path) -> io::Result<Draft> {
        let path = real_path(path).unwrap_or_else(|_| path.to_owned());
        let before = std::fs::metadata(&path).ok();
        let itself = || system::private_file().create(true).truncate(true).open(&path);
        if before.as_ref().is_some_and(|before| !before.is_file()) {
            return itself().map(Draft::Itself);
        }
        // Replacing a file takes only the right to write to its folder. Here it takes the right to write the file, too.
        if before.is_some() {
            OpenOptions::new().write(true).open(&path)?;
        }
        let Ok(draft) = Builder::new().prefix(".strongroom-").tempfile_in(folder_of(&path)) else {
            return itself().map(Draft::Itself);
        };
        if let Some(before) = before
            && !system::inherit(draft.as_file(), &before)?
        {
            return itself().map(Draft::Itself);
        }
        Ok(Draft::Beside(draft, path))
    }

    /// Puts the file in its place.
    pub fn keep(self) -> io::Result<()> {
        match self {
            Draft::Beside(draft, path) => {
                draft.as_file().sync_all()?;
                system::replace(draft, &path)
            }
            Draft::Itself(_) => Ok(()),
        }
    }
}

impl Write for Draft {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Draft::Beside(draft, _) => draft.write(bytes),
            Draft::Itself(file) => file.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
