//! The library's global allocator. Everything that Rust code and AWS-LC allocate is excluded from core dumps, and wiped
//! when it is freed.
//!
//! This covers all memory, not only keys, because values leave accidental copies. For example, moving a large enum also
//! copies the bytes that its variant does not use, which may hold what an earlier call left on the stack.
//!
//! dlmalloc manages the blocks, in arenas with a lock each. A thread picks its preferred arena by its stack address, so
//! threads rarely contend and need no cleanup on exit. A block's arena is found by its address: segments are aligned to
//! their size and begin with the arena's index. Large blocks get a separate mapping, of which a few are kept
//! for reuse (`spare_blocks`). Unlike `Secret`, the heap is not
//! locked into memory, because the limit on locked memory may be too low.
//!
//! Rust aborts when an allocation fails. To prevent this, the heap keeps an emergency reserve of address space. A call
//! that runs out of memory releases the reserve and finishes with it; no new call begins until the reserve is restored
//! (`call_with_library` in the `pkcs11` crate). Allocations that may exceed the reserve use `try_reserve`,
//! [`try_zeroed_vec`] or [`check_allocation`]. In a service, a call must also fit its account's quota (`quota`).
//!
//! Nothing here may allocate, log, panic or take another lock.

pub mod quota;
pub mod spare_blocks;
#[cfg(test)]
mod tests;

use dlmalloc::Dlmalloc;
use quota::TAG_SIZE;
use std::alloc::{GlobalAlloc, Layout, System};
use std::ptr::{NonNull, null_mut};
use std::sync::atomic::{AtomicPtr, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use strongroom_base::error::{Error, Result};

// The fuzz targets use the system's allocator, because AddressSanitizer cannot see the blocks of this one.
#[cfg(not(fuzzing))]
#[global_allocator]
static HEAP: Heap = Heap;

pub(super) const PAGE_SIZE: usize = 4096;
const ARENA_COUNT: usize = 16;
const SEGMENT_SIZE: usize = 1 << 20;
/// Larger blocks get a separate mapping. A segment can hold a block of this size at any alignment up to it.
const MAX_ARENA_BLOCK: usize = 64 << 10;
/// The offset within a page at which a large block starts if it came from `malloc` because `mmap` failed. Mapped blocks
/// start at offset 0, so `free_large` can tell the two kinds apart.
const FALLBACK_OFFSET: usize = PAGE_SIZE / 2;
/// The size of the emergency reserve: one segment per arena. It is never written, so it uses only address space.
const RESERVE_SIZE: usize = ARENA_COUNT * SEGMENT_SIZE;

/// The address of the emergency reserve, or null while there is no reserve.
static EMERGENCY_RESERVE: AtomicPtr<u8> = AtomicPtr::new(null_mut());

static ALL_ARENAS: [Arena; ARENA_COUNT] = {
    let mut all = [const { Arena::new(0) }; ARENA_COUNT];
    let mut number = 0;
    while number < ARENA_COUNT {
        all[number] = Arena::new(number);
        number += 1;
    }
    all
};

/// Aligned to avoid false sharing between arenas.
#[repr(align(128))]
struct Arena(Mutex<Dlmalloc<Segments>>);

type ArenaGuard = MutexGuard<'static, Dlmalloc<Segments>>;

impl Arena {
    const fn new(number: usize) -> Arena {
        Arena(Mutex::new(Dlmalloc::new_with_allocator(Segments { number, may_grow: true })))
    }

    fn lock(&'static self) -> ArenaGuard {
        // Nothing panics under the lock. But a thread that is already panicking may allocate, which poisons the lock.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The source from which dlmalloc obtains 1 MiB segments for one arena.
struct Segments {
    number: usize,
    /// False while [`discard_free_pages`] collects the arena's free blocks.
    may_grow: bool,
}

/// The header of a segment. It also keeps dlmalloc from merging adjacent segments.
#[repr(C, align(64))]
struct SegmentHeader {
    arena: usize,
    mapped: bool,
}

// SAFETY: returns fresh, exclusively owned memory of the reported length.
unsafe impl dlmalloc::Allocator for Segments {
    fn alloc(&self, size: usize) -> (*mut u8, usize, u32) {
        const NONE: (*mut u8, usize, u32) = (null_mut(), 0, 0);
        const USABLE_SIZE: usize = SEGMENT_SIZE - size_of::<SegmentHeader>();
        let Ok(layout) = Layout::from_size_align(SEGMENT_SIZE, SEGMENT_SIZE) else { return NONE };
        if size > USABLE_SIZE || !self.may_grow {
            return NONE;
        }
        let (mut start, mut mapped) = (map_aligned(SEGMENT_SIZE), true);
        if start.is_null() {
            // SAFETY: the layout is not empty.
            (start, mapped) = (unsafe { System.alloc(layout) }, false);
        }
        if start.is_null() {
            return NONE;
        }
        // SAFETY: the segment is ours, long enough and aligned.
        unsafe {
            start.cast::<SegmentHeader>().write(SegmentHeader { arena: self.number, mapped });
            (start.add(size_of::<SegmentHeader>()), USABLE_SIZE, 0)
        }
    }

    fn free(&self, room: *mut u8, _size: usize) -> bool {
        let head = segment_header(room);
        // SAFETY: a whole segment, made by `alloc`, that holds nothing any more.
        unsafe {
            match (*head).mapped {
                true => libc::munmap(head.cast(), SEGMENT_SIZE) == 0,
                // This segment came from the C library, which is rare. It is not freed: dlmalloc keeps it for reuse.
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
        PAGE_SIZE
    }
}

/// Returns the header of the heap segment that contains the address `inside`.
fn segment_header(inside: *mut u8) -> *mut SegmentHeader {
    inside.map_addr(|address| address & !(SEGMENT_SIZE - 1)).cast()
}

/// Maps zeroed pages, excluded from core dumps if the kernel allows. Returns null on failure.
fn map_pages_or_use_reserve(length: usize) -> *mut u8 {
    #[cfg(test)]
    if tests::FAIL_MMAP.get() {
        return null_mut();
    }
    let start = try_map_pages(length);
    if !start.is_null() || length > RESERVE_SIZE {
        return start;
    }
    // Out of memory: release the emergency reserve and retry. Retry even if the reserve is already gone, because
    // another thread may have just released it.
    release_reserve();
    try_map_pages(length)
}

/// Maps pages without the emergency reserve. The blocks that are kept for reuse never make that fail.
fn try_map_pages(length: usize) -> *mut u8 {
    let start = map_pages(length);
    if !start.is_null() {
        return start;
    }
    spare_blocks::release();
    map_pages(length)
}

fn map_pages(length: usize) -> *mut u8 {
    let (protection, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    // SAFETY: the kernel chooses the address of the anonymous mapping, and `madvise` affects only that mapping.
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
    // SAFETY: `make_reserve` created this mapping, and the caller is its only owner.
    unsafe { libc::munmap(start.cast(), RESERVE_SIZE) };
}

fn release_reserve() {
    let start = EMERGENCY_RESERVE.swap(null_mut(), Ordering::AcqRel);
    if !start.is_null() {
        unmap_reserve(start);
    }
}

/// Returns whether a new PKCS#11 call may start: the thread is within its memory quota, and the emergency memory
/// reserve exists or can be recreated. Large allocations still need their own check.
#[inline]
pub fn has_reserve() -> bool {
    quota::can_allocate(0) && ensure_emergency_reserve()
}

#[inline]
fn ensure_emergency_reserve() -> bool {
    !EMERGENCY_RESERVE.load(Ordering::Relaxed).is_null() || make_reserve()
}

#[cold]
fn make_reserve() -> bool {
    let start = try_map_pages(RESERVE_SIZE);
    if start.is_null() {
        return false;
    }
    let empty = EMERGENCY_RESERVE.compare_exchange(null_mut(), start, Ordering::AcqRel, Ordering::Relaxed);
    if empty.is_err() {
        unmap_reserve(start);
    }
    true
}

/// Like [`check_allocation`], but leaves a small length to the check at the start of each call.
#[inline]
pub fn check_large_allocation(length: usize) -> Result<()> {
    if length > MAX_ARENA_BLOCK { check_allocation(length) } else { Ok(()) }
}

/// Returns `HostMemory` if `length` bytes cannot be allocated now. A large size is tested with `mmap` directly, because
/// `malloc` may succeed from its free lists even when the address space is exhausted.
pub fn check_allocation(length: usize) -> Result<()> {
    if !quota::can_allocate(length) {
        return Err(Error::HostMemory);
    }
    if length > MAX_ARENA_BLOCK {
        let length =
            spare_blocks::mapping_length(length.saturating_add(TAG_SIZE)).ok_or(Error::HostMemory)?;
        let start = spare_blocks::take(length).unwrap_or_else(|| try_map_pages(length));
        if start.is_null() {
            return Err(Error::HostMemory);
        }
        // SAFETY: the mapping has this length, and nothing has written to it.
        unsafe { Heap::give_up_mapping(start, length, 0) };
        return Ok(());
    }
    let mut probe = Vec::<u8>::new();
    let found = probe.try_reserve_exact(length);
    // `black_box` keeps the compiler from removing the unused allocation and assuming that it succeeded.
    std::hint::black_box(&probe);
    found.map_err(|_| Error::HostMemory)
}

/// Allocates `length` zero bytes, or returns `HostMemory`.
pub fn try_zeroed_vec(length: usize) -> Result<Vec<u8>> {
    if length > MAX_ARENA_BLOCK {
        check_allocation(length)?;
    }
    let layout = Layout::array::<u8>(length).map_err(|_| Error::HostMemory)?;
    if length == 0 {
        return Ok(Vec::new());
    }
    // SAFETY: the layout is not empty, and matches the one with which a vector of this capacity deallocates.
    unsafe {
        let start = std::alloc::alloc_zeroed(layout);
        if start.is_null() { Err(Error::HostMemory) } else { Ok(Vec::from_raw_parts(start, length, length)) }
    }
}

/// Maps `length` zeroed bytes at an address that is a multiple of `length`, which must be a power of two. Returns null
/// on failure.
fn map_aligned(length: usize) -> *mut u8 {
    // The kernel usually places a mapping directly below the previous one. So after one aligned mapping, the following
    // ones are usually aligned on the first try.
    let start = map_pages_or_use_reserve(length);
    if start.is_null() || start.addr().is_multiple_of(length) {
        return start;
    }
    // SAFETY: only mappings created in this function are unmapped: first the misaligned one, then the unused ends of
    // the larger one.
    unsafe {
        libc::munmap(start.cast(), length);
        let start = map_pages_or_use_reserve(2 * length);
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
pub(super) unsafe fn wipe(start: *mut u8, size: usize) {
    // SAFETY: the caller owns `size` bytes at `start`.
    unsafe { start.write_bytes(0, size) }
    // `black_box` keeps the compiler from optimising away the zeroing.
    std::hint::black_box(start);
}

/// Locks an uncontended arena if there is one, starting with this thread's preferred arena.
fn arena() -> ArenaGuard {
    let mark = 0u8;
    // Identify the thread by the megabyte that its stack is in. Threads whose stacks are closer than that just prefer
    // the same arena.
    let stack = std::hint::black_box(&raw const mark).addr() >> 20;
    let first = ((stack as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 60) as usize;
    for turn in 0..ARENA_COUNT {
        if let Ok(held) = ALL_ARENAS[(first + turn) % ARENA_COUNT].0.try_lock() {
            return held;
        }
    }
    ALL_ARENAS[first % ARENA_COUNT].lock()
}

/// The allocator of all Rust code in this library, and of AWS-LC (`aws_lc/memory.rs`).
pub(crate) struct Heap;

impl Heap {
    /// Tries to allocate from every arena in turn. This is the fallback when the preferred arena is full and cannot
    /// grow.
    #[cold]
    fn alloc_from_any_arena(size: usize, align: usize) -> *mut u8 {
        // SAFETY: dlmalloc accepts any size, and the alignment is a power of two.
        let tried = ALL_ARENAS.iter().map(|arena| unsafe { arena.lock().malloc(size, align) });
        tried.into_iter().find(|start| !start.is_null()).unwrap_or(null_mut())
    }

    #[cold]
    #[inline(never)]
    fn alloc_large(size: usize) -> *mut u8 {
        let Some(length) = spare_blocks::mapping_length(size) else { return null_mut() };
        let start = spare_blocks::take(length).unwrap_or_else(|| map_pages_or_use_reserve(length));
        if !start.is_null() {
            return start;
        }
        let Some(layout) = fallback_layout(size) else { return null_mut() };
        // SAFETY: the layout is longer than `FALLBACK_OFFSET`, where the block begins.
        unsafe {
            let start = System.alloc(layout);
            if start.is_null() { start } else { start.add(FALLBACK_OFFSET) }
        }
    }

    #[cold]
    #[inline(never)]
    unsafe fn free_large(start: *mut u8, size: usize) {
        // SAFETY: a block from `alloc_large`, freed once.
        unsafe {
            if start.addr().is_multiple_of(PAGE_SIZE) {
                Heap::give_up_mapping(start, spare_blocks::mapping_length(size).unwrap_or(size), size);
            } else if let Some(layout) = fallback_layout(size) {
                wipe(start, size);
                System.dealloc(start.sub(FALLBACK_OFFSET), layout);
            }
        }
    }

    /// Wipes a mapping, and keeps or unmaps it.
    ///
    /// # Safety
    /// The caller owns `length` mapped bytes at `start`, which are zero after the first `used`.
    unsafe fn give_up_mapping(start: *mut u8, length: usize, used: usize) {
        // SAFETY: guaranteed by the caller. The kernel wipes unmapped pages. If munmap fails, as it can in the middle of a
        // mapping, they are wiped here and leaked.
        unsafe {
            if length <= spare_blocks::MAX_LENGTH {
                wipe(start, used);
                spare_blocks::keep(start, length);
            } else if libc::munmap(start.cast(), length) != 0 {
                wipe(start, used);
            }
        }
    }
}

fn fallback_layout(size: usize) -> Option<Layout> {
    Layout::from_size_align(size.checked_add(FALLBACK_OFFSET)?, PAGE_SIZE).ok()
}

// SAFETY: blocks are as long and as aligned as asked for, and owned by one caller at a time.
unsafe impl GlobalAlloc for Heap {
    // Neither `alloc` nor `dealloc` is inlined: callers that rarely allocate stay small, and a C_Encrypt is 3% faster.
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.align() > FALLBACK_OFFSET {
            // SAFETY: guaranteed by the caller. None of our code requests such an alignment.
            return unsafe { System.alloc(layout) };
        }
        let (size, align) = (layout.size() + TAG_SIZE, layout.align());
        let mut start;
        if layout.size() > MAX_ARENA_BLOCK {
            start = Heap::alloc_large(size);
        } else {
            // SAFETY: dlmalloc accepts any size, and the alignment is a power of two.
            start = unsafe { arena().malloc(size, align) };
            if start.is_null() {
                start = Heap::alloc_from_any_arena(size, align);
            }
        }
        if !start.is_null() {
            // SAFETY: the block was allocated with space for the owner tag.
            unsafe { quota::tag_block(start, layout.size()) };
        }
        start
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: guaranteed by the caller; the block has `layout.size()` bytes.
        unsafe {
            if layout.align() > FALLBACK_OFFSET {
                return System.alloc_zeroed(layout);
            }
            let start = self.alloc(layout);
            let zero = layout.size() > MAX_ARENA_BLOCK && start.addr().is_multiple_of(PAGE_SIZE);
            if !start.is_null() && !zero {
                start.write_bytes(0, layout.size());
            }
            start
        }
    }

    #[inline(never)]
    unsafe fn dealloc(&self, start: *mut u8, layout: Layout) {
        // SAFETY: the caller guarantees a block of this heap and layout, freed once.
        unsafe {
            if layout.align() > FALLBACK_OFFSET {
                wipe(start, layout.size());
                return System.dealloc(start, layout);
            }
            quota::untag_block(start, layout.size());
            if layout.size() > MAX_ARENA_BLOCK {
                return Heap::free_large(start, layout.size() + TAG_SIZE);
            }
            wipe(start, layout.size());
            ALL_ARENAS[(*segment_header(start)).arena].lock().c_free(start);
        }
    }

    unsafe fn realloc(&self, start: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // Moving the pages of a smaller block would leave none of its length for reuse.
        let large = layout.size().min(size) > spare_blocks::MAX_LENGTH && layout.align() <= FALLBACK_OFFSET;
        // SAFETY: the caller guarantees that the new size is valid for this alignment.
        unsafe {
            if large && start.addr().is_multiple_of(PAGE_SIZE) {
                let lengths = [layout.size(), size].map(|size| (size + TAG_SIZE).next_multiple_of(PAGE_SIZE));
                quota::untag_block(start, layout.size());
                let moved = libc::mremap(start.cast(), lengths[0], lengths[1], libc::MREMAP_MAYMOVE);
                if moved != libc::MAP_FAILED {
                    quota::tag_block(moved.cast(), size);
                    return moved.cast();
                }
                quota::tag_block(start, layout.size());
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

/// Limits the free memory that glibc's `malloc` keeps. SQLite uses it, and a large record leaves tens of MiB in the arena of
/// each thread that has handled it. This affects the whole process, so the library never calls it.
pub fn limit_free_memory_of_malloc() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the calls only set parameters.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
        libc::mallopt(libc::M_MMAP_THRESHOLD, 256 << 10);
    }
}

/// Returns unused memory to the system, like `malloc_trim`. On its own, dlmalloc returns only segments that are
/// completely free, and looks for them only now and then.
pub fn release_free_memory() {
    spare_blocks::release();
    for arena in &ALL_ARENAS {
        let mut arena = arena.lock();
        // SAFETY: only memory that holds no block is released.
        unsafe { arena.trim(0) };
        discard_free_pages(&mut arena);
    }
}

/// Discards the pages within an arena's larger free blocks. dlmalloc cannot list those blocks, so they are allocated
/// until none is left, and then freed again.
fn discard_free_pages(arena: &mut Dlmalloc<Segments>) {
    // SAFETY: `sysconf` has no preconditions.
    let Ok(page_size @ 1..) = usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }) else { return };
    arena.allocator_mut().may_grow = false;
    // The blocks form a list: each begins with the address of the previous one.
    let mut last: *mut u8 = null_mut();
    // SAFETY: each block is ours from `malloc` to `c_free`, and is aligned for a pointer. Only whole pages between that
    // pointer and the block's end are discarded.
    unsafe {
        for size in [256 << 10, 64 << 10, 16 << 10] {
            while let Some(block) = NonNull::new(arena.malloc(size, align_of::<*mut u8>())) {
                let block = block.as_ptr();
                block.cast::<*mut u8>().write(std::mem::replace(&mut last, block));
                let start = (block.addr() + size_of::<*mut u8>()).next_multiple_of(page_size);
                let length = (block.addr() + size).saturating_sub(start) / page_size * page_size;
                libc::madvise(block.with_addr(start).cast(), length, libc::MADV_DONTNEED);
            }
        }
        while !last.is_null() {
            let previous = last.cast::<*mut u8>().read();
            arena.c_free(std::mem::replace(&mut last, previous));
        }
    }
    arena.allocator_mut().may_grow = true;
}

/// Holds the locks of all heap arenas during a fork, so that the child inherits a consistent heap.
pub struct ForkGuard(#[expect(dead_code, reason = "held, not read")] [ArenaGuard; ARENA_COUNT]);

pub fn fork_guard() -> ForkGuard {
    ForkGuard(std::array::from_fn(|number| ALL_ARENAS[number].lock()))
}
