//! Compares single operations across libraries and modules, and reports them as tables, JSON and an SVG chart.

use crate::subject::BenchmarkedModule;
use crate::task::Task;
use crate::timing::Settings;
use crate::{BENCHMARKS, openssl, raw, rustcrypto};
use pkcs11_tests::markdown_table::MarkdownTable;
use pkcs11_tests::statistics::{Estimate, Samples, format_number};
use pkcs11_tests::targets::{PerformanceTargets, Target};
use serde_json::{Map, Value, json};
use std::fmt::Write;

/// The columns of a row are the crypto libraries, Strongroom, its peers, and Strongroom again with a token key. The
/// other modules' columns are measured with session keys.
const LIBRARIES: [&str; 3] = ["aws-lc", "openssl", "rustcrypto"];
const LIBRARY_COUNT: usize = LIBRARIES.len();
const RAW: usize = 0;
const OURS: usize = LIBRARY_COUNT;

struct ResultRow {
    name: &'static str,
    /// Strongroom's target rate, as a fraction of the rate of direct AWS-LC calls; 0 for no target.
    target_ratio: f64,
    /// The operations per second of each column; `None` if it does not support the operation.
    rates: Vec<Option<Samples>>,
}

impl ResultRow {
    fn rate(&self, column: usize) -> Option<f64> {
        self.rates[column].as_ref().map(Samples::median)
    }

    fn ratio(&self, column: usize, baseline: usize) -> Option<Estimate> {
        Some(self.rates[column].as_ref()?.ratio_to(self.rates[baseline].as_ref()?))
    }
}

/// All results of one run.
pub struct Report {
    subjects: Vec<String>,
    rows: Vec<ResultRow>,
}

fn cell(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

impl Report {
    /// Measures the selected rows of `BENCHMARKS`. The first module is ours.
    pub fn measure(modules: &[BenchmarkedModule], settings: &Settings) -> Report {
        let openssl = openssl::Openssl::load();
        let selected: Vec<_> = BENCHMARKS.iter().filter(|(name, ..)| settings.includes(name)).collect();
        let build_row = |&&(name, task, _): &&(&str, Task, f64)| {
            let mut row = vec![raw::operation(task), openssl.operation(task), rustcrypto::operation(task)];
            row.extend(modules.iter().map(|module| module.operation_with_new_key(task, false)));
            let needs_key =
                !matches!(task, Task::Digest(..) | Task::Random(_) | Task::Session | Task::SessionInfo);
            row.push(needs_key.then(|| modules[0].operation_with_new_key(task, true).expect(name)));
            assert!(row[OURS].is_some(), "{name} failed");
            row
        };
        let rates = settings.measure_rates(&mut selected.iter().map(build_row).collect::<Vec<_>>());
        let rows = selected.into_iter().zip(rates);
        let names =
            LIBRARIES.into_iter().chain(modules.iter().map(|module| &*module.name)).chain(["token key"]);
        Report {
            subjects: names.map(str::to_owned).collect(),
            rows: rows
                .map(|(&(name, _, target_ratio), rates)| ResultRow { name, target_ratio, rates })
                .collect(),
        }
    }

    pub fn is_complete(&self) -> bool {
        self.rows.len() == BENCHMARKS.len()
    }

    fn token_key_column(&self) -> usize {
        self.subjects.len() - 1
    }

    /// Prints the rates and the ratios. Strongroom must reach each row's target with both kinds of key, and must be as
    /// fast as the fastest peer.
    pub fn print_and_check(&self, targets: &mut PerformanceTargets) {
        let mut rates =
            MarkdownTable::new(["Operation"].into_iter().chain(self.subjects.iter().map(|name| &**name)));
        let mut ratios = MarkdownTable::new([
            "Operation",
            "Ratio to AWS-LC",
            "With a token key",
            "Target",
            "Ratio to the fastest peer",
            "Verdict",
        ]);
        for row in &self.rows {
            rates.add_row(
                row.name,
                (0..row.rates.len()).map(|column| cell(row.rate(column).map(format_number))),
            );
            let peers = (OURS + 1..self.token_key_column()).filter_map(|peer| row.ratio(OURS, peer));
            let to_peer = peers.min_by(|one, other| one.median.total_cmp(&other.median));
            let [session_key, token_key] =
                [OURS, self.token_key_column()].map(|column| row.ratio(column, RAW));
            let target = Some(row.target_ratio).filter(|ratio| *ratio > 0.0);
            let checks = [
                ("ratio to AWS-LC", session_key, target),
                ("ratio to AWS-LC with a token key", token_key, target),
                ("ratio to the fastest peer", to_peer, Some(1.0)),
            ];
            let verdicts = checks.into_iter().filter_map(|(what, ratio, target)| {
                Some(targets.check_unlisted(
                    &format!("{}: {what}", row.name),
                    ratio?,
                    Target::AtLeast(target?),
                ))
            });
            let verdict = verdicts.max();
            ratios.add_row(
                row.name,
                [cell(session_key), cell(token_key), cell(target), cell(to_peer), cell(verdict)],
            );
        }
        rates.print("Operations per second of CPU time:");
        ratios.print("Strongroom's rate relative to the others, with confidence intervals in parentheses:");
    }

    pub fn json(&self) -> String {
        let rates = |row: &ResultRow| -> Map<String, Value> {
            let columns = self.subjects.iter().enumerate();
            columns
                .filter_map(|(column, name)| Some((name.clone(), json!(row.rate(column)?.round()))))
                .collect()
        };
        let rows: Map<String, Value> =
            self.rows.iter().map(|row| (row.name.to_owned(), rates(row).into())).collect();
        let report = json!({ "operations per second": rows });
        serde_json::to_string_pretty(&report).expect("JSON") + "\n"
    }

    /// Draws an SVG bar chart. For each benchmark with a target, it shows each module's rate as a fraction of raw
    /// AWS-LC's, which is the right edge.
    pub fn svg_chart(&self) -> String {
        const LEFT: usize = 190;
        const WIDTH: f64 = 480.0;
        const BAR: usize = 7;
        const GAP: usize = 10;
        const COLOURS: [&str; 5] = ["#0b6e4f", "#d1495b", "#edae49", "#5b7fa6", "#8d6a9f"];
        let modules = &self.subjects[LIBRARY_COUNT..self.token_key_column()];
        let lines: Vec<_> = self.rows.iter().filter(|line| line.target_ratio > 0.0).collect();
        let step = modules.len() * BAR + GAP;
        let height = 40 + lines.len() * step;
        let mut out = format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 720 {height}\" font-family=\"sans-serif\" \
             font-size=\"11\">\n<rect width=\"720\" height=\"{height}\" fill=\"#fff\"/>\n"
        );
        let mut put = |text: String| writeln!(out, "{text}").expect("a string");
        for (number, name) in modules.iter().enumerate() {
            let (x, colour) = (LEFT + 88 * number, COLOURS[number % COLOURS.len()]);
            put(format!("<rect x=\"{x}\" y=\"10\" width=\"10\" height=\"10\" fill=\"{colour}\"/>"));
            put(format!("<text x=\"{}\" y=\"19\">{name}</text>", x + 14));
        }
        for (row, line) in lines.iter().enumerate() {
            let top = 34 + row * step;
            put(format!("<text x=\"8\" y=\"{}\">{}</text>", top + modules.len() * BAR / 2 + 4, line.name));
            for number in 0..modules.len() {
                let share = line.ratio(LIBRARY_COUNT + number, RAW).map_or(0.0, |ratio| ratio.median);
                let (y, width) = (top + number * BAR, WIDTH * share.min(1.08));
                let colour = COLOURS[number % COLOURS.len()];
                put(format!(
                    "<rect x=\"{LEFT}\" y=\"{y}\" width=\"{width:.0}\" height=\"{}\" fill=\"{colour}\"/>",
                    BAR - 1
                ));
            }
        }
        let edge = LEFT as f64 + WIDTH;
        put(format!("<path d=\"M{edge} 28V{height}\" stroke=\"#888\" stroke-dasharray=\"3 3\"/>"));
        put(format!("<text x=\"{edge}\" y=\"24\" text-anchor=\"middle\" fill=\"#555\">raw AWS-LC</text>"));
        out + "</svg>\n"
    }
}
