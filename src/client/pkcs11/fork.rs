//! Locks the client's process-wide state during a `fork`, so that the child process inherits that state in a consistent
//! form.

use crate::pkcs11::outage;
use crate::transport::resolver;
use std::sync::MutexGuard;
use strongroom_base::descriptors;

pub struct ForkGuard {
    _descriptors: MutexGuard<'static, Vec<descriptors::Descriptor>>,
    _names: MutexGuard<'static, Vec<resolver::DnsCacheEntry>>,
    _outages: MutexGuard<'static, Vec<outage::BreakerRecord>>,
}

pub fn guard() -> ForkGuard {
    ForkGuard { _descriptors: descriptors::lock(), _names: resolver::lock(), _outages: outage::lock() }
}
