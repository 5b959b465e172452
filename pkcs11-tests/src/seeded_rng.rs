//! A seeded random number generator for reproducible tests, and environment settings for long test runs.

pub use strongroom_base::seeded_rng::SeededRng;

/// Reads a number from the environment variable `name`. Returns `default` if it is not set.
pub fn env_setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().expect("a number"))
}
