//! Backups: one file with all that the token's file holds, encrypted for a passphrase or for recovery keys; and how
//! they are restored.
//!
//! What is encrypted under users' own keys stays encrypted inside. A backup and its secret give as much as the token's
//! file and its seal key, and open no private object. `stream` encrypts, `header` is what anyone may read, `recipients`
//! who can open it, `maker` whose it is, `rows` what is inside, `contents` reads and checks it. `create`, `restore`, `merge` (into a
//! cluster) and `schedule` do what their names say. `active_versions`, `public_objects` and `revocations` reconcile the
//! restored records with what happened since the backup, and `notices` reports the result.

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
