//! Tests that password hashing uses huge pages where the kernel offers them.

use cryptoki_sys::*;
use pkcs11_tests::{Module, PIN, RW, call};
use std::path::Path;
use std::ptr::null_mut;
use std::time::Duration;

/// The number of ordinary pages in the 64 MiB of the default cost.
const SMALL_PAGES: i64 = 16_384;

fn create_token_at_default_cost(module: &Module, directory: &Path) -> std::path::PathBuf {
    let config = directory.join("config.toml");
    std::fs::write(&config, "[[slot]]\nid = 0\npath = \"token.db\"\n").expect("configuration");
    module.initialize(&config).expect("C_Initialize");
    module.create_token();
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    config
}

/// Returns this thread's page faults and processor time so far.
fn thread_usage() -> (i64, Duration) {
    let mut usage = std::mem::MaybeUninit::<libc::rusage>::zeroed();
    // SAFETY: the pointer refers to a local, which is initialised with zeros.
    let usage = unsafe {
        assert_eq!(libc::getrusage(libc::RUSAGE_THREAD, usage.as_mut_ptr()), 0);
        usage.assume_init()
    };
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    (usage.ru_minflt, Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}

/// Returns the page faults and the processor time of a first login.
fn measure_first_login(module: &Module, config: &Path, allows_huge_pages: bool) -> (i64, Duration) {
    let disables = libc::c_ulong::from(!allows_huge_pages);
    // SAFETY: only sets a flag of this process.
    assert_eq!(unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, disables, 0_u64, 0_u64, 0_u64) }, 0);
    module.initialize(config).expect("C_Initialize");
    let session = module.session(RW).expect("a session");
    let before = thread_usage();
    module.login(session, CKU_USER, PIN).expect("a login");
    let after = thread_usage();
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    (after.0 - before.0, after.1 - before.1)
}

/// Returns how often the kernel has found no free huge page, for any process.
fn count_fallbacks() -> Option<u64> {
    let counters = std::fs::read_to_string("/proc/vmstat").ok()?;
    counters.lines().find_map(|line| line.strip_prefix("thp_fault_fallback ")?.parse().ok())
}

/// `LOGINS=15` repeats the measurement, for a more precise ratio of processor times.
#[test]
fn first_login_uses_huge_pages() {
    let setting = std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled").unwrap_or_default();
    if !(setting.contains("[always]") || setting.contains("[madvise]")) || !cfg!(target_arch = "x86_64") {
        return println!("skipped: the kernel offers no huge pages of 2 MiB");
    }
    let (directory, module) = (tempfile::tempdir().expect("temporary directory"), Module::load());
    let config = create_token_at_default_cost(&module, directory.path());
    let mut ratios = Vec::new();
    for _ in 0..std::env::var("LOGINS").map_or(1, |count| count.parse().expect("a number")) {
        let (small_faults, small_time) = measure_first_login(&module, &config, false);
        let fallbacks = count_fallbacks();
        let (faults, time) = measure_first_login(&module, &config, true);
        // Each huge page that the kernel could not provide becomes 512 small ones.
        let missing = count_fallbacks().zip(fallbacks).map_or(0, |(after, before)| after - before) as i64;
        assert!(small_faults >= SMALL_PAGES, "{small_faults} page faults without huge pages");
        assert!(
            faults < 500 + 512 * missing,
            "{faults} page faults, {missing} huge pages were not available"
        );
        println!("{faults} page faults in {time:?}; without huge pages, {small_faults} in {small_time:?}");
        ratios.push(time.as_secs_f64() / small_time.as_secs_f64());
    }
    ratios.sort_by(f64::total_cmp);
    println!("processor time with huge pages: {:.2}", ratios[ratios.len() / 2]);
}
