//! Tests of `strongroom serve` and its local and remote clients.

mod account_check;
mod admin_audit;
mod admin_backup;
mod admin_gate;
mod admin_hosts;
mod admin_quorum;
mod admin_transport;
mod admin_users;
mod attribute_values;
mod batches;
mod client_lifetime;
mod command_defaults;
mod compromised_service;
mod denial_reasons;
mod earlier_releases;
mod equivalence;
mod health;
mod isolation;
mod metrics;
mod openings;
mod other_writers;
mod overlapping_rotations;
mod prefetch;
mod programs;
mod protocol_versions;
mod quotas;
mod recorded_failures;
mod remote_clients;
mod remote_commands;
mod second_factor;
mod session_objects;
mod session_recovery;
mod theft;
mod token_metrics;
mod transport;

pkcs11_tests::isolate_modules!();
