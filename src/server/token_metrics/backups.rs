//! Finds the time of a token's last good backup, by the rules of `strongroom doctor`.
//!
//! A directory may hold thousands of backups, and checking one reads all of it. So the directory is listed again only
//! after a change, and each file is checked once.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use strongroom_base::error::Result;
use strongroom_model::backup::is_future_dated;
use strongroom_token::Token;
use strongroom_token::backup::BackupSchedule;

/// How often an unchanged directory is listed. Which backups count also depends on the clock and on the cluster's members.
const RELIST_INTERVAL: Duration = Duration::from_secs(60);

/// Metadata that changes when a file, or the list of a directory's files, does.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FileStamp {
    inode: u64,
    length: u64,
    changed: (i64, i64),
}

impl FileStamp {
    fn of(path: &Path) -> Option<FileStamp> {
        let found = std::fs::metadata(path).ok()?;
        Some(FileStamp {
            inode: found.ino(),
            length: found.len(),
            changed: (found.ctime(), found.ctime_nsec()),
        })
    }
}

/// What the last listing of the backup directory was based on.
struct Listing {
    made_at: Instant,
    directory: (PathBuf, Option<FileStamp>),
    /// Whether the listing before it saw the same directory. A second change within the resolution of the file system's
    /// timestamps leaves the stamp as it is, so each change is followed by two listings.
    is_confirmed: bool,
    /// The files that were checked, and whether each is intact.
    files: HashMap<PathBuf, (Option<FileStamp>, bool)>,
}

#[derive(Default)]
pub(super) struct BackupMonitor {
    listing: Mutex<Option<Listing>>,
    /// The time of the newest intact backup in the directory, or the Unix epoch if it has none or cannot be read. `None`
    /// before the first listing. It has its own lock, so that a scrape never waits for the directory.
    newest: Mutex<Option<SystemTime>>,
}

impl BackupMonitor {
    /// Returns the time of the last good backup: the Unix epoch if there is none, and `None` if that is not known yet.
    pub(super) fn last_good_backup(
        &self,
        token: &Token,
        schedule: Option<&BackupSchedule>,
        now: SystemTime,
    ) -> Result<Option<SystemTime>> {
        let Some(in_directory) = *self.newest.lock() else { return Ok(None) };
        // A backup on a client does not stand in for a scheduled one.
        if schedule.is_some_and(|schedule| {
            in_directory == UNIX_EPOCH
                || schedule.is_overdue(now.duration_since(in_directory).unwrap_or_default())
        }) {
            return Ok(Some(in_directory));
        }
        let on_client = token.last_client_backup()?.filter(|made| !is_future_dated(*made, now));
        Ok(on_client.max(Some(in_directory)))
    }

    /// Lists the backup directory again if anything in it may have changed.
    pub(super) fn refresh(&self, token: &Token) -> Result<()> {
        // `backup_directory` would hide an error, and fall back to the default directory.
        token.backup_schedule()?;
        let path = token.backup_directory();
        let directory = (path.clone(), FileStamp::of(&path));
        let mut listing = self.listing.lock();
        let mut checked = listing.as_ref().map(|last| last.files.clone()).unwrap_or_default();
        let checked_count = checked.len();
        checked.retain(|path, (stamp, _)| FileStamp::of(path) == *stamp);
        let unchanged =
            listing.as_ref().filter(|last| last.directory == directory && checked.len() == checked_count);
        if unchanged.is_some_and(|last| last.is_confirmed && last.made_at.elapsed() < RELIST_INTERVAL) {
            return Ok(());
        }
        let (is_confirmed, mut files) = (unchanged.is_some(), HashMap::new());
        // `doctor` and `backup list` report unreadable files. Here they would be logged at every listing.
        let newest = find_newest_intact(token, &path, &checked, &mut files);
        *self.newest.lock() = Some(newest.ok().flatten().unwrap_or(UNIX_EPOCH));
        *listing = Some(Listing { made_at: Instant::now(), directory, is_confirmed, files });
        Ok(())
    }
}

/// Returns the time of the token's newest intact backup in a directory. Records in `files` each file that it considers,
/// and takes the verdict from `checked` if that has one.
fn find_newest_intact(
    token: &Token,
    directory: &Path,
    checked: &HashMap<PathBuf, (Option<FileStamp>, bool)>,
    files: &mut HashMap<PathBuf, (Option<FileStamp>, bool)>,
) -> Result<Option<SystemTime>> {
    let now = SystemTime::now();
    while let Some(file) =
        token.find_newest_backups_except(directory, now, |path| files.contains_key(path))?.file
    {
        let (path, created_at) = (file.path.clone(), file.header.created_at());
        let verdict @ (_, is_intact) =
            checked.get(&path).copied().unwrap_or_else(|| (FileStamp::of(&path), file.is_intact()));
        files.insert(path, verdict);
        if is_intact {
            return Ok(created_at);
        }
    }
    Ok(None)
}
