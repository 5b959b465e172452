//! The heap of this library. Everything that Rust code and AWS-LC allocate is left out of core dumps, and wiped when it
//! is freed.
//!
//! This holds for all memory, not only for keys, because values leave accidental copies. For example, moving a large
//! enum also copies the bytes that its variant does not use, and these may hold what an earlier call left on the stack.
//!
//! dlmalloc manages the blocks, in arenas with a lock each. The address of its stack decides which arena a thread
//! prefers. So threads seldom wait for each other, and nothing is to be done when one ends. A block's arena is found by
//! its address: an arena's segments are aligned to their size and begin with its number. Large blocks are mappings of
//! their own. The heap is not locked into memory, because machines may allow too little of that; `Secret` is.
//!
//! Rust ends the process when an allocation fails. To prevent this, the heap keeps some address space in reserve. A
//! call that finds no memory left gives up the reserve, and finishes with it; no new call begins before there is a
//! reserve again (`ffi::call`). Memory that may be longer than the reserve is requested with `try_reserve`, [`zeros`] or
//! [`room_for`]. In a service, a call also needs room in its account's share (`owners`).
//!
//! Nothing here may allocate, log, panic or take another lock.

pub mod owners;
#[cfg(test)]
mod tests;

use dlmalloc::Dlmalloc;
use owners::MARK;
use std::alloc::{GlobalAlloc, Layout, System};
use std::ptr::null_mut;
use std::sync::atomic::{AtomicPtr, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use strongroom_base::error::{Error, Result};

#[global_allocator]
static HEAP: Heap = Heap;

const PAGE: usize = 4096;
const ARENAS: usize = 16;
const SEGMENT: usize = 1 << 20;
/// Longer blocks are mappings of their own. A segment has room for a block of this length at any alignment up to it.
const LARGEST: usize = 64 << 10;
/// Where in its page a large block begins if it came from the C library, because there was no mapping. Mappings begin
/// at a page, so `free_large` can tell them apart.
const OFF_PAGE: usize = PAGE / 2;
/// The reserve's length: a segment for each arena. It is never written, so it uses no memory until it is given up.
const RESERVE: usize = ARENAS * SEGMENT;

/// The reserve; null while there is none.
static RESERVED: AtomicPtr<u8> = AtomicPtr::new(null_mut());

static ALL: [Arena; ARENAS] = {
    let mut all = [const { Arena::new(0) }; ARENAS];
    let mut number = 0;
    while number < ARENAS {
        all[number] = Arena::new(number);
        number += 1;
    }
    all
};

/// Aligned so that two arenas share no cache line, for which two processors would wait.
#[repr(align(128))]
struct Arena(Mutex<Dlmalloc<Segments>>);

type Held = MutexGuard<'static, Dlmalloc<Segments>>;

impl Arena {
    const fn new(number: usize) -> Arena {
        Arena(Mutex::new(Dlmalloc::new_with_allocator(Segments { number })))
    }

    fn lock(&'static self) -> Held {
        // Nothing panics under the lock. But a thread that is already panicking may allocate, which poisons the lock.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Where an arena's memory comes from.
struct Segments {
    number: usize,
}

/// The beginning of a segment. Its length keeps dlmalloc from joining neighbouring segments.
#[repr(C, align(64))]
struct Head {
    arena: usize,
    mapped: bool,
}

// SAFETY: gives out memory of its own, once, as long as it says.
unsafe impl dlmalloc::Allocator for Segments {
    fn alloc(&self, size: usize) -> (*mut u8, usize, u32) {
        const NONE: (*mut u8, usize, u32) = (null_mut(), 0, 0);
        const ROOM: usize = SEGMENT - size_of::<Head>();
        let Ok(layout) = Layout::from_size_align(SEGMENT, SEGMENT) else { return NONE };
        if size > ROOM {
            return NONE;
        }
        let (mut start, mut mapped) = (map_aligned(SEGMENT), true);
        if start.is_null() {
            // SAFETY: the layout is not empty.
            (start, mapped) = (unsafe { System.alloc(layout) }, false);
        }
        if start.is_null() {
            return NONE;
        }
        // SAFETY: the segment is ours, long enough and aligned.
        unsafe {
            start.cast::<Head>().write(Head { arena: self.number, mapped });
            (start.add(size_of::<Head>()), ROOM, 0)
        }
    }

    fn free(&self, room: *mut u8, _size: usize) -> bool {
        let head = head(room);
        // SAFETY: a whole segment, made by `alloc`, that holds nothing any more.
        unsafe {
            match (*head).mapped {
                true => libc::munmap(head.cast(), SEGMENT) == 0,
                // From the C library, which is rare: dlmalloc keeps the segment and uses it again.
                false => false,
            }
        }
    }

    fn can_release_part(&self, _flags: u32) -> bool {
        true
    }

    fn free_part(&self, _start: *mut u8, _old: usize, _new: usize) -> bool {
        false
    }

    fn remap(&self, _start: *mut u8, _old: usize, _new: usize, _can_move: bool) -> *mut u8 {
        null_mut()
    }

    fn allocates_zeros(&self) -> bool {
        false
    }

    fn page_size(&self) -> usize {
        PAGE
    }
}

/// The head of the segment that an address is in.
fn head(inside: *mut u8) -> *mut Head {
    inside.map_addr(|address| address & !(SEGMENT - 1)).cast()
}

/// New zero pages that no dump holds, if the kernel lets us; null when there are none.
fn map(length: usize) -> *mut u8 {
    #[cfg(test)]
    if tests::NO_MAPPINGS.get() {
        return null_mut();
    }
    let start = map_once(length);
    if !start.is_null() || length > RESERVE {
        return start;
    }
    // Then tries again even if there was no reserve: another thread may have given it up just now.
    give_up_reserve();
    map_once(length)
}

fn map_once(length: usize) -> *mut u8 {
    let (protection, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    // SAFETY: an anonymous mapping at an address of the kernel's choice; the advice touches it alone.
    unsafe {
        let start = libc::mmap(null_mut(), length, protection, flags, -1, 0);
        if start == libc::MAP_FAILED {
            return null_mut();
        }
        libc::madvise(start, length, libc::MADV_DONTDUMP);
        start.cast()
    }
}

fn unmap_reserve(start: *mut u8) {
    // SAFETY: a mapping that `make_reserve` made, and that only the caller has.
    unsafe { libc::munmap(start.cast(), RESERVE) };
}

fn give_up_reserve() {
    let start = RESERVED.swap(null_mut(), Ordering::AcqRel);
    if !start.is_null() {
        unmap_reserve(start);
    }
}

/// Whether a call will certainly get the memory that it needs, large blocks aside. Makes a reserve if there is none.
#[inline]
pub fn has_reserve() -> bool {
    owners::may_have(0) && has_space()
}

#[inline]
fn has_space() -> bool {
    !RESERVED.load(Ordering::Relaxed).is_null() || make_reserve()
}

#[cold]
fn make_reserve() -> bool {
    let start = map_once(RESERVE);
    if start.is_null() {
        return false;
    }
    let empty = RESERVED.compare_exchange(null_mut(), start, Ordering::AcqRel, Ordering::Relaxed);
    if empty.is_err() {
        unmap_reserve(start);
    }
    true
}

/// `HostMemory` if there is no memory for a block of this length now. For a large block this asks the kernel: the C
/// library may have some memory left over, and would say yes again and again while everything else is used up.
pub fn room_for(length: usize) -> Result<()> {
    if !owners::may_have(length) {
        return Err(Error::HostMemory);
    }
    if length > LARGEST {
        let start = map_once(length);
        if start.is_null() {
            return Err(Error::HostMemory);
        }
        // SAFETY: the mapping that was made just now.
        unsafe { libc::munmap(start.cast(), length) };
        return Ok(());
    }
    let mut room = Vec::<u8>::new();
    let found = room.try_reserve_exact(length);
    // Otherwise the compiler would remove the allocation, which nobody uses, and assume that it succeeded.
    std::hint::black_box(&room);
    found.map_err(|_| Error::HostMemory)
}

/// So many zeros. `HostMemory` if there is no memory for them.
pub fn zeros(length: usize) -> Result<Vec<u8>> {
    if length > LARGEST {
        room_for(length)?;
    }
    let layout = Layout::array::<u8>(length).map_err(|_| Error::HostMemory)?;
    if length == 0 {
        return Ok(Vec::new());
    }
    // SAFETY: the layout is not empty, and the one with which a vector of this capacity gives its memory back.
    unsafe {
        let start = std::alloc::alloc_zeroed(layout);
        if start.is_null() { Err(Error::HostMemory) } else { Ok(Vec::from_raw_parts(start, length, length)) }
    }
}

/// As `map`, aligned to its length, which is a power of two.
fn map_aligned(length: usize) -> *mut u8 {
    // The kernel mostly puts a mapping right below the last one, so all but the first are aligned at once.
    let start = map(length);
    if start.is_null() || start.addr().is_multiple_of(length) {
        return start;
    }
    // SAFETY: unmaps a mapping made here, and then the parts of a longer one that are not needed.
    unsafe {
        libc::munmap(start.cast(), length);
        let start = map(2 * length);
        if start.is_null() {
            return start;
        }
        let before = start.addr().next_multiple_of(length) - start.addr();
        if before > 0 {
            libc::munmap(start.cast(), before);
        }
        libc::munmap(start.add(before + length).cast(), length - before);
        start.add(before)
    }
}

/// Zeroes memory that is about to be free.
unsafe fn wipe(start: *mut u8, size: usize) {
    // SAFETY: the caller owns so many bytes.
    unsafe { start.write_bytes(0, size) }
    // Lets the compiler assume that somebody reads the zeros, so that it does not remove the writes.
    std::hint::black_box(start);
}

/// An arena that no other thread is using: mostly the one that this thread had last.
fn arena() -> Held {
    let mark = 0u8;
    // Stacks are mostly at least a megabyte apart; if not, two threads prefer the same arena.
    let stack = std::hint::black_box(&raw const mark).addr() >> 20;
    let first = ((stack as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 60) as usize;
    for turn in 0..ARENAS {
        if let Ok(held) = ALL[(first + turn) % ARENAS].0.try_lock() {
            return held;
        }
    }
    ALL[first % ARENAS].lock()
}

/// The allocator of all Rust code in this library, and of AWS-LC (`aws_lc/memory.rs`).
pub struct Heap;

impl Heap {
    /// Called when an arena got no new segment: looks for free room in all arenas.
    #[cold]
    fn rest(size: usize, align: usize) -> *mut u8 {
        // SAFETY: as in `alloc`.
        let tried = ALL.iter().map(|arena| unsafe { arena.lock().malloc(size, align) });
        tried.into_iter().find(|start| !start.is_null()).unwrap_or(null_mut())
    }

    #[cold]
    #[inline(never)]
    fn large(size: usize) -> *mut u8 {
        let Some(length) = size.checked_next_multiple_of(PAGE) else { return null_mut() };
        let start = map(length);
        if !start.is_null() {
            return start;
        }
        let Some(layout) = off_page(size) else { return null_mut() };
        // SAFETY: the layout is longer than `OFF_PAGE`, where the block begins.
        unsafe {
            let start = System.alloc(layout);
            if start.is_null() { start } else { start.add(OFF_PAGE) }
        }
    }

    #[cold]
    #[inline(never)]
    unsafe fn free_large(start: *mut u8, size: usize) {
        // SAFETY: what `large` made, given back once. The kernel wipes pages that it takes back. But it may lack what
        // it needs to take them out of the middle of a mapping: then they are wiped here, and lost.
        unsafe {
            if start.addr().is_multiple_of(PAGE) {
                if libc::munmap(start.cast(), size.next_multiple_of(PAGE)) != 0 {
                    wipe(start, size);
                }
            } else if let Some(layout) = off_page(size) {
                wipe(start, size);
                System.dealloc(start.sub(OFF_PAGE), layout);
            }
        }
    }
}

fn off_page(size: usize) -> Option<Layout> {
    Layout::from_size_align(size.checked_add(OFF_PAGE)?, PAGE).ok()
}

// SAFETY: blocks are as long and as aligned as asked for, and owned by one caller at a time.
unsafe impl GlobalAlloc for Heap {
    // Neither `alloc` nor `dealloc` is inlined: callers that rarely allocate stay small, and a C_Encrypt is 3% faster.
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.align() > OFF_PAGE {
            // SAFETY: the caller's promise. Nothing of ours asks for it.
            return unsafe { System.alloc(layout) };
        }
        let (size, align) = (layout.size() + MARK, layout.align());
        let mut start;
        if layout.size() > LARGEST {
            start = Heap::large(size);
        } else {
            // SAFETY: any size and a power of two.
            start = unsafe { arena().malloc(size, align) };
            if start.is_null() {
                start = Heap::rest(size, align);
            }
        }
        if !start.is_null() {
            // SAFETY: the block was made with room for the mark.
            unsafe { owners::mark(start, layout.size()) };
        }
        start
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's promise; the block has so many bytes.
        unsafe {
            if layout.align() > OFF_PAGE {
                return System.alloc_zeroed(layout);
            }
            let start = self.alloc(layout);
            let zero = layout.size() > LARGEST && start.addr().is_multiple_of(PAGE);
            if !start.is_null() && !zero {
                start.write_bytes(0, layout.size());
            }
            start
        }
    }

    #[inline(never)]
    unsafe fn dealloc(&self, start: *mut u8, layout: Layout) {
        // SAFETY: the caller's promise: a block of this heap and layout, given back once.
        unsafe {
            if layout.align() > OFF_PAGE {
                wipe(start, layout.size());
                return System.dealloc(start, layout);
            }
            owners::unmark(start, layout.size());
            if layout.size() > LARGEST {
                return Heap::free_large(start, layout.size() + MARK);
            }
            wipe(start, layout.size());
            ALL[(*head(start)).arena].lock().c_free(start);
        }
    }

    unsafe fn realloc(&self, start: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let large = layout.size() > LARGEST && size > LARGEST && layout.align() <= OFF_PAGE;
        // SAFETY: the caller's promise: the new size is one that a layout of this alignment can have.
        unsafe {
            if large && start.addr().is_multiple_of(PAGE) {
                let lengths = [layout.size(), size].map(|size| (size + MARK).next_multiple_of(PAGE));
                owners::unmark(start, layout.size());
                let moved = libc::mremap(start.cast(), lengths[0], lengths[1], libc::MREMAP_MAYMOVE);
                if moved != libc::MAP_FAILED {
                    owners::mark(moved.cast(), size);
                    return moved.cast();
                }
                owners::mark(start, layout.size());
            }
            let moved = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
            if !moved.is_null() {
                moved.copy_from_nonoverlapping(start, layout.size().min(size));
                self.dealloc(start, layout);
            }
            moved
        }
    }
}

/// Locks the heap over a fork.
pub struct ForkGuard(#[expect(dead_code, reason = "held, not read")] [Held; ARENAS]);

pub fn fork_guard() -> ForkGuard {
    ForkGuard(std::array::from_fn(|number| ALL[number].lock()))
}
