//! `ci/bench latency`: measures a remote client over links with a round-trip time of 0, 1 and 20 ms, beside p11-kit's
//! remoting of the same token over the same kind of link.
//!
//! Usage: `latency [--quick]`. `STRONGROOM_MODULE` names the module; the `strongroom` command must be in the same
//! directory. The environment variable `ONLY` selects the rows whose name contains it.

mod batch;
mod client;
mod workloads;

use client::Client;
use pkcs11_tests::markdown_table::MarkdownTable;
use pkcs11_tests::remote_token::{KEY_PAIR_COUNT, RemoteToken};
use pkcs11_tests::statistics::{MIN_ROUNDS, Samples, format_number, turn_order};
use pkcs11_tests::targets::PerformanceTargets;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use workloads::{WORKLOADS, Workload};

const LATENCIES_MS: [u64; 3] = [0, 1, 20];

struct Settings {
    rounds: usize,
    /// How long a fast operation is repeated for one sample.
    pass: Duration,
    /// The time after which a table cell gets no more samples. A slow start-up at 20 ms thus runs only once.
    cell_budget: Duration,
}

/// The samples for one client at one latency.
#[derive(Default)]
struct Cell {
    values: Samples,
    round_trips: Samples,
    time_spent: Duration,
}

/// Measures a workload with each client at each latency, interleaved. A cell stays empty if its client does not support
/// the workload.
fn measure(workload: &Workload, clients: &[Client<'_>], settings: &Settings) -> Vec<Cell> {
    let mut cells: Vec<Cell> = (0..clients.len() * LATENCIES_MS.len()).map(|_| Cell::default()).collect();
    for round in 0..settings.rounds {
        for index in turn_order(round, cells.len()) {
            let (client, cell) = (&clients[index / LATENCIES_MS.len()], &mut cells[index]);
            if cell.time_spent > settings.cell_budget {
                continue;
            }
            let (latency, start) =
                (Duration::from_millis(LATENCIES_MS[index % LATENCIES_MS.len()]), Instant::now());
            if let Some(sample) = (workload.measure)(client, latency, settings.pass) {
                cell.values.0.push(sample.value);
                cell.round_trips.0.extend(sample.round_trips);
            }
            cell.time_spent += start.elapsed();
        }
    }
    cells
}

/// Formats one client's part of a row: the round trips at the highest latency, and the value at each latency.
fn format_cells(cells: &[Cell]) -> Vec<String> {
    let median = |samples: &Samples| (!samples.0.is_empty()).then(|| samples.median());
    let round_trips = cells.last().and_then(|cell| median(&cell.round_trips));
    let values = cells.iter().map(|cell| median(&cell.values).map_or("unsupported".into(), format_number));
    std::iter::once(round_trips.map_or(String::new(), |count| format!("{count:.0}"))).chain(values).collect()
}

fn main() -> ExitCode {
    assert!(
        std::env::var_os("STRONGROOM_MODULE").is_some(),
        "do not benchmark the debug build: use ci/bench latency"
    );
    let settings = match std::env::args().any(|argument| argument == "--quick") {
        true => Settings {
            rounds: MIN_ROUNDS,
            pass: Duration::from_millis(10),
            cell_budget: Duration::from_millis(400),
        },
        false => {
            Settings { rounds: 21, pass: Duration::from_millis(100), cell_budget: Duration::from_secs(5) }
        }
    };
    let filter = std::env::var("ONLY").unwrap_or_default();
    let mut targets = PerformanceTargets::goals();
    let token = RemoteToken::with_key_pairs();
    let (_p11_kit, p11_kit_relay) = client::start_p11_kit(&token);
    let clients = [Client::strongroom(&token), Client::p11_kit(&p11_kit_relay)];

    let latencies = LATENCIES_MS.map(|latency| format!("{latency} ms"));
    let header = ["Work", "Round trips"].into_iter().chain(latencies.iter().map(String::as_str));
    let mut tables = clients.each_ref().map(|_| MarkdownTable::new(header.clone()));
    for workload in WORKLOADS.iter().filter(|workload| workload.name.contains(&filter)) {
        let cells = measure(workload, &clients, &settings);
        for (table, cells) in tables.iter_mut().zip(cells.chunks(LATENCIES_MS.len())) {
            table.add_row(workload.name, format_cells(cells));
        }
    }
    for (table, client) in tables.iter().zip(&clients) {
        table.print(&format!("{}, with {KEY_PAIR_COUNT} key pairs and certificates:", client.name));
    }
    if "batch".contains(&filter) {
        batch::measure(&token, settings.rounds, &mut targets);
    }
    targets.finish()
}
