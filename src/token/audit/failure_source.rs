//! The caller to whom a failed login or a refusal is charged.

use crate::audit::AuditProcess;
use strongroom_crypto::Hash;

pub(crate) const FAILURE_SOURCE_LENGTH: usize = 8;

/// An origin of login attempts, such as an enrolled client or a Unix account, whose failed logins are counted
/// separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FailureSource(pub(crate) [u8; FAILURE_SOURCE_LENGTH]);

impl FailureSource {
    /// Returns a separate failure source for this caller's `name:password` PINs in which the name matches no user. Such
    /// a PIN is tried, as a whole, as the default user's password.
    pub(crate) fn for_unknown_user_names() -> FailureSource {
        FailureSource(
            FailureSource::for_current_caller()
                .map_or([0; FAILURE_SOURCE_LENGTH], |caller| caller.0.map(|byte| !byte)),
        )
    }

    /// Returns the failure source for the enrolled client or Unix account whose request this thread is executing.
    /// Returns `None` if the library runs in-process instead of in the service.
    pub(crate) fn for_current_caller() -> Option<FailureSource> {
        let AuditProcess { client, account, .. } = AuditProcess::client()?;
        let name = match client {
            Some(client) => format!("client {client}"),
            None => format!("account {}", account?),
        };
        Hash::Sha256.digest(name.as_bytes()).first_chunk().copied().map(FailureSource)
    }
}
