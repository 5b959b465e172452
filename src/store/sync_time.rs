//! The time as of which this host is in sync with its cluster, in a file next to the token file (`.sync-time`).
//!
//! The replicating process writes it about once a second. The time is on the boot clock, which is the same for all
//! processes, cannot be set, and keeps running while the machine is suspended. The file outlives its writer, so a
//! process that hangs, dies or cannot write simply leaves a time that grows older.
//!
//! Each such time grants a lease, during which the host is fresh. A second record in the file says when the lease was
//! last revoked, and a third when a sync was last requested. They are written separately, so they need no lock, and release
//! 0.4.0 knows only the first.

use super::new_file::{open_side_file, read_side_file};
use super::sync_lock::{self, write_atomically};
use rustix::fs::OFlags;
use rustix::time::{ClockId, clock_gettime};
use std::fs::{OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;

/// How often a reader tries to get a record that is not being overwritten.
const MAX_READ_ATTEMPTS: usize = 3;
/// How long after its time a record may have been written. It is shorter than any reboot.
const MAX_WRITE_DELAY: Duration = Duration::from_secs(5);
const RECORD_LENGTH: usize = 32;
const SYNC_TIME_OFFSET: usize = 0;
const REVOCATION_OFFSET: usize = RECORD_LENGTH;
const REQUEST_OFFSET: usize = 2 * RECORD_LENGTH;

/// The time of the last revocation that this process could not write, in milliseconds, or 0. It applies to all tokens.
static UNWRITTEN_REVOCATION: AtomicU64 = AtomicU64::new(0);

/// Returns the time since boot. This clock is unaffected by changes to the system time, and is the same for all
/// processes.
pub fn boot_clock() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

/// Returns the kernel's boot id, which changes at every reboot.
pub fn boot_id() -> io::Result<[u8; 16]> {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    Id::parse(text.trim().as_bytes()).map(|id| id.0).ok_or_else(|| ErrorKind::InvalidData.into())
}

fn sync_time_path(token: &Path) -> PathBuf {
    token.with_extension("sync-time")
}

/// Records that this host has all changes that the cluster had at `time`, a reading of [`boot_clock`].
pub fn write_sync_time(token: &Path, time: Duration) -> Result<()> {
    write_record(token, SYNC_TIME_OFFSET, time).inspect(|()| super::events::announce())
}

/// Asks the replicating process to confirm now, and not at its next heartbeat, that this host is in sync.
pub struct SyncRequest<'a> {
    token: &'a Path,
    time: Duration,
}

impl SyncRequest<'_> {
    /// Waits for the next whole millisecond, which is the unit of the file. All requests until then share one read.
    pub fn new(token: &Path) -> SyncRequest<'_> {
        let now = boot_clock();
        let time = Duration::from_millis(now.as_millis() as u64 + 1);
        std::thread::sleep(time - now);
        SyncRequest { token, time }
    }

    /// Does nothing if this or a later request is recorded. Repeat it while waiting, because an earlier one may overwrite
    /// it. If it cannot be written, the heartbeat serves it.
    pub fn send(&self) {
        if read_request_time(self.token) < Some(self.time)
            && write_note(self.token, REQUEST_OFFSET, self.time).is_ok()
        {
            sync_lock::notify_changes(self.token);
        }
    }

    pub fn is_met_by(&self, synced_at: Option<Duration>) -> bool {
        synced_at >= Some(self.time)
    }
}

/// Returns when a sync was last requested.
pub fn read_request_time(token: &Path) -> Option<Duration> {
    read_record(token, REQUEST_OFFSET).map(|(_, at)| at).filter(|at| *at <= boot_clock())
}

/// Makes this host stale at once, until etcd has confirmed a read that began after this call. The time of the last
/// sync stays, so `max_staleness` still counts from it. After an error, only this process sees the revocation.
pub fn revoke_lease(token_path: &Path) -> Result<()> {
    if !has_sync_time_file(token_path) && sync_lock::holder_pid(token_path).is_none() {
        // There is no lease, and no read under way that could grant one.
        return Ok(());
    }
    let now = boot_clock();
    let written = write_note(token_path, REVOCATION_OFFSET, now);
    if written.is_err() {
        UNWRITTEN_REVOCATION.fetch_max(now.as_millis() as u64, Relaxed);
    }
    // The replicating process then starts a read at once.
    sync_lock::notify_changes(token_path);
    written
}

/// Returns whether the lease was revoked at `time` or later, so that a read which began then grants none.
pub fn was_revoked_since(token: &Path, time: Duration) -> bool {
    let written = read_record(token, REVOCATION_OFFSET).map(|(_, at)| at).filter(|at| *at <= boot_clock());
    let revoked = written.map_or(0, |at| at.as_millis()).max(UNWRITTEN_REVOCATION.load(Relaxed).into());
    revoked > 0 && revoked >= time.as_millis()
}

/// Returns the time of the last sync, unless its lease was revoked.
pub fn read_lease_start(token: &Path) -> Option<Duration> {
    read_sync_time(token).filter(|time| !was_revoked_since(token, *time))
}

/// Replaces a revocation of an earlier boot, which would take effect again when the boot clock reaches its time. Boot
/// ids cannot tell it apart, because the processes in a container may see different ones.
pub(super) fn replace_future_revocation(token: &Path) {
    if read_record(token, REVOCATION_OFFSET).is_some_and(|(_, at)| at > boot_clock()) {
        let _ = write_note(token, REVOCATION_OFFSET, boot_clock()).inspect_err(Error::log);
    }
}

/// Writes a revocation or a request. Keeps the file's modification time, which dates the last sync for [`was_modified_ago`].
fn write_note(token: &Path, offset: usize, time: Duration) -> Result<()> {
    let (path, synced) = (sync_time_path(token), read_record(token, SYNC_TIME_OFFSET));
    let modified = std::fs::metadata(&path).and_then(|metadata| metadata.modified());
    write_record(token, offset, time)?;
    if read_record(token, SYNC_TIME_OFFSET) == synced {
        let flags = OFlags::NOFOLLOW.bits().cast_signed();
        let file = OpenOptions::new().read(true).custom_flags(flags).open(&path);
        let _ = file.and_then(|file| file.set_modified(modified?));
    }
    Ok(())
}

fn write_record(token: &Path, offset: usize, time: Duration) -> Result<()> {
    let (path, record) = (sync_time_path(token), encode(boot_id().unwrap_or_default(), time));
    // Overwrite the file in place, which needs no free space and causes no flush, unlike a rename.
    let file = open_side_file(&path, OpenOptions::new().write(true));
    file.and_then(|file| file.write_all_at(&record, offset as u64)).or_else(|error| {
        if offset == REQUEST_OFFSET {
            // Replacing the file could lose a concurrent revocation, and a request is not worth that.
            return Err(super::connection::io_error(&path, &error));
        }
        let choose = |at| match read_record(token, at) {
            _ if at == offset => record.clone(),
            Some((boot, time)) => encode(boot, time),
            None => vec![0; RECORD_LENGTH],
        };
        write_atomically(token, &path, &[SYNC_TIME_OFFSET, REVOCATION_OFFSET].map(choose).concat())
    })
}

fn read_record(token: &Path, offset: usize) -> Option<([u8; 16], Duration)> {
    let read = || read_side_file(&sync_time_path(token)).ok().filter(|file| file.len() > offset);
    std::iter::from_fn(read).take(MAX_READ_ATTEMPTS).find_map(|file| decode(&file[offset..]))
}

/// Takes from others the right to write the file, which release 0.4.0 created with the umask's permissions.
pub(super) fn protect_sync_time_file(token: &Path) {
    let Ok(file) = open_side_file(&sync_time_path(token), OpenOptions::new().read(true)) else {
        return;
    };
    if let Some(mode) = file.metadata().ok().map(|metadata| metadata.mode()).filter(|mode| mode & 0o002 != 0)
    {
        // Only the file's owner can do this, and it is that account's turn sooner or later.
        let _ = file.set_permissions(Permissions::from_mode(mode & 0o755));
    }
}

/// Returns the last recorded time, or `None` if this host has not been in sync since it booted.
pub fn read_sync_time(token: &Path) -> Option<Duration> {
    let (boot, time) = read_record(token, SYNC_TIME_OFFSET).filter(|(_, time)| !time.is_zero())?;
    // A sandbox may hide the boot id from either process.
    let own_boot = boot_id().unwrap_or_default();
    let is_this_boot = boot == own_boot || [boot, own_boot].contains(&[0; 16]);
    let age = boot_clock().checked_sub(time)?;
    (is_this_boot || was_modified_ago(token, age)).then_some(time)
}

/// Returns whether the system time confirms a record's age, which shows that it is of this boot. Boot ids cannot show
/// that in a container that has its own: a service in systemd's sandbox there sees the kernel's instead.
fn was_modified_ago(token: &Path, age: Duration) -> bool {
    let modified = std::fs::metadata(sync_time_path(token)).and_then(|metadata| metadata.modified());
    let elapsed = modified.ok().and_then(|modified| modified.elapsed().ok());
    elapsed.is_some_and(|elapsed| elapsed.abs_diff(age) < MAX_WRITE_DELAY)
}

/// Returns whether a time was ever recorded for this token, also before the last boot.
pub fn has_sync_time_file(token: &Path) -> bool {
    sync_time_path(token).exists()
}

/// The time is stored twice, so that a reader notices a record that is half overwritten.
fn encode(boot: [u8; 16], time: Duration) -> Vec<u8> {
    let milliseconds = (time.as_millis() as u64).to_le_bytes();
    [&milliseconds[..], &boot, &milliseconds].concat()
}

fn decode(record: &[u8]) -> Option<([u8; 16], Duration)> {
    let (milliseconds, rest) = record.split_first_chunk::<8>()?;
    let (boot, rest) = rest.split_first_chunk()?;
    rest.starts_with(milliseconds).then(|| (*boot, Duration::from_millis(u64::from_le_bytes(*milliseconds))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn revocation_ends_the_lease_of_earlier_reads_and_keeps_their_time() {
        let directory = tempfile::tempdir().unwrap();
        let (token, time) = (directory.path().join("token.db"), Duration::from_millis(1_234));
        revoke_lease(&token).unwrap();
        assert!(!has_sync_time_file(&token), "outside a cluster");
        let _agent = sync_lock::SyncLock::try_acquire(&token).unwrap();
        revoke_lease(&token).unwrap();
        assert_eq!(read_sync_time(&token), None);
        write_sync_time(&token, time).unwrap();
        assert_eq!((read_sync_time(&token), read_lease_start(&token)), (Some(time), None));
        write_note(&token, REVOCATION_OFFSET, time / 2).unwrap();
        assert_eq!(read_lease_start(&token), Some(time));
        // Release 0.4.0 decodes the whole file.
        assert_eq!(decode(&std::fs::read(sync_time_path(&token)).unwrap()).unwrap().1, time);
    }

    #[test]
    fn revocation_of_an_earlier_boot_never_comes_due() {
        let directory = tempfile::tempdir().unwrap();
        let token = directory.path().join("token.db");
        write_note(&token, REVOCATION_OFFSET, boot_clock() + Duration::from_secs(3_600)).unwrap();
        assert!(!was_revoked_since(&token, Duration::ZERO));
        let _agent = sync_lock::SyncLock::try_acquire(&token).unwrap();
        assert!(read_record(&token, REVOCATION_OFFSET).unwrap().1 <= boot_clock());
    }

    #[test]
    fn only_a_complete_past_time_of_this_boot_counts() {
        let directory = tempfile::tempdir().unwrap();
        let (token, time) = (directory.path().join("token.db"), Duration::from_millis(1_234));
        assert_eq!(read_sync_time(&token), None);
        for time in [time / 2, time] {
            write_sync_time(&token, time).unwrap();
            assert_eq!(read_sync_time(&token), Some(time));
        }
        let (boot, whole) = (boot_id().unwrap(), std::fs::read(sync_time_path(&token)).unwrap());
        let torn = [&encode(boot, time / 2)[..8], &whole[8..]].concat();
        let future = encode(boot, boot_clock() + Duration::from_secs(3_600));
        for record in [encode([1; 16], time), future, torn, whole[..31].to_vec()] {
            std::fs::write(sync_time_path(&token), &record).unwrap();
            assert_eq!(read_sync_time(&token), None, "{record:?}");
        }
    }

    #[test]
    fn another_boot_id_counts_if_the_system_time_confirms_the_age() {
        let directory = tempfile::tempdir().unwrap();
        let token = directory.path().join("token.db");
        let mut file = std::fs::File::create(sync_time_path(&token)).unwrap();
        let (time, now) = (boot_clock(), std::time::SystemTime::now());
        file.write_all(&encode([1; 16], time)).unwrap();
        file.set_modified(now).unwrap();
        assert!(read_sync_time(&token).is_some());
        // The same reading of the boot clock, in the previous boot.
        file.set_modified(now - time - MAX_WRITE_DELAY).unwrap();
        assert_eq!(read_sync_time(&token), None);
        revoke_lease(&token).unwrap();
        assert_eq!(read_sync_time(&token), None);
    }
}
