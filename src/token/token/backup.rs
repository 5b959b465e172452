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
mod compare;
mod contents;
mod create;
mod header;
mod maker;
mod merge;
mod notices;
mod partial;
mod public_objects;
mod recipients;
mod restore;
mod returned;
mod revocations;
mod rows;
mod schedule;
mod stream;
#[cfg(test)]
mod tests;
mod versions;

pub use contents::{Contents, Counts, Verified};
pub use create::{Made, Place};
pub use header::{BackupFile, Header, SUFFIX, id_of};
pub use maker::Maker;
pub use notices::{Notices, RestoredKey};
pub use recipients::{Recipient, RecoveryKey, SHORTEST_PASSPHRASE, Secrets, new_recovery_key};
pub use restore::{Cluster, Merged, Restored, Terms, What};
pub use returned::{Returned, ReturnedObject};
pub use schedule::{DEFAULT_KEEP_DAYS, KEEP_DAYS, Listed, Newest, Schedule};
