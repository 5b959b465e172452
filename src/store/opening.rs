//! Creating, reinitialising and opening a token file.

use super::checkpoints::{CheckpointState, READER_TIMEOUT};
use super::connection::FORK_LOCK;
use super::connector::Connector;
use super::encryption::StoreKeys;
use super::key_slot::{self, KeySlotKey};
use super::provider::{self, SealProvider};
use super::{
    KnownDamage, MAX_READ_ATTEMPTS, NO_DATA_VERSION, Store, WalRemedy, WriteTransaction, change,
    next_connection_serial,
};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32};
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::{Mutex, Rank};
use strongroom_crypto::Secret;
use strongroom_model::config::SlotConfig;

impl Store {
    /// Returns whether a non-empty token file exists. Also true if permission is denied, so that opening the file
    /// reports that error.
    pub fn exists(config: &SlotConfig) -> bool {
        let found = std::fs::metadata(&config.path);
        found.map_or_else(|error| error.kind() == std::io::ErrorKind::PermissionDenied, |file| file.len() > 0)
    }

    /// Returns `DeviceRemoved` if the open file is no longer at its path.
    pub fn check_not_moved(&self) -> Result<()> {
        self.connector.check_not_moved()
    }

    /// Atomically creates a token file with the records that `populate` writes. Also creates the key file, with mode
    /// 0600, if it is missing.
    ///
    /// An existing file is reinitialised in one transaction, as an empty token with a new file key. The keys of other
    /// processes that have it open then no longer decrypt anything.
    pub fn create(
        config: &SlotConfig,
        populate: impl FnOnce(&mut WriteTransaction<'_>) -> Result<()>,
    ) -> Result<Store> {
        Self::create_with_keys(config, StoreKeys::random()?, populate)
    }

    pub(super) fn create_with_keys(
        config: &SlotConfig,
        keys: StoreKeys,
        populate: impl FnOnce(&mut WriteTransaction<'_>) -> Result<()>,
    ) -> Result<Store> {
        Self::create_with_seal_material(
            config,
            keys,
            &provider::load_or_create_material(&config.seal)?,
            populate,
        )
    }

    /// Creates the token, protected by the seal key or passphrase in `material`. Returns `FunctionFailed` if another
    /// process has rotated the configured seal key since `material` was read, because the new token could then never be
    /// opened.
    pub(super) fn create_with_seal_material(
        config: &SlotConfig,
        keys: StoreKeys,
        material: &Secret,
        populate: impl FnOnce(&mut WriteTransaction<'_>) -> Result<()>,
    ) -> Result<Store> {
        let wrapping = KeySlotKey::from_material(SealProvider::of(&config.seal), material)?;
        let _gate = FORK_LOCK.read();
        if Self::exists(config) {
            let (connector, _) = Connector::open(config)?;
            let mut connection = connector.writer()?;
            change::with_write_transaction(&connection, &keys, |change| {
                if provider::load_key_material(&config.seal)? != *material {
                    return Err(Error::FunctionFailed.because(
                        "another process replaced the seal key in the meantime: the token is unchanged; try again",
                    ));
                }
                change.reset_to_new_token(&wrapping)?;
                populate(change)
            })?;
            let _ = connector.empty_wal(&mut connection, READER_TIMEOUT);
            return Ok(Store::from_new_token(connector, keys));
        }
        Self::create_new_file(config, keys, &wrapping, populate)
    }

    /// Atomically creates a new file with these keys.
    pub(super) fn create_new_file(
        config: &SlotConfig,
        keys: StoreKeys,
        wrapping: &KeySlotKey,
        populate: impl FnOnce(&mut WriteTransaction<'_>) -> Result<()>,
    ) -> Result<Store> {
        let connector = Connector::create(config, |connection| {
            change::with_write_transaction(connection, &keys, |change| {
                change.reset_to_new_token(wrapping)?;
                populate(change)
            })
        })?;
        Ok(Store::from_new_token(connector, keys))
    }

    /// Forgets the damage of the token that was at this path before.
    fn from_new_token(connector: Connector, keys: StoreKeys) -> Store {
        let store = Store::from_parts(connector, keys);
        store.keys.damage.update(|known| *known = KnownDamage::default());
        store
    }

    /// Opens a token file, in time independent of the number of records. The token is opened read-only if the file or
    /// its directory is not writable, or the disk is full.
    ///
    /// Errors, each logged with advice: `TokenNotRecognized` if the key or passphrase is missing, unreadable or wrong,
    /// or the file is not a token file or has a newer format; `DeviceError` if it is corrupt.
    pub fn open(config: &SlotConfig) -> Result<Store> {
        let _gate = FORK_LOCK.read();
        for _ in 0..MAX_READ_ATTEMPTS {
            let (connector, reader) = Connector::open(config)?;
            // Unwrap the token's keys outside a transaction, so that a concurrent rotation of the seal key is visible
            // when unwrapping retries.
            let keys = key_slot::unseal(reader.connection(), config);
            if reader.is_up_to_date() {
                let store = Store::from_parts(connector, keys?);
                *store.reader.lock() = Some(reader);
                return Ok(store);
            }
        }
        Err(Error::FunctionFailed)
    }

    /// Makes a token open again that is refused because its WAL belongs to another state of it. Returns the file that
    /// keeps what was given up, or `None` if there is no such WAL.
    pub fn resolve_foreign_wal(config: &SlotConfig, remedy: WalRemedy) -> Result<Option<PathBuf>> {
        let _gate = FORK_LOCK.read();
        Connector::resolve_foreign_wal(config, remedy)
    }

    pub(super) fn from_parts(connector: Connector, keys: StoreKeys) -> Store {
        keys.damage.attach(connector.configured_path());
        Store {
            connector,
            keys,
            reader: Mutex::new(Rank::Store, None),
            writer: Mutex::new(Rank::Store, None),
            waiting_writers: AtomicU32::new(0),
            are_writes_blocked: AtomicBool::new(false),
            reader_serial: AtomicU32::new(0),
            instance_id: next_connection_serial(),
            confirmed_version: AtomicI64::new(NO_DATA_VERSION),
            checkpoints: CheckpointState::new().into(),
            bulk_mode: AtomicBool::new(false),
            has_listed_objects: AtomicBool::new(false),
        }
    }
}
