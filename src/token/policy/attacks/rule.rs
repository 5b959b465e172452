//! Decides whether a key-protection rule is enforced. The test that searches for API attacks can disable one rule at a
//! time.

use strongroom_model::config::AllowedSwitches;
pub(crate) use strongroom_model::key_rule::Rule;

/// Returns whether a token with these `[slot.allow]` configuration switches enforces the key-protection rule `rule`.
pub(super) fn is_enforced(allowed: AllowedSwitches, rule: Rule) -> bool {
    #[cfg(test)]
    CONSULTED_RULES.set(CONSULTED_RULES.get() | rule_bit(rule));
    #[cfg(test)]
    if DISABLED_RULE.get() == Some(rule) {
        return false;
    }
    !allowed.has(rule.switch())
}

#[cfg(test)]
thread_local! {
    /// The key-protection rule that the attack search (a test) has disabled, or `None` if it has disabled none.
    pub(crate) static DISABLED_RULE: std::cell::Cell<Option<Rule>> = const { std::cell::Cell::new(None) };
    /// A bit mask of the rules that `is_enforced` was called for.
    pub(crate) static CONSULTED_RULES: std::cell::Cell<u32> = const { std::cell::Cell::new(0) };
}

#[cfg(test)]
pub(crate) const fn rule_bit(rule: Rule) -> u32 {
    1 << rule as u32
}
