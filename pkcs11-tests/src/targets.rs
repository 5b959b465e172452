//! Helpers for benchmarks: verdicts on performance targets, resource usage of processes, and percentiles.

use crate::markdown_table::MarkdownTable;
use crate::statistics::Estimate;
use std::fmt::{self, Display, Formatter};
use std::process::ExitCode;
use std::time::Duration;

/// The speed that a build must keep, as a fraction of an earlier build's (`ci/bench --against`). Identical builds differ
/// by a few percent, because their code and data have other addresses.
pub const NO_REGRESSION: Target = Target::AtLeast(0.95);

#[derive(Clone, Copy, Debug)]
pub enum Target {
    AtLeast(f64),
    AtMost(f64),
}

/// The outcome of a check, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// The whole confidence interval meets the target.
    Met,
    /// The target lies within the interval. This does not fail the run.
    Inconclusive,
    /// The whole interval misses the target.
    Missed,
}

impl Target {
    pub fn judge(self, estimate: Estimate) -> Verdict {
        let meets = |value: f64| match self {
            Target::AtLeast(limit) => value >= limit,
            Target::AtMost(limit) => value <= limit,
        };
        match (meets(estimate.low), meets(estimate.high)) {
            (true, true) => Verdict::Met,
            (false, false) => Verdict::Missed,
            _ => Verdict::Inconclusive,
        }
    }
}

impl Display for Target {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Target::AtLeast(limit) => write!(out, "at least {limit}"),
            Target::AtMost(limit) => write!(out, "at most {limit}"),
        }
    }
}

impl Display for Verdict {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Verdict::Met => "met",
            Verdict::Inconclusive => "inconclusive",
            Verdict::Missed => "**missed**",
        })
    }
}

/// Collects the verdicts of one benchmark run.
pub struct PerformanceTargets {
    is_binding: bool,
    verdicts: Vec<Verdict>,
    summary: MarkdownTable,
    initial_load: String,
}

impl PerformanceTargets {
    /// For absolute figures and ratios to other products. They depend on the machine, so a miss is only printed.
    pub fn goals() -> PerformanceTargets {
        PerformanceTargets {
            is_binding: false,
            verdicts: Vec::new(),
            summary: MarkdownTable::new(["Measurement", "Result", "Target", "Verdict"]),
            initial_load: load_average(),
        }
    }

    /// For comparisons with an earlier build in the same run. A miss fails the run.
    pub fn against_earlier_build() -> PerformanceTargets {
        PerformanceTargets { is_binding: true, ..PerformanceTargets::goals() }
    }

    /// Checks a measurement, and lists it in the summary.
    pub fn check(&mut self, what: &str, measured: impl Into<Estimate>, target: Target) {
        let measured = measured.into();
        let verdict = target.judge(measured);
        self.verdicts.push(verdict);
        self.summary.add_row(what, [measured.to_string(), target.to_string(), verdict.to_string()]);
    }

    /// Checks a measurement that the caller shows in a table of its own. The summary lists it only if it is missed.
    pub fn check_unlisted(&mut self, what: &str, measured: Estimate, target: Target) -> Verdict {
        let verdict = target.judge(measured);
        match verdict {
            Verdict::Missed => self.check(what, measured, target),
            _ => self.verdicts.push(verdict),
        }
        verdict
    }

    pub fn print_summary(&self) {
        self.summary.print("Performance targets, with confidence intervals in parentheses:");
        let [met, inconclusive, missed] = [Verdict::Met, Verdict::Inconclusive, Verdict::Missed]
            .map(|kind| self.verdicts.iter().filter(|verdict| **verdict == kind).count());
        println!("\nTargets: {met} met, {inconclusive} inconclusive, {missed} missed.");
        if missed > 0 && !self.is_binding {
            println!("These targets are goals. A miss fails only a run against an earlier build.");
        }
        println!("Load average: {} before the run, {} after it.", self.initial_load, load_average());
    }

    /// Prints the summary. Returns failure if a target against an earlier build was missed.
    pub fn finish(self) -> ExitCode {
        self.print_summary();
        let has_regressed = self.is_binding && self.verdicts.contains(&Verdict::Missed);
        if has_regressed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
    }
}

/// Returns the one-minute load average.
fn load_average() -> String {
    std::fs::read_to_string("/proc/loadavg").unwrap_or_default().split(' ').take(1).collect()
}

/// The resource usage of a `strongroom` process.
pub struct ResourceUsage {
    /// Peak resident memory so far, in MiB.
    pub memory: f64,
    /// The CPU time of all threads.
    pub cpu_time: Duration,
}

/// Returns `None` if the process has ended.
pub fn resource_usage_of(pid: u32) -> Option<ResourceUsage> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    let kibibytes: f64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(ResourceUsage { memory: kibibytes / 1024.0, cpu_time: process_cpu_time(pid)? })
}

/// Returns the CPU time of all threads of a process, or `None` if it no longer exists.
pub fn process_cpu_time(pid: u32) -> Option<Duration> {
    let mut clock = 0;
    // SAFETY: the call writes only to `clock`.
    (unsafe { libc::clock_getcpuclockid(pid as i32, &mut clock) } == 0).then_some(clock).and_then(read_clock)
}

/// Returns this thread's CPU time, which excludes the machine's other jobs.
pub fn thread_cpu_time() -> Duration {
    read_clock(libc::CLOCK_THREAD_CPUTIME_ID).expect("the thread's clock")
}

fn read_clock(clock: libc::clockid_t) -> Option<Duration> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes only to `time`.
    let code = unsafe { libc::clock_gettime(clock, &mut time) };
    (code == 0).then(|| Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}

pub fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// Returns the given percentile of the times, in milliseconds.
pub fn percentile_ms(times: &mut [Duration], percentile: usize) -> f64 {
    times.sort();
    milliseconds(times[(times.len() * percentile / 100).min(times.len() - 1)])
}
