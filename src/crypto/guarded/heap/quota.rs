//! Per-account heap quotas. A service serves programs of several accounts, and none may use up all of its memory.
//!
//! Each block ends with a tag that identifies its owner, because the thread that frees it may be working for another
//! owner. Each thread batches its allocations and frees, and periodically adds them to the totals.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicIsize, Ordering::Relaxed};

/// Identifies the account that heap allocations are charged to. Two IDs are special: [`UNMETERED`] is neither counted
/// nor limited, and [`EXEMPT_FROM_TOTAL`] has only the per-owner limit, not the limit on all owners together. The IDs
/// up to [`LAST_OWNER_WITH_RESERVE`] may exceed that limit while they use less than [`RESERVE_BYTES`].
pub type QuotaOwner = u16;
pub(crate) const UNMETERED: QuotaOwner = 0;
pub const EXEMPT_FROM_TOTAL: QuotaOwner = 1;
pub const LAST_OWNER_WITH_RESERVE: QuotaOwner = 33;
/// Enough for a few administrative connections and their requests, each of which asks for 4 MiB of stack.
const RESERVE_BYTES: isize = 12 << 20;
/// The highest valid owner ID.
pub const MAX_OWNER: QuotaOwner = 255;

/// The size of the owner tag that follows each block.
pub(crate) const TAG_SIZE: usize = size_of::<QuotaOwner>();

/// How many bytes a thread accumulates before it updates the totals.
const FLUSH_THRESHOLD: isize = 64 << 10;

/// Whether accounting is enabled, as it is in a service.
static ENABLED: AtomicBool = AtomicBool::new(false);
/// The bytes in use per owner. Entry 0 is the sum of all owners except [`EXEMPT_FROM_TOTAL`].
static USED: [AtomicIsize; MAX_OWNER as usize + 1] = [const { AtomicIsize::new(0) }; MAX_OWNER as usize + 1];
/// The maximum number of heap bytes that one quota owner (account) may use.
static PER_OWNER_LIMIT: AtomicIsize = AtomicIsize::new(0);
static TOTAL_LIMIT: AtomicIsize = AtomicIsize::new(0);

thread_local! {
    /// The account that this thread's allocations are charged to, and the bytes that the thread has not yet added to
    /// `USED`.
    static THREAD_USAGE: Cell<(QuotaOwner, isize)> = const { Cell::new((UNMETERED, 0)) };
}

/// Enables accounting. `each` is the limit in bytes per owner, and `all` the limit for their sum.
pub fn enable(each: usize, all: usize) {
    PER_OWNER_LIMIT.store(each as isize, Relaxed);
    TOTAL_LIMIT.store(all as isize, Relaxed);
    ENABLED.store(true, Relaxed);
}

/// Returns whether this process has quotas, as only a service does.
pub fn is_enabled() -> bool {
    ENABLED.load(Relaxed)
}

/// Charges this thread's future allocations to `owner`. Returns the previous owner.
pub fn set_thread_owner(owner: QuotaOwner) -> QuotaOwner {
    let (before, pending) = THREAD_USAGE.replace((owner, 0));
    add_to_usage_totals(before, pending);
    before
}

/// Returns whether the account that this thread works for may allocate `more` bytes within its quota.
#[inline]
pub(crate) fn can_allocate(more: usize) -> bool {
    !ENABLED.load(Relaxed) || is_within_quota(more)
}

#[cold]
fn is_within_quota(more: usize) -> bool {
    let (owner, _) = THREAD_USAGE.get();
    let fits = |used: &AtomicIsize, limit: &AtomicIsize| {
        used.load(Relaxed).saturating_add_unsigned(more) <= limit.load(Relaxed)
    };
    match owner {
        UNMETERED => true,
        EXEMPT_FROM_TOTAL => fits(&USED[usize::from(owner)], &PER_OWNER_LIMIT),
        _ if fits(&USED[0], &TOTAL_LIMIT) => fits(&USED[usize::from(owner)], &PER_OWNER_LIMIT),
        _ => {
            owner <= LAST_OWNER_WITH_RESERVE
                && fits(&USED[usize::from(owner)], &AtomicIsize::new(RESERVE_BYTES))
        }
    }
}

/// Returns whether at least half of the quota of the account that this thread works for is unused. Caches grow only
/// then, so that they cannot exhaust it.
pub fn is_half_unused() -> bool {
    can_allocate(PER_OWNER_LIMIT.load(Relaxed).unsigned_abs() / 2)
}

/// Returns how many bytes remain for the other accounts when one uses its whole quota, if there are quotas.
pub fn bytes_left_by_any_account() -> Option<usize> {
    ENABLED.load(Relaxed).then(|| TOTAL_LIMIT.load(Relaxed).abs_diff(PER_OWNER_LIMIT.load(Relaxed)))
}

/// Adds `bytes`, which may be negative, to the memory usage of all accounts together, without charging any one account.
pub fn add_to_total(bytes: isize) {
    USED[0].fetch_add(bytes, Relaxed);
}

fn add_to_usage_totals(owner: QuotaOwner, bytes: isize) {
    if owner != UNMETERED {
        USED[usize::from(owner)].fetch_add(bytes, Relaxed);
        if owner != EXEMPT_FROM_TOTAL {
            USED[0].fetch_add(bytes, Relaxed);
        }
    }
}

fn record_usage(owner: QuotaOwner, bytes: isize) {
    let (own, pending) = THREAD_USAGE.get();
    let sum = pending + bytes;
    if owner != own {
        add_to_usage_totals(owner, bytes);
    } else if sum.abs() < FLUSH_THRESHOLD {
        THREAD_USAGE.set((own, sum));
    } else {
        THREAD_USAGE.set((own, 0));
        add_to_usage_totals(own, sum);
    }
}

/// Charges a new block to this thread's owner, and returns that owner.
#[inline]
pub(crate) fn charge(size: usize) -> QuotaOwner {
    if !ENABLED.load(Relaxed) {
        return UNMETERED;
    }
    let (owner, _) = THREAD_USAGE.get();
    record_usage(owner, size as isize);
    owner
}

/// Credits a freed block to the owner that [`charge`] has returned.
#[inline]
pub(crate) fn credit(owner: QuotaOwner, size: usize) {
    if owner != UNMETERED {
        record_usage(owner, -(size as isize));
    }
}

/// Tags a new block with this thread's owner, and charges it to that owner.
///
/// # Safety
/// The block has `size` bytes, followed by space for the tag.
#[inline]
pub(crate) unsafe fn tag_block(start: *mut u8, size: usize) {
    // SAFETY: guaranteed by the caller.
    unsafe { start.add(size).cast::<QuotaOwner>().write_unaligned(charge(size)) };
}

/// Credits a freed block to the owner in its tag.
///
/// # Safety
/// The block was tagged with this size.
#[inline]
pub(crate) unsafe fn untag_block(start: *mut u8, size: usize) {
    if ENABLED.load(Relaxed) {
        // SAFETY: guaranteed by the caller.
        credit(unsafe { start.add(size).cast::<QuotaOwner>().read_unaligned() }, size);
    }
}
