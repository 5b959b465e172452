//! Account benchmarks: login latency, listing many users, and signing with a key that another user shares.

use crate::subject::{BenchmarkedModule, CHEAP_PASSWORDS, OTHER_USER, PIN, SO_PIN};
use crate::task::{KeyPairType, Task};
use crate::timing::Settings;
use cryptoki_sys::CKO_PRIVATE_KEY;
use pkcs11_tests::cli::RunCommand;
use pkcs11_tests::keys::KeyPairHandles as Keys;
use pkcs11_tests::markdown_table::MarkdownTable;
use pkcs11_tests::statistics::{MIN_ROUNDS, Samples, format_number};
use pkcs11_tests::targets::Target::{AtLeast, AtMost};
use pkcs11_tests::targets::{PerformanceTargets, milliseconds, thread_cpu_time};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

const USER_COUNT: usize = 2_000;

fn login_cpu_ms(module: &BenchmarkedModule) -> f64 {
    let start = thread_cpu_time();
    module.log_in(PIN);
    milliseconds(thread_cpu_time() - start)
}

/// Measures the first `C_Login` of a process, in milliseconds of thread CPU time.
pub fn first_login_ms(module: &mut BenchmarkedModule) -> f64 {
    module.restart(false);
    login_cpu_ms(module)
}

/// Measures the later logins of a process, in milliseconds of thread CPU time.
pub fn repeated_login_ms(module: &BenchmarkedModule) -> f64 {
    let log_in_again = |_| {
        module.log_out();
        login_cpu_ms(module)
    };
    (0..11).map(log_in_again).collect::<Samples>().median()
}

pub fn measure_logins(modules: &mut [BenchmarkedModule], targets: &mut PerformanceTargets) {
    let mut table = MarkdownTable::new(["Module", "First login", "Later logins"]);
    for (index, module) in modules.iter_mut().enumerate() {
        let (first, later) =
            (0..MIN_ROUNDS).map(|_| (first_login_ms(module), repeated_login_ms(module))).unzip();
        let [first, later] = [first, later].map(|times| Samples(times).estimate());
        table.add_row(&module.name, [first.median, later.median].map(format_number));
        if index == 0 {
            targets.check("First login of a process, ms", first, AtMost(150.0));
            targets.check("Later logins, ms", later, AtMost(0.1));
        }
    }
    table.print("CPU time of C_Login, in ms:");
}

/// Builds a `strongroom` command for the module's token, with the benchmark's passwords.
fn strongroom(module: &BenchmarkedModule, arguments: &[&str]) -> Command {
    let mut command = Command::new(module.path.with_file_name("strongroom"));
    command.args(arguments).arg("--config").arg(module.config()).officer_password(SO_PIN).user_password(PIN);
    command.env("STRONGROOM_NEW_PASSWORD", str::from_utf8(PIN).expect("text"));
    command
}

/// Measures the run time of `strongroom user list` on a token with many users. The target is one second per ten
/// thousand users; a unit test checks that the time grows linearly.
pub fn measure_user_listing(path: &Path, targets: &mut PerformanceTargets) {
    let module = BenchmarkedModule::load_strongroom(path, CHEAP_PASSWORDS);
    module.finalize();
    let script = module.config().with_file_name("script");
    let commands: String = (0..USER_COUNT).map(|number| format!("user create user-{number}\n")).collect();
    std::fs::write(&script, format!("login so\n{commands}")).expect("write the script");
    strongroom(&module, &["interactive"])
        .stdin(std::fs::File::open(script).expect("the script"))
        .expect_success();
    let list = |_| {
        let start = Instant::now();
        let lines = strongroom(&module, &["user", "list"]).expect_success().lines().count();
        assert!(lines > USER_COUNT, "{lines} lines");
        milliseconds(start.elapsed())
    };
    let time = (0..MIN_ROUNDS).map(list).collect::<Samples>().estimate();
    let limit = 1000.0 * USER_COUNT as f64 / 10_000.0;
    targets.check(&format!("`strongroom user list` with {USER_COUNT} users, ms"), time, AtMost(limit));
}

/// Compares one user's P-256 signing rate with their own key and with a key that another user shares with them.
pub fn measure_shared_key_signing(
    module: &mut BenchmarkedModule,
    settings: &Settings,
    targets: &mut PerformanceTargets,
) {
    strongroom(module, &["user", "create", OTHER_USER]).expect_success();
    module.restart(true);
    module.generate_signing_key(Some(OTHER_USER), "shared");
    module.restart(false);
    module.log_in(&[OTHER_USER.as_bytes(), b":", PIN].concat());
    module.generate_signing_key(None, "own");
    let operations = ["own", "shared"].map(|label| {
        let private = module.find_by_label(label, CKO_PRIVATE_KEY)[0];
        module
            .operation(module.session, Task::Sign(KeyPairType::P256), Keys { public: 0, private })
            .expect(label)
    });
    let [own, shared] = &settings.measure_pairs([operations])[0];
    targets.check(
        "Signing rate with a shared key, relative to the user's own",
        shared.ratio_to(own),
        AtLeast(0.98),
    );
    module.restart(true);
}
