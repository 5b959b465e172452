//! Randomised differential tests: both backends must return equal results and equal errors. By default each function
//! runs for a third of a second. DIFFERENTIAL_CASES sets the number of cases instead (`ci/differential`: 10,000), and
//! DIFFERENTIAL_SEED repeats a run. RSA keys and signature randomness come from the system, and do not repeat.
//!
//! To add an algorithm, write a function for one case in a submodule, and add its name to `differential_tests!`.
#![allow(clippy::unwrap_used)]
#![allow(clippy::print_stdout)]

mod ciphers;
mod pairs;

use super::*;
use ciphers::*;
use pairs::*;
use std::time::{Duration, Instant};
use strongroom_base::dice::Dice;

/// A seeded generator of test inputs.
struct Chance(Dice);

impl Chance {
    fn next(&mut self) -> u64 {
        self.0.next_u64()
    }
    fn below(&mut self, end: usize) -> usize {
        self.0.below(end)
    }
    fn one<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.below(of.len())]
    }
    fn bytes(&mut self, length: usize) -> Vec<u8> {
        (0..length).map(|_| (self.next() >> 32) as u8).collect()
    }
    /// Returns up to `max` random bytes.
    fn up_to(&mut self, most: usize) -> Vec<u8> {
        let length = self.below(most + 1);
        self.bytes(length)
    }
    fn array<const N: usize>(&mut self) -> [u8; N] {
        self.bytes(N).try_into().unwrap()
    }
    /// The same bytes with one bit changed; an empty slice stays empty.
    fn spoiled(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut out = bytes.to_vec();
        if !out.is_empty() {
            let place = self.below(out.len());
            out[place] ^= 1 << self.below(8);
        }
        out
    }
    fn aes_key(&mut self) -> Vec<u8> {
        let length = self.one(&[16, 24, 32]);
        self.bytes(length)
    }
}

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

fn run(name: &str, case: fn(&mut Chance)) {
    let clock = std::time::UNIX_EPOCH.elapsed().unwrap().as_nanos() as u64;
    let seed = setting("DIFFERENTIAL_SEED").unwrap_or(clock % 1_000_000_007);
    let (most, begun) = (setting("DIFFERENTIAL_CASES"), Instant::now());
    println!("{name}: DIFFERENTIAL_SEED={seed}");
    let mut cases = 0;
    while most.map_or(cases < 3 || begun.elapsed() < Duration::from_millis(300), |most| cases < most) {
        case(&mut Chance(Dice(seed ^ (cases << 32))));
        cases += 1;
    }
    println!("{name}: {cases} cases, {:.1?}", begun.elapsed());
}

macro_rules! storms {
    ($($name:ident)+) => {$(
        mod $name {
            #[test]
            fn agrees() {
                super::run(stringify!($name), super::$name);
            }
        }
    )+};
}

storms! {
    aes_modes aes_gcm aes_ccm aes_xts aes_cmac aes_key_wrap chacha20_poly1305 sha
    p224 p256 p384 p521 brainpool_p256 brainpool_p384 ed25519 x25519 power
    ml_dsa_44 ml_dsa_65 ml_dsa_87 ml_kem_512 ml_kem_768 ml_kem_1024
    rsa_signatures rsa_encryption
}
