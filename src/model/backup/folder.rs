//! Lists the backups in a directory. Only a token can tell whose they are, so that is a second step:
//! [`collect_sources`] builds the question, and [`assign_origins`] applies the answer.

use super::header::{BACKUP_EXTENSION, BackupFile, BackupHeader};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use strongroom_base::error::{Error, Result};
use strongroom_base::path::file_error;

/// A backup dated further in the future than this is attributed to a wrong clock. The tolerance is large because the
/// clocks of cluster hosts differ, and some are set to local time.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(24 * 60 * 60);

/// The origin of a backup, relative to this token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupOrigin {
    /// The backup was created by this host, or by another member of its cluster.
    Own,
    /// The backup was created by another host, but is a past state of this token: this token was restored from that
    /// backup or a later one. Also used for backups from older Strongroom versions whose host cannot be determined.
    Ancestor,
    /// The backup was created by a clone (an independent copy with the same token id) that has since diverged from this
    /// token.
    Clone,
    /// The backup belongs to a different token.
    OtherToken,
}

impl BackupOrigin {
    /// Returns whether the backup is a past state of this token.
    pub fn is_of_this_token(self) -> bool {
        matches!(self, BackupOrigin::Own | BackupOrigin::Ancestor)
    }
}

/// The fields of a [`BackupHeader`] from which a token determines the backup's origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupSource {
    pub token: String,
    pub host: Option<String>,
    pub sequence: u64,
    pub hash: String,
}

impl BackupHeader {
    pub fn source(&self) -> BackupSource {
        // One character more than a valid value has, so that an overlong value is small but still matches nothing.
        let clip = |text: &String| text.chars().take(65).collect();
        BackupSource {
            token: clip(&self.token),
            host: self.host.as_ref().map(clip),
            sequence: self.sequence,
            hash: clip(&self.hash),
        }
    }
}

/// One file in a backup directory.
pub struct ListedBackup {
    pub path: PathBuf,
    pub bytes: u64,
    /// `None` if the file is not a backup, or its header is damaged.
    pub header: Option<BackupHeader>,
    /// Whether the file matches its checksum. This does not prove that it decrypts; only verifying it with the
    /// passphrase or a recovery key does.
    pub intact: bool,
    /// The backup's origin. `None` if the file has no header, or no token was asked.
    pub origin: Option<BackupOrigin>,
}

impl ListedBackup {
    /// Returns the creation time in the backup's header, or `None` if the file has no header.
    pub fn created_at(&self) -> Option<SystemTime> {
        self.header.as_ref().and_then(BackupHeader::created_at)
    }

    pub fn is_partial(&self) -> bool {
        self.header.as_ref().is_some_and(|header| header.lacks.is_some())
    }

    /// Returns whether the backup is dated in the future, which means that a clock was or is wrong.
    pub fn is_future_dated(&self, now: SystemTime) -> bool {
        self.created_at().is_some_and(|created_at| is_future_dated(created_at, now))
    }
}

/// Returns whether a backup's time is so far after `now` that a clock was or is wrong.
pub fn is_future_dated(created_at: SystemTime, now: SystemTime) -> bool {
    created_at.duration_since(now).is_ok_and(|ahead| ahead > MAX_CLOCK_SKEW)
}

/// Lists the files with the backup extension in a directory, newest first, without their origins. Reads each one
/// completely to verify its checksum.
pub fn list_backups(directory: &Path, progress: &mut dyn FnMut(u64, u64)) -> Result<Vec<ListedBackup>> {
    let paths = list_backup_files(directory)?;
    let all = paths.len() as u64;
    let mut found = Vec::new();
    for (done, path) in paths.into_iter().enumerate() {
        progress(done as u64, all);
        let bytes = fs::metadata(&path).map_or(0, |file| file.len());
        // A damaged file is listed rather than treated as an error.
        let file = BackupFile::open(&path).inspect_err(Error::log).ok();
        let header = file.as_ref().map(|file| file.header.clone());
        let intact = file.is_some_and(BackupFile::is_intact);
        found.push(ListedBackup { path, bytes, header, intact, origin: None });
    }
    found.sort_by(|a, b| b.created_at().cmp(&a.created_at()).then_with(|| a.path.cmp(&b.path)));
    Ok(found)
}

/// Returns the source of each listed file that has a header.
pub fn collect_sources(backups: &[ListedBackup]) -> Vec<BackupSource> {
    backups.iter().filter_map(|listed| listed.header.as_ref()).map(BackupHeader::source).collect()
}

/// Sets the origins that a token determined, which are in the order of [`collect_sources`].
pub fn assign_origins(backups: &mut [ListedBackup], origins: Vec<BackupOrigin>) {
    for (listed, origin) in backups.iter_mut().filter(|listed| listed.header.is_some()).zip(origins) {
        listed.origin = Some(origin);
    }
}

/// Returns the paths with the backup extension in a directory, which need not exist.
pub fn list_backup_files(directory: &Path) -> Result<Vec<PathBuf>> {
    #[cfg(unix)]
    strongroom_base::directory::check_links(directory).map_err(|e| file_error(directory, &e))?;
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(file_error(directory, &error)),
    };
    let mut paths = Vec::new();
    for entry in entries {
        let path = entry.map_err(|e| file_error(directory, &e))?.path();
        // Opening a pipe would wait for ever.
        let is_special = path.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir());
        if path.extension().is_some_and(|extension| extension == BACKUP_EXTENSION) && !is_special {
            paths.push(path);
        }
    }
    Ok(paths)
}

/// Returns `path`, with a numeric suffix if another backup from the same second already uses it.
pub fn find_unused_path(path: &Path) -> PathBuf {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    let numbered = (2..).map(|number| path.with_file_name(format!("{stem}-{number}.{BACKUP_EXTENSION}")));
    let taken =
        |path: &PathBuf| path.exists() || path.with_extension(format!("{BACKUP_EXTENSION}.draft")).exists();
    std::iter::once(path.to_owned()).chain(numbered).find(|path| !taken(path)).unwrap_or_default()
}
