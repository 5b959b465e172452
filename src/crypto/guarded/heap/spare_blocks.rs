//! Keeps a few large blocks for reuse after they were freed and wiped.
//!
//! A fresh mapping costs a page fault for every 4 KiB, which is ten times as much as encrypting them. So a program or
//! service that handles one large message after another takes the same blocks again. A service releases them when it idles,
//! and the library at C_Finalize.
//!
//! Nothing here allocates or takes a lock, so it works inside the allocator and after a fork.

use super::PAGE_SIZE;
use std::ptr::null_mut;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicUsize, Ordering};
use std::thread::Thread;
use std::time::Duration;

/// The length of the longest mapping that is kept.
pub(super) const MAX_LENGTH: usize = 4 << 20;
const MAX_TOTAL_BYTES: usize = 16 << 20;
/// A service releases the blocks when none was taken for between one and two such periods.
const IDLE_PERIOD: Duration = Duration::from_secs(1);

/// Each is null, or a mapping's address plus its number of pages, which is below the size of a page.
static SLOTS: [AtomicPtr<u8>; 32] = [const { AtomicPtr::new(null_mut()) }; 32];
const _: () = assert!(MAX_LENGTH / PAGE_SIZE < PAGE_SIZE);
static TOTAL_BYTES: AtomicUsize = AtomicUsize::new(0);
/// Counts evictions, so that they go through the slots in turn.
static NEXT_EVICTION: AtomicUsize = AtomicUsize::new(0);
static WAS_USED: AtomicBool = AtomicBool::new(false);
static RELEASING_THREAD: OnceLock<Thread> = OnceLock::new();

/// Returns the length of the mapping for a block. Those that can be kept have one of four lengths for each power of two, so
/// that similar sizes share them. Pages that are never written cost no memory.
pub(super) fn mapping_length(size: usize) -> Option<usize> {
    let step = if size <= MAX_LENGTH { size.next_power_of_two() / 8 } else { 0 };
    size.checked_next_multiple_of(step.max(PAGE_SIZE))
}

fn length_in(entry: *mut u8) -> usize {
    entry.addr() % PAGE_SIZE * PAGE_SIZE
}

/// Returns the start of the mapping of an entry that has just left its slot.
fn claim(entry: *mut u8) -> *mut u8 {
    TOTAL_BYTES.fetch_sub(length_in(entry), Ordering::Relaxed);
    entry.map_addr(|address| address - address % PAGE_SIZE)
}

/// Returns a mapping of this length that contains only zeros, if one was kept.
pub(super) fn take(length: usize) -> Option<*mut u8> {
    WAS_USED.store(true, Ordering::Relaxed);
    SLOTS.iter().find_map(|slot| {
        let entry = Some(slot.load(Ordering::Relaxed)).filter(|entry| length_in(*entry) == length)?;
        slot.compare_exchange(entry, null_mut(), Ordering::Acquire, Ordering::Relaxed).ok().map(claim)
    })
}

/// Keeps a mapping, and unmaps others if there is no room for it.
///
/// # Safety
/// The caller gives up the mapping, which contains only zeros and has at most [`MAX_LENGTH`] bytes.
pub(super) unsafe fn keep(start: *mut u8, length: usize) {
    let next_slot = || &SLOTS[NEXT_EVICTION.fetch_add(1, Ordering::Relaxed) % SLOTS.len()];
    let was_empty = TOTAL_BYTES.fetch_add(length, Ordering::Relaxed) == 0;
    for _ in &SLOTS {
        if TOTAL_BYTES.load(Ordering::Relaxed) <= MAX_TOTAL_BYTES {
            break;
        }
        replace(next_slot(), null_mut());
    }
    let free = SLOTS.iter().find(|slot| slot.load(Ordering::Relaxed).is_null());
    replace(free.unwrap_or_else(next_slot), start.wrapping_add(length / PAGE_SIZE));
    if was_empty && let Some(thread) = RELEASING_THREAD.get() {
        thread.unpark();
    }
}

/// Puts an entry into a slot, and unmaps what was there.
fn replace(slot: &AtomicPtr<u8>, entry: *mut u8) {
    let former = slot.swap(entry, Ordering::AcqRel);
    if !former.is_null() {
        // SAFETY: the swap has made this thread the only owner of the mapping.
        unsafe { libc::munmap(claim(former).cast(), length_in(former)) };
    }
}

/// Returns all kept blocks to the system.
pub fn release() {
    SLOTS.iter().for_each(|slot| replace(slot, null_mut()));
}

/// Runs forever, and releases the blocks whenever they have not been needed for a while. It sleeps while there are none.
pub fn release_when_idle() -> ! {
    RELEASING_THREAD.get_or_init(std::thread::current);
    loop {
        while TOTAL_BYTES.load(Ordering::Relaxed) == 0 {
            std::thread::park();
        }
        std::thread::sleep(IDLE_PERIOD);
        if !WAS_USED.swap(false, Ordering::Relaxed) {
            release();
        }
    }
}
