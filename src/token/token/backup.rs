//! Backup and restore. A backup is one file with the token's entire contents, encrypted for a passphrase or for
//! recovery keys.
//!
//! Data encrypted under users' keys stays encrypted inside the backup. A backup plus its secret therefore reveals as
//! much as the token file plus its seal key, and does not decrypt any private object.
//!
//! * File format: `header` (the plaintext part), `recipients` (key slots), `stream` (encryption), `rows` (the payload
//!   encoding).
//! * Reading: `contents` verifies a backup, and `origin` determines which host created it.
//! * Operations: `create`, `restore`, `merge` (into a cluster) and `schedule`.
//! * After a restore, `active_versions`, `public_objects` and `revocations` reconcile the restored records with what
//!   happened since the backup, and `notices` reports the result.

mod active_versions;
mod clients;
mod compare;
mod contents;
mod create;
mod details;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod header;
mod merge;
mod notices;
mod origin;
mod partial;
mod public_objects;
mod recipients;
mod restore;
mod revocations;
mod rows;
mod schedule;
mod stream;
#[cfg(test)]
mod tests;
mod versions;

pub use create::{BackupDestination, CreatedBackup};
pub use details::RestoredObject;
#[cfg(test)]
use header::BACKUP_EXTENSION;
pub use header::{BackupFile, parse_id};
pub use notices::{RestoreNotices, RestoredKeyNotice};
pub use origin::BackupOrigin;
pub use recipients::{BackupSecret, MIN_PASSPHRASE_LENGTH, Recipient, RecoveryKey, generate_recovery_key};
pub use restore::{ClusterRestoreMode, MergeCounts, RestoreOptions, RestoreOutcome, RestoreScope};
pub use schedule::{BackupSchedule, DEFAULT_KEEP_DAYS, KEEP_DAYS_RANGE, ListedBackup, NewestBackups};
