//! Locks the client's process-wide state during a `fork`, so that the child process inherits that state in a consistent
//! form.

use crate::cluster;
use crate::transport::{dns_cache, liveness};
use std::sync::{MutexGuard, Weak};
use strongroom_base::descriptors;
use strongroom_base::lock::locked;

pub struct ClientForkGuard {
    _hosts: cluster::RegistryGuard,
    _descriptors: MutexGuard<'static, Vec<descriptors::Descriptor>>,
    _names: MutexGuard<'static, Vec<dns_cache::DnsCacheEntry>>,
    _addresses: MutexGuard<'static, Vec<Weak<liveness::Liveness>>>,
}

pub fn guard() -> ClientForkGuard {
    ClientForkGuard {
        _hosts: cluster::lock(),
        _descriptors: descriptors::lock(),
        _names: dns_cache::lock(),
        _addresses: locked(&liveness::ADDRESSES),
    }
}
