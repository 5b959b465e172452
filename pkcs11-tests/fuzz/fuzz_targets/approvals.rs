#![no_main]

use strongroom_fuzz::{approvals, write_seeds};

libfuzzer_sys::fuzz_target!(init: write_seeds("approvals", approvals::seeds), |input: &[u8]| approvals::run(input));
