//! The working memory of an Argon2id derivation, in huge pages where the kernel offers them.
//!
//! With pages of 4 KiB, the default cost causes 16,384 page faults, and most of its random reads miss the TLB. The
//! memory comes from the [heap](super::heap), so it is excluded from core dumps and wiped when it is freed.

use super::heap::{Heap, PAGE_SIZE, quota};
use argon2::Block;
use std::alloc::{GlobalAlloc, Layout};
use std::ptr::NonNull;

/// The size of a transparent huge page on x86-64, and on AArch64 with pages of 4 KiB.
const HUGE_PAGE_SIZE: usize = 2 << 20;

pub(crate) struct Argon2Memory {
    allocation: NonNull<u8>,
    /// One huge page longer than the blocks, so that they can start at a huge page boundary. The rest is never used.
    layout: Layout,
    block_count: usize,
}

impl Argon2Memory {
    /// Allocates zeroed blocks, or returns `None` if there is not enough memory.
    pub(crate) fn new(block_count: usize) -> Option<Argon2Memory> {
        let length = block_count.checked_mul(size_of::<Block>())?;
        let layout = Layout::array::<u8>(length.checked_add(HUGE_PAGE_SIZE)?).ok()?;
        // No account's quota is charged: the limit on concurrent derivations already bounds this memory.
        let owner = quota::set_thread_owner(quota::UNMETERED);
        // SAFETY: the layout is not empty.
        let allocation = unsafe { Heap.alloc_zeroed(layout) };
        quota::set_thread_owner(owner);
        let memory = Argon2Memory { allocation: NonNull::new(allocation)?, layout, block_count };
        // A page-aligned block has a mapping of its own. Any other came from `malloc`, which will reuse its pages.
        if allocation.addr().is_multiple_of(PAGE_SIZE) {
            // A forked child lacks the thread that uses the memory, and could never wipe its copy.
            for advice in [libc::MADV_HUGEPAGE, libc::MADV_DONTFORK] {
                // SAFETY: the range lies within the mapping, and keeps its contents. Failure leaves ordinary pages.
                unsafe { libc::madvise(memory.first_block().cast(), length, advice) };
            }
        }
        Some(memory)
    }

    fn first_block(&self) -> *mut Block {
        self.allocation.as_ptr().map_addr(|address| address.next_multiple_of(HUGE_PAGE_SIZE)).cast()
    }

    pub(crate) fn blocks(&mut self) -> &mut [Block] {
        // SAFETY: the blocks are aligned and lie within the allocation. A block is an array of integers, so zeros are
        // a valid value.
        unsafe { std::slice::from_raw_parts_mut(self.first_block(), self.block_count) }
    }
}

impl Drop for Argon2Memory {
    fn drop(&mut self) {
        // SAFETY: allocated with this layout, and freed once.
        unsafe { Heap.dealloc(self.allocation.as_ptr(), self.layout) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guarded::tests::flags;

    #[test]
    fn blocks_are_zeroed_and_left_out_of_dumps_and_forks() {
        let mut memory = Argon2Memory::new(3001).unwrap();
        assert!(memory.blocks().iter().all(|block| block.as_ref() == [0; 128]));
        for index in [0, 3000] {
            let flags = flags(std::ptr::from_ref(&memory.blocks()[index]).addr());
            assert!(flags.contains(" dd") && flags.contains(" dc"), "{flags}");
        }
    }
}
