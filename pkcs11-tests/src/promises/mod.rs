//! Tests whether what owners do to their keys holds. A small model of what they have said is compared with real tokens, on
//! which random sequences of their commands are played: `tests/promises.rs`.
//!
//! `model` has the promises, with `statements` for what was said on several hosts, and `rules` for those that a test can
//! leave out. `commands` has what owners do, `user` what everybody tries after each command, `house` the tokens, `site`
//! where these are, and `search` finds the shortest sequence that shows a disagreement.
//!
//! `invariants` plays what this model does not predict: certificates, every kind of restore, locks and AWS KMS.

pub mod commands;
pub mod house;
pub mod invariants;
pub mod model;
pub mod rules;
pub mod search;
pub mod site;
pub mod statements;
pub mod user;
