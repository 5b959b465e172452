//! `ci/bench`: compares our module with other PKCS#11 modules and with the raw primitives, or with an earlier build.
//!
//! Usage: `ratios [--quick] [--objects NUMBER] [--out FOLDER] [--against MODULE.so] MODULE.so [NAME=PEER.so …]`. The
//! `strongroom` command must be beside each of our modules. The subjects of each comparison are interleaved, as
//! [`pkcs11_tests::statistics`] describes. To add a benchmark, add a row to `BENCHMARKS`.

mod against;
mod calls;
mod objects;
mod openssl;
mod operation;
mod people;
mod raw;
mod report;
mod rustcrypto;
mod scale;
mod service;
mod subject;
mod task;
mod timing;
mod trip;
mod worker;

use cryptoki_sys::{CKM_AES_KEY_WRAP, CKM_AES_KEY_WRAP_KWP, CKM_HKDF_DERIVE, CKM_SP800_108_COUNTER_KDF};
use pkcs11_tests::targets::PerformanceTargets;
use report::Report;
use std::path::PathBuf;
use std::process::ExitCode;
use subject::BenchmarkedModule;
use task::{KeyPairType::*, Task, Task::*};
use timing::Settings;

/// The benchmarks. Each row has a name, a task, and Strongroom's minimum throughput as a fraction of the raw
/// primitive's. Small calls and those that make a session key have 0 for no target: they are near their floor, and
/// `performance::instructions` has their ceilings.
const BENCHMARKS: &[(&str, Task, f64)] = &[
    ("RSA-2048 sign", Sign(Rsa(2048)), 0.96),
    ("RSA-3072 sign", Sign(Rsa(3072)), 0.96),
    ("RSA-4096 sign", Sign(Rsa(4096)), 0.96),
    ("P-256 sign", Sign(P256), 0.96),
    ("P-384 sign", Sign(P384), 0.96),
    ("Ed25519 sign", Sign(Ed25519), 0.96),
    ("ML-DSA-65 sign", Sign(MlDsa65), 0.96),
    ("RSA-2048 verify", Verify(Rsa(2048)), 0.96),
    ("RSA-3072 verify", Verify(Rsa(3072)), 0.96),
    ("RSA-4096 verify", Verify(Rsa(4096)), 0.96),
    ("P-256 verify", Verify(P256), 0.96),
    ("P-384 verify", Verify(P384), 0.96),
    ("Ed25519 verify", Verify(Ed25519), 0.96),
    ("ML-DSA-65 verify", Verify(MlDsa65), 0.96),
    ("ECDH P-256", Agree, 0.96),
    ("X25519", X25519, 0.9),
    ("RSA-2048 OAEP decrypt", DecryptOaep, 0.96),
    ("ML-KEM-768 decapsulate", Decapsulate, 0.85),
    ("AES-256-GCM 64 B", Encrypt(64), 0.0),
    ("AES-256-GCM 1 KiB", Encrypt(1 << 10), 0.78),
    ("AES-256-GCM 16 KiB", Encrypt(16 << 10), 0.97),
    ("AES-256-GCM 1 MiB", Encrypt(1 << 20), 0.99),
    ("AES key wrap", WrapKey(CKM_AES_KEY_WRAP), 0.0),
    ("AES key unwrap", UnwrapKey(CKM_AES_KEY_WRAP), 0.0),
    ("AES key wrap, padded", WrapKey(CKM_AES_KEY_WRAP_KWP), 0.0),
    ("AES key unwrap, padded", UnwrapKey(CKM_AES_KEY_WRAP_KWP), 0.0),
    ("HKDF to an AES key", Derive(CKM_HKDF_DERIVE), 0.0),
    ("SP 800-108 to an AES key", Derive(CKM_SP800_108_COUNTER_KDF), 0.0),
    ("SHA-256 64 B", Digest(64), 0.0),
    ("SHA-256 1 KiB", Digest(1 << 10), 0.0),
    ("HMAC-SHA-256 1 KiB", Hmac(1 << 10), 0.78),
    ("random 32 B", Random(32), 0.0),
    ("open, close a session", Session, 0.0),
    ("C_GetSessionInfo", SessionInfo, 0.0),
];

/// A closure that performs one benchmarked operation, and returns whether it succeeded. Boxed, so that closures for
/// different libraries have the same type.
pub type Operation<'a> = Box<dyn FnMut() -> bool + 'a>;

const USAGE: &str = "usage: ratios [--quick] [--objects NUMBER] [--out FOLDER] [--against MODULE.so] MODULE.so [NAME=PEER.so …]";

/// The command-line arguments.
#[derive(Default)]
struct Arguments {
    quick: bool,
    objects: Option<usize>,
    out: Option<PathBuf>,
    against: Option<PathBuf>,
    module: Option<PathBuf>,
    /// The name and path of each other vendor's module.
    peers: Vec<(String, PathBuf)>,
}

impl Arguments {
    fn read() -> Arguments {
        let (mut read, mut all) = (Arguments::default(), std::env::args().skip(1));
        while let Some(argument) = all.next() {
            let mut value = || all.next().expect(USAGE);
            match (&argument[..], argument.split_once('=')) {
                // Passed by `cargo bench`.
                ("--bench", _) => {}
                ("--quick", _) => read.quick = true,
                ("--objects", _) => read.objects = Some(value().parse().expect("a number of objects")),
                ("--out", _) => read.out = Some(value().into()),
                ("--against", _) => read.against = Some(value().into()),
                (option, _) if option.starts_with("--") => panic!("{USAGE}"),
                (path, _) if read.module.is_none() => read.module = Some(path.into()),
                (_, Some((name, path))) => read.peers.push((name.to_owned(), path.into())),
                _ => panic!("{USAGE}"),
            }
        }
        read
    }
}

fn run_sections(modules: &mut [BenchmarkedModule], settings: &Settings, targets: &mut PerformanceTargets) {
    if settings.includes_slow("calls") {
        calls::measure_call_overhead(&modules[0].path, settings, targets);
    }
    if settings.includes_slow("threads") {
        scale::measure_thread_scaling(modules, settings, targets);
    }
    if settings.includes_slow("processes") {
        scale::measure_process_scaling(&modules[0], settings, targets);
    }
    if settings.includes_slow("service") {
        service::measure_service(&modules[0], settings, targets);
    }
    if settings.includes_slow("trips") {
        trip::measure_round_trips(&modules[0], settings, targets);
    }
    if settings.includes_slow("logins") {
        people::measure_logins(modules, targets);
    }
    if settings.includes_slow("sharing") {
        people::measure_shared_key_signing(&mut modules[0], settings, targets);
    }
    if settings.includes_slow("listing") {
        people::measure_user_listing(&modules[0].path, targets);
    }
    if settings.includes_slow("durable") {
        objects::measure_durable_writes(&modules[0], targets);
    }
    if settings.includes("objects") {
        objects::measure_object_scaling(&modules[0].path, settings, targets);
    }
    if settings.includes_slow("objects") {
        objects::measure_peers(&mut modules[1..]);
    }
}

fn main() -> ExitCode {
    if worker::run_if_requested() {
        return ExitCode::SUCCESS;
    }
    let Arguments { quick, objects, out, against, module, peers } = Arguments::read();
    let (module, settings) = (module.expect(USAGE), Settings::new(quick, objects));
    if let Some(earlier) = against {
        let mut targets = PerformanceTargets::against_earlier_build();
        against::compare_builds([&earlier, &module], &settings, &mut targets);
        return targets.finish();
    }
    let mut targets = PerformanceTargets::goals();
    let mut modules = vec![BenchmarkedModule::load_strongroom(&module, "[service]\nconnections = 2000\n")];
    modules.extend(peers.iter().map(|(name, path)| BenchmarkedModule::load_peer(name, path)));
    let report = Report::measure(&modules, &settings);
    report.print_and_check(&mut targets);
    if let Some(directory) = out.filter(|_| report.is_complete()) {
        std::fs::write(directory.join("speed.json"), report.json()).expect("speed.json");
        std::fs::write(directory.join("speed.svg"), report.svg_chart()).expect("speed.svg");
    }
    run_sections(&mut modules, &settings, &mut targets);
    targets.finish()
}
