//! Tests of the token file: crash consistency, damage, concurrent access, seals (the secrets that unlock the file) and
//! backups.

mod backup;
mod backup_concurrency;
mod backup_crash;
mod crash_consistency;
mod damage_sweep;
mod damaged_files;
mod file_access;
mod multi_process;
mod raised_formats;
mod seals;
mod soak;
mod unwritable_disks;

pkcs11_tests::isolate_modules!();
