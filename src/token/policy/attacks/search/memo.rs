//! Memoises rule evaluations for the attack search. The searches in one test differ only in the attacker's brute-force
//! strength, or in which rule is disabled. A cached result stays valid with a rule disabled if its evaluation never
//! consulted that rule.
//!
//! Part of a test (`#[cfg(test)]`).

use super::super::rule::{CONSULTED_RULES, DISABLED_RULE, Rule};
use std::collections::HashMap;
use std::hash::Hash;

pub(crate) struct RuleMemo<Q, A>(HashMap<(Q, Option<Rule>), (A, u32)>);

impl<Q: Copy + Eq + Hash, A: Clone> RuleMemo<Q, A> {
    pub(super) fn new() -> RuleMemo<Q, A> {
        RuleMemo(HashMap::new())
    }

    pub(super) fn get(&self, query: Q) -> Option<A> {
        let disabled = DISABLED_RULE.get();
        let of_all = self.0.get(&(query, None));
        let same = of_all.filter(|(_, consulted)| {
            disabled.is_none_or(|rule| consulted & crate::policy::attacks::rule::rule_bit(rule) == 0)
        });
        same.or_else(|| self.0.get(&(query, disabled))).map(|(result, _)| result.clone())
    }

    /// Caches the result of a query, along with the key-protection rules that were consulted since [`begin_query`].
    pub(super) fn insert(&mut self, query: Q, result: A) -> A {
        self.0.insert((query, DISABLED_RULE.get()), (result.clone(), CONSULTED_RULES.get()));
        result
    }
}

/// Starts tracking which key-protection rules the next query consults.
pub(crate) fn begin_query() {
    CONSULTED_RULES.set(0);
}
