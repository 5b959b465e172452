//! The tables of open provider and key handles.
//!
//! A handle is a counter value that is never reused, not a pointer, so a freed handle or a handle of another provider is
//! safely rejected. An open key stays valid after its provider handle is freed.

use crate::Result;
use crate::key::CngKey;
use crate::token::SessionPool;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use strongroom_base::lock::locked;
use windows_sys::Win32::Foundation::{NTE_INVALID_HANDLE, NTE_NO_MEMORY};

pub(crate) struct CngHandles<T>(Mutex<BTreeMap<usize, Arc<T>>>);

pub(crate) static PROVIDERS: CngHandles<Provider> = CngHandles(Mutex::new(BTreeMap::new()));
pub(crate) static KEYS: CngHandles<CngKey> = CngHandles(Mutex::new(BTreeMap::new()));

#[derive(Default)]
pub(crate) struct Provider {
    /// The PIN that the application set on this provider handle.
    pub pin: Mutex<Option<String>>,
}

impl Provider {
    pub(crate) fn token(&self) -> Result<Arc<SessionPool>> {
        let pin = locked(&self.pin).clone();
        SessionPool::from_config(pin)
    }
}

impl<T> CngHandles<T> {
    pub(crate) fn add(&self, value: T) -> Result<usize> {
        static NEXT_HANDLE: AtomicUsize = AtomicUsize::new(0x5352_0000);
        let handle = NEXT_HANDLE.try_update(Ordering::Relaxed, Ordering::Relaxed, |next| next.checked_add(1));
        let handle = handle.map_err(|_| NTE_NO_MEMORY)?;
        locked(&self.0).insert(handle, Arc::new(value));
        Ok(handle)
    }

    pub(crate) fn find(&self, handle: usize) -> Result<Arc<T>> {
        locked(&self.0).get(&handle).cloned().ok_or(NTE_INVALID_HANDLE)
    }

    pub(crate) fn free(&self, handle: usize) -> Result<()> {
        locked(&self.0).remove(&handle).map(drop).ok_or(NTE_INVALID_HANDLE)
    }
}
