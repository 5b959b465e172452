//! The parts of a backup that need no token, so that clients share them with hosts: its recipients, its plaintext header
//! and checksum, and directories of backups. Only a token encrypts and decrypts the contents.

mod folder;
mod gaps;
mod header;
mod recipients;

pub use folder::{
    BackupOrigin, BackupSource, ListedBackup, assign_origins, collect_sources, find_unused_path,
    is_future_dated, list_backup_files, list_backups,
};
pub use gaps::{BackupGaps, LostRecord};
pub(crate) use header::BACKUP_FILE_MAGIC;
pub use header::{
    BACKUP_EXTENSION, BackupFile, BackupFormat, BackupHeader, EncryptedStream, build_damaged_file_error,
    format_timestamp, parse_id,
};
pub(crate) use recipients::PRIVATE_KEY_PREFIX as RECOVERY_SECRET_PREFIX;
pub use recipients::{
    BackupSecret, MAX_RECIPIENTS, MIN_PASSPHRASE_LENGTH, Recipient, RecipientSlot, RecoveryKey,
    build_too_many_recipients_error, generate_recovery_key,
};
