//! Regression sequences. Each once violated an invariant, so they run every time instead of depending on a lucky seed.

use super::Action::{self, *};
use super::Backup::{First, Latest};
use super::Restore::{Key, NewestForced, Token, User};
use super::TestKey::{self, OwnedByKms, Pair, SharedWithKms};

/// A scenario's name, its key, and its actions, none of which may be skipped.
pub type Scenario = (&'static str, TestKey, &'static [Action]);

pub const SCENARIOS: &[Scenario] = &[
    ("idle until the unlock", Pair, &[Lock, Unlock, WakePrograms]),
    ("idle until a new password", Pair, &[Lock, SetPassword, WakePrograms]),
    ("idle until a restore of the token", Pair, &[Lock, Unlock, Restore(Token, First), WakePrograms]),
    ("idle until a restore of the user", Pair, &[Lock, Unlock, Restore(User, First), WakePrograms]),
    (
        "a restore between login and lock",
        Pair,
        &[Lock, Unlock, WakePrograms, StartPrograms, Restore(Token, First), Lock, Unlock, WakePrograms],
    ),
    ("restores keep a lock", Pair, &[Lock, Restore(Token, First), Restore(User, First)]),
    ("a backup with a pending pair", Pair, &[BeginRotation, BackUp, FinishRotation, Restore(Token, Latest)]),
    (
        "a backup with a pending secret key",
        SharedWithKms,
        &[BeginRotation, BackUp, FinishRotation, Restore(Token, Latest)],
    ),
    (
        "a deleted user from before a rotation",
        Pair,
        &[BeginRotation, FinishRotation, DeleteOwner, Restore(User, First)],
    ),
    ("a KMS user from before a rotation", OwnedByKms, &[BeginRotation, Restore(User, First)]),
    (
        "a deleted KMS key from before a rotation",
        OwnedByKms,
        &[BeginRotation, DeleteKey, Restore(Key, First)],
    ),
    ("the active version is deleted", Pair, &[BeginRotation, FinishRotation, DeleteActive]),
    ("a backup from before --retire-now", Pair, &[RetireNow, Restore(Token, First)]),
    (
        "a version that a restore suspended is deleted, and restored again",
        SharedWithKms,
        &[RetireNow, Restore(Token, First), DeleteActive, Restore(Token, First)],
    ),
    ("KMS and a rotation that is given up", SharedWithKms, &[BeginRotation, AbortRotation]),
    ("a clone after a rotation", Pair, &[BeginRotation, ImportCertificate, Replicate]),
    (
        "a user from before two certificates",
        Pair,
        &[BeginRotation, BackUp, ImportCertificate, BeginRotation, ImportCertificate, Restore(User, Latest)],
    ),
    ("the newest survivor was never active", Pair, &[BeginRotation, RetireNow, DeleteActive, RotateSurvivor]),
    (
        "a given-up version comes back",
        SharedWithKms,
        &[BeginRotation, BackUp, AbortRotation, Restore(Key, Latest)],
    ),
    (
        "a pruned log, and a pending first rotation",
        Pair,
        &[BeginRotation, BackUp, DeleteKey, PruneLog, Restore(NewestForced, Latest)],
    ),
    (
        "a pruned log, and a version that was pending",
        Pair,
        &[
            BeginRotation,
            BackUp,
            FinishRotation,
            BeginRotation,
            FinishRotation,
            PruneLog,
            Restore(NewestForced, Latest),
        ],
    ),
    ("a pruned log, and a lock", Pair, &[Lock, PruneLog, Restore(Token, First)]),
    ("a pruned log, and a stolen password", Pair, &[Lock, SetPassword, PruneLog, Restore(Token, First)]),
    (
        "a pruned log, and a user's stolen password",
        Pair,
        &[Lock, SetPassword, PruneLog, Restore(User, First)],
    ),
    ("a pending version is replaced", Pair, &[BeginRotation, BackUp, Restore(NewestForced, Latest)]),
    ("the active version is deleted during a rotation", Pair, &[BeginRotation, DeleteActive]),
    (
        "a KMS key's active version is deleted during a rotation",
        SharedWithKms,
        &[BeginRotation, DeleteActive],
    ),
];
