//! Programs that start, do one thing, and end.

use crate::{ROUNDS, print_medians};
use cryptoki_sys::*;
use pkcs11_tests::cli::{RunCommand, run_for_json, strongroom, words};
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::statistics::interleave;
use pkcs11_tests::targets::PerformanceTargets;
use pkcs11_tests::targets::Target::AtMost;
use pkcs11_tests::{PIN, cheap_config, compile_c_program, module_path, set_up_softhsm2};
use std::process::Command;

/// Returns the processor time that `run` makes child processes spend, in microseconds.
pub fn measure_children<T>(run: impl FnOnce() -> T) -> f64 {
    let used = || {
        // SAFETY: the structure is plain data, and the call writes only to it.
        let usage = unsafe {
            let mut usage = std::mem::zeroed();
            libc::getrusage(libc::RUSAGE_CHILDREN, &mut usage);
            usage
        };
        [usage.ru_utime, usage.ru_stime]
            .map(|time| time.tv_sec as f64 * 1e6 + time.tv_usec as f64)
            .iter()
            .sum::<f64>()
    };
    let before = used();
    run();
    used() - before
}

pub fn measure_short_program(targets: &mut PerformanceTargets) {
    let (directory, config) = cheap_config();
    let program = compile_c_program("short_job", directory.path());
    let modules = [module_path(), set_up_softhsm2(directory.path()).to_owned()];
    let job = |index: usize| {
        let mut job = Command::new(&program);
        job.env("STRONGROOM_CONFIG", &config).env("SOFTHSM2_CONF", directory.path().join("softhsm2.conf"));
        job.arg(&modules[index]);
        job
    };
    for index in 0..modules.len() {
        job(index).expect_success();
    }
    let file = directory.path().join("pin");
    strongroom(&config, &["user", "change-password"]).arg("--generate").arg(&file).expect_success();
    let generated = std::fs::read_to_string(file).expect("the password file");
    let pins = [generated.trim_end(), str::from_utf8(PIN).expect("text")];
    let times =
        interleave(10 * ROUNDS, |index| measure_children(|| job(index).arg(pins[index]).expect_success()));
    let what = "Load, log in, find and sign with a generated password, relative to SoftHSM2";
    print_medians(what, &times);
    targets.check(what, times[0].ratio_to(&times[1]), AtMost(1.5));
}

/// Compares a token of `count` keys, each with its audit entry, and one of ten times as many.
pub fn measure_growth(count: usize, targets: &mut PerformanceTargets) {
    let tokens = [10 * count, count].map(|count| {
        let (directory, config) = cheap_config();
        run_for_json(&config, &["init"]);
        let module = load_client_module(&config);
        let session = module.user();
        for label in (0..count).map(|number| format!("key {number}")) {
            let template = [number(CKA_VALUE_LEN, 32), yes(CKA_TOKEN), bytes(CKA_LABEL, label.as_bytes())];
            module.generate(session, CKM_AES_KEY_GEN, &template).expect("a key");
        }
        (directory, config)
    });
    for (line, succeeds) in [("audit list --last 10", true), ("key info nokey", false)] {
        let times = interleave(ROUNDS, |index| {
            let mut command = strongroom(&tokens[index].1, &words(line));
            measure_children(|| assert_eq!(command.run().status.success(), succeeds, "{line}"))
        });
        let what = format!("`{line}` with {} keys, relative to {count}", 10 * count);
        print_medians(&what, &times);
        targets.check(&what, times[0].ratio_to(&times[1]), AtMost(1.5));
    }
}
