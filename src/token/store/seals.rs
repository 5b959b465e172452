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

use super::digest::State;
use super::provider::{self, Provider, Successor};
use super::wrapping::{self, Opened, Row, Wrapping};
use super::{Change, Keys, Store};
use std::collections::BTreeSet;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::config::SealConfig;

/// Limit on seals per token, because opening the token may cost one Argon2id run per seal.
const MOST: usize = 8;

/// The non-secret description of a seal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealInfo {
    pub number: u32,
    /// `None` if the row is damaged or of a newer version.
    pub provider: Option<Provider>,
    /// Creation time in Unix seconds. `None` if the row is corrupt or of a newer version.
    pub made: Option<u64>,
    pub state: SealState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SealState {
    /// The configured key or passphrase opens it.
    InUse,
    /// Authentic, but opened by a different key or passphrase.
    Intact,
    Altered,
    /// Left by a rotation that is in progress or was interrupted.
    LeftOver,
}

/// A seal rotation in progress. The new key is staged in a file next to the old one.
pub struct Rotation {
    old: Opened,
    new: Wrapping,
    /// `None` if the passphrase is kept and only the salt changes.
    successor: Option<Successor>,
}

fn changed() -> Error {
    Error::FunctionFailed.because("another process changed the token's seals in the meantime")
}

/// Returns the numbers of `old` and of all seals left by interrupted rotations of it. Each seal records which one it
/// replaces, and numbers are not reused while a later seal exists. Seals are therefore related if one replaces the
/// other, or if both replace the same seal, which may have been deleted.
fn exchanged(old: &Row, rows: &[Row], keys: &Keys) -> BTreeSet<u32> {
    let replaces = |row: &Row| row.fields().map(|said| said.replaces).filter(|number| *number != 0);
    let intact = rows.iter().filter(|row| *row == old || row.intact(keys));
    let pairs: Vec<_> = intact.filter_map(|row| Some([row.number, replaces(row)?])).collect();
    let mut found = BTreeSet::from([old.number]);
    // Transitive closure: each round adds at least one seal until none is left to add.
    for _ in &pairs {
        let more = pairs.iter().filter(|pair| pair.iter().any(|number| found.contains(number)));
        let more: Vec<u32> = more.flatten().copied().collect();
        found.extend(more);
    }
    found
}

impl Store {
    /// Returns the seal that the configured key or passphrase opens, if any. Holds no lock while trying them.
    pub fn opened_by(&self, config: &SealConfig) -> Result<Option<Opened>> {
        wrapping::find(|| self.read(wrapping::rows), self.keys.token, config)
    }

    /// Lists all seals. `in_use` is the one that the configured key or passphrase opens.
    pub fn seals(&self, in_use: Option<&Opened>) -> Result<Vec<SealInfo>> {
        let rows = self.read(wrapping::rows)?;
        let exchanged = in_use.map(|opened| exchanged(&opened.row, &rows, &self.keys)).unwrap_or_default();
        let state = |row: &Row| {
            if in_use.is_some_and(|opened| opened.row == *row) {
                return SealState::InUse;
            }
            match row.intact(&self.keys) {
                false => SealState::Altered,
                _ if exchanged.contains(&row.number) => SealState::LeftOver,
                _ if row.is_successor(&rows) => SealState::LeftOver,
                true => SealState::Intact,
            }
        };
        let info = |row: &Row| {
            let said = row.fields();
            SealInfo {
                number: row.number,
                provider: said.as_ref().map(|said| said.provider),
                made: said.map(|said| said.made),
                state: state(row),
            }
        };
        Ok(rows.iter().map(info).collect())
    }
}

impl Change<'_> {
    /// Adds a seal. `replaces` is the number of the seal that it will replace, or 0. Returns `ActionProhibited` if the
    /// limit is reached.
    fn insert_seal(&mut self, wrapping: &Wrapping, replaces: u32) -> Result<Row> {
        State::load(self.connection, self.keys)?;
        let rows = wrapping::rows(self.connection)?;
        if rows.len() >= MOST && replaces == 0 {
            return Err(Error::ActionProhibited
                .because(format_args!("a token has at most {MOST} seals: remove one that nobody needs")));
        }
        let greatest = rows.last().map_or(0, |row| row.number);
        let none_left =
            || Error::DeviceError.because("the file was altered: a seal has the highest possible number");
        let number = greatest.checked_add(1).ok_or_else(none_left)?;
        wrapping.save(self.connection, self.keys, number, replaces)
    }

    /// Adds a seal and returns its number.
    pub fn add_seal(&mut self, wrapping: &Wrapping) -> Result<u32> {
        self.insert_seal(wrapping, 0).map(|row| row.number)
    }

    /// Removes a seal and overwrites its bytes. `ArgumentsBad` if there is none with this number. `ActionProhibited` if
    /// no other seal would open the token, and, without `force`, for the seal in use.
    pub fn remove_seal(
        &mut self,
        number: u32,
        in_use: Option<&Opened>,
        config: &SealConfig,
        force: bool,
    ) -> Result<()> {
        State::load(self.connection, self.keys)?;
        let rows = wrapping::rows(self.connection)?;
        let (gone, rest): (Vec<Row>, Vec<Row>) = rows.iter().cloned().partition(|row| row.number == number);
        if gone.is_empty() {
            return Err(Error::ArgumentsBad.because(format_args!("there is no seal {number}")));
        }
        if in_use.is_some_and(|opened| !opened.still_true(&rows, config)) {
            return Err(changed());
        }
        let is_used = |row: &Row| in_use.is_some_and(|opened| opened.row == *row);
        // An interrupted rotation leaves two seals, of which only the one in use opens the token. If neither is in use,
        // the older one counts as valid, because the newer one's key file was never installed.
        let exchanged = in_use.map(|opened| exchanged(&opened.row, &rows, self.keys)).unwrap_or_default();
        let left_over = |row: &Row| row.is_successor(&rows) || exchanged.contains(&row.number);
        let opens = |row: &Row| is_used(row) || (row.intact(self.keys) && !left_over(row));
        if !rest.iter().any(opens) {
            return Err(Error::ActionProhibited.because(format_args!(
                "seal {number} is the last good one: without it the token cannot be opened"
            )));
        }
        if !force && gone.iter().any(is_used) {
            return Err(Error::ActionProhibited.because(format_args!(
                "seal {number} is the one that this configuration opens the token with"
            )));
        }
        self.removed = true;
        gone.iter().try_for_each(|row| row.delete(self.connection))
    }
}

impl Rotation {
    /// Stages the new key or passphrase in a file next to the old one. If no new passphrase is given, the old one is
    /// kept with a new salt. Returns `ActionProhibited` if the source cannot be written, or if the new passphrase
    /// equals the old one.
    pub fn begin(old: Opened, config: &SealConfig, new_passphrase: Option<Secret>) -> Result<Rotation> {
        let provider = Provider::of(config);
        if provider == Provider::Passphrase && new_passphrase.is_none() {
            let new = Wrapping::under(provider, &old.material)?;
            return Ok(Rotation { old, new, successor: None });
        }
        if new_passphrase.as_ref() == Some(&old.material) {
            return Err(Error::ActionProhibited.because("the new passphrase is the same as the old one"));
        }
        let successor = Successor::write(config, new_passphrase)?;
        let new = Wrapping::under(provider, &successor.material)?;
        Ok(Rotation { old, new, successor: Some(successor) })
    }

    /// The number of the seal that is replaced.
    pub fn replaces(&self) -> u32 {
        self.old.row.number
    }

    pub fn provider(&self) -> Provider {
        self.new.provider()
    }

    /// Returns whether the key or passphrase changes, rather than only the salt.
    pub fn exchanges(&self) -> bool {
        self.successor.is_some()
    }

    /// Adds the new key slot alongside the old one, and returns its number. Only for a rotation with a new key or
    /// passphrase. The old slot must still exist; otherwise the new one would look like a valid seal if this process
    /// were killed now.
    pub fn add(&self, change: &mut Change<'_>) -> Result<u32> {
        if !wrapping::rows(change.connection)?.contains(&self.old.row) {
            return Err(changed());
        }
        change.insert_seal(&self.new, self.replaces()).map(|row| row.number)
    }

    /// Completes the rotation: installs the new key file and deletes the old key slot. `number` is the result of `add`.
    /// Returns the numbers of the seal now in use and of the deleted seals.
    pub fn finish(
        &self,
        change: &mut Change<'_>,
        config: &SealConfig,
        number: Option<u32>,
    ) -> Result<(u32, Vec<u32>)> {
        State::load(change.connection, change.keys)?;
        let rows = wrapping::rows(change.connection)?;
        if !self.old.still_true(&rows, config) {
            return Err(changed());
        }
        let number = match (&self.successor, number) {
            (Some(successor), Some(number)) => {
                let ours = |row: &&Row| row.number == number && row.intact(change.keys);
                let said = rows.iter().find(ours).and_then(Row::fields);
                if said.is_none_or(|said| said.replaces != self.replaces()) {
                    return Err(changed());
                }
                successor.put_in_place()?;
                number
            }
            _ => change.insert_seal(&self.new, self.replaces())?.number,
        };
        change.removed = true;
        let exchanged = exchanged(&self.old.row, &rows, change.keys);
        let mut gone = Vec::new();
        for row in rows.iter().filter(|row| row.number != number) {
            let swept = row.intact(change.keys) && exchanged.contains(&row.number);
            if *row == self.old.row || swept {
                row.delete(change.connection)?;
                gone.push(row.number);
            }
        }
        Ok((number, gone))
    }

    /// Returns whether the new key file may have been installed, in which case its key slot must be kept. Also true if
    /// the key file is unreadable, since the failure that stopped the rotation may affect reading too.
    pub fn may_be_in_place(&self, config: &SealConfig) -> bool {
        let Some(successor) = &self.successor else { return false };
        provider::material(config).map_or(true, |now| now == successor.material)
    }
}
