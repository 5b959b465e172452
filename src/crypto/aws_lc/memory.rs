//! Routes AWS-LC's allocations to the library's guarded heap, so that its keys, contexts and numbers stay out of core
//! dumps.

use crate::guarded::heap::Heap;
use std::alloc::{GlobalAlloc, Layout};
use std::os::raw::{c_char, c_int, c_void};
use std::ptr::null_mut;

/// The size of the header in which each block stores its layout. The header is needed because AWS-LC does not pass the
/// size when it frees a block. 16 bytes is also the alignment that C code expects.
const HEADER_SIZE: usize = 16;

/// Installs our allocator when the library is loaded, because AWS-LC accepts custom memory functions only before its
/// first allocation. In the `fips` build this constructor has a priority, so that it runs before the FIPS module's
/// self-tests.
#[used]
#[cfg_attr(feature = "fips", unsafe(link_section = ".init_array.00101"))]
#[cfg_attr(not(feature = "fips"), unsafe(link_section = ".init_array"))]
static AT_LOAD: extern "C" fn() = {
    extern "C" fn at_load() {
        // SAFETY: all three callbacks use the same heap. The call fails only if other callbacks are already installed,
        // and none are.
        unsafe { aws_lc_sys::CRYPTO_set_mem_functions(Some(allocate), Some(resize), Some(release)) };
    }
    at_load
};

fn layout(size: usize) -> Option<Layout> {
    Layout::from_size_align(size.checked_add(HEADER_SIZE)?, HEADER_SIZE).ok()
}

/// Stores `layout` in the header of a newly allocated block, and returns the address after the header, which AWS-LC may
/// use. Returns NULL if `start` is NULL.
///
/// # Safety
/// `start` is NULL, or points to a block with this layout.
unsafe fn write_header(start: *mut u8, layout: Layout) -> *mut c_void {
    if start.is_null() {
        return null_mut();
    }
    // SAFETY: the block is at least as long as the header, and is aligned for it.
    unsafe {
        start.cast::<Layout>().write(layout);
        start.add(HEADER_SIZE).cast()
    }
}

/// Returns the start and layout of a block, given the pointer that AWS-LC received.
///
/// # Safety
/// The pointer came from `write_header`.
unsafe fn read_header(block: *mut c_void) -> (*mut u8, Layout) {
    const { assert!(size_of::<Layout>() <= HEADER_SIZE && align_of::<Layout>() <= HEADER_SIZE) }
    // SAFETY: `write_header` stored the header directly before this pointer.
    unsafe {
        let start = block.cast::<u8>().sub(HEADER_SIZE);
        (start, start.cast::<Layout>().read())
    }
}

unsafe extern "C" fn allocate(size: usize, _: *const c_char, _: c_int) -> *mut c_void {
    let Some(layout) = layout(size) else { return null_mut() };
    // SAFETY: the layout is not empty.
    unsafe { write_header(Heap.alloc(layout), layout) }
}

unsafe extern "C" fn release(block: *mut c_void, _: *const c_char, _: c_int) {
    // SAFETY: AWS-LC frees only blocks that came from `allocate` or `resize`, frees each once, and never passes NULL.
    unsafe {
        let (start, layout) = read_header(block);
        Heap.dealloc(start, layout);
    }
}

unsafe extern "C" fn resize(block: *mut c_void, size: usize, _: *const c_char, _: c_int) -> *mut c_void {
    let Some(new) = layout(size) else { return null_mut() };
    // SAFETY: `block` came from `allocate` or `resize`, and is not NULL. Reallocation preserves its header.
    unsafe {
        let (start, old) = read_header(block);
        write_header(Heap.realloc(start, old, new.size()), new)
    }
}
