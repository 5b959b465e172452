//! How long the benchmarks run, and the timing of single operations in CPU time.

use crate::Operation;
use pkcs11_tests::statistics::{Samples, turn_order};
use pkcs11_tests::targets::thread_cpu_time;
use std::time::Duration;

const SHORT_CPU_PASS: Duration = Duration::from_millis(4);

#[derive(Clone)]
pub struct Settings {
    quick: bool,
    /// The environment variable `ONLY`. It selects the operations or sections whose name contains it.
    filter: String,
    /// The number of rounds in a comparison of short passes.
    pub rounds: usize,
    /// The CPU time of one subject's turn at a single operation.
    cpu_pass: Duration,
    /// The wall-clock time of one subject's turn in a throughput measurement.
    pub wall_clock_pass: Duration,
    /// The number of keys on a large token.
    pub objects: usize,
}

impl Settings {
    pub fn new(quick: bool, objects: Option<usize>) -> Settings {
        let (rounds, cpu_pass, wall_clock_ms) =
            if quick { (21, SHORT_CPU_PASS, 30) } else { (41, Duration::from_millis(25), 150) };
        Settings {
            quick,
            filter: std::env::var("ONLY").unwrap_or_default(),
            rounds,
            cpu_pass,
            wall_clock_pass: Duration::from_millis(wall_clock_ms),
            objects: objects.unwrap_or(10_000),
        }
    }

    /// Returns the settings for a long table of very fast operations.
    pub fn with_short_passes(&self) -> Settings {
        Settings { cpu_pass: SHORT_CPU_PASS, ..self.clone() }
    }

    pub fn includes(&self, name: &str) -> bool {
        name.contains(&self.filter)
    }

    /// Whether to run a section that a quick run skips unless `ONLY` names it.
    pub fn includes_slow(&self, name: &str) -> bool {
        self.includes(name) && !(self.quick && self.filter.is_empty())
    }

    /// Measures operations per second. Each row holds the implementations of one task, or `None` where it is not
    /// supported. A round visits all rows, so each row's samples span the whole run, and their spread shows the slow
    /// changes of the machine, too.
    pub fn measure_rates(&self, rows: &mut [Vec<Option<Operation<'_>>>]) -> Vec<Vec<Option<Samples>>> {
        let mut rates: Vec<Vec<Option<Samples>>> = rows.iter().map(|row| vec![None; row.len()]).collect();
        for round in 0..self.rounds {
            for (row, rates) in rows.iter_mut().zip(&mut rates) {
                for subject in turn_order(round, row.len()) {
                    if let Some(operation) = &mut row[subject] {
                        rates[subject].get_or_insert_default().0.push(run_pass(operation, self.cpu_pass));
                    }
                }
            }
        }
        rates
    }

    /// Like `measure_rates`, for pairs of implementations.
    pub fn measure_pairs<'a>(
        &self,
        pairs: impl IntoIterator<Item = [Operation<'a>; 2]>,
    ) -> Vec<[Samples; 2]> {
        let mut rows: Vec<_> = pairs.into_iter().map(|pair| pair.map(Some).into()).collect();
        let rates = self.measure_rates(&mut rows).into_iter();
        rates.map(|mut row| [0, 1].map(|index| row[index].take().expect("both were measured"))).collect()
    }
}

/// Repeats the operation for `length` of CPU time, and returns the operations per second.
fn run_pass(operation: &mut Operation<'_>, length: Duration) -> f64 {
    let mut run = |count| (0..count).for_each(|_| assert!(operation(), "an operation stopped working"));
    // The previous subject has displaced this one from the caches.
    run(1);
    let (start, mut count, mut batch) = (thread_cpu_time(), 0u64, 1u64);
    loop {
        run(batch);
        count += batch;
        let spent = thread_cpu_time() - start;
        if spent >= length {
            return count as f64 / spent.as_secs_f64();
        }
        if spent < length / 10 {
            batch *= 2;
        }
    }
}
