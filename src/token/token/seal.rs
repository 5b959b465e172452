//! The token's seals: officers add, exchange and remove what opens the token's file. Other processes go on undisturbed,
//! because they hold the file key, which stays the same.

use crate::audit::{Event, Note};
use crate::store::{Opened, Provider, Rotation, SealInfo, Store, Wrapping, passphrase};
use crate::token::policy::Operation;
use crate::token::records::login::still_good;
use crate::token::transaction::Durable;
use crate::token::{Access, Login, Token};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::config::SealConfig;

/// The result of an exchange.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealRotated {
    /// Number of the seal in use now.
    pub number: u32,
    pub provider: Provider,
    /// Numbers of the seals that were removed: the one that was in use, and what earlier exchanges left.
    pub removed: Vec<u32>,
    /// False when the passphrase stays and only gets a fresh salt.
    pub new_key: bool,
}

fn note(event: Event, number: u32, provider: Provider) -> Note {
    Note::of(event).detail("seal", number).detail("provider", provider.name())
}

fn listed(numbers: &[u32]) -> String {
    numbers.iter().map(u32::to_string).collect::<Vec<_>>().join(", ")
}

impl Token {
    /// All seals. This needs no login: whoever can open the file can read as much in it.
    pub fn seals(&self) -> Result<Vec<SealInfo>> {
        let store = self.store()?;
        let in_use = store.opened_by(&self.config.seal).unwrap_or_default();
        store.seals(in_use.as_ref())
    }

    /// Checks that the caller may manage seals and that the file can be written, before anything is made on the disk.
    fn for_seals<'a>(&self, access: Access<'a>) -> Result<(&'a Arc<Login>, Arc<Store>)> {
        let officer = Self::officer(access, Operation::ManageSeal)?;
        let store = self.store()?;
        if store.read_only() {
            let why = "the token's file or folder cannot be written by this user: its seals stay as they are";
            return Err(Error::TokenWriteProtected.because(why));
        }
        Ok((officer, store))
    }

    /// Adds a seal and answers its number. A missing key file is made. `ArgumentsBad` when `seal` opens the token
    /// already.
    pub fn add_seal(&self, access: Access<'_>, seal: &SealConfig) -> Result<u32> {
        let (officer, store) = self.for_seals(access)?;
        let wrapping = Wrapping::fresh(seal)?;
        if let Some(opened) = store.opened_by(seal)? {
            return Err(
                Error::ArgumentsBad.because(format_args!("this opens seal {} already", opened.number()))
            );
        }
        self.write(&store, Durable::OnDisk, |change| {
            still_good(change, officer)?;
            let number = change.add_seal(&wrapping)?;
            change.audit(Some(officer), note(Event::SealAdded, number, wrapping.provider()))?;
            Ok(number)
        })
    }

    /// Removes a seal for good. `ArgumentsBad` when no seal has this number. `ActionProhibited` for the last good one
    /// and, without `force`, for the one that this configuration names.
    pub fn remove_seal(&self, access: Access<'_>, number: u32, force: bool) -> Result<()> {
        let (officer, store) = self.for_seals(access)?;
        // With `force`, an unreadable configured key is no obstacle: it may be the very one that was lost.
        let in_use = match store.opened_by(&self.config.seal) {
            Err(_) if force => None,
            known => known?,
        };
        let before = store.seals(in_use.as_ref())?;
        let provider = before.iter().find(|seal| seal.number == number).and_then(|seal| seal.provider);
        self.write(&store, Durable::OnDisk, |change| {
            still_good(change, officer)?;
            change.remove_seal(number, in_use.as_ref(), &self.config.seal, force)?;
            let gone = Note::of(Event::SealRemoved).detail("seal", number);
            change.audit(
                Some(officer),
                provider.iter().fold(gone, |note, provider| note.detail("provider", provider.name())),
            )
        })
    }

    /// Exchanges the seal in use. A key file gets a fresh key, a passphrase file gets `new_passphrase`. Without one,
    /// the passphrase stays and gets a fresh salt. The configured file opens the token at every moment.
    /// `ActionProhibited` for what cannot be written from here: a credential or an environment variable.
    pub fn rotate_seal(&self, access: Access<'_>, new_passphrase: Option<Secret>) -> Result<SealRotated> {
        let (officer, store) = self.for_seals(access)?;
        let new = new_passphrase.map(|words| passphrase(words.to_vec())).transpose()?;
        let rotation = Rotation::begin(self.seal_in_use(&store)?, &self.config.seal, new)?;
        let number = self.add_successor(officer, &store, &rotation)?;
        let finished = self.write(&store, Durable::OnDisk, |change| {
            still_good(change, officer)?;
            let (number, removed) = rotation.finish(change, &self.config.seal, number)?;
            let note =
                note(Event::SealRotated, number, rotation.provider()).detail("removed", listed(&removed));
            change.audit(Some(officer), note)?;
            Ok((number, removed))
        });
        if let (Err(_), Some(number)) = (&finished, number) {
            self.forget_successor(officer, &store, &rotation, number);
        }
        let (provider, new_key) = (rotation.provider(), rotation.exchanges());
        finished.map(|(number, removed)| SealRotated { number, provider, removed, new_key })
    }

    fn seal_in_use(&self, store: &Store) -> Result<Opened> {
        store.opened_by(&self.config.seal)?.ok_or_else(|| {
            Error::TokenNotRecognized.because(
                "the seal key that is configured opens the token no more: it was exchanged or removed",
            )
        })
    }

    /// Adds a seal under the new key and answers its number; `None` when the key stays.
    pub(in crate::token) fn add_successor(
        &self,
        officer: &Arc<Login>,
        store: &Store,
        rotation: &Rotation,
    ) -> Result<Option<u32>> {
        if !rotation.exchanges() {
            return Ok(None);
        }
        self.write(store, Durable::OnDisk, |change| {
            still_good(change, officer)?;
            let number = rotation.add(change)?;
            let note =
                note(Event::SealAdded, number, rotation.provider()).detail("replaces", rotation.replaces());
            change.audit(Some(officer), note)?;
            Ok(Some(number))
        })
    }

    /// Removes the seal that `add_successor` made, after a failure: its new key is not in its place, so the seal opens
    /// nothing. If that cannot be written either, or if the key may be in its place, the next exchange removes what is
    /// left.
    pub(in crate::token) fn forget_successor(
        &self,
        officer: &Arc<Login>,
        store: &Store,
        rotation: &Rotation,
        number: u32,
    ) {
        if rotation.may_be_in_place(&self.config.seal) {
            return;
        }
        let _ = self.write(store, Durable::OnDisk, |change| {
            change.remove_seal(number, None, &self.config.seal, true)?;
            change.audit(Some(officer), note(Event::SealRemoved, number, rotation.provider()))
        });
    }
}
