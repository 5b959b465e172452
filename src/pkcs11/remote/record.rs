//! Notes the memory that a function reads, and where it may write, while it runs without a token.

use super::Access;
use crate::calls_are_intercepted;
use cryptoki_sys::CK_ULONG;
use std::cell::RefCell;
use std::mem::ManuallyDrop;
use std::ptr::with_exposed_provenance;
use strongroom_client::protocol::Given;

/// What a region of the client's memory is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The function reads it, and its content goes to the service.
    Read,
    /// The function writes here, and does not read what is there.
    Result,
    /// As `Result`, and all of it is written.
    Whole,
    /// The function writes here, too, to a part of what it reads.
    AlsoResult,
    /// An argument points here, and the function writes nothing.
    Argument,
    /// The function writes here how many items a result has.
    Count(Items),
}

/// A result with a number of items.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Items {
    pub address: u64,
    /// How many there is room for.
    pub most: CK_ULONG,
    /// The size of one. 0: they may stay as they are.
    pub size: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Region {
    pub address: u64,
    pub length: usize,
    pub role: Role,
}

impl Region {
    pub fn is_read(&self) -> bool {
        self.role == Role::Read
    }

    /// What the service gets: with the content if the function reads it.
    pub fn given(&self) -> Given<'_> {
        let content = self.is_read().then(|| {
            // SAFETY: the function has just read this memory of its caller, by the caller's promises.
            unsafe { std::slice::from_raw_parts(with_exposed_provenance(self.address as usize), self.length) }
        });
        Given { address: self.address, length: self.length, content }
    }

    /// Whether the service's answer may write here.
    pub fn takes_results(&self) -> bool {
        matches!(self.role, Role::Result | Role::Whole | Role::AlsoResult)
    }

    /// Whether the service has to know of it: of the rest it has the content.
    pub fn is_sent(&self) -> bool {
        !matches!(self.role, Role::AlsoResult | Role::Count(_))
    }
}

thread_local! {
    // Without a destructor: other libraries may still call this one while a thread ends.
    static REGIONS: RefCell<ManuallyDrop<Option<Vec<Region>>>> = const { RefCell::new(ManuallyDrop::new(None)) };
}

/// Tells if this thread runs a function only to learn which memory the function reads.
pub fn is_recording() -> bool {
    calls_are_intercepted() && REGIONS.with_borrow(|regions| regions.is_some())
}

/// Runs `work`. Returns its result, and the memory that it reads and may write.
pub fn during<T>(work: impl FnOnce() -> T) -> (T, Vec<Region>) {
    /// Few functions have more.
    const USUAL: usize = 8;
    REGIONS.with_borrow_mut(|regions| **regions = Some(Vec::with_capacity(USUAL)));
    let result = work();
    (result, REGIONS.with_borrow_mut(|regions| regions.take()).unwrap_or_default())
}

pub fn note(address: u64, length: usize, access: Access) {
    let role = match access {
        Access::Read => Role::Read,
        Access::Write => Role::Whole,
        Access::Room => Role::Result,
        Access::Also => Role::AlsoResult,
    };
    add(Region { address, length, role });
}

/// Notes where the function writes how many items a result has.
pub fn note_count(address: u64, items: Items) {
    add(Region { address, length: size_of::<CK_ULONG>(), role: Role::Count(items) });
}

fn add(region: Region) {
    let Region { address, length, .. } = region;
    if length == 0 {
        return;
    }
    REGIONS.with_borrow_mut(|regions| {
        let Some(regions) = regions.as_mut() else { return };
        if regions.contains(&region) {
            return;
        }
        match regions.last_mut() {
            // Text is read one byte after the other.
            Some(last)
                if region.is_read() && last.is_read() && last.address + last.length as u64 == address =>
            {
                last.length += length;
            }
            _ => regions.push(region),
        }
    });
}
