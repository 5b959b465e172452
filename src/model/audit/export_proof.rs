//! The proof that an officer has exported the entries that they want to prune.
//!
//! The export stays on the officer's machine, which sends only a digest. The hash chain's tip would prove nothing,
//! because the newest entry alone reveals it. The digest is not stored anywhere, and needs every line to compute.

use super::chain::verify_and_visit;
use super::{AuditTip, hash_line};
use std::fmt::Display;
use std::io::BufRead;
use strongroom_base::error::{Error, Result};

/// Describes an export to the token that is asked to prune its entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExportProof {
    /// The sequence number of the export's first entry.
    pub first: u64,
    /// The export's last entry.
    pub tip: AuditTip,
    /// The digest of the exported lines that the log still has. See [`ExportProof::extend_digest`].
    pub digest: [u8; 32],
}

impl ExportProof {
    /// Verifies an export with the token's public key, and computes its proof. `log_start` is the sequence number of the
    /// first entry that the token still has. Fails with `ActionProhibited` if the export is unreadable or faulty.
    pub fn from_export(export: impl BufRead, key: [u8; 32], log_start: u64) -> Result<ExportProof> {
        let (proof, faults) = ExportProof::from_export_with_faults(export, key, log_start)?;
        match faults.first() {
            Some(fault) => Err(build_prune_error(format_args!("the export failed verification: {fault}"))),
            None => Ok(proof),
        }
    }

    /// Like [`ExportProof::from_export`], for the export of a damaged log. Also returns its faults.
    pub fn from_export_with_faults(
        export: impl BufRead,
        key: [u8; 32],
        log_start: u64,
    ) -> Result<(ExportProof, Vec<String>)> {
        let mut digest = [0; 32];
        let found = verify_and_visit(export, key, |sequence, line| {
            if sequence >= log_start {
                digest = ExportProof::extend_digest(&digest, line);
            }
        });
        let found =
            found.map_err(|error| build_prune_error(format_args!("the export cannot be read: {error}")))?;
        Ok((ExportProof { first: found.first, tip: found.tip, digest }, found.faults))
    }

    /// Adds a line to a digest: the result is the SHA-256 of the two, concatenated. The initial digest is all zeros.
    pub fn extend_digest(digest: &[u8; 32], line: &[u8]) -> [u8; 32] {
        hash_line(&[digest, line].concat())
    }
}

/// Builds the error with which pruning is refused.
pub fn build_prune_error(reason: impl Display) -> Error {
    Error::ActionProhibited.because(format_args!("nothing was removed: {reason}"))
}
