#![no_main]

use strongroom_fuzz::{etcd, write_seeds};

libfuzzer_sys::fuzz_target!(init: write_seeds("etcd", etcd::seeds), |input: &[u8]| etcd::run(input));
