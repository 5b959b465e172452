//! Transactions that are always rolled back, for showing what a change would do.

use super::connection::sql_error;
use super::encryption::StoreKeys;
use super::key_slot::KeySlotKey;
use super::{SealProvider, Store, TokenIdentity, WriteTransaction, change, format};
use rusqlite::Connection;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;

impl WriteTransaction<'_> {
    /// Returns whether this transaction will be rolled back, whatever happens in it.
    pub fn is_preview(&self) -> bool {
        self.is_preview
    }
}

/// Runs `f` in the transaction that `transact` opens, and makes that fail afterwards.
fn run_and_roll_back<T>(
    transact: impl FnOnce(&mut dyn FnMut(&mut WriteTransaction<'_>) -> Result<()>) -> Result<()>,
    f: impl FnOnce(&mut WriteTransaction<'_>) -> Result<T>,
) -> Result<T> {
    let (mut f, mut result) = (Some(f), None);
    let rolled_back = transact(&mut |change| {
        change.is_preview = true;
        result = f.take().map(|f| f(change));
        Err(Error::GeneralError)
    });
    result.unwrap_or_else(|| rolled_back.and(Err(Error::GeneralError)))
}

impl Store {
    /// Like `write`, but changes nothing. Other writers wait for it all the same.
    pub fn preview<T>(&self, f: impl FnOnce(&mut WriteTransaction<'_>) -> Result<T>) -> Result<T> {
        run_and_roll_back(|f| self.write(f), f)
    }

    /// Like [`Store::restore`], but creates neither a token file nor a seal key. The rows go to a nameless temporary database, under
    /// a key that is thrown away.
    pub fn preview_restore(
        identity: &TokenIdentity,
        populate: impl FnOnce(&mut WriteTransaction<'_>) -> Result<()>,
    ) -> Result<()> {
        let wrapping = KeySlotKey::from_material(SealProvider::Key, &Secret::random(32)?)?;
        let keys = StoreKeys::for_new_file(identity.token, identity.ring.clone())?;
        let _gate = super::FORK_LOCK.read();
        let connection = Connection::open("").map_err(sql_error)?;
        format::create_schema(&connection)?;
        run_and_roll_back(
            |f| change::with_write_transaction(&connection, &keys, f),
            |change| change.reset_to_new_token(&wrapping).and_then(|()| populate(change)),
        )
    }
}
