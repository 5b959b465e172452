//! A group of forked worker processes. Each runs its setup first, and then all start the timed work at the same moment.

use std::io::{PipeReader, PipeWriter, Read, Write, pipe};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

/// A watchdog alarm kills each process after this time.
const MAX_LIFETIME_SECONDS: u32 = 120;
/// The value that a worker process reports instead of a duration if it panicked.
const FAILURE_MARKER: u64 = u64::MAX;

/// A group of worker processes, which are killed on drop.
pub struct WorkerGroup {
    processes: Vec<libc::pid_t>,
    start: PipeWriter,
    reports: PipeReader,
}

impl WorkerGroup {
    /// Forks `count` worker processes, and waits until each has run `prepare`. `prepare` returns the closure to be
    /// timed. The caller must be single-threaded.
    pub fn spawn<Work: FnOnce()>(count: usize, prepare: impl Fn() -> Work) -> WorkerGroup {
        let ((started, start), (reports, report)) = (pipe().expect("a pipe"), pipe().expect("a pipe"));
        let mut crowd = WorkerGroup { processes: Vec::new(), start, reports };
        for _ in 0..count {
            // SAFETY: there is no other thread, and the child never returns.
            match unsafe { libc::fork() } {
                0 => run_worker(&prepare, &started, &report),
                process @ 1.. => crowd.processes.push(process),
                _ => panic!("fork failed: {}", std::io::Error::last_os_error()),
            }
        }
        drop(report);
        assert_eq!(crowd.wait_for_durations().len(), count, "not all workers became ready");
        crowd
    }

    /// Signals all processes to start their work.
    pub fn release(&mut self) {
        self.start.write_all(&vec![0; self.processes.len()]).expect("send the start signal");
    }

    /// Waits for all processes. Returns the duration of the work for each one that succeeded.
    pub fn wait_for_durations(&mut self) -> Vec<Duration> {
        let report = |_| {
            let mut bytes = [0; 8];
            self.reports.read_exact(&mut bytes).ok().map(|()| u64::from_ne_bytes(bytes))
        };
        let reports = (0..self.processes.len()).map_while(report);
        reports.filter(|micros| *micros != FAILURE_MARKER).map(Duration::from_micros).collect()
    }
}

fn run_worker<Work: FnOnce()>(
    prepare: impl Fn() -> Work,
    mut started: &PipeReader,
    mut report: &PipeWriter,
) -> ! {
    // SAFETY: both calls only arrange for this process to be killed, when its parent exits or when it hangs.
    unsafe {
        libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
        libc::alarm(MAX_LIFETIME_SECONDS);
    }
    let micros = catch_unwind(AssertUnwindSafe(|| {
        let work = prepare();
        report
            .write_all(&[0; 8])
            .and_then(|()| started.read_exact(&mut [0]))
            .expect("receive the start signal");
        let begun = Instant::now();
        work();
        begun.elapsed().as_micros() as u64
    }));
    let _ = report.write_all(&micros.unwrap_or(FAILURE_MARKER).to_ne_bytes());
    loop {
        std::thread::park();
    }
}

impl Drop for WorkerGroup {
    fn drop(&mut self) {
        for process in &self.processes {
            // SAFETY: the target is our own child process, which has not been reaped.
            unsafe {
                libc::kill(*process, libc::SIGKILL);
                libc::waitpid(*process, std::ptr::null_mut(), 0);
            }
        }
    }
}
