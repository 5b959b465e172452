//! Making a token's file, replacing what is in it, and opening it.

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
    /// Whether there is a file. Also true where this user may not look: opening the file then gives the reason.
    pub fn exists(config: &SlotConfig) -> bool {
        let found = std::fs::metadata(&config.path);
        found.map_or_else(|error| error.kind() == std::io::ErrorKind::PermissionDenied, |file| file.len() > 0)
    }

    /// Makes a new file with the records that `first` writes, all or nothing. Also makes a missing key file, with mode
    /// 0600. A present file is replaced by a new, empty token with a new file key, in one transaction. Other processes
    /// that have it open then find that their keys open nothing.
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

    /// `FunctionFailed` if, once the present file is locked, the configured key or passphrase is not `material` any
    /// more. Somebody has exchanged it meanwhile, and `material` would not open the new token later.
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
                        "the seal key was exchanged meanwhile by somebody else: the token is as it was; try again",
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

    /// A new file with these keys, whole or not at all.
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

    /// Opens a token's file. The time does not grow with the number of records. Errors, each logged with what to do:
    /// `TokenNotRecognized` (the key or passphrase is missing, unreadable or wrong; the file is not ours, or of a newer
    /// format), `DeviceError` (damaged). If the file or its folder cannot be written, or the disk is full, the token is
    /// opened for reading.
    pub fn open(config: &SlotConfig) -> Result<Store> {
        let _gate = GATE.read();
        for _ in 0..LOOKS {
            let (link, reader) = Link::open(config)?;
            // Not in a transaction, because this reads the file again while somebody exchanges the seal key.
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
