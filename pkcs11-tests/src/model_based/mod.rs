//! Model-based test of key access control. Random sequences of owners' commands run against both real tokens and a
//! small reference model, and the results are compared (`tests/security/access_model.rs`).
//!
//! * `model` is the reference model, with `statements` for restrictions set concurrently on several hosts, and `rules`
//!   for the rules that a test can disable.
//! * `commands` has the owners' commands, and `user` the operations that every user attempts after each command.
//! * `driver` runs the real tokens, and `environment` provides their location and clock.
//! * `search` finds the shortest sequence that shows a mismatch.
//!
//! `invariants` covers what this model does not predict: certificates, every kind of restore, account locks and AWS
//! KMS. `two_person` has its own model, of approvers and closed keys. `other_people` checks that what one person does
//! never decides for another.

pub mod commands;
pub mod driver;
pub mod environment;
pub mod invariants;
pub mod model;
pub mod other_people;
pub mod rules;
pub mod search;
pub mod statements;
pub mod two_person;
pub mod user;
