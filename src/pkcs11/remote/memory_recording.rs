//! Records which memory a PKCS#11 function reads, and where it may write, so that the call can be forwarded to a
//! service. The recording is made in a dry run: a local run of the function without a token.

use super::MemoryAccess;
use crate::calls_are_intercepted;
use cryptoki_sys::CK_ULONG;
use smallvec::SmallVec;
use std::cell::RefCell;
use std::mem::ManuallyDrop;
use std::ptr::with_exposed_provenance;
use strongroom_protocol::native::MemoryRegion;

/// What a region of the client's memory is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RegionRole {
    /// An input: the function reads the region, so its content is sent to the service.
    Read,
    /// An output region: the PKCS#11 function may write to it, but does not read it.
    Output,
    /// An output region that a successful call must fill completely.
    FullOutput,
    /// An output that lies within memory that the function also reads.
    InOut,
    /// A region that a pointer argument refers to, and that the PKCS#11 function does not write.
    Argument,
    /// The CK_ULONG in which the PKCS#11 function reports how many items it wrote to the given output list.
    Count(OutputList),
}

/// An output list whose length the function reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OutputList {
    pub address: u64,
    /// The maximum number of items.
    pub capacity: CK_ULONG,
    /// The size of one item in bytes, or 0 if a successful call may leave the items unchanged.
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

    /// Converts the region to the form that is sent to the service. Its content is included only if the PKCS#11
    /// function reads the region.
    pub(crate) fn as_wire_region(&self) -> MemoryRegion<'_> {
        let content = self.is_read().then(|| {
            // SAFETY: the function has just read this memory, which its caller guarantees to be valid.
            unsafe { std::slice::from_raw_parts(with_exposed_provenance(self.address as usize), self.length) }
        });
        MemoryRegion { address: self.address, length: self.length, content }
    }

    /// Returns whether the service's response is allowed to write to this memory region.
    pub(crate) fn is_output(&self) -> bool {
        matches!(self.role, RegionRole::Output | RegionRole::FullOutput | RegionRole::InOut)
    }

    /// Returns whether the region must be sent to the service. In-out and count regions need not be, because they lie
    /// within other regions that are sent.
    pub(crate) fn must_be_sent_to_service(&self) -> bool {
        !matches!(self.role, RegionRole::InOut | RegionRole::Count(_))
    }
}

/// Few PKCS#11 functions access more regions than fit without an allocation.
type RecordedRegions = SmallVec<RecordedRegion, 10>;

thread_local! {
    // The memory regions recorded while this thread dry-runs a call for a remote slot. The variable has no destructor,
    // because other libraries may still call into this library while a thread exits.
    static REGIONS: RefCell<ManuallyDrop<Option<RecordedRegions>>> = const { RefCell::new(ManuallyDrop::new(None)) };
}

/// Returns whether this thread is in a dry run: running a call for a remote slot locally, only to record which memory
/// it accesses.
pub(crate) fn is_recording() -> bool {
    calls_are_intercepted() && REGIONS.with_borrow(|regions| regions.is_some())
}

/// Runs `f` as a dry run. Returns its result, and the memory regions that it reads and may write.
pub(crate) fn record_dry_run<T>(f: impl FnOnce() -> T) -> (T, RecordedRegions) {
    REGIONS.with_borrow_mut(|regions| **regions = Some(SmallVec::new()));
    let result = f();
    (result, REGIONS.with_borrow_mut(|regions| regions.take()).unwrap_or_default())
}

pub(crate) fn record_memory_access(address: u64, length: usize, access: MemoryAccess) {
    let role = match access {
        MemoryAccess::Read => RegionRole::Read,
        MemoryAccess::Write => RegionRole::FullOutput,
        MemoryAccess::Output => RegionRole::Output,
        MemoryAccess::InOut => RegionRole::InOut,
    };
    add_region(RecordedRegion { address, length, role });
}

/// Records where the function writes the length of an output list.
pub(crate) fn record_output_count_location(address: u64, items: OutputList) {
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
