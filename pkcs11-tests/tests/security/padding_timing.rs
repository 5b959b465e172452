//! Timing side-channel test: checks whether the duration of a PKCS#1 v1.5 decryption reveals if the padding is valid
//! (Bleichenbacher, Marvin). Only `ci/timing` runs it, because it is slow and needs a quiet machine.
//!
//! Each round decrypts one ciphertext of every class, in random order. Two tests compare each class with valid padding:
//! Welch's t-test over all rounds, and a sign test within the rounds, which a machine's changing speed does not blur.
//!
//! There are two controls. A second valid class is generated in the same way as the first, so any difference between the
//! two is machine noise. A third valid class is followed by a short delay, which must be detected to show that the
//! measurement is sensitive enough.

use cryptoki_sys::*;
use pkcs11_tests::keys::{number, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{call, check, fixture};

const MODULUS_BYTES: usize = 256;
/// The number of different ciphertexts for each kind of padding, so that no single value dominates the timing.
const CIPHERTEXTS_PER_CLASS: usize = 64;
/// The number of standard errors above which two timing distributions count as different.
const THRESHOLD: f64 = 4.5;
/// The fraction of timing measurements that is kept. The slowest are discarded as machine noise.
const KEPT_FRACTION: f64 = 0.9;

/// A non-cryptographic xorshift generator.
struct Xorshift(u64);

impl Xorshift {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }
    fn byte(&mut self) -> u8 {
        (self.next() >> 24) as u8
    }
}

/// Returns a validly padded block: 00 02, non-zero padding, 00, and 48 bytes of data (the length of a TLS premaster
/// secret).
fn valid_padded_block(rng: &mut Xorshift) -> Vec<u8> {
    let mut block: Vec<u8> = (0..MODULUS_BYTES).map(|_| rng.byte() | 1).collect();
    block[..2].copy_from_slice(&[0, 2]);
    block[MODULUS_BYTES - 49] = 0;
    block
}

type CorruptFn = fn(&mut Vec<u8>);

const PADDING_CLASSES: [(&str, CorruptFn); 9] = [
    ("good", |_| {}),
    ("good again", |_| {}),
    ("good and a little work", |_| {}),
    ("first byte not 0", |block| block[0] = 1),
    ("type 1", |block| block[1] = 1),
    ("zero in the first eight", |block| block[6] = 0),
    ("no end", |block| block[MODULUS_BYTES - 49] = 1),
    ("empty message", |block| {
        block[MODULUS_BYTES - 49] = 1;
        block[MODULUS_BYTES - 1] = 0;
    }),
    ("noise", |block| {
        block.iter_mut().enumerate().for_each(|(index, byte)| *byte ^= (index * 89) as u8 & 0x7f)
    }),
];

/// The index in `PADDING_CLASSES` of the positive control: valid padding with an artificial delay, which the timing
/// test must detect.
const DELAYED_CLASS: usize = 2;
const DELAY_NANOS: u64 = 1_500;

fn thread_cpu_nanos() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a valid `timespec` for the call to write to.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &mut time) };
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Returns the mean and the variance of the mean, after discarding the slowest measurements.
fn trimmed_mean_and_variance(times: &[u64]) -> (f64, f64) {
    let mut times = times.to_vec();
    times.sort_unstable();
    let kept = &times[..(times.len() as f64 * KEPT_FRACTION) as usize];
    let count = kept.len() as f64;
    let mean = kept.iter().sum::<u64>() as f64 / count;
    let variance = kept.iter().map(|time| (*time as f64 - mean).powi(2)).sum::<f64>() / (count - 1.0);
    (mean, variance / count)
}

fn welch_statistic(times: &[u64], reference: &[u64]) -> f64 {
    let (mean, variance) = trimmed_mean_and_variance(times);
    let (reference_mean, reference_variance) = trimmed_mean_and_variance(reference);
    (mean - reference_mean) / (variance + reference_variance).sqrt()
}

/// The excess of slower over faster rounds, in standard errors.
fn sign_statistic(times: &[u64], reference: &[u64]) -> f64 {
    let rounds = || times.iter().zip(reference);
    let slower = rounds().filter(|(time, reference)| time > reference).count() as f64;
    let faster = rounds().filter(|(time, reference)| time < reference).count() as f64;
    (slower - faster) / (slower + faster).max(1.0).sqrt()
}

#[test]
#[ignore = "minutes: ci/timing"]
fn pkcs1_decryption_time_does_not_reveal_padding() {
    let (module, session) = (&fixture().module, fixture().open());
    let public = [number(CKA_MODULUS_BITS, 8 * MODULUS_BYTES as CK_ULONG), yes(CKA_ENCRYPT)];
    let pair = module
        .generate_pair(session, CKM_RSA_PKCS_KEY_PAIR_GEN, &public, &[yes(CKA_DECRYPT)])
        .expect("a pair");
    let raw = |block: &[u8]| {
        let (mut out, mut length) = ([0; MODULUS_BYTES], MODULUS_BYTES as CK_ULONG);
        check(call!(module, C_EncryptInit, session, &mut mechanism(CKM_RSA_X_509), pair.public))
            .expect("init");
        let data = block.as_ptr().cast_mut();
        let done =
            call!(module, C_Encrypt, session, data, MODULUS_BYTES as CK_ULONG, out.as_mut_ptr(), &mut length);
        check(done).expect("raw encryption");
        out
    };
    let mut rng = Xorshift(0x9e37_79b9_7f4a_7c15);
    let pools: Vec<Vec<[u8; MODULUS_BYTES]>> = PADDING_CLASSES
        .iter()
        .map(|(_, corrupt)| {
            let mut one = || {
                let mut block = valid_padded_block(&mut rng);
                corrupt(&mut block);
                // Clear the top bit, so that the block is smaller than the RSA modulus.
                block[0] &= 0x7f;
                raw(&block)
            };
            (0..CIPHERTEXTS_PER_CLASS).map(|_| one()).collect()
        })
        .collect();
    let calls: usize =
        std::env::var("STRONGROOM_TIMING_CALLS").map_or(100_000, |text| text.parse().expect("a number"));
    let mut times = vec![Vec::new(); PADDING_CLASSES.len()];
    let mut decryption = mechanism(CKM_RSA_PKCS);
    let mut order: Vec<usize> = (0..PADDING_CLASSES.len()).cycle().take(calls).collect();
    order.chunks_mut(PADDING_CLASSES.len()).for_each(|round| round.sort_by_cached_key(|_| rng.next()));
    for class in order {
        let mut sealed = pools[class][rng.next() as usize % CIPHERTEXTS_PER_CLASS];
        let (mut out, mut length) = ([0; MODULUS_BYTES], MODULUS_BYTES as CK_ULONG);
        let begun = thread_cpu_nanos();
        let init = call!(module, C_DecryptInit, session, &mut decryption, pair.private);
        let (data, size) = (sealed.as_mut_ptr(), MODULUS_BYTES as CK_ULONG);
        let done = call!(module, C_Decrypt, session, data, size, out.as_mut_ptr(), &mut length);
        let ended = thread_cpu_nanos();
        while class == DELAYED_CLASS && thread_cpu_nanos() < ended + DELAY_NANOS {}
        times[class].push(thread_cpu_nanos() - begun);
        assert_eq!(
            (init, done),
            (CKR_OK, CKR_OK),
            "{}: the return code reveals the padding",
            PADDING_CLASSES[class].0
        );
    }
    println!("{calls} calls, good {:.1} us", trimmed_mean_and_variance(&times[0]).0 / 1000.0);
    let statistics: Vec<[f64; 2]> = times
        .iter()
        .map(|class| [welch_statistic(class, &times[0]), sign_statistic(class, &times[0])])
        .collect();
    for ((name, _), [welch, sign]) in PADDING_CLASSES.iter().zip(&statistics).skip(1) {
        println!("{name:24} Welch's test {welch:6.2}, sign test {sign:6.2}");
    }
    let differs = |class: &usize| statistics[*class].iter().any(|statistic| statistic.abs() >= THRESHOLD);
    assert!(!differs(&1), "the control classes differ: this machine is too noisy");
    assert!(
        statistics[DELAYED_CLASS].iter().any(|statistic| *statistic >= THRESHOLD),
        "this machine is too noisy to detect a delay of {DELAY_NANOS} ns in {calls} calls"
    );
    let leaking = (DELAYED_CLASS + 1..PADDING_CLASSES.len()).filter(differs);
    let leaking: Vec<_> = leaking.map(|class| PADDING_CLASSES[class].0).collect();
    assert!(leaking.is_empty(), "timing reveals the padding: {}", leaking.join(", "));
}
