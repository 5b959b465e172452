//! Measures how lookups and start-up scale with the number of objects (they must stay nearly constant), and the cost of
//! creating a token key.

use crate::subject::{BenchmarkedModule, PIN};
use crate::task::Task;
use cryptoki_sys::*;
use pkcs11_tests::call;
use pkcs11_tests::keys::KeyPairHandles as Keys;
use std::fs::File;
use std::io::Write;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

const SMALL_KEY_COUNT: usize = 100;
/// The number of keys in the many-objects measurement for other vendors' modules. For Strongroom, `--objects` sets the
/// number.
const PEER_KEY_COUNT: usize = 10_000;
const WRITER_THREADS: usize = 8;

/// Runs `f`, and returns its duration in microseconds.
fn measure_micros(f: impl FnOnce()) -> f64 {
    let start = Instant::now();
    f();
    start.elapsed().as_secs_f64() * 1e6
}

fn median(mut times: Vec<f64>) -> f64 {
    times.sort_by(f64::total_cmp);
    times[times.len() / 2]
}

/// The median durations of object operations, in microseconds.
struct ObjectTimings {
    /// A search by label for an object that this process has not accessed yet.
    first_find: f64,
    /// A repeated search by label.
    repeated_find: f64,
    attributes: f64,
    /// The first encryption with a key after C_Initialize.
    first_use: f64,
    /// C_Initialize and C_OpenSession.
    start: f64,
    /// The time to list the handles of all objects.
    list: f64,
}

impl ObjectTimings {
    /// Returns a row for each measurement: its name, its time, and the maximum allowed slowdown on a token with many
    /// objects.
    fn rows(&self) -> [(&'static str, f64, f64); 5] {
        [
            ("find", self.repeated_find, 1.5),
            ("first find", self.first_find, f64::INFINITY),
            ("4 attributes", self.attributes, 1.5),
            ("first use", self.first_use, 1.5),
            ("start", self.start, 1.5),
        ]
    }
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
            ulValueLen: 64,
        })
        .collect();
    let code = call!(subject.module, C_GetAttributeValue, subject.session, key, list.as_mut_ptr(), 4);
    // In Kryoptic, a key that was created without a `CKA_ID` lacks that attribute.
    assert!(matches!(code, CKR_OK | CKR_ATTRIBUTE_TYPE_INVALID), "{}: {code:#x}", subject.name);
}

/// Reinitialises the module and flushes pending writes to disk. Otherwise the writes of up to a million new keys would
/// disturb the next measurement.
fn restart_and_sync_disk(subject: &mut BenchmarkedModule) {
    subject.restart(true);
    // SAFETY: `sync` has no preconditions.
    unsafe { libc::sync() };
}

/// Measures all times on a token that holds `objects` keys.
fn measure_timings(subject: &mut BenchmarkedModule, objects: usize) -> ObjectTimings {
    let rounds = if objects > SMALL_KEY_COUNT && subject.name != "strongroom" { 15 } else { 101 };
    let numbers: Vec<usize> = (0..rounds).map(|round| (round * 7919 + 13) % objects).collect();
    let found = |subject: &BenchmarkedModule, number: usize| {
        let found = subject.find_by_label(&label(number), CKO_SECRET_KEY);
        assert_eq!(found.len(), 1, "{}: {}", subject.name, label(number));
        found[0]
    };
    let gcm = Task::Encrypt(64);
    let mut times = [const { Vec::new() }; 5];
    for number in &numbers {
        let mut key = 0;
        times[0].push(measure_micros(|| key = found(subject, *number)));
        let keys = Keys { public: key, private: key };
        times[3].push(measure_micros(|| drop(subject.operation(subject.session, gcm, keys).expect("a use"))));
        times[1].push(measure_micros(|| assert_eq!(found(subject, *number), key)));
        times[2].push(measure_micros(|| read_four_attributes(subject, key)));
    }
    let list = measure_micros(|| {
        assert_eq!(call!(subject.module, C_FindObjectsInit, subject.session, null_mut(), 0), CKR_OK);
        let (mut some, mut count, mut all) = (vec![0; 10_000], 1, 0);
        while count > 0 {
            let (capacity, most) = (some.as_mut_ptr(), some.len() as CK_ULONG);
            assert_eq!(
                call!(subject.module, C_FindObjects, subject.session, capacity, most, &mut count),
                CKR_OK
            );
            all += count as usize;
        }
        assert_eq!(call!(subject.module, C_FindObjectsFinal, subject.session), CKR_OK);
        assert!(all >= objects, "{}: {all} of {objects} handles", subject.name);
    });
    for _ in 0..rounds.min(31) {
        subject.finalize();
        times[4].push(measure_micros(|| subject.initialize_and_open()));
    }
    subject.log_in(PIN);
    let [first_find, repeated_find, attributes, first_use, start] = times.map(median);
    ObjectTimings { first_find, repeated_find, attributes, first_use, start, list }
}

/// Generates the keys numbered from `have` to `wanted`, with several threads for our module.
fn generate_keys(subject: &BenchmarkedModule, have: usize, wanted: usize) {
    let next = AtomicUsize::new(have);
    std::thread::scope(|scope| {
        for _ in 0..if subject.name == "strongroom" { WRITER_THREADS } else { 1 } {
            scope.spawn(|| {
                let session = subject.new_session();
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= wanted {
                        break;
                    }
                    subject.generate_token_key(session, &label(number));
                }
                assert_eq!(call!(subject.module, C_CloseSession, session), CKR_OK);
            });
        }
    });
}

/// Compares operation times on a token with few keys and on one with many. "Many" is `max_objects` for Strongroom, and
/// `PEER_KEY_COUNT` for other modules.
pub fn measure_object_scaling(
    subjects: &mut [BenchmarkedModule],
    max_objects: usize,
    missed_targets: &mut Vec<String>,
) {
    println!("\nAES keys on the token, median microseconds:");
    for (number, subject) in subjects.iter_mut().enumerate() {
        let many = if number == 0 { max_objects } else { PEER_KEY_COUNT };
        let mut have = 0;
        let both = [SMALL_KEY_COUNT, many].map(|wanted| {
            let filled = measure_micros(|| generate_keys(subject, have, wanted)) / 1e6;
            have = wanted;
            restart_and_sync_disk(subject);
            let times = measure_timings(subject, wanted);
            print!("  {:<14}{wanted:>8} keys", subject.name);
            times.rows().iter().for_each(|(what, time, _)| print!("  {what} {time:.1}"));
            println!("  all handles {:.1} ms  (filled in {filled:.1} s)", times.list / 1e3);
            times
        });
        print!("  {:<14}{:>8}     ", "", "ratio");
        for ((what, few, promise), (_, many, _)) in both[0].rows().into_iter().zip(both[1].rows()) {
            print!("  {what} x{:.2}", many / few);
            if number == 0 && many / few > promise {
                missed_targets
                    .push(format!("{what} among many keys: x{:.2}, promised x{promise}", many / few));
            }
        }
        println!();
        if number == 0 && both[1].repeated_find > 60.0 {
            missed_targets.push(format!(
                "find among many keys: {:.0} microseconds, promised 60",
                both[1].repeated_find
            ));
        }
        if number == 0 && both[1].list / many as f64 > 1.0 {
            missed_targets.push(format!("all handles: {:.0} ms, promised 1 for 1,000", both[1].list / 1e3));
        }
    }
}

/// Compares the time to create a token key with the time of one fsync on the same disk. Also compares the key creation
/// rate of several threads with that of one thread.
pub fn measure_durable_writes(subject: &BenchmarkedModule, missed_targets: &mut Vec<String>) {
    let mut file =
        File::create(std::env::temp_dir().join(format!("strongroom-bench-{}", std::process::id())))
            .expect("a file");
    let (mut waits, mut keys) = (Vec::new(), Vec::new());
    for number in 0..101 {
        waits.push(measure_micros(|| {
            file.write_all(&[7; 4096]).expect("written");
            file.sync_data().expect("on disk");
        }));
        keys.push(measure_micros(|| {
            subject.generate_token_key(subject.session, &format!("durable {number}"))
        }));
    }
    let (wait, key) = (median(waits), median(keys));
    let begun = Instant::now();
    let many = 2_000;
    generate_keys(subject, 1 << 30, (1 << 30) + many);
    let rate = many as f64 / begun.elapsed().as_secs_f64();
    let over = rate * key / 1e6;
    println!(
        "\nA new AES key on the token: {key:.0} microseconds, one wait for the disk {wait:.0}; by {WRITER_THREADS} threads x{over:.2}"
    );
    if key > wait + 300.0 {
        missed_targets
            .push(format!("a new key: {:.0} microseconds more than the disk, promised 300", key - wait));
    }
    // Concurrent threads share only the fsync, so the possible speed-up depends on its duration.
    let promised = if wait < 1000.0 { 1.8 } else { 3.0 };
    if over < promised {
        missed_targets
            .push(format!("new keys by {WRITER_THREADS} threads: x{over:.2}, promised x{promised:.2}"));
    }
}
