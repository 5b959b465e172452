//! Helpers for benchmarks of running services: checks against performance targets, resource usage of processes, and
//! percentiles.

use std::time::Duration;

/// Compares measurements with performance targets, and counts the missed ones.
#[derive(Default)]
pub struct PerformanceTargets {
    pub missed: usize,
}

impl PerformanceTargets {
    pub fn check_at_most(&mut self, what: &str, measured: f64, promised: f64) {
        self.report(what, measured, promised, measured <= promised);
    }

    pub fn check_at_least(&mut self, what: &str, measured: f64, promised: f64) {
        self.report(what, measured, promised, measured >= promised);
    }

    fn report(&mut self, what: &str, measured: f64, promised: f64, is_met: bool) {
        println!("  {what}: {measured:.2} (promised {promised})");
        if !is_met {
            println!("BROKEN PROMISE: {what}: {measured:.2}, promised {promised}");
            self.missed += 1;
        }
    }
}

/// Returns the one-minute load average.
pub fn load_average() -> String {
    std::fs::read_to_string("/proc/loadavg").unwrap_or_default().split(' ').take(1).collect()
}

/// The resource usage of a `strongroom` process.
pub struct ResourceUsage {
    /// Peak resident memory so far, in MiB.
    pub memory: f64,
    /// The CPU time of all threads.
    pub cpu_time: Duration,
}

pub fn resource_usage_of(pid: u32) -> Option<ResourceUsage> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    let kibibytes: f64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The 12th and 13th fields after the parenthesised name are the user and system ticks.
    let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
    let ticks: u64 = fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?;
    Some(ResourceUsage { memory: kibibytes / 1024.0, cpu_time: Duration::from_millis(ticks * 10) })
}

pub fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// Returns the given percentile of the times, in milliseconds.
pub fn percentile_ms(times: &mut [Duration], percentile: usize) -> f64 {
    times.sort();
    milliseconds(times[(times.len() * percentile / 100).min(times.len() - 1)])
}
