//! The directory of tokens. Each subdirectory holds one ordinary token, its seal key, and a file with the serial number.
//!
//! The serial number gives the slot number. It is outside the token's file so that it survives C_InitToken and restores,
//! and so that C_Initialize opens no token.

use crate::configuration::DropInConfig;
use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use strongroom_base::access::{Access, check_access};
use strongroom_base::error::succeeds_without_logging;
use strongroom_base::failure::{Failure, failure};
use strongroom_base::format::hex;
use strongroom_base::path::parent_directory;
use strongroom_crypto::Hash;
use strongroom_model::Id;
use strongroom_model::backup::{BACKUP_EXTENSION, BackupFile};
use strongroom_model::config::read_small;
use strongroom_store::Store;

pub const TOKEN_FILE: &str = "token.db";
pub(crate) const SEAL_FILE: &str = "token.seal";
const SERIAL_FILE: &str = "serial";
pub(crate) const OLD_TOKEN_FILE: &str = "token.object";
pub(crate) const OLD_DATABASE_FILE: &str = "sqlite3.db";
/// Begins the name of a subdirectory that is no token yet.
pub(crate) const DRAFT_PREFIX: &str = ".strongroom-";

#[derive(Default)]
pub struct TokenDirectories {
    pub ours: Vec<PathBuf>,
    /// The tokens in SoftHSM2's own formats.
    pub unconverted: Vec<PathBuf>,
    /// What this account cannot read, such as the tokens of others.
    pub unreadable: Vec<PathBuf>,
}

/// Lists the tokens by name. Like SoftHSM2, it ignores symbolic links.
pub fn scan(token_directory: &Path) -> Result<TokenDirectories, Failure> {
    let failed =
        |error| failure!("The directory of tokens {} cannot be read: {error}.", token_directory.display());
    let mut entries: Vec<_> = fs::read_dir(token_directory).and_then(Iterator::collect).map_err(failed)?;
    entries.retain(|entry| {
        entry.file_type().is_ok_and(|kind| kind.is_dir())
            && !entry.file_name().as_bytes().starts_with(DRAFT_PREFIX.as_bytes())
    });
    entries.sort_by_cached_key(fs::DirEntry::file_name);
    let mut found = TokenDirectories::default();
    for path in entries.iter().map(fs::DirEntry::path) {
        // Opening and closing the file instead would release SQLite's locks.
        match check_access(&path.join(TOKEN_FILE), Access::READ_OK) {
            _ if is_unconverted(&path) => found.unconverted.push(path),
            Ok(()) => found.ours.push(path),
            Err(rustix::io::Errno::NOENT) => {}
            Err(_) => found.unreadable.push(path),
        }
    }
    Ok(found)
}

/// Returns the files without which a token of this directory would lose its keys or its slot.
pub fn list_token_files(token: &Path) -> [PathBuf; 5] {
    [TOKEN_FILE, "token.db-wal", "token.db-shm", SEAL_FILE, SERIAL_FILE].map(|name| token.join(name))
}

pub fn is_unconverted(directory: &Path) -> bool {
    // SoftHSM2 may leave an empty file in a directory that is not its own.
    let is_token = |file: fs::Metadata| file.len() > 0 || !directory.join(TOKEN_FILE).exists();
    [OLD_TOKEN_FILE, OLD_DATABASE_FILE].iter().any(|name| directory.join(name).metadata().is_ok_and(is_token))
}

/// A directory without the file, such as one to which a backup was restored, gets its number from its name.
pub fn read_serial(directory: &Path) -> String {
    let stored = read_small(&directory.join(SERIAL_FILE)).ok().and_then(|text| parse_serial(&text));
    stored.unwrap_or_else(|| {
        let name = directory.file_name().unwrap_or_default().as_bytes();
        Id::parse(name).map_or_else(|| hex(&Hash::Sha256.digest(name)[..8]), serial_of)
    })
}

pub(crate) fn parse_serial(text: &[u8]) -> Option<String> {
    let text = text.trim_ascii();
    (text.len() == 16 && text.iter().all(u8::is_ascii_hexdigit)).then(|| String::from_utf8_lossy(text).into())
}

pub(crate) fn serial_of(name: Id) -> String {
    hex(&name.0[8..])
}

pub fn slot_number(serial: &str) -> u64 {
    u64::from_str_radix(serial, 16).unwrap_or_default() & 0x7fff_ffff
}

/// Fails before it deletes a file if the directory itself could not be removed. Backups and other files stay.
/// Returns whether running programs have lost the token's keys too.
pub fn remove_token(config: &DropInConfig, directory: &Path) -> io::Result<bool> {
    check_access(parent_directory(directory), Access::WRITE_OK)?;
    check_access(directory, Access::WRITE_OK)?;
    // Running programs keep a removed file, so erase it first, unless a link makes it another token's too.
    let file = directory.join(TOKEN_FILE).symlink_metadata()?;
    let erase = |slot| succeeds_without_logging(|| Store::create(slot, |_| Ok(())));
    let is_erased =
        file.is_file() && file.nlink() == 1 && config.for_one_token(directory).slots.iter().all(erase);
    fs::remove_file(directory.join(TOKEN_FILE))?;
    let mut is_empty = true;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let is_own = name.as_bytes().starts_with(b"token.") || name == SERIAL_FILE || name == "generation";
        if !is_own || entry.file_type()?.is_dir() || is_backup(&entry.path()) {
            is_empty = false;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    if is_empty {
        fs::remove_dir(directory)?;
    }
    Ok(is_erased)
}

fn is_backup(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == BACKUP_EXTENSION)
        || path.is_file() && succeeds_without_logging(|| BackupFile::open(path))
}

/// Returns the unfinished tokens, each with its serial number. Those of interrupted conversions have keys.
pub fn list_drafts(token_directory: &Path) -> io::Result<Vec<(PathBuf, String)>> {
    let mut drafts = Vec::new();
    for entry in fs::read_dir(token_directory)? {
        let entry = entry?;
        let name = entry.file_name().as_bytes().strip_prefix(DRAFT_PREFIX.as_bytes()).and_then(Id::parse);
        drafts.extend(name.map(|name| (entry.path(), serial_of(name))));
    }
    Ok(drafts)
}

/// Removes what interrupted conversions of this token have left.
pub(crate) fn remove_drafts(token_directory: &Path, serial: &str) -> io::Result<()> {
    let mut own = list_drafts(token_directory)?.into_iter().filter(|(_, other)| other == serial);
    own.try_for_each(|(path, _)| fs::remove_dir_all(path))
}

/// The private directory of a token that is being made. It is removed on drop, unless it was published.
pub(crate) struct DraftDirectory {
    pub(crate) path: PathBuf,
    published_path: PathBuf,
}

impl DraftDirectory {
    pub(crate) fn create(token_directory: &Path, name: Id) -> io::Result<DraftDirectory> {
        let path = token_directory.join(format!("{DRAFT_PREFIX}{name}"));
        DirBuilder::new().mode(0o700).create(&path)?;
        let draft = DraftDirectory { path, published_path: token_directory.join(name.to_string()) };
        // A program's umask may have taken away the owner's own permissions.
        set_mode(&draft.path, 0o700)?;
        let mut file = strongroom_store::create_file(&draft.path.join(SERIAL_FILE), 0o600, None)?;
        writeln!(file, "{}", serial_of(name))?;
        file.sync_all().map(|()| draft)
    }

    pub(crate) fn apply_umask(&self, umask: u32) -> io::Result<()> {
        for entry in fs::read_dir(&self.path)? {
            set_mode(&entry?.path(), 0o666 & !umask)?;
        }
        set_mode(&self.path, 0o777 & !umask)
    }

    /// Makes the token visible, atomically, and returns its directory. Its file must be closed.
    pub(crate) fn publish(&self) -> io::Result<PathBuf> {
        fs::rename(&self.path, &self.published_path)?;
        strongroom_store::sync_parent_directory(&self.published_path).map(|()| self.published_path.clone())
    }
}

impl Drop for DraftDirectory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.path);
    }
}

/// Keeps the set-group-ID bit, and leaves alone a file system that has fixed modes.
fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    let present = path.symlink_metadata()?.mode();
    if present & mode == mode {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(present & 0o2000 | mode))
}
