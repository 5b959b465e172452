//! Decides whether a key rule applies. The attack search can disable one rule at a time.

use strongroom_model::config::Allowed;
pub use strongroom_model::key_rule::Rule;

/// Returns whether a token with these switches enforces `rule`.
pub(super) fn holds(allowed: Allowed, rule: Rule) -> bool {
    #[cfg(test)]
    ASKED.set(ASKED.get() | bit(rule));
    #[cfg(test)]
    if LEFT_OUT.get() == Some(rule) {
        return false;
    }
    !allowed.has(rule.switch())
}

#[cfg(test)]
thread_local! {
    /// The rule that the attack search has disabled.
    pub static LEFT_OUT: std::cell::Cell<Option<Rule>> = const { std::cell::Cell::new(None) };
    /// A bit for each rule that was consulted.
    pub static ASKED: std::cell::Cell<u32> = const { std::cell::Cell::new(0) };
}

#[cfg(test)]
pub const fn bit(rule: Rule) -> u32 {
    1 << rule as u32
}
