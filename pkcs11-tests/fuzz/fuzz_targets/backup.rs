#![no_main]

use strongroom_fuzz::{backup, write_seeds};

libfuzzer_sys::fuzz_target!(init: write_seeds("backup", backup::seeds), |input: &[u8]| backup::run(input));
