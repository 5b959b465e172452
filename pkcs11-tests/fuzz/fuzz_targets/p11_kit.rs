#![no_main]

use strongroom_fuzz::{p11_kit, write_seeds};

libfuzzer_sys::fuzz_target!(init: write_seeds("p11_kit", p11_kit::seeds), |input: &[u8]| p11_kit::run(input));
