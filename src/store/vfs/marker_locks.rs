//! Marker locks: byte-range locks on the token file that advertise which WAL and WAL index each process uses.
//!
//! POSIX record locks belong to the inode, not the path, so they are visible across containers and hard links. All
//! processes that use the same pair of WAL and index lock the same offset; a lock at another offset reveals a process
//! with a different pair. Closing a process's last SQLite connection releases all its locks on the file, including
//! these, so they need no cleanup.

use std::os::fd::RawFd;

/// The first file offset of the byte-range locks with which processes advertise which WAL they use. It lies far beyond
/// SQLite's own locks (at 1 GiB) and the maximum file size (below 2^37).
const MARKER_RANGE_START: i64 = 1 << 40;
/// The size of the lockable byte range that is assigned to each pair of WAL and WAL index. A lock's start offset
/// identifies the pair, and its length identifies the path by which the token file was opened.
const LOCK_RANGE_BYTES_PER_WAL: i64 = 1 << 24;
const MARKER_RANGE_END: i64 = MARKER_RANGE_START + (LOCK_RANGE_BYTES_PER_WAL << 32);

/// A byte-range lock on the token file. Its start offset encodes which WAL and WAL index a process uses, and its length
/// encodes the path by which the process opened the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MarkerLock {
    start: i64,
    length: i64,
}

impl MarkerLock {
    /// Computes the byte-range lock that advertises which WAL a process uses. `pair` holds the device and inode numbers
    /// of the WAL and its index. `location` identifies the token file's directory and name.
    pub(super) fn new(pair: &[u64], location: &[u8]) -> MarkerLock {
        let pair: Vec<u8> = pair.iter().flat_map(|number| number.to_le_bytes()).collect();
        let start = MARKER_RANGE_START + i64::from(fnv_hash(&pair)) * LOCK_RANGE_BYTES_PER_WAL;
        MarkerLock { start, length: 1 + i64::from(fnv_hash(location) % 0x00ff_fffe) }
    }

    pub(crate) fn refers_to_same_wal_files(self, other: MarkerLock) -> bool {
        self.start == other.start
    }

    pub(crate) fn has_same_location(self, other: MarkerLock) -> bool {
        self.length == other.length
    }
}

/// FNV-1a folded to 32 bits. Must be stable, because different builds interpret each other's locks.
fn fnv_hash(bytes: &[u8]) -> u32 {
    let mix = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    let hash = bytes.iter().fold(0xcbf2_9ce4_8422_2325, mix);
    (hash ^ (hash >> 32)) as u32
}

/// Takes the byte-range lock on the token file that tells other processes which WAL and WAL index this process uses.
pub(crate) fn acquire_marker_lock(file: RawFd, mark: MarkerLock) -> std::io::Result<()> {
    fcntl_lock(file, libc::F_SETLK, libc::F_RDLCK, mark.start, mark.length).map(drop)
}

/// Returns whether no process holds this lock, not even this one.
pub(super) fn is_released(file: RawFd, mark: MarkerLock) -> bool {
    fcntl_lock(file, libc::F_OFD_GETLK, libc::F_WRLCK, mark.start, 1)
        .is_ok_and(|found| i32::from(found.l_type) == libc::F_UNLCK)
}

/// Finds another process that has the token file open, and returns the lock that identifies its WAL, and its PID (0 if
/// it is in another container). Processes that use the same WAL and WAL index as `except` are ignored.
pub(crate) fn find_lock_of_other_process(
    file: RawFd,
    except: Option<MarkerLock>,
) -> Option<(MarkerLock, i32)> {
    let ranges = match except {
        None => [(MARKER_RANGE_START, MARKER_RANGE_END), (MARKER_RANGE_END, MARKER_RANGE_END)],
        Some(mark) => {
            [(MARKER_RANGE_START, mark.start), (mark.start + LOCK_RANGE_BYTES_PER_WAL, MARKER_RANGE_END)]
        }
    };
    ranges.into_iter().filter(|(from, to)| from < to).find_map(|(from, to)| {
        // Ignore errors: if locks cannot be queried, SQLite's own locking will also fail and report the problem.
        let found = fcntl_lock(file, libc::F_GETLK, libc::F_WRLCK, from, to - from).ok()?;
        let mark = MarkerLock { start: found.l_start, length: found.l_len };
        (i32::from(found.l_type) != libc::F_UNLCK).then_some((mark, found.l_pid))
    })
}

/// Returns whether another process has the token file open. Must be called only by a process that does not have the
/// token open itself.
pub(crate) fn is_used_by_others(file: RawFd) -> bool {
    find_lock_of_other_process(file, None).is_some()
}

/// Takes SQLite's exclusive lock on the token file, until the process closes that. Returns `false` if any connection has
/// the file open in WAL mode, or if the descriptor is read-only.
pub(crate) fn try_lock_exclusively(file: RawFd) -> bool {
    /// SQLite file format, 1.4: the lock-byte page.
    const LOCK_BYTES_START: i64 = 1 << 30;
    const LOCK_BYTES_LENGTH: i64 = 512;
    fcntl_lock(file, libc::F_SETLK, libc::F_WRLCK, LOCK_BYTES_START, LOCK_BYTES_LENGTH).is_ok()
}

fn fcntl_lock(
    file: RawFd,
    command: libc::c_int,
    kind: libc::c_int,
    from: i64,
    length: i64,
) -> std::io::Result<libc::flock> {
    let mut lock = libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: from,
        l_len: length,
        l_pid: 0,
    };
    // SAFETY: `lock` is a valid `flock` structure, which is what these commands read and write.
    match unsafe { libc::fcntl(file, command, &raw mut lock) } {
        -1 => Err(std::io::Error::last_os_error()),
        _ => Ok(lock),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Different builds of this library read each other's byte-range locks on a token file, so the offsets and lengths
    /// must never change.
    #[test]
    fn lock_offsets_are_stable() {
        let mark = MarkerLock::new(&[1, 2, 3, 4], b"place");
        assert_eq!(mark, MarkerLock::new(&[1, 2, 3, 4], b"place"));
        assert!(mark.refers_to_same_wal_files(MarkerLock::new(&[1, 2, 3, 4], b"other")));
        assert!(mark.has_same_location(MarkerLock::new(&[4, 3, 2, 1], b"place")));
        assert!(!mark.refers_to_same_wal_files(MarkerLock::new(&[4, 3, 2, 1], b"place")));
        assert!(!mark.has_same_location(MarkerLock::new(&[1, 2, 3, 4], b"other")));
        assert!(mark.start >= MARKER_RANGE_START && mark.start + mark.length < MARKER_RANGE_END);
        assert_eq!((fnv_hash(b""), fnv_hash(b"a")), (0x4fd0_bfc1, 0x2962_30c0));
    }
}
