#![no_main]

use strongroom_fuzz::{native, write_seeds};

libfuzzer_sys::fuzz_target!(init: write_seeds("native", native::seeds), |input: &[u8]| native::run(input));
