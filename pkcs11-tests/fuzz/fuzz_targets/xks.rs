#![no_main]

use strongroom_fuzz::{write_seeds, xks};

libfuzzer_sys::fuzz_target!(init: write_seeds("xks", xks::seeds), |input: &[u8]| xks::run(input));
