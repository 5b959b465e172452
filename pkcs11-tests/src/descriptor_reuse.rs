//! Simulates a daemon that closes file descriptors it did not open, and then reuses their numbers for its own files.

use std::fs::File;
use std::io::{Seek, Write};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::fs::{FileExt, MetadataExt};

const FILE_CONTENT: &[u8] = &[b'A'; 200_000];

/// The files that the simulated daemon has opened on reused descriptor numbers, each with its inode. They stay open
/// until the process exits.
#[derive(Default)]
pub struct ApplicationFiles(Vec<(&'static File, u64)>);

impl ApplicationFiles {
    /// Replaces each open descriptor whose path ends in `ending` with a new, locked file. The special value `all`
    /// matches every descriptor except the standard streams. Returns the number of descriptors replaced.
    pub fn replace_descriptors(&mut self, ending: &str) -> usize {
        let listed: Vec<_> = std::fs::read_dir("/proc/self/fd").expect("descriptors").flatten().collect();
        let listed: Vec<_> = listed.into_iter().map(|entry| entry.path()).collect();
        let number_of = |path: &std::path::PathBuf| {
            let target = std::fs::read_link(path).ok()?;
            let number: RawFd = path.file_name()?.to_str()?.parse().ok()?;
            let is_own = self.0.iter().any(|(file, _)| file.as_raw_fd() == number);
            let is_wanted = ending == "all" || target.to_str()?.ends_with(ending);
            (number > 2 && !is_own && is_wanted).then_some(number)
        };
        let numbers: Vec<RawFd> = listed.iter().filter_map(number_of).collect();
        for &number in &numbers {
            let mut new = tempfile::tempfile().expect("a file");
            new.write_all(FILE_CONTENT).expect("write the file");
            // SAFETY: `dup2` takes only integers. Stealing the descriptor from its owner is the bug being simulated.
            let file = unsafe {
                assert_eq!(libc::dup2(new.as_raw_fd(), number), number);
                File::from_raw_fd(number)
            };
            drop(new);
            whole_file_lock(&file, libc::F_SETLK);
            let inode = file.metadata().expect("file metadata").ino();
            self.0.push((Box::leak(Box::new(file)), inode));
        }
        numbers.len()
    }

    /// Returns whether all the simulated daemon's files are still open, with their content, offset and lock unchanged.
    pub fn are_intact(&self) -> bool {
        self.0.iter().all(|&(mut file, inode)| {
            let mut content = vec![0; FILE_CONTENT.len()];
            let length = FILE_CONTENT.len() as u64;
            file.metadata().is_ok_and(|now| (now.ino(), now.len()) == (inode, length))
                && file.read_exact_at(&mut content, 0).is_ok()
                && content == FILE_CONTENT
                && file.stream_position().is_ok_and(|offset| offset == length)
                && whole_file_lock(file, libc::F_OFD_GETLK) == (libc::F_WRLCK, 0, 0)
        })
    }
}

/// Calls `fcntl` to set or query a write lock on the whole file, depending on `command`. Returns the lock's type, start
/// and length.
fn whole_file_lock(file: &File, command: i32) -> (i32, i64, i64) {
    let mut lock = libc::flock { l_type: libc::F_WRLCK as i16, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
    // SAFETY: the descriptor is open, and `lock` is the `flock` structure that these commands expect.
    assert_eq!(unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) }, 0);
    (lock.l_type.into(), lock.l_start, lock.l_len)
}
