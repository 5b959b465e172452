//! Per-account heap quotas. A service serves programs of several accounts, and none may use up all of its memory.
//!
//! Each block ends with a tag that identifies its owner, because the thread that frees it may be working for another
//! owner. Each thread batches its allocations and frees, and periodically adds them to the totals.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicIsize, Ordering::Relaxed};

/// The ID of a quota owner. [`UNMETERED`] has no total and no limit. [`EXEMPT_FROM_TOTAL`] has the per-owner limit, but
/// does not count towards the shared one.
pub type Owner = u16;
pub const NOBODY: Owner = 0;
pub const HOUSE: Owner = 1;
/// The highest valid owner ID.
pub const LAST: Owner = 255;

/// The size of the owner tag that follows each block.
pub const MARK: usize = size_of::<Owner>();

/// How many bytes a thread accumulates before it updates the totals.
const NOTED: isize = 64 << 10;

/// Whether accounting is enabled, as it is in a service.
static COUNTS: AtomicBool = AtomicBool::new(false);
/// The bytes in use per owner. Entry 0 is the sum of all owners except [`EXEMPT_FROM_TOTAL`].
static USED: [AtomicIsize; LAST as usize + 1] = [const { AtomicIsize::new(0) }; LAST as usize + 1];
/// The limit per owner. `TOTAL_LIMIT` is the limit for the sum.
static EACH: AtomicIsize = AtomicIsize::new(0);
static ALL: AtomicIsize = AtomicIsize::new(0);

thread_local! {
    /// This thread's current owner, and the bytes not yet added to the totals.
    static OWN: Cell<(Owner, isize)> = const { Cell::new((NOBODY, 0)) };
}

/// Enables accounting. `each` is the limit in bytes per owner, and `all` the limit for their sum.
pub fn count(each: usize, all: usize) {
    EACH.store(each as isize, Relaxed);
    ALL.store(all as isize, Relaxed);
    COUNTS.store(true, Relaxed);
}

/// Charges this thread's future allocations to `owner`. Returns the previous owner.
pub fn work_for(owner: Owner) -> Owner {
    let (before, noted) = OWN.replace((owner, 0));
    add(before, noted);
    before
}

/// Whether this thread's owner may allocate `more` bytes.
#[inline]
pub fn may_have(more: usize) -> bool {
    !COUNTS.load(Relaxed) || is_within(more)
}

#[cold]
fn is_within(more: usize) -> bool {
    let (owner, _) = OWN.get();
    let fits = |used: &AtomicIsize, most: &AtomicIsize| {
        used.load(Relaxed).saturating_add_unsigned(more) <= most.load(Relaxed)
    };
    match owner {
        NOBODY => true,
        HOUSE => fits(&USED[usize::from(owner)], &EACH),
        _ => fits(&USED[usize::from(owner)], &EACH) && fits(&USED[0], &ALL),
    }
}

/// Adjusts the shared total, for memory that is not yet assigned to an owner.
pub fn add_to_all(bytes: isize) {
    USED[0].fetch_add(bytes, Relaxed);
}

fn add(owner: Owner, bytes: isize) {
    if owner != NOBODY {
        USED[usize::from(owner)].fetch_add(bytes, Relaxed);
        if owner != HOUSE {
            USED[0].fetch_add(bytes, Relaxed);
        }
    }
}

fn note(owner: Owner, bytes: isize) {
    let (own, noted) = OWN.get();
    let sum = noted + bytes;
    if owner != own {
        add(owner, bytes);
    } else if sum.abs() < NOTED {
        OWN.set((own, sum));
    } else {
        OWN.set((own, 0));
        add(own, sum);
    }
}

/// Tags a new block with this thread's owner, and charges it to that owner.
///
/// # Safety
/// The block has `size` bytes, followed by space for the tag.
#[inline]
pub unsafe fn mark(start: *mut u8, size: usize) {
    let mut owner = NOBODY;
    if COUNTS.load(Relaxed) {
        (owner, _) = OWN.get();
        note(owner, size as isize);
    }
    // SAFETY: guaranteed by the caller.
    unsafe { start.add(size).cast::<Owner>().write_unaligned(owner) };
}

/// Credits a freed block to the owner in its tag.
///
/// # Safety
/// The block was tagged with this size.
#[inline]
pub unsafe fn unmark(start: *mut u8, size: usize) {
    if COUNTS.load(Relaxed) {
        // SAFETY: guaranteed by the caller.
        let owner = unsafe { start.add(size).cast::<Owner>().read_unaligned() };
        if owner != NOBODY {
            note(owner, -(size as isize));
        }
    }
}
