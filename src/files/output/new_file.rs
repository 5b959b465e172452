//! A long file that must not exist yet, and that gets its name only when it is complete and on the disk.

use super::{FileSensitivity, build_write_error};
use crate::system;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use strongroom_base::path::parent_directory;
use strongroom_protocol::admin::report::Failure;
use tempfile::{Builder, TempPath};

/// Until [`NewFile::commit`], the file has no name, so even a killed command leaves nothing behind. Where the file system
/// cannot do that, it has a hidden name that ends in `.partial`, and is removed on drop.
pub struct NewFile {
    file: File,
    temporary_name: Option<TempPath>,
    path: PathBuf,
}

impl NewFile {
    pub fn create(path: &Path, contents: FileSensitivity) -> Result<NewFile, Failure> {
        let created = match path.symlink_metadata() {
            Ok(_) => Err(ErrorKind::AlreadyExists.into()),
            Err(_) => create_temporary(parent_directory(path), contents),
        };
        let (file, temporary_name) = created.map_err(|error| build_write_error(path, &error))?;
        Ok(NewFile { file, temporary_name, path: path.to_owned() })
    }

    /// Returns a handle for reading what was written. It shares the position of the writes.
    pub fn read_back(&self) -> Result<File, Failure> {
        self.file.try_clone().map_err(|error| build_write_error(&self.path, &error))
    }

    /// Syncs the file and gives it its name, unless another file has taken that name meanwhile.
    pub fn commit(self) -> Result<(), Failure> {
        let path = self.path.clone();
        self.commit_as(&path)
    }

    /// Like [`NewFile::commit`], with another name in the same directory.
    pub fn commit_as(self, path: &Path) -> Result<(), Failure> {
        let failed = |error| build_write_error(path, &error);
        self.file.sync_all().map_err(failed)?;
        match self.temporary_name {
            Some(name) => name.persist_noclobber(path).map_err(|error| failed(error.error))?,
            None => system::name_anonymous_file(&self.file, path).map_err(failed)?,
        }
        system::sync_name(&self.file, path).map_err(|error| {
            let _ = std::fs::remove_file(path);
            failed(error)
        })
    }
}

fn create_temporary(directory: &Path, contents: FileSensitivity) -> io::Result<(File, Option<TempPath>)> {
    let mut options = contents.options();
    options.read(true);
    if let Some(file) = system::create_anonymous_file(directory, options.clone()) {
        return Ok((file, None));
    }
    let create = |path: &Path| options.create_new(true).open(path);
    let (file, name) =
        Builder::new().prefix(".strongroom-").suffix(".partial").make_in(directory, create)?.into_parts();
    Ok((file, Some(name)))
}

impl Write for NewFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
