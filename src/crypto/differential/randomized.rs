//! Randomised differential tests: both backends must return equal results and equal errors. By default each function
//! runs for a third of a second. DIFFERENTIAL_CASES sets the number of cases instead (`ci/differential`: 10,000), and
//! DIFFERENTIAL_SEED repeats a run. RSA keys and signature randomness come from the system, and do not repeat.
//!
//! To add an algorithm, write a function for one case in a submodule, and add its name to `differential_tests!`.
#![allow(clippy::unwrap_used)]
#![allow(clippy::print_stdout)]

mod asymmetric;
mod ciphers;

use super::*;
use asymmetric::*;
use ciphers::*;
use std::time::{Duration, Instant};
use strongroom_base::seeded_rng::SeededRng;

/// A seeded generator of test inputs.
struct InputGenerator(SeededRng);

impl InputGenerator {
    fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }
    fn next_below(&mut self, end: usize) -> usize {
        self.0.next_below(end)
    }
    fn choose<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.next_below(of.len())]
    }
    fn bytes(&mut self, length: usize) -> Vec<u8> {
        (0..length).map(|_| (self.next_u64() >> 32) as u8).collect()
    }
    /// Returns up to `max` random bytes.
    fn bytes_up_to(&mut self, max: usize) -> Vec<u8> {
        let length = self.next_below(max + 1);
        self.bytes(length)
    }
    fn array<const N: usize>(&mut self) -> [u8; N] {
        self.bytes(N).try_into().unwrap()
    }
    /// The same bytes with one bit changed; an empty slice stays empty.
    fn flip_bit(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut out = bytes.to_vec();
        if !out.is_empty() {
            let position = self.next_below(out.len());
            out[position] ^= 1 << self.next_below(8);
        }
        out
    }
    fn aes_key(&mut self) -> Vec<u8> {
        let length = self.choose(&[16, 24, 32]);
        self.bytes(length)
    }
}

fn read_env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

fn run(name: &str, case: fn(&mut InputGenerator)) {
    let seed = read_env_number("DIFFERENTIAL_SEED").or(read_env_number("TEST_SEED")).unwrap_or(1);
    let (max, begun) = (read_env_number("DIFFERENTIAL_CASES"), Instant::now());
    let mut cases = 0;
    while max.map_or(cases < 3 || begun.elapsed() < Duration::from_millis(300), |max| cases < max) {
        let outcome = std::panic::catch_unwind(|| case(&mut InputGenerator(SeededRng(seed ^ (cases << 32)))));
        cases += 1;
        assert!(outcome.is_ok(), "to replay: DIFFERENTIAL_SEED={seed} ci/differential {cases} {name}");
    }
    println!("{name}: {cases} cases, {:.1?}", begun.elapsed());
}

macro_rules! differential_tests {
    ($($name:ident)+) => {$(
        mod $name {
            #[test]
            fn agrees() {
                super::run(stringify!($name), super::$name);
            }
        }
    )+};
}

differential_tests! {
    aes_modes aes_gcm aes_ccm aes_xts aes_cmac aes_key_wrap chacha20_poly1305 sha
    p224 p256 p384 p521 brainpool_p256 brainpool_p384 ed25519 x25519 power
    ml_dsa_44 ml_dsa_65 ml_dsa_87 ml_kem_512 ml_kem_768 ml_kem_1024
    rsa_signatures rsa_encryption
}
