//! Interleaved measurements, and what can be concluded from them on a noisy machine.
//!
//! The subjects of a comparison take turns in each of many short rounds. A ratio is computed within each round, so a
//! change in the machine's speed cancels out. The result is the median of the rounds, with a confidence interval made
//! from order statistics, which assumes nothing about the distribution of the noise.

/// The probability that the true median lies beyond one given end of an [`Estimate`]'s interval. It is small because
/// one run checks about a hundred targets.
const ERROR_PROBABILITY: f64 = 0.001;

/// The fewest rounds for which an interval reaches its full confidence.
pub const MIN_ROUNDS: usize = 10;

/// The values of one quantity, one for each round.
#[derive(Clone, Debug, Default)]
pub struct Samples(pub Vec<f64>);

/// A median and its confidence interval.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Estimate {
    pub median: f64,
    pub low: f64,
    pub high: f64,
}

/// Returns the order in which the subjects run in this round. It is reversed in every other round, so that a steady
/// drift favours none of them.
pub fn turn_order(round: usize, subjects: usize) -> impl Iterator<Item = usize> {
    (0..subjects).map(move |turn| if round.is_multiple_of(2) { turn } else { subjects - 1 - turn })
}

/// Measures each subject once in each round, and returns their samples. `measure` receives the subject's index.
pub fn interleave<const N: usize>(rounds: usize, mut measure: impl FnMut(usize) -> f64) -> [Samples; N] {
    let mut samples = [const { Samples(Vec::new()) }; N];
    for subject in (0..rounds).flat_map(|round| turn_order(round, N)) {
        samples[subject].0.push(measure(subject));
    }
    samples
}

impl Samples {
    /// Combines the two values of each round.
    pub fn combine(&self, other: &Samples, combine: impl Fn(f64, f64) -> f64) -> Samples {
        self.0.iter().zip(&other.0).map(|(one, other)| combine(*one, *other)).collect()
    }

    /// Estimates this quantity divided by `baseline`.
    pub fn ratio_to(&self, baseline: &Samples) -> Estimate {
        self.combine(baseline, |value, baseline| value / baseline).estimate()
    }

    pub fn median(&self) -> f64 {
        self.estimate().median
    }

    /// Estimates the median. Panics if there are no samples, or if one is not a number.
    pub fn estimate(&self) -> Estimate {
        assert!(
            !self.0.is_empty() && !self.0.iter().any(|value| value.is_nan()),
            "invalid samples: {self:?}"
        );
        let mut sorted = self.0.clone();
        sorted.sort_by(f64::total_cmp);
        let (last, outliers) = (sorted.len() - 1, outliers_at_each_end(sorted.len()));
        let median = sorted[last / 2].midpoint(sorted[last.div_ceil(2)]);
        Estimate { median, low: sorted[outliers], high: sorted[last - outliers] }
    }
}

/// Returns how many of the lowest, and of the highest, samples lie outside the interval. Each sample falls below the true
/// median with probability one half, so their number has a binomial distribution.
fn outliers_at_each_end(count: usize) -> usize {
    let (mut log_probability, mut cumulative) = (count as f64 * 0.5f64.ln(), 0.0);
    let is_unlikely = |below: &usize| {
        cumulative += log_probability.exp();
        log_probability += ((count - below) as f64 / (below + 1) as f64).ln();
        cumulative <= ERROR_PROBABILITY
    };
    (0..count).take_while(is_unlikely).last().unwrap_or(0)
}

impl FromIterator<f64> for Samples {
    fn from_iter<I: IntoIterator<Item = f64>>(values: I) -> Samples {
        Samples(values.into_iter().collect())
    }
}

/// A value that is exact, or that was measured only once.
impl From<f64> for Estimate {
    fn from(value: f64) -> Estimate {
        Estimate { median: value, low: value, high: value }
    }
}

impl std::fmt::Display for Estimate {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [median, low, high] = [self.median, self.low, self.high].map(format_number);
        if self.low == self.high {
            write!(out, "{median}")
        } else {
            write!(out, "{median} ({low} to {high})")
        }
    }
}

/// Formats a number with about three significant digits.
pub fn format_number(value: f64) -> String {
    match value.abs() {
        1e6.. => format!("{:.2}M", value / 1e6),
        1e4.. => format!("{:.1}k", value / 1e3),
        100.0.. => format!("{value:.0}"),
        10.0.. => format!("{value:.1}"),
        1.0.. => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}
