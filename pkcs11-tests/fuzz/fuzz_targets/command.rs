#![no_main]

use strongroom_fuzz::{command, write_seeds};

libfuzzer_sys::fuzz_target!(init: write_seeds("command", command::seeds), |input: &[u8]| command::run(input));
