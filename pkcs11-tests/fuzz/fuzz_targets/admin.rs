#![no_main]

use strongroom_fuzz::{admin, write_seeds};

libfuzzer_sys::fuzz_target!(init: write_seeds("admin", admin::seeds), |input: &[u8]| admin::run(input));
