//! Names for a slot's hosts, and sets of them.

use std::ops::{BitAnd, BitOr, Not};

/// A host's position in its slot's table. The configured addresses come first, and learned ones follow.
pub type HostIndex = usize;

/// The maximum number of addresses that a slot uses at one time, configured and learned.
pub(crate) const MAX_HOSTS: usize = u32::BITS as usize;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostSet(pub(super) u32);

impl HostSet {
    pub const NONE: HostSet = HostSet(0);
    pub const ALL: HostSet = HostSet(u32::MAX);

    pub fn of(hosts: impl IntoIterator<Item = HostIndex>) -> HostSet {
        HostSet(hosts.into_iter().fold(0, |set, host| set | 1 << host))
    }

    pub fn only(host: HostIndex) -> HostSet {
        HostSet(1 << host)
    }

    pub fn insert(&mut self, host: HostIndex) {
        self.0 |= 1 << host;
    }

    pub fn without(self, host: HostIndex) -> HostSet {
        self & !HostSet::only(host)
    }

    pub fn contains(self, host: HostIndex) -> bool {
        self.0 & 1 << host != 0
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    pub fn filter(self, mut keep: impl FnMut(HostIndex) -> bool) -> HostSet {
        HostSet::of(self.iter().filter(|host| keep(*host)))
    }

    /// The hosts in ascending order.
    pub fn iter(mut self) -> impl Iterator<Item = HostIndex> + Clone {
        std::iter::from_fn(move || {
            let host = (!self.is_empty()).then(|| self.0.trailing_zeros() as usize)?;
            self.0 &= self.0 - 1;
            Some(host)
        })
    }
}

impl BitAnd for HostSet {
    type Output = HostSet;
    fn bitand(self, other: HostSet) -> HostSet {
        HostSet(self.0 & other.0)
    }
}

impl BitOr for HostSet {
    type Output = HostSet;
    fn bitor(self, other: HostSet) -> HostSet {
        HostSet(self.0 | other.0)
    }
}

impl Not for HostSet {
    type Output = HostSet;
    fn not(self) -> HostSet {
        HostSet(!self.0)
    }
}
