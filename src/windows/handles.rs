//! The providers and keys that programs have open. A handle is a number that is never used again, and no address: one of another
//! provider, or one that was freed, is only unknown. A key needs its provider's handle no more once it is open.

use crate::Result;
use crate::key::Key;
use crate::token::Token;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use strongroom_base::lock::locked;
use windows_sys::Win32::Foundation::{NTE_INVALID_HANDLE, NTE_NO_MEMORY};

pub struct Handles<T>(Mutex<BTreeMap<usize, Arc<T>>>);

pub static PROVIDERS: Handles<Provider> = Handles(Mutex::new(BTreeMap::new()));
pub static KEYS: Handles<Key> = Handles(Mutex::new(BTreeMap::new()));

#[derive(Default)]
pub struct Provider {
    /// What the program set as the provider's PIN.
    pub pin: Mutex<Option<String>>,
}

impl Provider {
    pub fn token(&self) -> Result<Arc<Token>> {
        let pin = locked(&self.pin).clone();
        Token::configured(pin)
    }
}

impl<T> Handles<T> {
    pub fn add(&self, one: T) -> Result<usize> {
        static LAST: AtomicUsize = AtomicUsize::new(0x5352_0000);
        let handle = LAST.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |last| last.checked_add(1));
        let handle = handle.map_err(|_| NTE_NO_MEMORY)?;
        locked(&self.0).insert(handle, Arc::new(one));
        Ok(handle)
    }

    pub fn find(&self, handle: usize) -> Result<Arc<T>> {
        locked(&self.0).get(&handle).cloned().ok_or(NTE_INVALID_HANDLE)
    }

    pub fn free(&self, handle: usize) -> Result<()> {
        locked(&self.0).remove(&handle).map(drop).ok_or(NTE_INVALID_HANDLE)
    }
}
