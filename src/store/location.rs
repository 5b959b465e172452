//! Checks that a token file's location is safe to use, and that the file has not been moved or replaced.

use super::file_system::{is_mounted_separately, network_file_system_of};
use super::reader::{WAL_INDEX_SUFFIX, WAL_SUFFIX, sidecar_path};
use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};
use rustix::io::Errno;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use strongroom_base::directory::check_links;
use strongroom_base::error::{Error, Reason, Result};
use strongroom_base::lock::locked;
use strongroom_base::real_path::real_path;
use strongroom_base::warning::print_warning;
use strongroom_model::config::{SlotConfig, describe_setting};

/// Device and inode of a file.
pub(crate) type FileId = (u64, u64);

/// Returns `DeviceRemoved` if the opened file is no longer at its path. Later writes would be lost with the file, and
/// SQLite would not notice.
pub(crate) fn check_not_moved(path: &Path, opened: Option<FileId>) -> Result<()> {
    let reason = match file_id(path) {
        Ok(now) if opened.is_none_or(|file| file == now) => return Ok(()),
        Ok(_) => "the token file was replaced by another file; restart the programs that use it",
        Err(error) if error.kind() == ErrorKind::NotFound => "the token file was removed",
        // Ignore other errors, because a process that has changed its uid may no longer be able to see the token file.
        Err(_) => return Ok(()),
    };
    Err(Error::DeviceRemoved.because(format_args!("{}: {reason}", path.display())))
}

/// Asks for no timestamps: since Linux 6.13, reading them makes the next write to the file update its inode, which
/// slows down every commit.
pub(crate) fn file_id(path: &Path) -> std::io::Result<FileId> {
    match statx(CWD, path, AtFlags::empty(), StatxFlags::INO) {
        Ok(file) => Ok((makedev(file.stx_dev_major, file.stx_dev_minor), file.stx_ino)),
        // A seccomp filter may deny `statx`.
        Err(_) => fs::metadata(path).map(|file| (file.dev(), file.ino())),
    }
}

/// Returns the number of a file's hard links, or 0 if it cannot be examined. Like [`file_id`], it asks for no timestamps.
pub(crate) fn count_links(path: &Path) -> u64 {
    match statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::NLINK) {
        Ok(file) => file.stx_nlink.into(),
        Err(Errno::NOENT) => 0,
        Err(_) => fs::symlink_metadata(path).map_or(0, |file| file.nlink()),
    }
}

/// Returns `TokenNotRecognized`, with the reason and a remedy, if a token file could lose data at the configured path.
/// The file need not exist yet.
pub(crate) fn check_location_is_safe(slot: &SlotConfig) -> Result<()> {
    match find_link_problem(slot).or_else(|| find_location_problem(&slot.path, slot.one_host_only)) {
        Some(reason) => {
            Err(report_setup_error(Error::TokenNotRecognized, format!("{}: {reason}", slot.path.display())))
        }
        None => Ok(()),
    }
}

/// SQLite follows links, and as root it gives the side files to the token's owner.
fn find_link_problem(slot: &SlotConfig) -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return None;
    }
    if let Err(error) = slot.seal.file().into_iter().chain([&*slot.path]).try_for_each(check_links) {
        return Some(error.to_string());
    }
    let token = real_path(&slot.path).ok()?;
    let owner = token.metadata().ok()?.uid();
    let is_foreign =
        |file: &PathBuf| file.symlink_metadata().is_ok_and(|file| file.nlink() > 1 && file.uid() != owner);
    let foreign = [WAL_SUFFIX, WAL_INDEX_SUFFIX]
        .map(|suffix| sidecar_path(&token, suffix))
        .into_iter()
        .find(is_foreign)?;
    Some(format!(
        "{} is a hard link to a file that the token's owner does not own, so root leaves it alone",
        foreign.display()
    ))
}

fn find_location_problem(path: &Path, one_host_only: bool) -> Option<String> {
    // SQLite follows symlinks, and puts the WAL next to the target.
    let found = real_path(path).and_then(|file| fs::metadata(&file).map(|found| (file, found)));
    let directory = match found {
        Ok((_, found)) if found.is_dir() => {
            return Some("a directory, not a file; `path` must name the token file, which can be inside this directory".into());
        }
        Ok((_, found)) if !found.is_file() => return Some("not a regular file".into()),
        Ok((file, _)) => {
            let directory = file.parent()?.to_owned();
            if is_mounted_separately(&file, &directory) {
                return Some(format!(
                    "the token file is mounted without its directory, so changes would be lost: mount the \
                     directory {}",
                    directory.display()
                ));
            }
            directory
        }
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            return Some(describe_inaccessible_directory(path));
        }
        Err(_) => nearest_existing_directory(path)?,
    };
    let network = network_file_system_of(&directory).filter(|_| !one_host_only)?;
    let option = describe_setting(None, "one_host_only");
    Some(format!(
        "the token file is on {network}, where two hosts, or two mounts on one host, would lose keys: put it on a \
         local disk; or, if all programs use it through one mount of this host, set {option}"
    ))
}

/// Describes the ancestor directory that this user cannot enter, and its owner.
fn describe_inaccessible_directory(path: &Path) -> String {
    let inaccessible =
        path.ancestors().skip(1).find_map(|directory| Some((directory, fs::metadata(directory).ok()?)));
    let Some((directory, found)) = inaccessible else {
        return "the token file's directory is not accessible".into();
    };
    let owner = if found.uid() == 0 { "root".into() } else { format!("user {}", found.uid()) };
    format!(
        "cannot access the directory {} (mode {:o}, owned by {owner}) as user {}: run the program as its owner, \
         share the token through a group, or choose another `path`",
        directory.display(),
        found.mode() & 0o777,
        rustix::process::geteuid().as_raw()
    )
}

/// Returns the nearest existing ancestor directory of `path`.
fn nearest_existing_directory(path: &Path) -> Option<PathBuf> {
    let ancestors = path.ancestors().skip(1).map(|directory| match directory.as_os_str().is_empty() {
        true => Path::new("."),
        false => directory,
    });
    ancestors.filter_map(|directory| real_path(directory).ok()).find(|directory| directory.is_dir())
}

static REPORTED_REASONS: Mutex<Vec<String>> = Mutex::new(Vec::new());

static PRINTS_DESPITE_LOG: AtomicBool = AtomicBool::new(false);

/// Decides whether the reasons that this module reports reach standard error even though logging is on.
pub fn set_printing_despite_log(is_on: bool) {
    PRINTS_DESPITE_LOG.store(is_on, Ordering::Relaxed);
}

fn prints_reasons() -> bool {
    log::max_level() == log::LevelFilter::Off || PRINTS_DESPITE_LOG.load(Ordering::Relaxed)
}

/// Returns whether this module has printed this reason, by itself or after a token's path.
pub fn is_reported(reason: &str) -> bool {
    locked(&REPORTED_REASONS).iter().any(|reported| reported.ends_with(reason))
}

/// Adds the `reason` for a setup problem to `error`. If logging is off, the reason is also printed to standard error, but
/// only once, because clients keep retrying.
pub fn report_setup_error(error: Error, reason: String) -> Error {
    print_reason_once(&reason);
    error.because(reason)
}

/// If logging is off, prints to standard error why the token at `path` cannot be opened or read. Programs take such a
/// token for absent, and may create another.
pub fn report_why_unusable(path: &Path, error: &Error) {
    let name = path.display().to_string();
    for reason in error.reasons().iter().map(Reason::text) {
        let prefix = if reason.contains(&name) { String::new() } else { format!("{name}: ") };
        print_reason_once(&(prefix + reason));
    }
}

fn print_reason_once(reason: &str) {
    if prints_reasons() && is_new_report(reason) {
        print_warning(reason);
    }
}

/// Logs a warning, or prints it to standard error if logging is off. A process does so only once for each text.
pub fn warn_once(warning: String) {
    if !is_new_report(&warning) {
        return;
    }
    if prints_reasons() {
        print_warning(&warning);
    }
    log::warn!("{warning}");
}

fn is_new_report(text: &str) -> bool {
    let mut reported = locked(&REPORTED_REASONS);
    let is_new = !reported.iter().any(|earlier| earlier == text);
    if is_new {
        reported.push(text.to_owned());
    }
    is_new
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsuitable_paths_are_reported() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| find_location_problem(&directory.path().join(name), false);
        assert!(at("").unwrap().starts_with("a directory"));
        assert!(
            find_location_problem(Path::new("/dev/null"), false).unwrap().starts_with("not a regular file")
        );
        assert_eq!(at("token.db"), None);
        assert_eq!(at("not/there/yet/token.db"), None);
        fs::write(directory.path().join("token.db"), "").unwrap();
        std::os::unix::fs::symlink("token.db", directory.path().join("link")).unwrap();
        assert_eq!((at("token.db"), at("link")), (None, None));
    }
}
