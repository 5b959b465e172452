//! The answers of the rules, so that no question is asked twice. The searches of one test differ only in what the
//! attacker can try, or in the one rule that is left out. If that rule had no part in an answer, the answer is the same
//! without it.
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

    /// Keeps an answer, with the rules that were consulted since [`begin`].
    pub fn keep(&mut self, question: Q, answer: A) -> A {
        self.0.insert((question, LEFT_OUT.get()), (answer.clone(), ASKED.get()));
        answer
    }
}

/// From here on, the rules that are consulted belong to the next answer.
pub fn begin() {
    ASKED.set(0);
}
