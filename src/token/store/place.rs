//! Checks that a token's file lies in a suitable place, and that it still lies there.

use super::file_system::{is_mounted_apart, network_of};
use super::real_path;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use strongroom_base::complaint::complain;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::locked;
use strongroom_model::config::SlotConfig;

/// Device and inode of a file.
pub type FileId = (u64, u64);

/// `DeviceRemoved` if the opened file is not at its path any more: what is written to it now would be lost with it, and
/// SQLite would not notice.
pub fn still_there(path: &Path, opened: Option<FileId>) -> Result<()> {
    let why = match identity(path) {
        Ok(now) if opened.is_none_or(|file| file == now) => return Ok(()),
        Ok(_) => "another file lies there now; programs that use it have to be started anew",
        Err(error) if error.kind() == ErrorKind::NotFound => "was removed",
        // A process that has changed its user may not be able to see the file any more.
        Err(_) => return Ok(()),
    };
    Err(Error::DeviceRemoved.because(format_args!("{}: {why}", path.display())))
}

pub fn identity(path: &Path) -> std::io::Result<FileId> {
    fs::metadata(path).map(|file| (file.dev(), file.ino()))
}

/// `TokenNotRecognized`, with the reason and the way out, if a token's file could lose data in this place. There need
/// not be a file yet.
pub fn check(slot: &SlotConfig) -> Result<()> {
    match obstacle(&slot.path, slot.one_host_only) {
        Some(why) => Err(refused(Error::TokenNotRecognized, format!("{}: {why}", slot.path.display()))),
        None => Ok(()),
    }
}

fn obstacle(path: &Path, one_host_only: bool) -> Option<String> {
    // SQLite follows links, and puts its log beside the file that they lead to.
    let found = real_path(path).and_then(|file| fs::metadata(&file).map(|found| (file, found)));
    let folder = match found {
        Ok((_, found)) if found.is_dir() => {
            return Some("a folder; `path` names the token's file, which may lie in it".into());
        }
        Ok((_, found)) if !found.is_file() => return Some("not a regular file".into()),
        Ok((file, _)) => {
            let folder = file.parent()?.to_owned();
            if is_mounted_apart(&file, &folder) {
                return Some(format!(
                    "mounted without its folder, so changes would be lost: mount the folder {}",
                    folder.display()
                ));
            }
            folder
        }
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            return Some(closed_folder(path));
        }
        Err(_) => nearest_folder(path)?,
    };
    let network = network_of(&folder).filter(|_| !one_host_only)?;
    Some(format!(
        "on {network}, where programs of two hosts would destroy it: put it on a local disk; or, if this host \
         alone uses it, write `one_host_only = true` into its [[slot]]"
    ))
}

/// Which folder above a file keeps this user out, and whose it is.
fn closed_folder(path: &Path) -> String {
    let closed = path.ancestors().skip(1).find_map(|folder| Some((folder, fs::metadata(folder).ok()?)));
    let Some((folder, found)) = closed else { return "its folder cannot be looked into".into() };
    let whose = if found.uid() == 0 { "root".into() } else { format!("user {}", found.uid()) };
    format!(
        "cannot look into {} (mode {:o}, of {whose}) as user {}: run the program as its owner, share the token by a group, \
         or choose another `path`",
        folder.display(),
        found.mode() & 0o777,
        rustix::process::geteuid().as_raw()
    )
}

/// The folder that a file will lie in, or the nearest one above it that exists.
fn nearest_folder(path: &Path) -> Option<PathBuf> {
    let above = path.ancestors().skip(1).map(|folder| match folder.as_os_str().is_empty() {
        true => Path::new("."),
        false => folder,
    });
    above.filter_map(|folder| real_path(folder).ok()).find(|folder| folder.is_dir())
}

/// An error in the way a token was set up. Where there is no log, the reason goes to standard error, for the person who
/// set it up. It goes there only once, because clients try again and again.
pub fn refused(error: Error, why: String) -> Error {
    static SAID: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let mut said = locked(&SAID);
    if log::max_level() == log::LevelFilter::Off && !said.contains(&why) {
        complain(&why);
        said.push(why.clone());
    }
    error.because(why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_that_cannot_be_one_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| obstacle(&folder.path().join(name), false);
        assert!(at("").unwrap().starts_with("a folder"));
        assert!(obstacle(Path::new("/dev/null"), false).unwrap().starts_with("not a regular file"));
        assert_eq!(at("token.db"), None);
        assert_eq!(at("not/there/yet/token.db"), None);
        fs::write(folder.path().join("token.db"), "").unwrap();
        std::os::unix::fs::symlink("token.db", folder.path().join("link")).unwrap();
        assert_eq!((at("token.db"), at("link")), (None, None));
    }
}
