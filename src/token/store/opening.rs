//! Creating, reinitialising and opening a token file.

use super::connection::{self, GATE};
use super::provider::{self, Provider};
use super::reopening::Link;
use super::seal::Keys;
use super::wrapping::{self, Wrapping};
use super::{Change, LOOKS, NEVER, OTHERS, Store, change, next_opening};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU32};
use std::time::Duration;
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

    /// Atomically creates a token file with the records that `populate` writes. Also creates the key file, with mode
    /// 0600, if it is missing.
    ///
    /// An existing file is reinitialised in one transaction, as an empty token with a new file key. The keys of other
    /// processes that have it open then no longer decrypt anything.
    pub fn create(config: &SlotConfig, first: impl FnOnce(&mut Change<'_>) -> Result<()>) -> Result<Store> {
        Self::create_with(config, Keys::random()?, first)
    }

    pub(super) fn create_with(
        config: &SlotConfig,
        keys: Keys,
        first: impl FnOnce(&mut Change<'_>) -> Result<()>,
    ) -> Result<Store> {
        Self::create_under(config, keys, &provider::material_or_new(&config.seal)?, first)
    }

    /// Creates the token, sealed with `material`. Returns `FunctionFailed` if the configured key or passphrase no
    /// longer equals `material` once the existing file is locked: it was rotated concurrently, and the new token could
    /// not be opened later.
    pub(super) fn create_under(
        config: &SlotConfig,
        keys: Keys,
        material: &Secret,
        first: impl FnOnce(&mut Change<'_>) -> Result<()>,
    ) -> Result<Store> {
        let wrapping = Wrapping::under(Provider::of(&config.seal), material)?;
        let _gate = GATE.read();
        if Self::exists(config) {
            let (link, _) = Link::open(config)?;
            let mut connection = link.writer()?;
            change::transact(&connection, &keys, |change| {
                if provider::material(&config.seal)? != *material {
                    return Err(Error::FunctionFailed.because(
                        "another process replaced the seal key in the meantime: the token is unchanged; try again",
                    ));
                }
                change.clear(&wrapping)?;
                first(change)
            })?;
            connection::truncate_log(&mut connection, Duration::ZERO);
            return Ok(Store::with(link, keys));
        }
        Self::make(config, keys, &wrapping, first)
    }

    /// Atomically creates a new file with these keys.
    pub(super) fn make(
        config: &SlotConfig,
        keys: Keys,
        wrapping: &Wrapping,
        first: impl FnOnce(&mut Change<'_>) -> Result<()>,
    ) -> Result<Store> {
        let link = Link::make(config, |connection| {
            change::transact(connection, &keys, |change| {
                change.clear(wrapping)?;
                first(change)
            })
        })?;
        Ok(Store::with(link, keys))
    }

    /// Opens a token file, in time independent of the number of records. The token is opened read-only if the file or
    /// its directory is not writable, or the disk is full.
    ///
    /// Errors, each logged with advice: `TokenNotRecognized` if the key or passphrase is missing, unreadable or wrong,
    /// or the file is not a token file or has a newer format; `DeviceError` if it is corrupt.
    pub fn open(config: &SlotConfig) -> Result<Store> {
        let _gate = GATE.read();
        for _ in 0..LOOKS {
            let (link, reader) = Link::open(config)?;
            // Not in a transaction, because unsealing rereads the file if the seal key is being rotated.
            let keys = wrapping::unseal(reader.connection(), config);
            if reader.is_current() {
                let store = Store::with(link, keys?);
                *store.reader.lock() = Some(reader);
                return Ok(store);
            }
        }
        Err(Error::FunctionFailed)
    }

    pub(super) fn with(link: Link, keys: Keys) -> Store {
        Store {
            link,
            keys,
            reader: Mutex::new(Rank::Store, None),
            writer: Mutex::new(Rank::Store, None),
            coming: AtomicU32::new(0),
            proven: Mutex::new(Rank::Leaf, None),
            opening: AtomicU32::new(0),
            number: next_opening(),
            current: AtomicI64::new(NEVER),
            traces: AtomicU8::new(OTHERS),
            many: AtomicBool::new(false),
        }
    }
}
