//! The keys that the randomised invariant test uses, and the actions of key owners, officers and applications that make
//! up its sequences.

use crate::seeded_rng::SeededRng;

/// The user who owns the external key store for AWS KMS. `kms serve` runs as this user.
pub const KMS_USER: &str = "bob";

/// The key that a random test sequence operates on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestKey {
    /// A P-256 key pair with a certificate.
    Pair,
    /// An AES key in the KMS external key store. Another user owns it, and shares it with [`KMS_USER`].
    SharedWithKms,
    /// An AES key in the KMS external key store, owned by [`KMS_USER`].
    OwnedByKms,
}

impl TestKey {
    pub const ALL: [TestKey; 3] = [TestKey::Pair, TestKey::SharedWithKms, TestKey::OwnedByKms];

    /// Returns the label of the key's active version. For an AES key, this is also its ID in the KMS external key
    /// store.
    pub fn label(self) -> &'static str {
        match self {
            TestKey::Pair => "web",
            TestKey::SharedWithKms => "orders",
            TestKey::OwnedByKms => "invoices",
        }
    }

    pub fn owner(self) -> &'static str {
        if self == TestKey::OwnedByKms { KMS_USER } else { "alice" }
    }
}

/// The options of `backup restore`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restore {
    Token,
    User,
    Key,
    /// Restores one key with `--only-key --force`, which also overwrites the key's existing versions.
    KeyForced,
    /// Like `KeyForced`, but passes the ID of the key's newest version in the backup, which may be a pending version.
    /// `Key` and `KeyForced` pass the ID of the oldest.
    NewestForced,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backup {
    /// The backup taken before the sequence started.
    First,
    Latest,
}

/// One step of a test sequence. An action that does not apply to the token's current state is skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    BeginRotation,
    FinishRotation,
    /// Deletes the pending version.
    AbortRotation,
    RetireNow,
    /// Rotates the newest version of a key whose versions are all retired.
    RotateSurvivor,
    /// Imports a certificate for the key's pending version. If there is none, renews the active version's certificate.
    ImportCertificate,
    /// Deletes only the active version, with `key delete --only`.
    DeleteActive,
    DeleteOldestRetired,
    DeleteKey,
    /// Resumes each suspended version.
    Resume,
    /// Copies the key to the cloned token in slot 1, with `key replicate`.
    Replicate,
    BackUp,
    Restore(Restore, Backup),
    /// Leaves the token with its records alone, which is also all that another host of a cluster knows.
    PruneLog,
    DeleteOwner,
    /// Starts applications that log in as the key's owner, and then stay idle until [`Action::WakePrograms`].
    StartPrograms,
    /// Locks the key owner's account. First starts the idle applications, unless they are already running.
    Lock,
    Unlock,
    SetPassword,
    WakePrograms,
}

impl Action {
    /// The final actions of every test sequence. They unlock the key's owner and make the key usable again. Otherwise a
    /// locked account, a suspended key or a missing active version could hide an invariant violation.
    pub const RECOVERY: [Action; 4] =
        [Action::Unlock, Action::WakePrograms, Action::Resume, Action::RotateSurvivor];

    /// Chooses the next actions of a random sequence. Usually this is one action. Sometimes it is a whole key rotation
    /// with a backup in the middle and a restore afterwards, which independent choices would rarely produce.
    pub fn random(rng: &mut SeededRng) -> Vec<Action> {
        use self::Restore::{Key, KeyForced, NewestForced, Token, User};
        use Action::*;
        let kind = rng.choose(&[Token, Token, User, Key, KeyForced, NewestForced]);
        if rng.next_below(12) == 0 {
            let end =
                rng.choose(&[FinishRotation, FinishRotation, ImportCertificate, AbortRotation, RetireNow]);
            return vec![BeginRotation, BackUp, end, PruneLog, Restore(kind, Backup::Latest)];
        }
        let restore = Restore(kind, rng.choose(&[Backup::First, Backup::Latest, Backup::Latest]));
        // Actions that are rarely applicable have high weights, so that they are likely to be chosen when they do
        // apply.
        let weighted = [
            (BeginRotation, 8),
            (FinishRotation, 5),
            (AbortRotation, 2),
            (RetireNow, 2),
            (RotateSurvivor, 2),
            (ImportCertificate, 4),
            (DeleteActive, 1),
            (DeleteOldestRetired, 2),
            (DeleteKey, 1),
            (Resume, 4),
            (Replicate, 3),
            (BackUp, 3),
            (restore, 6),
            (PruneLog, 2),
            (DeleteOwner, 1),
            (StartPrograms, 1),
            (Lock, 2),
            (Unlock, 8),
            (SetPassword, 8),
            (WakePrograms, 1),
        ];
        let all: Vec<_> =
            weighted.into_iter().flat_map(|(action, weight)| std::iter::repeat_n(action, weight)).collect();
        vec![rng.choose(&all)]
    }
}
