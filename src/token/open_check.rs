//! The check behind readiness probes: whether the token opens.
//!
//! A process that has opened a token keeps reading it after its files are gone, so the check also looks at the paths.

use crate::Token;
use strongroom_base::error::Code;

/// Why a token does not open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenFailure {
    /// The token file is gone, or has not been created yet.
    Missing,
    /// The file at the token's path is not the one that this process has open.
    Replaced,
    /// The file with the seal key or passphrase is gone.
    SealKeyMissing,
    Unusable,
}

impl Token {
    /// Checks that this process can use the token, and that its files are still there for the next process. It logs
    /// nothing, and its cost does not depend on the number of records.
    pub fn check_opens(&self) -> Result<(), OpenFailure> {
        if !self.file_exists() {
            return Err(OpenFailure::Missing);
        }
        if self.config.seal.file().is_some_and(|file| matches!(file.try_exists(), Ok(false))) {
            return Err(OpenFailure::SealKeyMissing);
        }
        self.store().and_then(|store| store.check_not_moved()).map_err(|error| match error.code() {
            Code::DeviceRemoved => OpenFailure::Replaced,
            _ => OpenFailure::Unusable,
        })
    }
}
