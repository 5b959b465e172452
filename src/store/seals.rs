//! Management of an open token's seals: listing, adding, removing, and rotating the one in use.
//!
//! Rotating a key file or passphrase file takes three steps. The configured file can open the token after each of them:
//!
//! * The new key is written to a temporary file next to the old one.
//! * A key slot for the new key is added to the token file, alongside the old slot.
//! * In one write transaction, which excludes other rotations, the new key file replaces the old one and the old slot
//!   is deleted.
//!
//! A process killed before the last step completes leaves one extra key slot. That slot records which one it was meant
//! to replace, so the next rotation removes it.

use super::digest::StateRow;
use super::key_slot::{self, KeySlotKey, KeySlotRow, UnlockedKeySlot};
use super::provider::{self, SealProvider, StagedSealKey};
use super::{Store, StoreKeys, WriteTransaction};
use std::collections::BTreeSet;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::config::{SealConfig, passphrase_spellings};

/// The maximum number of seals (keys or passphrases that can open the token file). Opening the token may cost one
/// Argon2id run per seal.
const MAX_SEALS: usize = 8;

/// Non-secret information about one seal, meaning a key or passphrase that can open the token file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealInfo {
    pub number: u32,
    /// Whether the seal is a key or a passphrase. `None` if its row in the token file is damaged or has a newer format.
    pub provider: Option<SealProvider>,
    /// Creation time in Unix seconds. `None` if the row is corrupt or of a newer version.
    pub created_at: Option<u64>,
    pub state: SealState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SealState {
    /// This is the seal that the configured key or passphrase opens, so it is the one that currently unlocks the token
    /// file.
    InUse,
    /// The seal passes its integrity check, but belongs to a key or passphrase other than the configured one.
    Intact,
    Altered,
    /// The seal is left over from a rotation of the key or passphrase that is still in progress or was interrupted.
    LeftOver,
}

/// The state of a rotation of the key or passphrase that unlocks the token file. Until the rotation finishes, the new
/// key is kept in a temporary file next to the old one.
pub struct SealRotation {
    old: UnlockedKeySlot,
    new: KeySlotKey,
    /// The new key or passphrase, in its temporary file. `None` if the passphrase is kept and only its salt changes.
    staged_key: Option<StagedSealKey>,
}

fn build_concurrent_change_error() -> Error {
    Error::FunctionFailed.because(
        "another process changed the token's seals in the meantime (the keys and passphrases that open it)",
    )
}

/// Returns the numbers of `old` and of all seals left over from interrupted rotations of `old`.
///
/// Each seal records the number of the seal that it replaces, and a number is not reused while a later seal exists. Two
/// seals therefore belong to the same group if one replaces the other, or if both replace the same seal, even a deleted
/// one.
fn find_seals_in_same_rotation(old: &KeySlotRow, rows: &[KeySlotRow], keys: &StoreKeys) -> BTreeSet<u32> {
    let replaces =
        |row: &KeySlotRow| row.fields().map(|fields| fields.replaces).filter(|number| *number != 0);
    let intact = rows.iter().filter(|row| *row == old || row.is_authentic(keys));
    let pairs: Vec<_> = intact.filter_map(|row| Some([row.number, replaces(row)?])).collect();
    let mut found = BTreeSet::from([old.number]);
    // Repeatedly add every seal that replaces, or is replaced by, one already found. One round per pair is enough to
    // reach them all.
    for _ in &pairs {
        let more = pairs.iter().filter(|pair| pair.iter().any(|number| found.contains(number)));
        let more: Vec<u32> = more.flatten().copied().collect();
        found.extend(more);
    }
    found
}

impl Store {
    /// Returns the key slot (wrapped copy of the file key) that the configured key or passphrase opens, or `None` if it
    /// opens none. No lock is held during key derivation.
    pub fn unlock_key_slot(&self, config: &SealConfig) -> Result<Option<UnlockedKeySlot>> {
        key_slot::unlock_with_configured_key(|| self.read(key_slot::key_slot_rows), self.keys.token, config)
    }

    /// Lists the token's seals (the keys and passphrases that can open it). `in_use` is the seal that the current
    /// configuration opens, if any.
    pub fn list_seals(&self, in_use: Option<&UnlockedKeySlot>) -> Result<Vec<SealInfo>> {
        let rows = self.read(key_slot::key_slot_rows)?;
        let rotation_group = in_use
            .map(|opened| find_seals_in_same_rotation(&opened.row, &rows, &self.keys))
            .unwrap_or_default();
        let state = |row: &KeySlotRow| {
            if in_use.is_some_and(|opened| opened.row == *row) {
                return SealState::InUse;
            }
            match row.is_authentic(&self.keys) {
                false => SealState::Altered,
                _ if rotation_group.contains(&row.number) => SealState::LeftOver,
                _ if row.is_pending_replacement(&rows) => SealState::LeftOver,
                true => SealState::Intact,
            }
        };
        let info = |row: &KeySlotRow| {
            let fields = row.fields();
            SealInfo {
                number: row.number,
                provider: fields.as_ref().map(|fields| fields.provider),
                created_at: fields.map(|fields| fields.created_at),
                state: state(row),
            }
        };
        Ok(rows.iter().map(info).collect())
    }
}

impl WriteTransaction<'_> {
    /// Adds a seal: a copy of the file key wrapped under `wrapping`. `replaces` is the number of the seal that it will
    /// replace, or 0. Returns `ActionProhibited` if the token already has the maximum number of seals.
    fn insert_seal(&mut self, wrapping: &KeySlotKey, replaces: u32) -> Result<KeySlotRow> {
        StateRow::load(self.connection, self.keys)?;
        let rows = key_slot::key_slot_rows(self.connection)?;
        if rows.len() >= MAX_SEALS && replaces == 0 {
            return Err(Error::ActionProhibited.because(format_args!(
                "a token can have at most {MAX_SEALS} seals (keys or passphrases that open it): remove an unused \
                 seal first"
            )));
        }
        let greatest = rows.last().map_or(0, |row| row.number);
        let none_left = || {
            Error::DeviceError.because("cannot add a seal: an existing seal has the highest possible number, so the token file was altered")
        };
        let number = greatest.checked_add(1).ok_or_else(none_left)?;
        wrapping.save(self.connection, self.keys, number, replaces)
    }

    /// Allows another key or passphrase to open the token file, and returns the number of the new seal.
    pub fn add_seal(&mut self, wrapping: &KeySlotKey) -> Result<u32> {
        self.insert_seal(wrapping, 0).map(|row| row.number)
    }

    /// Removes a seal, so that its key or passphrase no longer opens the token file. Returns `ArgumentsBad` if no seal
    /// has this number. Returns `ActionProhibited` if it is the last valid seal, or if the current configuration uses
    /// it and `force` is not set.
    pub fn remove_seal(
        &mut self,
        number: u32,
        in_use: Option<&UnlockedKeySlot>,
        config: &SealConfig,
        force: bool,
    ) -> Result<()> {
        StateRow::load(self.connection, self.keys)?;
        let rows = key_slot::key_slot_rows(self.connection)?;
        let (removed, rest): (Vec<KeySlotRow>, Vec<KeySlotRow>) =
            rows.iter().cloned().partition(|row| row.number == number);
        if removed.is_empty() {
            return Err(Error::ArgumentsBad.because(format_args!("there is no seal {number}")));
        }
        if in_use.is_some_and(|opened| !opened.is_still_current(&rows, config)) {
            return Err(build_concurrent_change_error());
        }
        let is_used = |row: &KeySlotRow| in_use.is_some_and(|opened| opened.row == *row);
        // Find the seals left over from an interrupted key rotation, which must not count as able to open the token. Of
        // the rotation's two seals, the valid one is the one in use, or else the older one.
        let rotation_group = in_use
            .map(|opened| find_seals_in_same_rotation(&opened.row, &rows, self.keys))
            .unwrap_or_default();
        let left_over =
            |row: &KeySlotRow| row.is_pending_replacement(&rows) || rotation_group.contains(&row.number);
        let opens = |row: &KeySlotRow| is_used(row) || (row.is_authentic(self.keys) && !left_over(row));
        if !rest.iter().any(opens) {
            return Err(Error::ActionProhibited.because(format_args!(
                "seal {number} is the last valid seal: without it the token cannot be opened"
            )));
        }
        if !force && removed.iter().any(is_used) {
            return Err(Error::ActionProhibited.because(format_args!(
                "seal {number} is in use: the current configuration opens the token with it"
            )));
        }
        self.removed = true;
        removed.iter().try_for_each(|row| row.delete(self.connection))
    }
}

impl SealRotation {
    /// Stages the new key or passphrase in a file next to the old one. If no new passphrase is given, the old one is
    /// kept with a new salt. Returns `ActionProhibited` if the source cannot be written, or if the new passphrase
    /// equals the old one.
    pub fn begin(
        old: UnlockedKeySlot,
        config: &SealConfig,
        new_passphrase: Option<Secret>,
    ) -> Result<SealRotation> {
        let provider = SealProvider::of(config);
        if provider == SealProvider::Passphrase && new_passphrase.is_none() {
            let new = KeySlotKey::from_material(provider, &old.material)?;
            return Ok(SealRotation { old, new, staged_key: None });
        }
        if new_passphrase.as_ref().is_some_and(|new| passphrase_spellings(&old.material).contains(new)) {
            return Err(Error::ActionProhibited.because("the new passphrase is the same as the old one"));
        }
        let staged_key = StagedSealKey::stage(config, new_passphrase)?;
        let new = KeySlotKey::from_material(provider, &staged_key.material)?;
        Ok(SealRotation { old, new, staged_key: Some(staged_key) })
    }

    /// Returns the number of the old seal (key slot) that this rotation replaces.
    pub fn replaced_seal_number(&self) -> u32 {
        self.old.row.number
    }

    pub fn provider(&self) -> SealProvider {
        self.new.provider()
    }

    /// Returns whether the key or passphrase changes, rather than only the salt.
    pub fn changes_key(&self) -> bool {
        self.staged_key.is_some()
    }

    /// Returns the file that keeps the old key or passphrase, if that changes.
    pub fn set_aside_path(&self) -> Option<std::path::PathBuf> {
        self.staged_key.as_ref().map(StagedSealKey::set_aside_path)
    }

    /// Adds a key slot for the new key or passphrase alongside the old slot, and returns its number. Do not call this
    /// if only the salt changes.
    ///
    /// Fails if the old slot no longer exists. Otherwise, a crash before the new key file is installed would leave a
    /// slot that looks valid but that no key opens.
    pub fn add_new_key_slot(&self, change: &mut WriteTransaction<'_>) -> Result<u32> {
        if !key_slot::key_slot_rows(change.connection)?.contains(&self.old.row) {
            return Err(build_concurrent_change_error());
        }
        change.insert_seal(&self.new, self.replaced_seal_number()).map(|row| row.number)
    }

    /// Completes the rotation: installs the new key file and deletes the old key slot. `number` is the result of
    /// `add_new_key_slot`. Returns the numbers of the seal now in use and of the deleted seals.
    pub fn finish(
        &self,
        change: &mut WriteTransaction<'_>,
        config: &SealConfig,
        number: Option<u32>,
    ) -> Result<(u32, Vec<u32>)> {
        StateRow::load(change.connection, change.keys)?;
        let rows = key_slot::key_slot_rows(change.connection)?;
        if !self.old.is_still_current(&rows, config) {
            return Err(build_concurrent_change_error());
        }
        let number = match (&self.staged_key, number) {
            (Some(staged_key), Some(number)) => {
                let ours = |row: &&KeySlotRow| row.number == number && row.is_authentic(change.keys);
                let fields = rows.iter().find(ours).and_then(KeySlotRow::fields);
                if fields.is_none_or(|fields| fields.replaces != self.replaced_seal_number()) {
                    return Err(build_concurrent_change_error());
                }
                staged_key.install()?;
                number
            }
            _ => change.insert_seal(&self.new, self.replaced_seal_number())?.number,
        };
        change.removed = true;
        let rotation_group = find_seals_in_same_rotation(&self.old.row, &rows, change.keys);
        let mut removed = Vec::new();
        for row in rows.iter().filter(|row| row.number != number) {
            let swept = row.is_authentic(change.keys) && rotation_group.contains(&row.number);
            if *row == self.old.row || swept {
                row.delete(change.connection)?;
                removed.push(row.number);
            }
        }
        Ok((number, removed))
    }

    /// Returns whether the new key file may already have replaced the old one, in which case its key slot must not be
    /// deleted. To be safe, it also returns `true` if the key file cannot be read.
    pub fn may_have_installed_new_key(&self, config: &SealConfig) -> bool {
        let Some(staged_key) = &self.staged_key else { return false };
        provider::load_key_material(config)
            .inspect_err(Error::log)
            .map_or(true, |now| now == staged_key.material)
    }
}
