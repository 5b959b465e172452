//! Tests of the `strongroom` command.

mod approver_keys;
mod batches;
mod byok;
mod certificate_renewal;
mod certificates;
mod command_rules;
mod doctor;
mod examples;
mod getting_started;
mod import;
mod import_formats;
mod import_third_party;
mod key_pair_rotation;
mod key_versions;
mod large_files;
mod module_interop;
mod options;
mod other_accounts;
mod public_key_export;
mod secret_files;
mod softhsm2_migration;
mod systemd_units;
mod terminal;
mod transcripts;
mod typed_text;
mod wrong_successes;

pkcs11_tests::isolate_modules!();
