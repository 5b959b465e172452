//! What Windows does in its own way. `../system.rs` has the same names, and says what they are for.

pub use std::path::absolute as real_path;

use crate::windows::calls;
use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::windows::io::AsHandle;
use std::path::{Path, PathBuf};
use strongroom_base::path::folder_of;
use strongroom_model::config::windows as place;
use tempfile::NamedTempFile;

pub const ADMINISTRATOR: &str = "an administrator";
pub const END_OF_INPUT: &str = "Ctrl-Z";
pub const TEMPORARY_FOLDER: &str = "TMP";

/// A new file has the rights that its folder hands down.
pub fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true);
    options
}

/// Here [`replace`] keeps a file's rights.
pub fn inherit(_: &File, _: &Metadata) -> io::Result<bool> {
    Ok(true)
}

pub fn replace(draft: NamedTempFile, path: &Path) -> io::Result<()> {
    if !path.is_file() {
        return draft.persist(path).map(drop).map_err(|error| error.error);
    }
    let (file, draft) = draft.keep().map_err(|error| error.error)?;
    drop(file);
    calls::replace_file(path, &draft).inspect_err(|_| {
        // Windows may fail after it has removed the old file. Then the draft is the only copy.
        if path.exists() {
            let _ = std::fs::remove_file(&draft);
        }
    })
}

/// Access control lists are not read.
pub fn others_can_write(_: &Metadata) -> bool {
    false
}

pub fn standard_input() -> io::Result<File> {
    io::stdin().as_handle().try_clone_to_owned().map(File::from)
}

/// Metadata are of no use here. Windows calls a pipe a file, and Wine has none for standard input.
pub fn length(mut file: &File) -> io::Result<Option<u64>> {
    if !calls::is_on_disk(file) {
        return Ok(None);
    }
    let (position, end) = (file.stream_position()?, file.seek(SeekFrom::End(0))?);
    file.seek(SeekFrom::Start(position)).map(|_| Some(end))
}

/// The file that is found, else the machine's if this account may make it, else the account's.
pub fn usual_configuration() -> PathBuf {
    let of_machine = || place::of_machine().filter(|file| tempfile::tempfile_in(folder_of(file)).is_ok());
    place::find_accessible()
        .or_else(of_machine)
        .or_else(place::of_account)
        .unwrap_or_else(|| "config.toml".into())
}

pub fn goes_to_journal() -> bool {
    false
}

/// Unlike Linux's, these move the file's position.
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
