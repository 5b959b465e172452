#![no_main]

use strongroom_fuzz::{cluster, write_seeds};

libfuzzer_sys::fuzz_target!(init: write_seeds("cluster", cluster::seeds), |input: &[u8]| cluster::run(input));
