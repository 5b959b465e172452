//! Scalability tests: everyday tasks take time linear in the token's size.
//!
//! The tests measure CPU time, which does not depend on the machine's load, and compare it with the time for a token a
//! tenth of the size. `GROWTH=KEYS,USERS` (`ci/soak`) creates a token of that size with a release build; a listing may
//! then take at most 0.1 ms per line.
//!
//! Searches, `key list` and scrapes also run at a service, whose CPU time is measured. The cost of in-process searches is
//! counted in instructions, with callgrind.

use crate::scrapes::MonitoredService;
use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::keys::{Attribute, bytes, number, template, yes};
use pkcs11_tests::role;
use pkcs11_tests::service::Service;
use pkcs11_tests::targets::{PerformanceTargets, Target, milliseconds, thread_cpu_time};
use pkcs11_tests::{Module, PIN, Profile, RW, SO_PIN, call, cheap_config, module_profile, tool_path};
use std::collections::HashSet;
use std::io::Read;
use std::path::Path;
use std::process::{Command, Stdio};
use std::ptr::null_mut;
use std::time::{Duration, Instant};

/// The maximum slowdown for a token of ten times the size. Linear work takes 10 times as long, quadratic work 100
/// times.
const MAX_SLOWDOWN: u32 = 16;
/// The maximum growth factor of the server's CPU time when the token grows tenfold. It is generous, because that time
/// has no fixed start-up cost and is only about 20 ms for the smaller token.
const MAX_SERVICE_SLOWDOWN: u32 = 32;
/// The same for a scrape of the metrics, whose cost should not depend on the token at all.
const MAX_SCRAPE_SLOWDOWN: u32 = 3;
/// The goal for the CPU time of a release build for each key, user or audit entry listed.
const TIME_PER_ITEM_MS: Target = Target::AtMost(0.1);

/// The number of keys whose CKA_ID is [`SHARED_ID`], whatever the size of the token.
const SHARED_ID_KEY_COUNT: usize = 40;
const SHARED_ID: &[u8] = b"few";

/// Instruction limits (release build) for four object searches, each with 1,000 and with 10,000 keys in the token. They
/// are the counts measured at commit 639b18e. The first search for all handles gets 5% more, because it also scans 600
/// user records.
const MAX_INSTRUCTIONS: [(&str, [u64; 2]); 4] = [
    ("40 keys, first search", [4_800_000; 2]),
    ("40 keys, second search", [193_000; 2]),
    ("all handles, first search", [2_140_000, 19_300_000]),
    ("all handles, second search", [2_040_000, 18_300_000]),
];

/// Generates AES token keys in several threads, so that their disk waits overlap.
pub(crate) fn generate_keys(module: &Module, numbers: std::ops::Range<usize>) {
    let threads = 8;
    std::thread::scope(|scope| {
        for first in 0..threads {
            let numbers = numbers.clone().skip(first).step_by(threads);
            scope.spawn(move || {
                let session = module.session(RW).expect("session");
                for key in numbers {
                    let label = format!("key-{key}");
                    let mut template =
                        vec![yes(CKA_TOKEN), number(CKA_VALUE_LEN, 32), bytes(CKA_LABEL, label.as_bytes())];
                    template.extend((key < SHARED_ID_KEY_COUNT).then(|| bytes(CKA_ID, SHARED_ID)));
                    module.generate(session, CKM_AES_KEY_GEN, &template).expect("a key");
                }
            });
        }
    });
}

/// Creates users, all within one officer login.
fn create_users(config: &Path, numbers: std::ops::Range<usize>) {
    let lines: String = numbers.map(|user| format!("user create user-{user}\n")).collect();
    let script = config.with_file_name("users");
    std::fs::write(&script, lines).expect("a script");
    command(config, &["interactive", "--no-history"])
        .stdin(std::fs::File::open(script).expect("the script"))
        .expect_success();
}

fn command(config: &Path, args: &[&str]) -> Command {
    let mut command = cli::command(config, args);
    command.user_password(PIN).officer_password(SO_PIN);
    command
}

/// Runs a command. Returns its CPU time and the number of lines that it printed.
// The child is reaped with `wait4`, but clippy recognises only `Child::wait`.
#[allow(clippy::zombie_processes)]
fn measure_command(config: &Path, args: &[&str]) -> (Duration, usize) {
    let mut child = command(config, args).stdout(Stdio::piped()).spawn().expect("strongroom");
    let mut output = String::new();
    child.stdout.take().expect("output").read_to_string(&mut output).expect("text");
    let (mut status, mut usage) = (0, std::mem::MaybeUninit::<libc::rusage>::zeroed());
    // SAFETY: both pointers refer to locals, and nothing else waits for this child.
    let ended = unsafe { libc::wait4(child.id() as i32, &mut status, 0, usage.as_mut_ptr()) };
    assert!(ended > 0 && status == 0, "{args:?}: {status}");
    // SAFETY: `usage` was zero-initialised and then filled in by `wait4`.
    let usage = unsafe { usage.assume_init() };
    let time = |time: libc::timeval| Duration::new(time.tv_sec as u64, time.tv_usec as u32 * 1000);
    (time(usage.ru_utime) + time(usage.ru_stime), output.lines().count())
}

/// Measures the CPU time of each CLI list command, first with a tenth of the keys and users and then with all of them.
/// At each size, calls `at_each_size` with the configuration and the key count, while no session is open.
fn measure_listings(
    keys: usize,
    users: usize,
    at_each_size: &mut dyn FnMut(&Module, &Path, usize),
) -> Vec<(String, [Duration; 2])> {
    let (_directory, config) = cheap_config();
    let module = Module::load();
    module.initialize(&config).expect("C_Initialize");
    module.create_token();
    module.user();
    let lists = [&["key", "list"][..], &["key", "list", "--json"], &["user", "list"], &["audit", "list"]];
    let mut times = lists.map(|args| (args.join(" "), [Duration::ZERO; 2]));
    let (mut key_count, mut user_count) = (0, 0);
    for (size, part) in [10, 1].into_iter().enumerate() {
        generate_keys(&module, key_count..keys / part);
        create_users(&config, user_count..users / part);
        (key_count, user_count) = (keys / part, users / part);
        for (args, (_, times)) in lists.iter().zip(&mut times) {
            let (time, lines) = measure_command(&config, args);
            times[size] = time;
            let min_lines = if args[0] == "user" { user_count } else { key_count };
            assert!(lines > min_lines || args.contains(&"--json"), "{args:?}: {lines} lines");
        }
        assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
        at_each_size(&module, &config, key_count);
        module.initialize(&config).expect("C_Initialize");
        module.user();
    }
    generate_keys(&module, keys..keys + 1);
    assert_terminal_list_is_truncated(&config, keys + 1);
    times.into()
}

/// Checks that on a terminal (provided by `script`), `key list` decrypts only the first part of a very long list.
fn assert_terminal_list_is_truncated(config: &Path, keys: usize) {
    let args = format!("{} key list --config {}", tool_path().display(), config.display());
    let mut script = Command::new("script");
    script.args(["--quiet", "--return", "--command", &args, "/dev/null"]).stdin(Stdio::null());
    let shown = script.user_password(PIN).output();
    let shown = String::from_utf8(shown.expect("script, of util-linux").stdout).expect("text");
    assert!(
        shown.contains(&format!("10000 of {keys} objects were examined")),
        "{}",
        &shown[shown.len() - 300..]
    );
    assert_eq!(shown.matches("key-").count(), 10_000);
}

/// Runs a search that fetches all results with a single C_FindObjects call. Returns the number of results.
fn count_search_results(
    module: &Module,
    session: CK_SESSION_HANDLE,
    attributes: &mut [CK_ATTRIBUTE],
    found: &mut [CK_OBJECT_HANDLE],
) -> usize {
    let (length, mut count) = (attributes.len() as CK_ULONG, 0);
    assert_eq!(call!(module, C_FindObjectsInit, session, attributes.as_mut_ptr(), length), CKR_OK);
    let limit = found.len() as CK_ULONG;
    assert_eq!(call!(module, C_FindObjects, session, found.as_mut_ptr(), limit, &mut count), CKR_OK);
    assert_eq!(call!(module, C_FindObjectsFinal, session), CKR_OK);
    count as usize
}

/// The processor time that a service has used so far, in all its threads.
pub(crate) fn service_cpu_time(service: &Service) -> Duration {
    let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: both pointers refer to locals, and the process is a child that has not been reaped.
    unsafe {
        assert_eq!(libc::clock_getcpuclockid(service.pid() as i32, &mut clock), 0);
        assert_eq!(libc::clock_gettime(clock, &mut time), 0);
    }
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Searches for and lists all keys through a service's socket. Returns the service's CPU time for the searches and for
/// the listing.
fn measure_through_service(module: &Module, config: &Path, keys: usize) -> [Duration; 2] {
    let service = Service::start(config);
    module.initialize(&service.client).expect("C_Initialize");
    let session = module.user();
    let find = |name: &str, attributes: &[Attribute]| {
        let (mut found, start) = (vec![0; keys + 100], Instant::now());
        let count = count_search_results(module, session, &mut template(attributes), &mut found);
        let (time, mib) = (start.elapsed(), service.resident_bytes() >> 20);
        println!("at a service, {name}: {count} results in {time:?}; the service has {mib} MiB");
        found.truncate(count);
        found
    };
    let start = service_cpu_time(&service);
    let all = find("all handles", &[]);
    let by_class = find("by class", &[number(CKA_CLASS, CKO_SECRET_KEY)]);
    let searched = service_cpu_time(&service);
    assert_eq!(by_class.len(), keys);
    // The keys were created concurrently, so the two searches may return adjacent keys in a different order.
    let (stored, built_in) = all.split_at(keys);
    assert!(HashSet::<&CK_OBJECT_HANDLE>::from_iter(stored) == HashSet::from_iter(&by_class));
    assert_eq!(built_in[0], find("profiles", &[number(CKA_CLASS, CKO_PROFILE)])[0]);
    assert_eq!(find("by id", &[bytes(CKA_ID, SHARED_ID)]).len(), SHARED_ID_KEY_COUNT);
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    let (before_list, list_start) = (service_cpu_time(&service), Instant::now());
    let (_, lines) = measure_command(&service.client, &["key", "list"]);
    println!("at a service, key list: {lines} lines in {:?}", list_start.elapsed());
    assert!(lines > keys, "{lines} lines");
    [searched - start, service_cpu_time(&service) - before_list]
}

/// Child process: runs the searches of [`MAX_INSTRUCTIONS`].
#[test]
#[ignore = "the role that is counted"]
fn role_search() {
    let module = Module::load();
    assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
    let (session, few) = (module.user(), [bytes(CKA_ID, SHARED_ID)]);
    let mut found = vec![0; 20_000];
    for attributes in [&few[..], &few, &[], &[]] {
        let (mut attributes, mut count) = (template(attributes), 0);
        while_counting_search(&mut || {
            count = count_search_results(&module, session, &mut attributes, &mut found)
        });
        assert!(
            if attributes.is_empty() { count > 1000 } else { count == SHARED_ID_KEY_COUNT },
            "{count} results"
        );
    }
}

/// Marks the code that callgrind measures. Callgrind writes one output file per call of this function.
#[inline(never)]
#[unsafe(no_mangle)]
fn while_counting_search(f: &mut dyn FnMut()) {
    f();
}

/// Returns the instruction count of each search in [`role_search`].
fn count_instructions(config: &Path) -> [u64; 4] {
    let directory = tempfile::tempdir().expect("temporary directory");
    let out = directory.path().join("counts");
    let mut valgrind = Command::new("valgrind");
    valgrind.args([
        "--tool=callgrind",
        "--toggle-collect=while_counting_search",
        "--dump-after=while_counting_search",
    ]);
    valgrind.arg(format!("--callgrind-out-file={}", out.display()));
    valgrind.arg(std::env::current_exe().expect("this program"));
    valgrind.args(role::arguments("role_search"));
    let ran = valgrind.env("STRONGROOM_CONFIG", config).output().expect("valgrind");
    assert!(ran.status.success(), "{ran:?}");
    [1, 2, 3, 4].map(|part| {
        let counts = std::fs::read_to_string(out.with_extension(part.to_string())).expect("counts");
        let total = counts.lines().find_map(|line| line.strip_prefix("totals: "));
        total.and_then(|total| total.parse().ok()).expect("a total")
    })
}

/// Checks the results of [`count_instructions`] for 1,000 and for 10,000 keys. Their ratio is limited in every
/// build. The ceilings are for the shipped build, so only `ci/release` checks them.
fn check_instructions(counts: [[u64; 4]; 2]) {
    let has_ceilings = module_profile().expect("a build of ci/build") == Profile::Shipped;
    println!("instructions of searches: {counts:?}");
    for (index, (name, ceilings)) in MAX_INSTRUCTIONS.into_iter().enumerate() {
        let [tenth, all] = counts.map(|counts| counts[index]);
        // Even a search with few results costs slightly more in a large token, because its SQLite B-trees are deeper
        // and its search index buckets are fuller.
        let limit = if ceilings[0] == ceilings[1] { tenth * 3 / 2 } else { tenth * 11 };
        assert!(all <= limit, "{name}: {tenth} instructions among 1,000 keys, {all} among 10,000");
        let is_below = tenth <= ceilings[0] && all <= ceilings[1];
        assert!(is_below || !has_ceilings, "{name}: {tenth} and {all}, above {ceilings:?}");
    }
}

#[test]
fn listings_and_searches_scale_linearly() {
    let (mut at_service, mut instructions, mut scrapes) = (Vec::new(), Vec::new(), Vec::new());
    let times = measure_listings(10_000, 600, &mut |module, config, keys| {
        instructions.push(count_instructions(config));
        at_service.push(measure_through_service(module, config, keys));
        scrapes.push(MonitoredService::start(config, keys).median_scrape_time());
    });
    check_instructions([instructions[0], instructions[1]]);
    let check = |name: &str, [tenth, all]: [Duration; 2], limit: u32| {
        println!("{name}: {tenth:?}, then {all:?}");
        assert!(all < tenth * limit, "{name}: {tenth:?} at a tenth of the size, {all:?} at full size");
    };
    times.into_iter().for_each(|(name, times)| check(&name, times, MAX_SLOWDOWN));
    check("a scrape", [scrapes[0], scrapes[1]], MAX_SCRAPE_SLOWDOWN);
    for (index, name) in ["searches at a service", "key list at a service"].into_iter().enumerate() {
        check(name, [at_service[0][index], at_service[1][index]], MAX_SERVICE_SLOWDOWN);
    }
}

/// Returns the mean CPU time of the first C_EncryptInit with a key that a search has found. That call authenticates the
/// key's bucket, so the sample is small enough for most of its keys to have a bucket of their own.
fn measure_first_use(module: &Module, config: &Path, keys: usize) -> Duration {
    const SAMPLE_SIZE: u32 = 200;
    module.initialize(config).expect("C_Initialize");
    module.user();
    let mut total = Duration::ZERO;
    for sample in 0..SAMPLE_SIZE {
        let session = module.session(RW).expect("session");
        let label = format!("key-{}", keys * sample as usize / SAMPLE_SIZE as usize);
        let key = module.find(session, &[bytes(CKA_LABEL, label.as_bytes())]).expect("a search")[0];
        let mut ecb = CK_MECHANISM { mechanism: CKM_AES_ECB, pParameter: null_mut(), ulParameterLen: 0 };
        let start = thread_cpu_time();
        assert_eq!(call!(module, C_EncryptInit, session, &mut ecb, key), CKR_OK);
        total += thread_cpu_time() - start;
    }
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    total / SAMPLE_SIZE
}

#[test]
#[ignore = "makes a very large token: ci/bench search"]
fn searches_of_a_very_large_token_at_a_service() {
    let keys = std::env::var("KEYS").expect("KEYS=NUMBER").parse().expect("a number of keys");
    let (_directory, config) = cheap_config();
    let module = Module::load();
    module.initialize(&config).expect("C_Initialize");
    module.create_token();
    module.user();
    let start = Instant::now();
    generate_keys(&module, 0..keys);
    println!("created {keys} keys in {:?}", start.elapsed());
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    println!("processor time of a key's first use: {:?}", measure_first_use(&module, &config, keys));
    let [searches, list] = measure_through_service(&module, &config, keys);
    println!("processor time of the service: {searches:?} for both large searches, {list:?} for key list");
}

#[test]
#[ignore = "makes a very large token: ci/soak"]
fn daily_lists_of_a_very_large_token() {
    let sizes = std::env::var("GROWTH").expect("GROWTH=KEYS,USERS");
    let (keys, users) = sizes.split_once(',').expect("GROWTH=KEYS,USERS");
    let (keys, users) = (keys.parse().expect("keys"), users.parse().expect("users"));
    let mut targets = PerformanceTargets::goals();
    for (name, [_, all]) in measure_listings(keys, users, &mut |_, _, _| ()) {
        let shown = if name.starts_with("user") { users } else { keys };
        let per_item = milliseconds(all) / shown as f64;
        targets.check(&format!("{name}: processor time for each item, ms"), per_item, TIME_PER_ITEM_MS);
    }
    targets.print_summary();
}
