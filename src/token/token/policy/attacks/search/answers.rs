//! Memoises rule evaluations for the attack search. The searches in one test differ only in the attacker's brute-force
//! strength, or in the one disabled rule. A result that never consulted that rule is valid without it too.
//!
//! Part of a test (`#[cfg(test)]`).

use super::super::rule::{ASKED, LEFT_OUT, Rule};
use std::collections::HashMap;
use std::hash::Hash;

pub struct Answers<Q, A>(HashMap<(Q, Option<Rule>), (A, u32)>);

impl<Q: Copy + Eq + Hash, A: Clone> Answers<Q, A> {
    pub fn new() -> Answers<Q, A> {
        Answers(HashMap::new())
    }

    pub fn known(&self, question: Q) -> Option<A> {
        let left_out = LEFT_OUT.get();
        let of_all = self.0.get(&(question, None));
        let same = of_all.filter(|(_, asked)| {
            left_out.is_none_or(|rule| asked & crate::token::policy::attacks::rule::bit(rule) == 0)
        });
        same.or_else(|| self.0.get(&(question, left_out))).map(|(answer, _)| answer.clone())
    }

    /// Stores a result, along with the rules consulted since [`begin_query`].
    pub fn keep(&mut self, question: Q, answer: A) -> A {
        self.0.insert((question, LEFT_OUT.get()), (answer.clone(), ASKED.get()));
        answer
    }
}

/// Starts tracking the rules consulted for the next result.
pub fn begin() {
    ASKED.set(0);
}
