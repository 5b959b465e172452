//! The keys under test, and what owners, officers and programs do in a sequence.

use crate::seeded_rng::SeededRng;

/// The user who owns the key store, and as whom `kms serve` runs.
pub const KMS_USER: &str = "bob";

/// The key that a sequence works on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestKey {
    /// A P-256 key pair with a certificate.
    Pair,
    /// An AES key in the key store, which its owner shares with [`KMS_USER`].
    SharedWithKms,
    /// An AES key in the key store, which [`KMS_USER`] owns.
    OwnedByKms,
}

impl TestKey {
    pub const ALL: [TestKey; 3] = [TestKey::Pair, TestKey::SharedWithKms, TestKey::OwnedByKms];

    /// The label of the active version, and the key's id in the key store.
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
    /// `--only-key --force`, which also replaces versions that exist.
    KeyForced,
    /// Like `KeyForced`, but names the newest version in the backup, which may be pending. The other options name the
    /// oldest.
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
    /// Imports a certificate for the pending version, or else renews that of the active one.
    ImportCertificate,
    /// Deletes only the active version, with `key delete --only`.
    DeleteActive,
    DeleteOldestRetired,
    DeleteKey,
    /// Resumes each suspended version.
    Resume,
    /// Copies the key to the clone.
    Replicate,
    BackUp,
    Restore(Restore, Backup),
    DeleteOwner,
    /// Programs log in as the owner, and make no call until [`Action::WakePrograms`].
    StartPrograms,
    /// Locks the owner. Starts the programs first, unless they are idle already.
    Lock,
    Unlock,
    SetPassword,
    WakePrograms,
}

impl Action {
    /// The actions that end every sequence. They unlock the owner and make the key usable again, so that a lock, a
    /// suspension or a missing active version cannot hide a violation.
    pub const RECOVERY: [Action; 4] =
        [Action::Unlock, Action::WakePrograms, Action::Resume, Action::RotateSurvivor];

    /// The next actions of a random sequence. Single actions would seldom put a backup in the middle of a rotation, so
    /// some choices are a whole rotation with a backup, and the restore that follows.
    pub fn random(rng: &mut SeededRng) -> Vec<Action> {
        use self::Restore::{Key, KeyForced, NewestForced, Token, User};
        use Action::*;
        let kind = rng.choose(&[Token, Token, User, Key, KeyForced, NewestForced]);
        if rng.next_below(12) == 0 {
            let end =
                rng.choose(&[FinishRotation, FinishRotation, ImportCertificate, AbortRotation, RetireNow]);
            return vec![BeginRotation, BackUp, end, Restore(kind, Backup::Latest)];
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
