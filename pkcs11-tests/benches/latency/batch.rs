//! Measures `strongroom crypto sign` with a list of digests, as a whole process.

use crate::LATENCIES_MS;
use pkcs11_tests::cli::{RunCommand, strongroom};
use pkcs11_tests::markdown_table::MarkdownTable;
use pkcs11_tests::network::enroll;
use pkcs11_tests::remote_token::RemoteToken;
use pkcs11_tests::statistics::{format_number, interleave};
use pkcs11_tests::targets::{PerformanceTargets, Target};
use std::time::{Duration, Instant};

const DIGEST_COUNT: usize = 10_000;

/// Compares the rate over each link with the rate of a client that connects to the host without the relay.
pub fn measure(token: &RemoteToken, rounds: usize, targets: &mut PerformanceTargets) {
    let digests = token.directory().join("digests");
    let lines: String = (0..DIGEST_COUNT).map(|number| format!("{number:064x}\n")).collect();
    std::fs::write(&digests, lines).expect("write the digests");
    let direct_client = enroll(&[&token.host], "direct", &[]);
    let rate = |client| {
        let start = Instant::now();
        let output =
            strongroom(client, &["crypto", "sign", "key-0"]).arg("--digests").arg(&digests).expect_success();
        let time = start.elapsed();
        assert_eq!(output.lines().count(), DIGEST_COUNT);
        DIGEST_COUNT as f64 / time.as_secs_f64()
    };
    let [loopback, relayed @ ..] = interleave::<{ LATENCIES_MS.len() + 1 }>(rounds, |index| match index {
        0 => rate(&direct_client),
        _ => {
            token.relay.set_round_trip_time(Duration::from_millis(LATENCIES_MS[index - 1]));
            rate(&token.client)
        }
    });

    let mut table = MarkdownTable::new(["Link", "Signatures per second", "Ratio to loopback"]);
    table.add_row("Loopback", [format_number(loopback.median()), String::new()]);
    for (latency, rates) in LATENCIES_MS.into_iter().zip(relayed) {
        let ratio = rates.ratio_to(&loopback);
        table.add_row(&format!("{latency} ms"), [format_number(rates.median()), ratio.to_string()]);
        if latency == 1 {
            targets.check("Rate of a batch at 1 ms, relative to loopback", ratio, Target::AtLeast(0.8));
        }
    }
    table
        .print(&format!("A batch of {DIGEST_COUNT} P-256 digests, including the command's start and login:"));
}
