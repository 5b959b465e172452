//! `audit reconcile` with many signatures and a large file.

use crate::programs::measure_children;
use cryptoki_sys::*;
use pkcs11_tests::cheap_config;
use pkcs11_tests::cli::{RunCommand, run_for_json, strongroom, words};
use pkcs11_tests::formats::with_program;
use pkcs11_tests::keys::{self, number};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::statistics::{MIN_ROUNDS, Samples};
use pkcs11_tests::targets::PerformanceTargets;
use pkcs11_tests::targets::Target::{AtLeast, AtMost};
use std::fs::File;
use std::io::Read;

const FILE_MEGABYTES: u64 = 1000;

/// No signature is in the file, which is the case that needs the most memory.
pub fn measure_search(signatures: usize, targets: &mut PerformanceTargets) {
    let (directory, config) = cheap_config();
    run_for_json(&config, &["init"]);
    run_for_json(&config, &words("key create release --audit-use"));
    let module = load_client_module(&config);
    let session = module.user();
    let key = module.find(session, &[number(CKA_CLASS, CKO_PRIVATE_KEY)]).expect("a search")[0];
    (0..signatures).for_each(|_| assert_eq!(keys::sign(&module, session, key), CKR_OK));
    let mut noise = File::open("/dev/urandom").expect("random bytes").take(FILE_MEGABYTES * 1_000_000);
    std::io::copy(&mut noise, &mut File::create(directory.path().join("noise")).expect("a file"))
        .expect("noise");

    File::create(directory.path().join("empty")).expect("a file");

    let tool = pkcs11_tests::tool_path().canonicalize().expect("the command").display().to_string();
    let search = |file| {
        let timed = ["-f", "%M", "-o", "peak", "-q", &tool, "audit", "reconcile", "release", file, "--json"];
        let mut command = with_program("/usr/bin/time".as_ref(), &strongroom(&config, &timed));
        measure_children(|| assert_eq!(command.current_dir(directory.path()).run().status.code(), Some(3)))
    };
    let (mut rates, mut peaks, mut logs) = (Samples(Vec::new()), Samples(Vec::new()), Samples(Vec::new()));
    for _ in 0..MIN_ROUNDS {
        let (log_alone, with_file) = (search("empty"), search("noise"));
        let kib = std::fs::read_to_string(directory.path().join("peak")).expect("the peak");
        rates.0.push(FILE_MEGABYTES as f64 * 1e6 / (with_file - log_alone));
        peaks.0.push(kib.trim().parse::<f64>().expect("a number") / 1024.0);
        logs.0.push(log_alone / 1e6);
    }
    println!("Reading the log and printing {signatures} signatures: {:.1} s", logs.median());
    targets.check(
        &format!("MB searched in a processor second, for {signatures} signatures"),
        rates.estimate(),
        AtLeast(200.0),
    );
    targets.check("MiB of memory for that", peaks.estimate(), AtMost(100.0));
}
