//! Backup and restore. A backup is one file with the token's entire contents, encrypted for a passphrase or for
//! recovery keys.
//!
//! Data encrypted under users' keys stays encrypted inside the backup. A backup plus its secret therefore reveals as
//! much as the token file plus its seal key, and does not decrypt any private object.
//!
//! * File format: [`strongroom_model::backup`] (the plaintext part), `key_slots`, `stream` (encryption), `rows` (the
//!   payload encoding).
//! * Reading: `contents` verifies a backup, and `origin` determines which host created it.
//! * Operations: `create`, `restore`, `merge` (into a cluster) and `schedule`. `last` records the last completed backup.
//! * `writer` writes the rows of a new backup, and `gaps` decides about what a damaged token lacks.
//! * `survivors` lists what a restore must not undo, and `notices` reports the result.

mod active_versions;
mod compare;
mod contents;
mod create;
pub(crate) mod decoders;
mod destroyed_keys;
mod details;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod gaps;
mod key_slots;
mod merge;
mod namesakes;
mod notices;
mod partial;
mod public_objects;
mod restore;
mod revocations;
mod rows;
mod schedule;
mod stream;
mod survivors;
#[cfg(test)]
mod tests;
mod two_person;
mod versions;
mod writer;

pub use contents::{BackupContents, verify_backup_file};
pub use create::{BackupDestination, Completeness, CreatedBackup, StagedBackup};
pub use decoders::UndecodableRecord;
pub use details::RestoredObject;
pub use namesakes::Namesake;
pub use notices::{RestoreNotices, RestoredKeyNotice};
pub use restore::{
    BackupInput, ClusterRestoreMode, MergeCounts, RestoreOptions, RestoreOutcome, RestoreScope,
};
pub use schedule::{BackupSchedule, DEFAULT_KEEP_DAYS, KEEP_DAYS_RANGE, NewestBackups};
pub use two_person::ApprovalPreview;
