//! The request and the outcome of a key rotation in the administration protocol.

/// How a key is to be rotated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RotationMode {
    /// Creates a new key version. The token decides whether it becomes active at once, or stays pending until it is
    /// activated explicitly.
    Routine {
        /// Whether anyone outside the token relies on the key's public key. This is needed only for a signing key that
        /// has no certificate in the token; if it is `None` for such a key, the result is
        /// [`RotationOutcome::NeedsPublicKeyUse`].
        is_public_key_in_use: Option<bool>,
    },
    /// Activates the pending key version that an earlier rotation created.
    Finish,
    /// Creates an active version, and retires the old one as possibly compromised.
    RetireNow,
}

/// The result of a rotation request. Nothing was changed unless it is `Rotated`.
#[derive(Debug, PartialEq, Eq)]
pub enum RotationOutcome {
    Rotated(RotationReport),
    /// The token must know whether anyone outside it relies on the public key. Repeat the request with
    /// `is_public_key_in_use` set.
    NeedsPublicKeyUse,
    /// The key was not rotated, because it is the credential with which AWS KMS signs its requests to the external key
    /// store named `store`.
    KeyIsKmsCredential {
        store: String,
    },
    /// The key was not rotated, because it is a retired version. A retired version can be rotated only if it is the
    /// newest version and no version is active.
    KeyIsRetired,
    /// The key was not rotated, because it is itself a pending (not yet activated) version. `active` is the display
    /// name of the active version.
    KeyIsPending {
        active: String,
    },
    /// There is no pending version to activate.
    NoPendingVersion,
    /// The secret key was not rotated, because it already has a pending (not yet activated) version. `pending` is that
    /// version's display name.
    HasPendingVersion {
        pending: String,
    },
}

/// The state of the old and the new version after a rotation.
#[derive(Debug, PartialEq, Eq)]
pub struct RotationReport {
    pub old: KeyVersionNames,
    pub new: KeyVersionNames,
    /// The number of the new version.
    pub version: u64,
    pub state: NewVersionState,
    pub is_key_pair: bool,
    /// Whether the new key version is suspended because the old version was.
    pub is_suspended: bool,
    /// Whether the old version is past its end date, and the new one has none.
    pub replaces_expired_version: bool,
    /// Whether the old version has `CKA_TRUSTED`, which the new one does not inherit.
    pub was_trusted: bool,
}

/// The names by which users and programs find one version of a key.
#[derive(Debug, PartialEq, Eq)]
pub struct KeyVersionNames {
    /// The key's CKA_LABEL, or a substitute name if it has no label.
    pub display_name: String,
    /// `CKA_ID`.
    pub key_id: Vec<u8>,
    /// `CKA_UNIQUE_ID`.
    pub unique_id: String,
}

#[derive(Debug, PartialEq, Eq)]
pub enum NewVersionState {
    /// The new key version is not in use yet, and the old version stays active.
    Pending {
        /// Whether the token already has a certificate for the new version.
        has_certificate: bool,
    },
    /// The new key version is active, and the old version is retired.
    Active {
        /// The last day (YYYYMMDD, UTC) on which the old key version can still sign, encrypt or wrap. `None` if it
        /// stopped immediately.
        grace_period_end: Option<[u8; 8]>,
        /// Whether the old version was active before this rotation, rather than already retired.
        replaces_active_version: bool,
    },
}
