//! `ci/bench jobs`: the processor time of whole jobs, each as a ratio to a baseline of the same run.
//!
//! Usage: `jobs [--quick]`. `ONLY` selects one of the sections `buffers`, `agreement`, `program`, `growth`,
//! `connections` and `reconcile`.

mod buffers;
mod connections;
mod programs;
mod reconcile;

use cryptoki_sys::*;
use pkcs11_tests::cli::RunCommand;
use pkcs11_tests::fixture;
use pkcs11_tests::keys::number;
use pkcs11_tests::params::with;
use pkcs11_tests::statistics::{MIN_ROUNDS, Samples, interleave};
use pkcs11_tests::targets::Target::AtLeast;
use pkcs11_tests::targets::{PerformanceTargets, process_cpu_time};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

const ROUNDS: usize = 21;
const TURN: Duration = Duration::from_millis(60);

/// Repeats `work` for one turn. Returns the microseconds that this process and `other` spend on each repetition.
fn measure_micros(other: Option<u32>, mut work: impl FnMut()) -> f64 {
    let processes = || other.into_iter().chain([std::process::id()]);
    let used = || processes().map(|pid| process_cpu_time(pid).expect("a process")).sum::<Duration>();
    work();
    let (before, end) = (used(), Instant::now() + TURN);
    let count = std::iter::from_fn(|| (Instant::now() < end).then(&mut work)).count();
    (used() - before).as_secs_f64() * 1e6 / count as f64
}

fn print_medians(what: &str, [ours, baseline]: &[Samples; 2]) {
    println!("{what}: {:.0} µs against {:.0} µs", ours.median(), baseline.median());
}

/// `openssl speed` checks the peer's value once, and not in each agreement.
fn measure_key_agreement(targets: &mut PerformanceTargets) {
    let (module, session) = (&fixture().module, fixture().session);
    let [own, other] = [(); 2].map(|()| module.generate_dh_pair(session));
    let value = module.attribute(session, other.public, CKA_VALUE).expect("the public value");
    let mut peer = [0u8; 256];
    peer[256 - value.len()..].copy_from_slice(&value);
    let with_peer = with(CKM_DH_PKCS_DERIVE, peer);
    let template = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET)];
    let agree = || {
        let secret = module.derive(session, with_peer, own.private, &template).expect("a shared secret");
        module.destroy(session, secret).expect("C_DestroyObject");
    };
    let openssl = || {
        let report =
            Command::new("openssl").args(["speed", "-mr", "-seconds", "1", "ffdh2048"]).expect_success();
        let rate =
            report.lines().find_map(|line| line.strip_prefix("+F8:")?.split(':').nth(2)?.parse::<f64>().ok());
        1e6 / rate.expect("OpenSSL's rate")
    };
    let times =
        interleave(MIN_ROUNDS, |index| if index == 0 { measure_micros(None, agree) } else { openssl() });
    print_medians("Diffie-Hellman in ffdhe2048, against OpenSSL", &times);
    targets.check(
        "Rate of Diffie-Hellman, relative to OpenSSL's",
        times[1].ratio_to(&times[0]),
        AtLeast(0.5),
    );
}

fn main() -> ExitCode {
    assert!(
        std::env::var_os("STRONGROOM_MODULE").is_some(),
        "do not benchmark the debug build: use ci/bench jobs"
    );
    let is_quick = std::env::args().any(|argument| argument == "--quick");
    let is_selected = |section: &str| section.contains(&std::env::var("ONLY").unwrap_or_default());
    let mut targets = PerformanceTargets::goals();
    if is_selected("buffers") {
        buffers::measure_service(&mut targets);
        buffers::measure_decryption_in_parts(&mut targets);
    }
    if is_selected("agreement") {
        measure_key_agreement(&mut targets);
    }
    if is_selected("program") {
        programs::measure_short_program(&mut targets);
    }
    if is_selected("growth") {
        programs::measure_growth(if is_quick { 1_000 } else { 10_000 }, &mut targets);
    }
    match std::env::var_os("CLASSICAL_MODULE") {
        _ if !is_selected("connections") => {}
        Some(classical) => connections::measure_key_exchange(classical.as_ref(), &mut targets),
        None => println!(
            "Not measured: new connections. CLASSICAL_MODULE must name a library of 0.6.0, built like this one."
        ),
    }
    if is_selected("reconcile") {
        reconcile::measure_search(if is_quick { 10_000 } else { 100_000 }, &mut targets);
    }
    targets.finish()
}
