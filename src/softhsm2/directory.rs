//! The directory of tokens. Each subdirectory holds one ordinary token, its seal key, and a file with the serial number.
//!
//! The serial number gives the slot number. It is outside the token's file so that it survives C_InitToken and restores,
//! and so that C_Initialize opens no token.

use crate::configuration::{DEFAULT_TOKEN_DIRECTORY, DropInConfig};
use crate::draft::DRAFT_PREFIX;
use crate::reader::{OldFormat, examine_directory};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use strongroom_base::access::{Access, check_access};
use strongroom_base::directory::{check_links, is_trusted_account, locate};
use strongroom_base::error::Cause;
use strongroom_base::failure::{Failure, failure};
use strongroom_base::format::hex;
use strongroom_base::test_mode;
use strongroom_crypto::Hash;
use strongroom_model::Id;
use strongroom_model::backup::{BACKUP_EXTENSION, BackupFile};
use strongroom_model::config::{SlotConfig, read_small};
use strongroom_store::Store;

pub const TOKEN_FILE: &str = "token.db";
pub(crate) const SEAL_FILE: &str = "token.seal";
pub(crate) const SERIAL_FILE: &str = "serial";
pub(crate) const OLD_TOKEN_FILE: &str = "token.object";
pub(crate) const OLD_DATABASE_FILE: &str = "sqlite3.db";

#[derive(Default)]
pub struct TokenDirectories {
    pub ours: Vec<PathBuf>,
    /// The tokens in SoftHSM2's own formats.
    pub unconverted: Vec<PathBuf>,
    /// What this account cannot read, such as the tokens of others.
    pub unreadable: Vec<PathBuf>,
    /// The directories whose files cannot be a token, each with the reason. They must stop nobody else's token.
    pub unusable: Vec<(PathBuf, String)>,
}

/// Returns whether this is the default directory on a system that has never had SoftHSM2's. An image's layer cannot bring
/// it along, because that would change the owner and mode of an existing one. Any other missing directory is an error, as
/// with SoftHSM2: it may be on a volume that is not mounted.
pub(crate) fn is_created_on_first_use(token_directory: &Path) -> bool {
    let is_missing =
        |path: &Path| path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
    token_directory == Path::new(DEFAULT_TOKEN_DIRECTORY) && token_directory.parent().is_some_and(is_missing)
}

/// Lists the tokens by name. Like SoftHSM2, it ignores symbolic links.
pub fn scan(token_directory: &Path) -> Result<TokenDirectories, Failure> {
    let failed =
        |error| failure!("The directory of tokens {} cannot be read: {error}.", token_directory.display());
    if is_created_on_first_use(token_directory) {
        return Ok(TokenDirectories::default());
    }
    check_links(token_directory).map_err(failed)?;
    let mut entries: Vec<_> = fs::read_dir(token_directory).and_then(Iterator::collect).map_err(failed)?;
    entries.retain(|entry| {
        entry.file_type().is_ok_and(|kind| kind.is_dir())
            && !entry.file_name().as_bytes().starts_with(DRAFT_PREFIX.as_bytes())
    });
    entries.sort_by_cached_key(fs::DirEntry::file_name);
    let mut found = TokenDirectories::default();
    for path in entries.iter().map(fs::DirEntry::path) {
        // Opening and closing the file instead would release SQLite's locks.
        let access = check_access(&path.join(TOKEN_FILE), Access::READ_OK);
        match (examine_directory(&path), find_stray_file(&path), access) {
            (OldFormat::Token, ..) => found.unconverted.push(path),
            (_, Some(reason), _) => found.unusable.push((path, reason)),
            (_, None, Ok(())) => found.ours.push(path),
            (OldFormat::Damaged(reason), ..) => found.unusable.push((path, reason)),
            (OldFormat::None, None, Err(Errno::NOENT)) if path.join(SEAL_FILE).exists() => {
                found.unusable.push((path, format!("its file {TOKEN_FILE} is missing")));
            }
            (OldFormat::None, None, Err(Errno::NOENT)) => {}
            // The root of a volume has this directory, and only root can read it.
            _ if path.ends_with("lost+found") => {}
            _ => found.unreadable.push(path),
        }
    }
    Ok(found)
}

/// Says which of a token's files would make a program hang, or work elsewhere on another account's behalf.
fn find_stray_file(token: &Path) -> Option<String> {
    list_token_files(token).into_iter().chain([token.join("token.db-journal")]).find_map(|path| {
        let entry = path.symlink_metadata().ok()?;
        let fault = if entry.is_symlink() && !is_trusted_account(entry.uid()) {
            "is a link that another account has made"
        } else {
            match path.metadata().ok()? {
                file if !file.is_file() => "is not a regular file",
                file if file.len() == 0 && path.ends_with(TOKEN_FILE) => "is empty",
                _ => return None,
            }
        };
        Some(format!("its file {} {fault}", path.file_name()?.display()))
    })
}

/// Returns the files without which a token of this directory would lose its keys or its slot.
pub fn list_token_files(token: &Path) -> [PathBuf; 5] {
    [TOKEN_FILE, "token.db-wal", "token.db-shm", SEAL_FILE, SERIAL_FILE].map(|name| token.join(name))
}

pub fn is_unconverted(directory: &Path) -> bool {
    examine_directory(directory) == OldFormat::Token
}

/// A directory without the file, such as one to which a backup was restored, gets its number from its name.
pub fn read_serial(directory: &Path) -> String {
    read_serial_or_derive(directory, directory.file_name().unwrap_or_default())
}

fn read_serial_or_derive(directory: &Path, name: &OsStr) -> String {
    let stored = read_small(&directory.join(SERIAL_FILE)).ok().and_then(|text| parse_serial(&text));
    stored.unwrap_or_else(|| {
        Id::parse(name.as_bytes()).map_or_else(|| hex(&Hash::Sha256.digest(name.as_bytes())[..8]), serial_of)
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
///
/// Another account may have put somebody else's token in this one's place since it was found. So `is_wanted` is asked
/// about the directory that is held, with its serial number.
pub fn remove_token(
    config: &DropInConfig,
    path: &Path,
    is_wanted: impl Fn(&Path, &str) -> bool,
) -> io::Result<bool> {
    let location = locate(path)?;
    let held = location.open_directory()?;
    let directory = &held.pinned_path();
    if find_stray_file(directory).is_some()
        || !is_wanted(directory, &read_serial_or_derive(directory, &location.name))
    {
        return Err(io::Error::other("it has been replaced meanwhile"));
    }
    config.for_one_token(directory).slots.iter().try_for_each(check_own_kind)?;
    check_access(&location.directory.pinned_path(), Access::WRITE_OK)?;
    check_access(directory, Access::WRITE_OK)?;
    // Running programs keep a removed file, so erase it first, unless a link makes it another token's too.
    let file = directory.join(TOKEN_FILE).symlink_metadata()?;
    let erase = |slot| Store::create(slot, |_| Ok(())).is_ok();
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
        fs::remove_dir(location.pinned_path())?;
    }
    Ok(is_erased)
}

/// Neither tool deletes the other's tokens. One that cannot be opened may be real, so the tool for tests leaves it too.
fn check_own_kind(slot: &SlotConfig) -> io::Result<()> {
    match Store::open(slot) {
        Err(error) if test_mode::is_on() || error.is(Cause::OtherKindOfToken) => {
            Err(io::Error::other(error.to_line()))
        }
        _ => Ok(()),
    }
}

fn is_backup(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == BACKUP_EXTENSION)
        || path.is_file() && BackupFile::open(path).is_ok()
}
