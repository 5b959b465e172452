//! The request and the outcome of a key rotation in the administration protocol.

/// How a key is to be rotated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RotationMode {
    /// Creates a new version, and lets the token decide whether it is pending or active.
    Routine {
        /// Whether anyone outside the token relies on the public key. This matters only for a signing key that has no
        /// certificate in the token. For such a key, `None` yields [`RotationOutcome::NeedsPublicKeyUse`].
        is_public_key_in_use: Option<bool>,
    },
    /// Activates the pending version.
    Finish,
    /// Creates an active version, and retires the old one as possibly compromised.
    RetireNow,
}

/// The result of a rotation request. Nothing was changed unless it is `Rotated`.
#[derive(Debug, PartialEq, Eq)]
pub enum RotationOutcome {
    Rotated(RotationReport),
    /// The request must be repeated with a value for `is_public_key_in_use`.
    NeedsPublicKeyUse,
    /// AWS KMS uses the key to sign its requests to this key store.
    KeyIsKmsCredential {
        store: String,
    },
    /// The key is a retired version. It can be rotated only if it is the newest version and none is active.
    KeyIsRetired,
    /// The key is the pending version of the key with this display name.
    KeyIsPending {
        active: String,
    },
    /// There is no pending version to activate.
    NoPendingVersion,
    /// The key is a secret key that already has a pending version, with this display name.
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
    /// Whether the new version inherited a suspension.
    pub is_suspended: bool,
    /// Whether the old version is past its end date, and the new one has none.
    pub replaces_expired_version: bool,
    /// Whether the old version has `CKA_TRUSTED`, which the new one does not inherit.
    pub was_trusted: bool,
}

/// The names by which users and programs find one version of a key.
#[derive(Debug, PartialEq, Eq)]
pub struct KeyVersionNames {
    /// The label, or a substitute if the key has none.
    pub display_name: String,
    /// `CKA_ID`.
    pub key_id: Vec<u8>,
    /// `CKA_UNIQUE_ID`.
    pub unique_id: String,
}

#[derive(Debug, PartialEq, Eq)]
pub enum NewVersionState {
    /// The old version stays active.
    Pending {
        /// Whether the token already has a certificate for the new version.
        has_certificate: bool,
    },
    /// The old version is retired.
    Active {
        /// The last day (YYYYMMDD, UTC) on which the old version still signs, encrypts or wraps, if it does.
        grace_period_end: Option<[u8; 8]>,
        /// Whether the old version was active before this rotation, rather than already retired.
        replaces_active_version: bool,
    },
}
