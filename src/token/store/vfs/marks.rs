//! Locks on the token's file that show which log and which index each process uses with it.
//!
//! Record locks belong to a file and not to its name, so they are seen in other containers and behind other names. All
//! processes that use one pair of log and index lock the same position. A lock at another position belongs to a process
//! with another pair. When a process closes its last SQLite connection to the file, all its locks on the file are
//! released, and these with them. So nobody has to remove them, and none is left behind.

use std::os::fd::RawFd;

/// Far beyond SQLite's own locks (at 1 GiB) and every byte that a token's file can have (below 2^37).
const START: i64 = 1 << 40;
/// How many positions each pair has. The length of the lock stands for the place at which the file was opened.
const ROOM: i64 = 1 << 24;
const END: i64 = START + (ROOM << 32);

/// The lock that shows which pair a process uses, and at which place it opened the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    start: i64,
    length: i64,
}

impl Mark {
    /// `pair` names log and index, `place` the folder and the name under which the file was opened.
    pub fn new(pair: &[u64], place: &[u8]) -> Mark {
        let pair: Vec<u8> = pair.iter().flat_map(|number| number.to_le_bytes()).collect();
        let start = START + i64::from(hash(&pair)) * ROOM;
        Mark { start, length: 1 + i64::from(hash(place) % 0x00ff_fffe) }
    }

    pub fn has_pair_of(self, other: Mark) -> bool {
        self.start == other.start
    }

    pub fn has_place_of(self, other: Mark) -> bool {
        self.length == other.length
    }
}

/// FNV-1a, folded: the same in all builds, which must understand each other's locks.
fn hash(bytes: &[u8]) -> u32 {
    let mix = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    let hash = bytes.iter().fold(0xcbf2_9ce4_8422_2325, mix);
    (hash ^ (hash >> 32)) as u32
}

/// Leaves this process's mark on an open token file.
pub fn leave(file: RawFd, mark: Mark) -> std::io::Result<()> {
    request(file, libc::F_SETLK, libc::F_RDLCK, mark.start, mark.length).map(drop)
}

/// A mark of another process, and the process's number; 0 for one in another container. With `but`, processes that use
/// the same pair as this mark are ignored.
pub fn of_others(file: RawFd, but: Option<Mark>) -> Option<(Mark, i32)> {
    let ranges = match but {
        None => [(START, END), (END, END)],
        Some(mark) => [(START, mark.start), (mark.start + ROOM, END)],
    };
    ranges.into_iter().filter(|(from, to)| from < to).find_map(|(from, to)| {
        // Where locks cannot be asked for, SQLite fails by itself.
        let found = request(file, libc::F_GETLK, libc::F_WRLCK, from, to - from).ok()?;
        let mark = Mark { start: found.l_start, length: found.l_len };
        (i32::from(found.l_type) != libc::F_UNLCK).then_some((mark, found.l_pid))
    })
}

/// Whether another process has the token's file open. Only for a process that does not have it open itself.
pub fn is_used_by_others(file: RawFd) -> bool {
    of_others(file, None).is_some()
}

fn request(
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
    // SAFETY: a number, and a structure that these commands read and write.
    match unsafe { libc::fcntl(file, command, &raw mut lock) } {
        -1 => Err(std::io::Error::last_os_error()),
        _ => Ok(lock),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Other builds of this library read what this one writes: these numbers never change.
    #[test]
    fn positions_stay_as_they_are() {
        let mark = Mark::new(&[1, 2, 3, 4], b"place");
        assert_eq!(mark, Mark::new(&[1, 2, 3, 4], b"place"));
        assert!(mark.has_pair_of(Mark::new(&[1, 2, 3, 4], b"other")));
        assert!(mark.has_place_of(Mark::new(&[4, 3, 2, 1], b"place")));
        assert!(!mark.has_pair_of(Mark::new(&[4, 3, 2, 1], b"place")));
        assert!(!mark.has_place_of(Mark::new(&[1, 2, 3, 4], b"other")));
        assert!(mark.start >= START && mark.start + mark.length < END);
        assert_eq!((hash(b""), hash(b"a")), (0x4fd0_bfc1, 0x2962_30c0));
    }
}
