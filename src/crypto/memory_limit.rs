//! Reads the memory limit of the container or service (cgroup v2, `memory.max`).
//!
//! The kernel overcommits beyond this limit, and kills the process when the memory is written. A successful allocation
//! therefore proves nothing, and code that needs much memory checks here first.

use std::fs::read_to_string;
use std::path::{Path, PathBuf};

const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// Returns this process's cgroup and its ancestors. In a container, the topmost visible one has the limit.
fn cgroup_paths() -> Vec<PathBuf> {
    let own = read_to_string("/proc/self/cgroup").unwrap_or_default();
    let own = own.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
    let own = Path::new(CGROUP_ROOT).join(own);
    own.ancestors().take_while(|group| group.starts_with(CGROUP_ROOT)).map(Path::to_owned).collect()
}

fn read_number(group: &Path, file: &str) -> Option<u64> {
    read_to_string(group.join(file)).ok()?.trim().parse().ok()
}

/// Returns the lowest cgroup memory limit in bytes, or `None` if there is no limit.
pub fn limit() -> Option<u64> {
    let older = read_number(&Path::new(CGROUP_ROOT).join("memory"), "memory.limit_in_bytes");
    cgroup_paths().iter().filter_map(|group| read_number(group, "memory.max")).chain(older).min()
}

/// Returns an upper bound on the bytes that this process's cgroup can still use, or `None` if it has no memory limit.
pub fn available() -> Option<u64> {
    let host = rustix::system::sysinfo();
    let swap = host.freeswap as u64 * u64::from(host.mem_unit);
    cgroup_paths().iter().filter_map(|group| available_bytes_in_cgroup(group, swap)).min()
}

/// Returns the memory available to a cgroup: its limit minus its usage, not counting reclaimable caches, plus its share
/// of free swap.
fn available_bytes_in_cgroup(group: &Path, swap: u64) -> Option<u64> {
    let (limit, used) = (read_number(group, "memory.max")?, read_number(group, "memory.current")?);
    let all = read_to_string(group.join("memory.stat")).ok()?;
    let reclaimable = ["active_file ", "inactive_file ", "slab_reclaimable "];
    let reclaimable = all
        .lines()
        .filter_map(|line| reclaimable.iter().find_map(|name| line.strip_prefix(name)?.parse::<u64>().ok()));
    let swappable = read_number(group, "memory.swap.max").map_or(swap, |limit| {
        limit.saturating_sub(read_number(group, "memory.swap.current").unwrap_or_default()).min(swap)
    });
    Some((limit + swappable).saturating_sub(used.saturating_sub(reclaimable.sum())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_cache_and_swap_count_as_available() {
        let group = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(group.path().join(name), text).unwrap();
        write("memory.max", "max\n");
        write("memory.current", "90\n");
        write("memory.stat", "anon 60\nfile 30\ninactive_file 20\nactive_file 10\nslab_reclaimable 5\n");
        assert_eq!(available_bytes_in_cgroup(group.path(), 0), None);
        write("memory.max", "100\n");
        assert_eq!(
            (available_bytes_in_cgroup(group.path(), 0), available_bytes_in_cgroup(group.path(), 7)),
            (Some(45), Some(52))
        );
        write("memory.swap.max", "5\n");
        write("memory.swap.current", "2\n");
        assert_eq!(available_bytes_in_cgroup(group.path(), 7), Some(48));
    }
}
