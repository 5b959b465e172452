#![no_main]

use strongroom_fuzz::{sealed, write_seeds};

libfuzzer_sys::fuzz_target!(init: write_seeds("sealed", sealed::seeds), |input: &[u8]| sealed::run(input));
