//! The requests of `strongroom backup` and `strongroom verify`.

use crate::admin::report::{Failure, Output};
use strongroom_crypto::Secret;
use strongroom_model::backup::{BackupOrigin, BackupSource};

requests! {
    /// Creates a backup, and sends it in [`Chunk`]s. The reply is the number of its records.
    ///
    /// Each attempt is a new backup with an audit entry of its own, so the request may be repeated.
    CreateBackup as "create_backup" {
        /// The recovery public keys to encrypt for, as text.
        recovery_keys as "recovery_keys": Vec<String>,
        passphrase as "passphrase": Option<Secret>,
        /// Whether what is damaged may be left out.
        partial as "partial": Option<bool>,
    } -> u64, "backup create", Backup, Reads;

    /// Tells the host that the client has stored a backup. Repeating it changes nothing.
    ConfirmBackup as "confirm_backup" {
        /// The time in the backup's header, as a Unix time.
        made as "made": u64,
    } -> (), "backup create", Backup, Reads;

    /// Lists the host's backup directory. Its [`Chunk`]s count files.
    ListBackups as "list_backups" {} -> Output, "backup list", ReadStatus, Reads, NoLoginOnHost;

    /// Tells for each backup whether it is one of this token.
    ClassifyBackups as "classify_backups" {
        sources as "sources": Vec<BackupSource>,
    } -> Vec<BackupOrigin>, "backup list", ReadStatus, Reads, NoLoginOnHost;

    /// Checks every record of the host's token file, and its audit log. Its [`Chunk`]s count records.
    VerifyToken as "verify_token" {} -> Output, "verify", ReadStatus, Reads, NoLoginOnHost;
}

strongroom_base::records! {
    /// The progress of a request, and possibly the next part of a file.
    Chunk {
        /// The number of items that are done, or with `data` its offset in the file.
        done as "done": u64,
        /// The number of items, or with `data` the file's length.
        total as "total": u64,
        data as "data": Option<Vec<u8>>,
    }
}

impl Chunk {
    /// Decodes a chunk from a host.
    pub fn decode(bytes: &[u8]) -> Result<Chunk, Failure> {
        const MAX_FIELDS: usize = 32;
        super::decode(bytes, MAX_FIELDS).map_err(|_| {
            Failure::new("The host sent data that this command cannot read.")
                .hint("check that this machine and the host run the same version of Strongroom.")
        })
    }
}
