//! Locks the client's process-wide state during a `fork`, so that the child process inherits that state in a consistent
//! form.

use crate::cluster;
use crate::pkcs11::outage;
use crate::transport::dns_cache;
use std::sync::MutexGuard;
use strongroom_base::descriptors;

pub struct ForkGuard {
    _hosts: cluster::RegistryGuard,
    _descriptors: MutexGuard<'static, Vec<descriptors::Descriptor>>,
    _names: MutexGuard<'static, Vec<dns_cache::DnsCacheEntry>>,
    _outages: MutexGuard<'static, Vec<outage::BreakerRecord>>,
}

pub fn guard() -> ForkGuard {
    ForkGuard {
        _hosts: cluster::lock(),
        _descriptors: descriptors::lock(),
        _names: dns_cache::lock(),
        _outages: outage::lock(),
    }
}
