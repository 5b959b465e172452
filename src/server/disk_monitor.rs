//! Finds out whether a token's disk completes writes. A process whose disk hangs still answers from memory.

use parking_lot::Mutex;
use rustix::fs::{Timespec, Timestamps, UTIME_NOW, futimens};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A disk hangs if a write takes this long.
const HANG_TIMEOUT: Duration = Duration::from_secs(4);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Writes to the disk only while somebody asks about it, so an idle service leaves it alone.
pub struct DiskMonitor {
    directory: PathBuf,
    last_probe: Mutex<Option<Probe>>,
}

#[derive(Clone, Copy)]
struct Probe {
    began: Instant,
    is_running: bool,
}

impl DiskMonitor {
    pub fn of_token(token: &Path) -> Arc<DiskMonitor> {
        let token = strongroom_base::real_path::real_path(token).unwrap_or_else(|_| token.to_owned());
        Arc::new(DiskMonitor { directory: token.with_file_name("."), last_probe: Mutex::new(None) })
    }

    /// Starts a write on another thread if one is due, and returns whether the last one hangs. Never blocks.
    pub fn check_for_hang(self: &Arc<Self>) -> bool {
        let mut last = self.last_probe.lock();
        if last.is_none_or(|last| !last.is_running && last.began.elapsed() >= PROBE_INTERVAL) {
            let monitor = Arc::clone(self);
            let thread = std::thread::Builder::new().name("disk-probe".into()).spawn(move || monitor.probe());
            *last = Some(Probe { began: Instant::now(), is_running: thread.is_ok() });
        }
        drop(last);
        self.hang_duration().is_some()
    }

    /// Returns how long a write has been hanging. Starts none.
    pub fn hang_duration(&self) -> Option<Duration> {
        let running = self.last_probe.lock().filter(|last| last.is_running)?;
        Some(running.began.elapsed()).filter(|duration| *duration >= HANG_TIMEOUT)
    }

    /// Touching the directory needs no free space, and affects no lock. A disk that returns errors does not hang.
    fn probe(&self) {
        if let Ok(directory) = File::open(&self.directory) {
            let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
            let _ = futimens(&directory, &Timestamps { last_access: now, last_modification: now });
            let _ = directory.sync_all();
        }
        let hang = self.hang_duration();
        self.last_probe.lock().iter_mut().for_each(|last| last.is_running = false);
        // The log may be on that disk, so nothing is logged while it hangs.
        if let Some(hang) = hang {
            log::warn!(
                "the disk of {} completed no write for {} s",
                self.directory.display(),
                hang.as_secs()
            );
        }
    }
}
