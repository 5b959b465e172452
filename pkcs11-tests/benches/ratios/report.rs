//! The benchmark's results: a table printed while it runs, then JSON and an SVG chart.

use serde_json::{Map, Value, json};
use std::fmt::Write;

/// One benchmark's operations per second for each compared implementation; `None` if an implementation does not support
/// the operation.
pub struct ResultRow {
    pub name: &'static str,
    /// Strongroom's target rate, as a fraction of the rate of direct AWS-LC calls; 0 for no target.
    pub target_ratio: f64,
    /// Strongroom's rate with a token key. The values in `rates` are measured with session keys.
    pub token_key_rate: Option<f64>,
    pub rates: Vec<Option<f64>>,
}

/// The number of result columns that belong to crypto libraries. They precede the columns of the PKCS#11 modules.
pub const LIBRARY_COUNT: usize = 3;

/// All results of one run.
pub struct Report {
    pub subjects: Vec<String>,
    pub lines: Vec<ResultRow>,
}

fn format_rate(rate: Option<f64>) -> String {
    match rate {
        None => "-".into(),
        Some(r) if r >= 1e6 => format!("{:.2}M", r / 1e6),
        Some(r) if r >= 1e4 => format!("{:.1}k", r / 1e3),
        Some(r) => format!("{r:.0}"),
    }
}

impl ResultRow {
    pub fn our_rate(&self) -> Option<f64> {
        self.rates[LIBRARY_COUNT]
    }

    /// Returns Strongroom's rate divided by the rate in result column `other`.
    pub fn ratio_to(&self, other: usize) -> Option<f64> {
        Some(self.our_rate()? / self.rates[other]?)
    }

    /// Returns our overhead per operation over the raw primitive, in microseconds.
    pub fn overhead_micros(&self) -> Option<f64> {
        Some(1e6 / self.our_rate()? - 1e6 / self.rates[0]?)
    }

    /// Returns the rate of the fastest PKCS#11 module other than Strongroom.
    pub fn best_peer_rate(&self) -> Option<f64> {
        self.rates[LIBRARY_COUNT + 1..].iter().flatten().copied().reduce(f64::max)
    }
}

impl Report {
    pub fn print_header(&self) {
        println!("Operations per second, then ours divided by each, and what ours costs more than raw.\n");
        print!("{:<24}", "");
        self.subjects.iter().for_each(|name| print!("{name:>11}"));
        print!("  |{:>6}", "/raw");
        self.subjects[LIBRARY_COUNT + 1..].iter().for_each(|name| print!("{:>11}", format!("/{name}")));
        println!("{:>10}{:>11}", "µs more", "token key");
    }

    pub fn add(&mut self, line: ResultRow) {
        let ratio = |ratio: Option<f64>| ratio.map_or("-".into(), |ratio| format!("{ratio:.2}"));
        print!("{:<24}", line.name);
        line.rates.iter().for_each(|rate| print!("{:>11}", format_rate(*rate)));
        print!("  |{:>6}", ratio(line.ratio_to(0)));
        (LIBRARY_COUNT + 1..line.rates.len()).for_each(|other| print!("{:>11}", ratio(line.ratio_to(other))));
        println!("{:>10}{:>11}", ratio(line.overhead_micros()), format_rate(line.token_key_rate));
        self.lines.push(line);
    }

    pub fn json(&self) -> String {
        let rates = |line: &ResultRow| -> Map<String, Value> {
            let known = self.subjects.iter().zip(&line.rates);
            let rates = known.filter_map(|(name, rate)| Some((name.clone(), json!(rate.as_ref()?.round()))));
            rates
                .chain(line.token_key_rate.map(|rate| ("token key".to_owned(), json!(rate.round()))))
                .collect()
        };
        let lines: Map<String, Value> =
            self.lines.iter().map(|line| (line.name.to_owned(), rates(line).into())).collect();
        let report = json!({ "operations per second": lines });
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
        let modules = &self.subjects[LIBRARY_COUNT..];
        let lines: Vec<_> = self.lines.iter().filter(|line| line.target_ratio > 0.0).collect();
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
                let share = line.rates[LIBRARY_COUNT + number]
                    .zip(line.rates[0])
                    .map_or(0.0, |(rate, raw)| rate / raw);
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
