#![no_main]

use strongroom_fuzz::{enrolment, write_seeds};

libfuzzer_sys::fuzz_target!(init: write_seeds("enrolment", enrolment::seeds), |input: &[u8]| enrolment::run(input));
