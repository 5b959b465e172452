//! `ci/bench --against COMMIT`: compares this build with an earlier one. Both libraries are loaded side by side, and
//! each has its own token and service.

use crate::subject::BenchmarkedModule;
use crate::timing::Settings;
use crate::worker::{self, Worker};
use crate::{BENCHMARKS, objects, people, trip};
use pkcs11_tests::markdown_table::MarkdownTable;
use pkcs11_tests::statistics::{MIN_ROUNDS, Samples, format_number, interleave};
use pkcs11_tests::targets::{NO_REGRESSION, PerformanceTargets};
use std::path::Path;

/// The name of a measurement, and its times in microseconds for the earlier build and for this one.
type Comparison = (String, [Samples; 2]);

/// `paths` are the libraries of the earlier build and of this one.
pub fn compare_builds(paths: [&Path; 2], settings: &Settings, targets: &mut PerformanceTargets) {
    let mut builds = paths.map(|path| BenchmarkedModule::load_strongroom(path, ""));
    let mut comparisons = compare_operations(&builds, settings);
    if settings.includes("service") {
        comparisons.extend(compare_services(&builds, settings));
    }
    if settings.includes("logins") {
        let first = interleave(MIN_ROUNDS, |build| people::first_login_ms(&mut builds[build]) * 1e3);
        let later = interleave(settings.rounds, |build| people::repeated_login_ms(&builds[build]) * 1e3);
        comparisons.extend([("First login".into(), first), ("Later logins".into(), later)]);
    }
    if settings.includes("durable") {
        let create = |build: &BenchmarkedModule| build.generate_token_key(build.session, "durable");
        let times =
            interleave(5 * settings.rounds, |build| objects::measure_micros(|| create(&builds[build])));
        comparisons.push(("Create a token key".into(), times));
    }
    if settings.includes("objects") {
        let times = objects::compare_tokens(paths.map(|path| (path, settings.objects)), settings.rounds);
        let names = objects::MEASUREMENTS.map(|(name, _)| format!("{name} ({} keys)", settings.objects));
        comparisons.extend(names.into_iter().zip(times));
    }

    let mut table =
        MarkdownTable::new(["Operation", "Earlier build", "This build", "Relative speed", "Verdict"]);
    for (name, [earlier, current]) in comparisons {
        let speed = earlier.ratio_to(&current);
        let verdict = targets.check_unlisted(&format!("{name}: relative speed"), speed, NO_REGRESSION);
        let times = [earlier, current].map(|times| format_number(times.median()));
        table.add_row(&name, times.into_iter().chain([speed.to_string(), verdict.to_string()]));
    }
    table.print(&format!("Times in µs. This build's relative speed must be {NO_REGRESSION}:"));
}

/// Compares the operations that the earlier build supports.
fn compare_operations(builds: &[BenchmarkedModule; 2], settings: &Settings) -> Vec<Comparison> {
    let selected = BENCHMARKS.iter().filter(|(name, ..)| settings.includes(name));
    let supported = selected.filter_map(|(name, task, _)| {
        let [earlier, current] = builds.each_ref().map(|build| build.operation_with_new_key(*task, true));
        Some(((*name).to_owned(), [earlier?, current.expect(name)]))
    });
    let (names, pairs): (Vec<_>, Vec<_>) = supported.unzip();
    let micros = |rates: Samples| rates.0.iter().map(|rate| 1e6 / rate).collect();
    names.into_iter().zip(settings.measure_pairs(pairs).into_iter().map(|rates| rates.map(micros))).collect()
}

/// Compares the CPU time of calls over the Unix socket, if the earlier build has a service.
fn compare_services(builds: &[BenchmarkedModule; 2], settings: &Settings) -> Vec<Comparison> {
    let help = std::process::Command::new(builds[0].path.with_file_name("strongroom"))
        .args(["serve", "--help"])
        .output();
    if !help.expect("the earlier build's command").status.success() {
        return Vec::new();
    }
    let mut clients = builds.each_ref().map(|build| {
        worker::create_signing_key(build);
        let service = build.start_service();
        (Worker::start(&build.path, &service.client), service)
    });
    let compare = |(index, call): (usize, &trip::Call)| {
        let times = interleave(settings.rounds, |build| {
            let (worker, service) = &mut clients[build];
            worker.cpu_micros_per_call(index, trip::CALLS_PER_PASS, Some(service.pid()))
        });
        (format!("{} at a service", call.name), times)
    };
    trip::CALLS.iter().enumerate().map(compare).collect()
}
