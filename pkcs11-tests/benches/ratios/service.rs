//! Measures signing through a service: `strongroom serve` with our own client library and with p11-kit's, compared with
//! p11-kit's server.

use crate::subject::BenchmarkedModule;
use crate::timing::Settings;
use crate::worker::{self, Worker};
use pkcs11_tests::markdown_table::MarkdownTable;
use pkcs11_tests::statistics::{format_number, interleave};
use pkcs11_tests::targets::PerformanceTargets;
use pkcs11_tests::targets::Target::{AtLeast, AtMost};
use pkcs11_tests::{p11_kit, service};
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

/// The number of idle connections for the memory measurement.
const IDLE_CONNECTIONS: usize = 1000;

/// Returns a process's anonymous resident memory, in KiB.
fn anonymous_rss_kib(process: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).expect("status");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("RssAnon");
    line.trim().trim_end_matches(" kB").parse().expect("a number")
}

/// Returns the growth of the service's memory, in KiB, after opening many idle connections that send only the protocol
/// greeting.
fn idle_connections_memory_kib(socket: &Path, process: u32) -> u64 {
    let before = anonymous_rss_kib(process);
    let connections: Vec<UnixStream> = (0..IDLE_CONNECTIONS)
        .map(|_| {
            let mut stream = UnixStream::connect(socket).expect("a connection");
            stream.write_all(&[&[0x81][..], &[0; 24]].concat()).expect("greeting");
            stream.read_exact(&mut [0; 25]).expect("response to the greeting");
            stream
        })
        .collect();
    let more = anonymous_rss_kib(process) - before;
    drop(connections);
    more
}

pub fn measure_service(ours: &BenchmarkedModule, settings: &Settings, targets: &mut PerformanceTargets) {
    const SETUPS: [&str; 4] = [
        "In the program",
        "In `strongroom serve`, called through `libstrongroom.so`",
        "In `strongroom serve`, called through p11-kit's client",
        "In `p11-kit server`",
    ];
    worker::create_signing_key(ours);
    let (config, service) = (ours.config(), ours.start_service());
    let (socket, p11_kit_socket) = (service::socket(&config), config.with_file_name("p11-kit"));
    let _p11_kit = p11_kit::Server::start(&ours.path, &config, &p11_kit_socket);
    let p11_kit_client = |socket: &Path| {
        Worker::start_with_variable(
            &p11_kit::client_module(),
            p11_kit::ADDRESS_VARIABLE,
            p11_kit::address(socket),
        )
    };
    let mut workers = [
        Worker::start(&ours.path, &config),
        Worker::start(&ours.path, &service.client),
        p11_kit_client(&socket),
        p11_kit_client(&p11_kit_socket),
    ];
    let rates = [("1 thread", 1, 2.5), ("8 threads", 8, 4.0)].map(|(name, threads, over_p11_kit)| {
        let rates = interleave(settings.rounds, |setup| {
            Worker::signing_rate(&mut workers[setup..=setup], threads, settings.wall_clock_pass)
        });
        let [local, served, _, p11_kit] = &rates;
        let what = |baseline| format!("Signing rate at the service with {name}, relative to {baseline}");
        targets.check(&what("a key in the program"), served.ratio_to(local), AtLeast(0.35));
        targets.check(&what("p11-kit's server"), served.ratio_to(p11_kit), AtLeast(over_p11_kit));
        rates
    });
    let mut table = MarkdownTable::new(["Where the key is", "1 thread", "8 threads"]);
    for (setup, name) in SETUPS.into_iter().enumerate() {
        table.add_row(name, rates.iter().map(|rates| format_number(rates[setup].median())));
    }
    table.print("P-256 signatures per second:");

    // A new service has no memory left over from other clients.
    drop((workers, service));
    let service = ours.start_service();
    let idle_mib = idle_connections_memory_kib(&socket, service.pid()) as f64 / 1024.0;
    targets.check(&format!("Memory for {IDLE_CONNECTIONS} idle connections, MiB"), idle_mib, AtMost(50.0));
}
