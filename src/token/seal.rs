//! Seal management: officers add, rotate and remove the keys that unlock the token file. Other processes are
//! unaffected, because the file key that they hold does not change.

use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::policy::Operation;
use crate::records::login::check_login_valid;
use crate::transaction::WriteDurability;
use crate::{Access, Login, Token};
use std::path::Path;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::approval::acts;
use strongroom_model::config::{PassphraseSource, SealConfig};
use strongroom_protocol::admin::wording::format_timestamp;
use strongroom_store::{
    KeySlotKey, SealInfo, SealProvider, SealRotation, Store, UnlockedKeySlot, passphrase,
};

/// The result of rotating a seal (a key or passphrase that unlocks the token file).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealRotationResult {
    /// The number of the seal that is now in use.
    pub number: u32,
    pub provider: SealProvider,
    /// The numbers of the removed seals: the one previously in use, and leftovers of earlier rotations.
    pub removed: Vec<u32>,
    /// The file that keeps the old key or passphrase. `None` if the passphrase was kept and only got a new salt.
    pub set_aside: Option<std::path::PathBuf>,
}

fn build_seal_audit_entry(event: Event, number: u32, provider: SealProvider) -> PendingAuditEntry {
    PendingAuditEntry::of(event).detail("seal", number).detail("provider", provider.name())
}

/// Says in an act where a seal's secret comes from.
fn describe_source(seal: &SealConfig) -> String {
    let absolute = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    match seal {
        SealConfig::KeyFile(path) | SealConfig::DropInKeyFile(path) => {
            format!("the key file {}", absolute(path).display())
        }
        SealConfig::Credential { name, .. } => format!("the credential {name}"),
        SealConfig::Passphrase(PassphraseSource::File(path)) => {
            format!("the passphrase in {}", absolute(path).display())
        }
        SealConfig::Passphrase(PassphraseSource::Environment) => "a passphrase".to_owned(),
    }
}

fn format_seal_numbers(numbers: &[u32]) -> String {
    numbers.iter().map(u32::to_string).collect::<Vec<_>>().join(", ")
}

impl Token {
    /// Lists the seals (the keys and passphrases that unlock the token file), without their secrets. No login is
    /// needed, because anyone who can open the file can read this information.
    pub fn seals(&self) -> Result<Vec<SealInfo>> {
        let store = self.store()?;
        let in_use = store.unlock_key_slot(&self.config.seal).inspect_err(Error::log).unwrap_or_default();
        store.list_seals(in_use.as_ref())
    }

    /// Checks that the caller may manage seals (the keys that unlock the token file) and that the file is writable.
    /// Call this before creating any key file.
    fn authorize_seal_change<'a>(&self, access: Access<'a>) -> Result<(&'a Arc<Login>, Arc<Store>)> {
        let officer = Self::require_officer(access, Operation::ManageSeal)?;
        let store = self.store()?;
        if store.read_only() {
            let reason =
                "the token's file or directory cannot be written by this user: its seals are unchanged";
            return Err(Error::TokenWriteProtected.because(reason));
        }
        Ok((officer, store))
    }

    /// Adds a seal (another key or passphrase that unlocks the token file) and returns its number. Creates the key file
    /// if it is missing. Fails with `ArgumentsBad` if `seal` already unlocks the token.
    pub fn add_seal(&self, access: Access<'_>, seal: &SealConfig) -> Result<u32> {
        let (officer, store) = self.authorize_seal_change(access)?;
        let act = acts::SEAL_ADD.with(&[&describe_source(seal)]);
        self.check_officers_approval(Some(officer), &act)?;
        let wrapping = KeySlotKey::from_config(seal)?;
        if let Some(opened) = store.unlock_key_slot(seal)? {
            return Err(Error::ArgumentsBad
                .because(format_args!("this secret already opens seal {}", opened.number())));
        }
        self.write_act(&store, WriteDurability::OnDisk, |change| {
            check_login_valid(change, officer)?;
            self.require_officers_approval(change, Some(officer), || act)?;
            let number = change.add_seal(&wrapping)?;
            change.audit(
                Some(officer),
                build_seal_audit_entry(Event::SealAdded, number, wrapping.provider()),
            )?;
            Ok(number)
        })
    }

    /// Permanently removes a seal (a key or passphrase that unlocks the token file). Fails with `ArgumentsBad` if no
    /// seal has this number. Fails with `ActionProhibited` for the last valid seal and, unless `force` is set, for the
    /// configured one.
    pub fn remove_seal(&self, access: Access<'_>, number: u32, force: bool) -> Result<()> {
        let (officer, store) = self.authorize_seal_change(access)?;
        // With `force`, continue even if the configured key for unlocking the token file is unreadable: the officer may
        // be removing exactly that lost key.
        let in_use = match store.unlock_key_slot(&self.config.seal) {
            Err(error) if force => {
                error.log();
                None
            }
            known => known?,
        };
        let before = store.list_seals(in_use.as_ref())?;
        let removed = before.iter().find(|seal| seal.number == number);
        let provider = removed.and_then(|seal| seal.provider);
        self.write_act(&store, WriteDurability::OnDisk, |change| {
            check_login_valid(change, officer)?;
            change.remove_seal(number, in_use.as_ref(), &self.config.seal, force)?;
            self.require_officers_approval(change, Some(officer), || {
                // A number is used again after its seal is removed.
                let made = removed
                    .and_then(|seal| seal.created_at)
                    .map(|at| format!(", made {}", format_timestamp(at)));
                acts::SEAL_REMOVE
                    .with(&[&format!("{number}{}", made.unwrap_or_default()), &acts::yes_or_no(force)])
            })?;
            let gone = PendingAuditEntry::of(Event::SealRemoved).detail("seal", number);
            change.audit(
                Some(officer),
                provider.iter().fold(gone, |note, provider| note.detail("provider", provider.name())),
            )
        })
    }

    /// Rotates the seal in use. A key file gets a new key, and a passphrase file gets `new_passphrase`; without one,
    /// the passphrase is kept with a new salt. The configured file can unlock the token at every point during the
    /// rotation. Fails with `ActionProhibited` if the seal's source cannot be written: a credential or an environment
    /// variable.
    pub fn rotate_seal(
        &self,
        access: Access<'_>,
        new_passphrase: Option<Secret>,
    ) -> Result<SealRotationResult> {
        let (officer, store) = self.authorize_seal_change(access)?;
        let new = new_passphrase.map(|secret| passphrase(secret.to_vec())).transpose()?;
        let in_use = self.seal_in_use(&store)?;
        let act = acts::SEAL_ROTATE.with(&[&in_use.number(), &acts::yes_or_no(new.is_some())]);
        self.check_officers_approval(Some(officer), &act)?;
        let rotation = SealRotation::begin(in_use, &self.config.seal, new)?;
        let number = self.add_replacement_seal(officer, &store, &rotation)?;
        let finished = self.write_act(&store, WriteDurability::OnDisk, |change| {
            check_login_valid(change, officer)?;
            self.require_officers_approval(change, Some(officer), || act)?;
            let (number, removed) = rotation.finish(change, &self.config.seal, number)?;
            let note = build_seal_audit_entry(Event::SealRotated, number, rotation.provider())
                .detail("removed", format_seal_numbers(&removed));
            change.audit(Some(officer), note)?;
            Ok((number, removed))
        });
        if let (Err(_), Some(number)) = (&finished, number) {
            self.roll_back_replacement_seal(officer, &store, &rotation, number);
        }
        let provider = rotation.provider();
        let set_aside = rotation.set_aside_path();
        finished.map(|(number, removed)| SealRotationResult { number, provider, removed, set_aside })
    }

    fn seal_in_use(&self, store: &Store) -> Result<UnlockedKeySlot> {
        store.unlock_key_slot(&self.config.seal)?.ok_or_else(|| {
            Error::TokenNotRecognized
                .because("the configured seal key no longer opens the token: it was replaced or removed")
        })
    }

    /// Adds a seal under the new key and returns its number, or `None` if the key does not change.
    pub(crate) fn add_replacement_seal(
        &self,
        officer: &Arc<Login>,
        store: &Store,
        rotation: &SealRotation,
    ) -> Result<Option<u32>> {
        if !rotation.changes_key() {
            return Ok(None);
        }
        self.write(store, WriteDurability::OnDisk, |change| {
            check_login_valid(change, officer)?;
            let number = rotation.add_new_key_slot(change)?;
            let note = build_seal_audit_entry(Event::SealAdded, number, rotation.provider())
                .detail("replaces", rotation.replaced_seal_number());
            change.audit(Some(officer), note)?;
            Ok(Some(number))
        })
    }

    /// Removes the seal that `add_replacement_seal` created, after a failed rotation: its new key was never installed, so the
    /// seal is useless. If the removal fails too, or the key may have been installed, the next rotation cleans up.
    pub(crate) fn roll_back_replacement_seal(
        &self,
        officer: &Arc<Login>,
        store: &Store,
        rotation: &SealRotation,
        number: u32,
    ) {
        if rotation.may_have_installed_new_key(&self.config.seal) {
            return;
        }
        let _ = self
            .write(store, WriteDurability::OnDisk, |change| {
                change.remove_seal(number, None, &self.config.seal, true)?;
                change.audit(
                    Some(officer),
                    build_seal_audit_entry(Event::SealRemoved, number, rotation.provider()),
                )
            })
            .inspect_err(Error::log);
    }
}
