//! Records which memory a function reads, and where it may write, during a dry run without a token.

use super::MemoryAccess;
use crate::calls_are_intercepted;
use cryptoki_sys::CK_ULONG;
use std::cell::RefCell;
use std::mem::ManuallyDrop;
use std::ptr::with_exposed_provenance;
use strongroom_client::protocol::MemoryRegion;

/// What a region of the client's memory is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RegionRole {
    /// An input: the function reads the region, so its content is sent to the service.
    Read,
    /// An output: the function may write here, and does not read it.
    Output,
    /// Like `Output`, but a successful call writes all of it.
    FullOutput,
    /// An output that lies within memory that the function also reads.
    InOut,
    /// A region that a pointer argument refers to, and that the function does not write.
    Argument,
    /// The function writes the number of items of an output list here.
    Count(OutputList),
}

/// An output list whose length the function reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OutputList {
    pub address: u64,
    /// The maximum number of items.
    pub capacity: CK_ULONG,
    /// The size of one item in bytes, or 0 if the items exist before the call and need not be written.
    pub size: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordedRegion {
    pub address: u64,
    pub length: usize,
    pub role: RegionRole,
}

impl RecordedRegion {
    pub(crate) fn is_read(&self) -> bool {
        self.role == RegionRole::Read
    }

    /// Returns the region as it is sent to the service: with its content if the function reads it.
    pub(crate) fn as_wire_region(&self) -> MemoryRegion<'_> {
        let content = self.is_read().then(|| {
            // SAFETY: the function has just read this memory, which its caller guarantees to be valid.
            unsafe { std::slice::from_raw_parts(with_exposed_provenance(self.address as usize), self.length) }
        });
        MemoryRegion { address: self.address, length: self.length, content }
    }

    /// Whether the service's response may write here.
    pub(crate) fn is_output(&self) -> bool {
        matches!(self.role, RegionRole::Output | RegionRole::FullOutput | RegionRole::InOut)
    }

    /// Returns whether the region must be sent to the service. In-out and count regions need not be, because they lie
    /// within other regions that are sent.
    pub(crate) fn is_sent(&self) -> bool {
        !matches!(self.role, RegionRole::InOut | RegionRole::Count(_))
    }
}

thread_local! {
    // The regions recorded in this thread's dry run. The variable has no destructor, because other libraries may still
    // call into this library while a thread exits.
    static REGIONS: RefCell<ManuallyDrop<Option<Vec<RecordedRegion>>>> = const { RefCell::new(ManuallyDrop::new(None)) };
}

/// Whether this thread is in a dry run, which only records the memory that a function accesses.
pub(crate) fn is_recording() -> bool {
    calls_are_intercepted() && REGIONS.with_borrow(|regions| regions.is_some())
}

/// Runs `f` as a dry run. Returns its result, and the memory regions that it reads and may write.
pub(crate) fn record_dry_run<T>(f: impl FnOnce() -> T) -> (T, Vec<RecordedRegion>) {
    /// Few functions access more regions than this.
    const INITIAL_CAPACITY: usize = 8;
    REGIONS.with_borrow_mut(|regions| **regions = Some(Vec::with_capacity(INITIAL_CAPACITY)));
    let result = f();
    (result, REGIONS.with_borrow_mut(|regions| regions.take()).unwrap_or_default())
}

pub(crate) fn record_access(address: u64, length: usize, access: MemoryAccess) {
    let role = match access {
        MemoryAccess::Read => RegionRole::Read,
        MemoryAccess::Write => RegionRole::FullOutput,
        MemoryAccess::Output => RegionRole::Output,
        MemoryAccess::InOut => RegionRole::InOut,
    };
    add_region(RecordedRegion { address, length, role });
}

/// Records where the function writes the length of an output list.
pub(crate) fn record_count(address: u64, items: OutputList) {
    add_region(RecordedRegion { address, length: size_of::<CK_ULONG>(), role: RegionRole::Count(items) });
}

fn add_region(region: RecordedRegion) {
    let RecordedRegion { address, length, .. } = region;
    if length == 0 {
        return;
    }
    REGIONS.with_borrow_mut(|regions| {
        let Some(regions) = regions.as_mut() else { return };
        if regions.contains(&region) {
            return;
        }
        match regions.last_mut() {
            // Merge adjacent reads, because strings are read byte by byte.
            Some(last)
                if region.is_read() && last.is_read() && last.address + last.length as u64 == address =>
            {
                last.length += length;
            }
            _ => regions.push(region),
        }
    });
}
