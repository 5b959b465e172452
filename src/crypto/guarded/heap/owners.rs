//! Who has how much of the heap. A service answers programs of several accounts, and none may take all of its memory.
//!
//! Each block ends with the number of its owner, because the thread that frees it may work for somebody else. A thread
//! notes what its owner takes and gives back, and adds that to the sums now and then.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicIsize, Ordering::Relaxed};

/// The number of an owner. [`NOBODY`] has no sum and no limit. [`HOUSE`] has a limit, and what it has takes nothing from the
/// others.
pub type Owner = u16;
pub const NOBODY: Owner = 0;
pub const HOUSE: Owner = 1;
/// The highest number that an owner may have.
pub const LAST: Owner = 255;

/// How much longer a block is than was asked for.
pub const MARK: usize = size_of::<Owner>();

/// What a thread notes before it adds it to the sums, in bytes.
const NOTED: isize = 64 << 10;

/// Whether this process is a service that counts.
static COUNTS: AtomicBool = AtomicBool::new(false);
/// What each owner has. The first is the sum of all but the house.
static USED: [AtomicIsize; LAST as usize + 1] = [const { AtomicIsize::new(0) }; LAST as usize + 1];
/// The most that one owner may have, and all but the house together.
static EACH: AtomicIsize = AtomicIsize::new(0);
static ALL: AtomicIsize = AtomicIsize::new(0);

thread_local! {
    /// For whom this thread works, and what it noted.
    static OWN: Cell<(Owner, isize)> = const { Cell::new((NOBODY, 0)) };
}

/// Counts from now on. `each`: the most bytes that one owner may have; `all`: that they may have together.
pub fn count(each: usize, all: usize) {
    EACH.store(each as isize, Relaxed);
    ALL.store(all as isize, Relaxed);
    COUNTS.store(true, Relaxed);
}

/// From now on, what this thread asks for belongs to `owner`. Returns whose it was before.
pub fn work_for(owner: Owner) -> Owner {
    let (before, noted) = OWN.replace((owner, 0));
    add(before, noted);
    before
}

/// Whether this thread's owner may have so many bytes more.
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

/// Adds to what all owners have together, or takes from it, for memory that belongs to none of them yet.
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

/// Marks a new block as this thread's owner's.
///
/// # Safety
/// The block has so many bytes, and the mark behind them.
#[inline]
pub unsafe fn mark(start: *mut u8, size: usize) {
    let mut owner = NOBODY;
    if COUNTS.load(Relaxed) {
        (owner, _) = OWN.get();
        note(owner, size as isize);
    }
    // SAFETY: the caller's promise.
    unsafe { start.add(size).cast::<Owner>().write_unaligned(owner) };
}

/// Gives a block back in its owner's name.
///
/// # Safety
/// It was marked with this size.
#[inline]
pub unsafe fn unmark(start: *mut u8, size: usize) {
    if COUNTS.load(Relaxed) {
        // SAFETY: the caller's promise.
        let owner = unsafe { start.add(size).cast::<Owner>().read_unaligned() };
        if owner != NOBODY {
            note(owner, -(size as isize));
        }
    }
}
