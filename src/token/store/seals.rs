//! The seals of an open token: listing, adding and removing them, and exchanging the one in use.
//!
//! The exchange of a key file or passphrase file takes three steps. After each of them the configured file opens the
//! token:
//!
//! * The new key is written into a file beside the old one.
//! * A wrapping under the new key is added to the token's file, beside the old wrapping.
//! * In one write transaction, which shuts out every other exchange, the new key takes the old one's name and the old
//!   wrapping is removed.
//!
//! If a process is killed before the end of the last step, one wrapping too many is left. It names the one that it was
//! to replace, so the next exchange removes it.

use super::digest::State;
use super::provider::{self, Provider, Successor};
use super::wrapping::{self, Opened, Row, Wrapping};
use super::{Change, Keys, Store};
use std::collections::BTreeSet;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::config::SealConfig;

/// The most seals of a token: to open it, each may cost a run of Argon2id.
const MOST: usize = 8;

/// What may be shown of a seal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealInfo {
    pub number: u32,
    /// `None` if the row is damaged or of a newer version.
    pub provider: Option<Provider>,
    /// Seconds since 1970. `None` if the row is damaged or of a newer version.
    pub made: Option<u64>,
    pub state: SealState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SealState {
    /// The configured key or passphrase opens it.
    InUse,
    /// Not altered; another key or passphrase opens it.
    Intact,
    Altered,
    /// Left by an exchange that is in progress or was broken off.
    LeftOver,
}

/// An exchange in progress: the new key is in a file beside the old one.
pub struct Rotation {
    old: Opened,
    new: Wrapping,
    /// `None` if the passphrase stays, and only gets a new salt.
    successor: Option<Successor>,
}

fn changed() -> Error {
    Error::FunctionFailed.because("the token's seals were changed meanwhile by somebody else")
}

/// The numbers of the seals that exchanges of `old` left, however many were broken off, and `old` itself. Each seal says
/// which one it was to replace, and no number is given again while a later seal is there. So seals belong together that
/// replace one another, or the same one, which may be gone.
fn exchanged(old: &Row, rows: &[Row], keys: &Keys) -> BTreeSet<u32> {
    let replaces = |row: &Row| row.fields().map(|said| said.replaces).filter(|number| *number != 0);
    let intact = rows.iter().filter(|row| *row == old || row.intact(keys));
    let pairs: Vec<_> = intact.filter_map(|row| Some([row.number, replaces(row)?])).collect();
    let mut found = BTreeSet::from([old.number]);
    // Each round finds one more, or there are no more.
    for _ in &pairs {
        let more = pairs.iter().filter(|pair| pair.iter().any(|number| found.contains(number)));
        let more: Vec<u32> = more.flatten().copied().collect();
        found.extend(more);
    }
    found
}

impl Store {
    /// The seal that the configured key or passphrase opens, if any. Holds no lock while it tries them.
    pub fn opened_by(&self, config: &SealConfig) -> Result<Option<Opened>> {
        wrapping::find(|| self.read(wrapping::rows), self.keys.token, config)
    }

    /// All seals. `in_use`: the one that the configured key or passphrase opens.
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
    /// Adds a seal. `replaces` is the number of the seal that it is to replace, or 0. `ActionProhibited` if there are
    /// too many.
    fn insert_seal(&mut self, wrapping: &Wrapping, replaces: u32) -> Result<Row> {
        State::load(self.connection, self.keys)?;
        let rows = wrapping::rows(self.connection)?;
        if rows.len() >= MOST && replaces == 0 {
            return Err(Error::ActionProhibited
                .because(format_args!("a token has at most {MOST} seals: remove one that nobody needs")));
        }
        let greatest = rows.last().map_or(0, |row| row.number);
        let none_left =
            || Error::DeviceError.because("the file was altered: a seal has the greatest number there is");
        let number = greatest.checked_add(1).ok_or_else(none_left)?;
        wrapping.save(self.connection, self.keys, number, replaces)
    }

    /// Adds a seal and gives its number.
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
        // An exchange that was broken off leaves two seals, and only the one in use opens the token. If neither is in
        // use, the older one counts as good, because the key of the newer one never reached its place.
        let exchanged = in_use.map(|opened| exchanged(&opened.row, &rows, self.keys)).unwrap_or_default();
        let left_over = |row: &Row| row.is_successor(&rows) || exchanged.contains(&row.number);
        let opens = |row: &Row| is_used(row) || (row.intact(self.keys) && !left_over(row));
        if !rest.iter().any(opens) {
            return Err(Error::ActionProhibited.because(format_args!(
                "seal {number} is the last good one: without it nothing opens the token"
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
    /// Writes the new key or passphrase into a file beside the old one. Without a new passphrase the old one stays, and
    /// gets a new salt. `ActionProhibited` if it cannot be written from here, or if the new passphrase is the old one.
    pub fn begin(old: Opened, config: &SealConfig, new_passphrase: Option<Secret>) -> Result<Rotation> {
        let provider = Provider::of(config);
        if provider == Provider::Passphrase && new_passphrase.is_none() {
            let new = Wrapping::under(provider, &old.material)?;
            return Ok(Rotation { old, new, successor: None });
        }
        if new_passphrase.as_ref() == Some(&old.material) {
            return Err(Error::ActionProhibited.because("the new passphrase is the old one"));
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

    /// Whether there is a new key or passphrase, and not only a new salt.
    pub fn exchanges(&self) -> bool {
        self.successor.is_some()
    }

    /// Adds the new wrapping beside the old one, and gives its number. Only for an exchange with a new key or
    /// passphrase. The old wrapping must still be there: without it, the new one would look like a good seal if this
    /// process is killed now.
    pub fn add(&self, change: &mut Change<'_>) -> Result<u32> {
        if !wrapping::rows(change.connection)?.contains(&self.old.row) {
            return Err(changed());
        }
        change.insert_seal(&self.new, self.replaces()).map(|row| row.number)
    }

    /// The last step: puts the new key in the old one's place, and removes the old wrapping. `number` is what `add`
    /// gave. Gives the numbers of the seal in use and of the removed ones.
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

    /// Whether the new key may have taken the old one's place. Then its wrapping must stay, whatever failed. This is
    /// also so if the key cannot be read: the fault that stopped the exchange may have the same effect on reading.
    pub fn may_be_in_place(&self, config: &SealConfig) -> bool {
        let Some(successor) = &self.successor else { return false };
        provider::material(config).map_or(true, |now| now == successor.material)
    }
}
