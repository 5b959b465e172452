#![no_main]

use strongroom_fuzz::{pkcs12, write_seeds};

libfuzzer_sys::fuzz_target!(init: write_seeds("pkcs12", pkcs12::seeds), |input: &[u8]| pkcs12::run(input));
