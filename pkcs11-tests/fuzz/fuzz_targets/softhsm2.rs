#![no_main]

use strongroom_fuzz::{softhsm2, write_seeds};

libfuzzer_sys::fuzz_target!(init: write_seeds("softhsm2", softhsm2::seeds), |input: &[u8]| softhsm2::run(input));
