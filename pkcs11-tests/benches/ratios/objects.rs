//! Measures how searches and start-up scale with the number of objects (they must stay nearly constant), and the cost of
//! creating a token key.

use crate::subject::{BenchmarkedModule, CHEAP_PASSWORDS, PIN};
use crate::task::Task;
use crate::timing::Settings;
use cryptoki_sys::*;
use pkcs11_tests::call;
use pkcs11_tests::keys::{KeyPairHandles as Keys, bytes, number, yes};
use pkcs11_tests::markdown_table::MarkdownTable;
use pkcs11_tests::statistics::{MIN_ROUNDS, Samples, format_number, interleave, turn_order};
use pkcs11_tests::targets::Target::{AtLeast, AtMost};
use pkcs11_tests::targets::{PerformanceTargets, thread_cpu_time};
use std::io::Write;
use std::ops::Range;
use std::path::Path;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

const SMALL_KEY_COUNT: usize = 100;
/// The number of keys on a peer's token; opencryptoki holds only 2,048. For Strongroom, `--objects` sets the number.
const PEER_KEY_COUNT: usize = 1_000;
/// The number of keys that share [`GROUP_ID`]. They are a search result of moderate size in a large token.
const GROUP_SIZE: usize = 40;
const GROUP_ID: &[u8] = b"group";
/// The number of keys that each round looks up and uses.
const KEYS_PER_ROUND: usize = 11;
const WRITER_THREADS: usize = 8;

/// The names of the times that [`measure_round`] returns, and whether each must be independent of the number of keys.
pub const MEASUREMENTS: [(&str, bool); 8] = [
    ("Find by label, first time", false),
    ("Find by label, repeated", true),
    ("Find 40 keys by CKA_ID, first time", false),
    ("Find 40 keys by CKA_ID, repeated", true),
    ("Read four attributes", true),
    ("First use of a key", true),
    ("C_Initialize and the first session", true),
    ("List all handles", false),
];
const REPEATED_FIND: usize = 1;
const LIST_ALL: usize = 7;
/// How much slower the operations that are independent of the number of keys may be on a large token.
const MAX_SLOWDOWN: f64 = 1.5;

/// Runs `f`, and returns its duration in microseconds.
pub fn measure_micros(f: impl FnOnce()) -> f64 {
    let start = Instant::now();
    f();
    start.elapsed().as_secs_f64() * 1e6
}

/// Like [`measure_micros`], in CPU time. This is for long searches, which other processes would interrupt; reading this
/// clock takes too long for short ones.
fn measure_cpu_micros(f: impl FnOnce()) -> f64 {
    let start = thread_cpu_time();
    f();
    (thread_cpu_time() - start).as_secs_f64() * 1e6
}

fn label(number: usize) -> String {
    format!("key {number}")
}

fn read_four_attributes(subject: &BenchmarkedModule, key: CK_OBJECT_HANDLE) {
    let mut capacity = [[0u8; 64]; 4];
    let kinds = [CKA_CLASS, CKA_KEY_TYPE, CKA_LABEL, CKA_ID];
    let mut list: Vec<_> = kinds
        .iter()
        .zip(&mut capacity)
        .map(|(kind, capacity)| CK_ATTRIBUTE {
            type_: *kind,
            pValue: capacity.as_mut_ptr().cast(),
            // NSS refuses a buffer for a number that is longer than the number.
            ulValueLen: if matches!(*kind, CKA_CLASS | CKA_KEY_TYPE) { 8 } else { 64 },
        })
        .collect();
    let code = call!(subject.module, C_GetAttributeValue, subject.session, key, list.as_mut_ptr(), 4);
    // In Kryoptic, a key that was created without a `CKA_ID` lacks that attribute.
    assert!(matches!(code, CKR_OK | CKR_ATTRIBUTE_TYPE_INVALID), "{}: {code:#x}", subject.name);
}

fn list_all_handles(subject: &BenchmarkedModule, key_count: usize) {
    assert_eq!(call!(subject.module, C_FindObjectsInit, subject.session, null_mut(), 0), CKR_OK);
    let (mut handles, mut count, mut total) = (vec![0; 10_000], 1, 0);
    while count > 0 {
        let (start, capacity) = (handles.as_mut_ptr(), handles.len() as CK_ULONG);
        assert_eq!(
            call!(subject.module, C_FindObjects, subject.session, start, capacity, &mut count),
            CKR_OK
        );
        total += count as usize;
    }
    assert_eq!(call!(subject.module, C_FindObjectsFinal, subject.session), CKR_OK);
    assert!(total >= key_count, "{}: {total} of {key_count} handles", subject.name);
}

/// Reinitialises the module, as in a new process, and returns the times of [`MEASUREMENTS`] in microseconds.
fn measure_round(
    subject: &mut BenchmarkedModule,
    key_count: usize,
    round: usize,
) -> [f64; MEASUREMENTS.len()] {
    subject.finalize();
    let start = measure_micros(|| subject.initialize_and_open());
    subject.log_in(PIN);
    let find = |number: usize| {
        let found = subject.find_by_label(&label(number), CKO_SECRET_KEY);
        assert_eq!(found.len(), 1, "{}: {}", subject.name, label(number));
        found[0]
    };
    let mut times = [const { Vec::new() }; 4];
    let mut keys = Vec::new();
    for number in (0..KEYS_PER_ROUND).map(|turn| ((round * KEYS_PER_ROUND + turn) * 7919 + 13) % key_count) {
        let mut key = 0;
        times[0].push(measure_micros(|| key = find(number)));
        times[2].push(measure_micros(|| assert_eq!(find(number), key)));
        times[3].push(measure_micros(|| read_four_attributes(subject, key)));
        keys.push(key);
    }
    // In release 0.6.0, a first use authenticates many records, which would empty the processor's caches for the other measurements.
    for key in keys {
        let encrypt =
            || subject.operation(subject.session, Task::Encrypt(64), Keys { public: key, private: key });
        // opencryptoki has no AES-GCM.
        if subject.name != "opencryptoki" {
            times[1].push(measure_micros(|| drop(encrypt().expect(&subject.name))));
        }
    }
    let [first_find, first_use, repeated_find, attributes] =
        times.map(|times| if times.is_empty() { f64::NAN } else { Samples(times).median() });
    // NSS keeps only one key for each CKA_ID.
    let group_size = if subject.name == "nss" { 1 } else { GROUP_SIZE };
    let find_group = || {
        let found = subject.module.find(subject.session, &[bytes(CKA_ID, GROUP_ID)]);
        assert_eq!(found.expect("a search").len(), group_size, "{}", subject.name);
    };
    let first_group = measure_cpu_micros(find_group);
    let repeated_group = (0..3).map(|_| measure_micros(find_group)).collect::<Samples>().median();
    let list = measure_cpu_micros(|| list_all_handles(subject, key_count));
    [first_find, repeated_find, first_group, repeated_group, attributes, first_use, start, list]
}

/// Generates the keys with these numbers, with several threads for our module.
fn generate_keys(subject: &BenchmarkedModule, numbers: Range<usize>) {
    let next = AtomicUsize::new(numbers.start);
    std::thread::scope(|scope| {
        for _ in 0..if subject.name == "strongroom" { WRITER_THREADS } else { 1 } {
            scope.spawn(|| {
                let session = subject.new_session();
                std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed))
                    .take_while(|number| *number < numbers.end)
                    .for_each(|number| subject.generate_token_key(session, &label(number)));
                subject.close_session(session);
            });
        }
    });
}

/// Generates `key_count` labelled keys and the group. Waits for the disk, whose writes would disturb the measurements.
fn fill_token(subject: &BenchmarkedModule, key_count: usize) {
    generate_keys(subject, 0..key_count);
    let template = [number(CKA_VALUE_LEN, 32), yes(CKA_ENCRYPT), yes(CKA_TOKEN), bytes(CKA_ID, GROUP_ID)];
    for _ in 0..GROUP_SIZE {
        subject.module.generate(subject.session, CKM_AES_KEY_GEN, &template).expect("a key");
    }
    // SAFETY: `sync` has no preconditions.
    unsafe { libc::sync() };
}

/// Compares two Strongroom tokens, each given by its library and its number of keys. Returns the two tokens' times for
/// each of the [`MEASUREMENTS`].
pub fn compare_tokens(tokens: [(&Path, usize); 2], rounds: usize) -> [[Samples; 2]; MEASUREMENTS.len()] {
    let mut subjects = tokens.map(|(path, key_count)| {
        let subject = BenchmarkedModule::load_strongroom(path, CHEAP_PASSWORDS);
        fill_token(&subject, key_count);
        (subject, key_count)
    });
    let mut times: [[Samples; 2]; MEASUREMENTS.len()] = Default::default();
    for round in 0..rounds {
        for index in turn_order(round, subjects.len()) {
            let (subject, key_count) = &mut subjects[index];
            for (times, time) in times.iter_mut().zip(measure_round(subject, *key_count, round)) {
                times[index].0.push(time);
            }
        }
    }
    times
}

/// Compares a token with few keys and one with many.
pub fn measure_object_scaling(path: &Path, settings: &Settings, targets: &mut PerformanceTargets) {
    let many = settings.objects;
    let times = compare_tokens([(path, SMALL_KEY_COUNT), (path, many)], settings.rounds);
    let sizes = [SMALL_KEY_COUNT, many].map(|count| format!("{count} keys"));
    let mut table = MarkdownTable::new(["Operation", &sizes[0], &sizes[1], "Ratio"]);
    for ((name, is_constant), [small, large]) in MEASUREMENTS.into_iter().zip(&times) {
        let ratio = large.ratio_to(small);
        table
            .add_row(name, [format_number(small.median()), format_number(large.median()), ratio.to_string()]);
        if is_constant {
            targets.check(&format!("{name}: slowdown with {many} keys"), ratio, AtMost(MAX_SLOWDOWN));
        }
    }
    table.print("Times on a token with AES keys, in µs:");
    targets.check(
        &format!("Find by label among {many} keys, µs"),
        times[REPEATED_FIND][1].estimate(),
        AtMost(60.0),
    );
    let per_handle: Samples = times[LIST_ALL][1].0.iter().map(|time| time / many as f64).collect();
    targets.check("List all handles, µs for each", per_handle.estimate(), AtMost(1.0));
}

/// Prints the peers' times on a large token. They are so slow there that one round must do.
pub fn measure_peers(peers: &mut [BenchmarkedModule]) {
    let mut table = MarkdownTable::new(["Module"].into_iter().chain(MEASUREMENTS.map(|(name, _)| name)));
    for peer in peers {
        fill_token(peer, PEER_KEY_COUNT);
        let times = measure_round(peer, PEER_KEY_COUNT, 0);
        table.add_row(
            &peer.name,
            times.map(|time| if time.is_nan() { String::new() } else { format_number(time) }),
        );
    }
    table.print(&format!(
        "Times of other tokens with {PEER_KEY_COUNT} AES keys, in µs. NSS keeps one of the 40 keys:"
    ));
}

/// Compares the time to create a token key with the time of one fsync on the same disk. Also compares the key creation
/// rate of several threads with that of one thread.
pub fn measure_durable_writes(subject: &BenchmarkedModule, targets: &mut PerformanceTargets) {
    const CONCURRENT_KEYS: usize = 200;
    let mut file = std::fs::File::create(subject.config().with_file_name("baseline")).expect("a file");
    let median_micros =
        |work: &mut dyn FnMut()| (0..11).map(|_| measure_micros(&mut *work)).collect::<Samples>().median();
    let times = interleave(MIN_ROUNDS, |index| match index {
        0 => {
            median_micros(&mut || file.write_all(&[7; 4096]).and_then(|()| file.sync_data()).expect("fsync"))
        }
        1 => median_micros(&mut || subject.generate_token_key(subject.session, "durable")),
        _ => measure_micros(|| generate_keys(subject, 0..CONCURRENT_KEYS)) / CONCURRENT_KEYS as f64,
    });
    let [fsync, alone, concurrent] = &times;
    let [fsync_micros, key_micros] = [fsync, alone].map(Samples::median);
    println!("\nCreating a token key takes {key_micros:.0} µs, and one fsync takes {fsync_micros:.0} µs.");
    let overhead = alone.combine(fsync, |key, fsync| key - fsync).estimate();
    targets.check("Creating a token key, µs more than an fsync", overhead, AtMost(300.0));
    // Concurrent threads share only the fsync, so the possible speed-up depends on its duration.
    let speed_up = AtLeast(if fsync_micros < 1000.0 { 1.8 } else { 3.0 });
    let what = format!("Key creation rate of {WRITER_THREADS} threads, relative to 1");
    targets.check(&what, alone.ratio_to(concurrent), speed_up);
}
