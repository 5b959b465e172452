#![no_main]

use strongroom_fuzz::{responses, write_seeds};

libfuzzer_sys::fuzz_target!(init: write_seeds("responses", responses::seeds), |input: &[u8]| responses::run(input));
