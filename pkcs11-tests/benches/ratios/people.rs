//! Account benchmarks: login latency, listing many users, and signing with a key that another user shares.

use crate::subject::{BenchmarkedModule, OTHER_USER, PIN, SO_PIN};
use crate::task::{KeyPairType, Task};
use crate::{median_rates, thread_cpu_time};
use cryptoki_sys::CKO_PRIVATE_KEY;
use pkcs11_tests::cli::RunCommand;
use pkcs11_tests::keys::KeyPairHandles as Keys;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

const USER_COUNT: usize = 2_000;

/// Measures a process's first `C_Login` and its later ones, in milliseconds of thread CPU time.
pub fn measure_logins(modules: &mut [BenchmarkedModule], missed_targets: &mut Vec<String>) {
    println!("\nC_Login, milliseconds: the first of a process (best of 5), again (median)");
    for (number, module) in modules.iter_mut().enumerate() {
        let timed = |module: &BenchmarkedModule| {
            let begun = thread_cpu_time();
            module.log_in(PIN);
            (thread_cpu_time() - begun).as_secs_f64() * 1e3
        };
        let first = (0..5).map(|_| {
            module.restart(false);
            timed(module)
        });
        let first = first.fold(f64::INFINITY, f64::min);
        let mut again: Vec<f64> = (0..101)
            .map(|_| {
                module.log_out();
                timed(module)
            })
            .collect();
        again.sort_by(f64::total_cmp);
        let again = again[again.len() / 2];
        println!("  {:<12}first {first:>8.1}  again {again:>8.3}", module.name);
        for (what, is, limit) in [("first login", first, 150.0), ("login again", again, 0.1)] {
            if number == 0 && is > limit {
                missed_targets.push(format!("{what}: {is:.3} ms, promised {limit} ms"));
            }
        }
    }
}

/// Builds a `strongroom` command with the benchmark's passwords.
fn strongroom(tool: &Path, arguments: &[&str]) -> Command {
    let text = |pin: &[u8]| String::from_utf8(pin.to_vec()).expect("text");
    let mut command = Command::new(tool);
    command.args(arguments).env("STRONGROOM_OFFICER_PASSWORD", text(SO_PIN));
    command.env("STRONGROOM_PASSWORD", text(PIN)).env("STRONGROOM_NEW_PASSWORD", text(PIN));
    command
}

/// Measures the run time of `strongroom user list` on a token with many users. The target is one second per ten
/// thousand users; a unit test checks that the time grows linearly.
pub fn measure_user_listing(tool: &Path, missed_targets: &mut Vec<String>) {
    let directory = tempfile::tempdir().expect("temporary directory");
    let config = directory.path().join("config.toml");
    // The cheapest allowed KDF parameters, because there are many users to create.
    let text = "[[slot]]\npath = \"token.db\"\n[slot.kdf]\nmemory_kib = 8192\npasses = 1\n";
    std::fs::write(&config, text).expect("configuration");
    let config = config.to_str().expect("path");
    let run = |arguments: &[&str], lines: &str| {
        let mut command = strongroom(tool, arguments);
        command.args(["--config", config]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut running = command.spawn().expect("strongroom");
        running.stdin.take().expect("input").write_all(lines.as_bytes()).expect("lines");
        let output = running.wait_with_output().expect("strongroom");
        assert!(output.status.success(), "{output:?}");
        output.stdout
    };
    run(&["cluster", "activate"], "");
    let made: String = (0..USER_COUNT).map(|number| format!("user create user-{number}\n")).collect();
    run(&["interactive"], &("login so\n".to_owned() + &made));
    let once = |_| {
        let begun = Instant::now();
        let lines = run(&["user", "list"], "").iter().filter(|byte| **byte == b'\n').count();
        assert!(lines > USER_COUNT, "{lines} lines");
        begun.elapsed().as_secs_f64() * 1e3
    };
    let best = (0..5).map(once).fold(f64::INFINITY, f64::min);
    println!("\nstrongroom user list of {USER_COUNT} users: {best:.0} ms");
    let limit = 1000.0 * USER_COUNT as f64 / 10_000.0;
    if best > limit {
        missed_targets.push(format!("list of {USER_COUNT} users: {best:.0} ms, promised {limit:.0} ms"));
    }
}

/// Compares one user's P-256 signing rate with their own key and with a key that another user shares with them.
pub fn measure_shared_key_signing(
    module: &mut BenchmarkedModule,
    tool: &Path,
    missed_targets: &mut Vec<String>,
) {
    let made = strongroom(tool, &["user", "create", OTHER_USER]).run();
    assert!(made.status.success(), "{made:?}");
    module.restart(true);
    module.generate_signing_key(Some(OTHER_USER), "shared");
    module.restart(false);
    module.log_in(&[OTHER_USER.as_bytes(), b":", PIN].concat());
    module.generate_signing_key(None, "own");
    let mut subjects = ["own", "shared"].map(|label| {
        let private = module.find_by_label(label, CKO_PRIVATE_KEY)[0];
        module.operation(module.session, Task::Sign(KeyPairType::P256), Keys { public: 0, private })
    });
    let rates = median_rates(&mut subjects, false);
    drop(subjects);
    let (own, shared) = (rates[0].expect("rate"), rates[1].expect("rate"));
    println!("\nECDSA P-256 sign: own key {own:.0}, shared key {shared:.0}, ratio {:.3}", shared / own);
    if shared / own < 0.98 {
        missed_targets.push(format!("a shared key: {:.3} of an own one, promised 0.98", shared / own));
    }
}
