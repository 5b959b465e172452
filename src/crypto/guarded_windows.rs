//! Memory for secrets on Windows. All memory is wiped when freed, but it is neither locked nor excluded from dumps.
#![allow(unsafe_code)]

/// A zeroed block, which the heap wipes.
pub struct Block(Box<[u8]>);

impl Block {
    pub fn new(size: usize) -> Block {
        Block(vec![0; size].into())
    }

    /// Returns the first `length` bytes. `length` must not exceed the `size` passed to [`Block::new`].
    pub fn bytes(&self, length: usize) -> &[u8] {
        &self.0[..length.min(self.0.len())]
    }

    pub fn bytes_mut(&mut self, length: usize) -> &mut [u8] {
        let length = length.min(self.0.len());
        &mut self.0[..length]
    }
}

pub mod heap {
    use std::alloc::{GlobalAlloc, Layout, System};
    use std::mem::MaybeUninit;
    use strongroom_base::error::{Error, Result};
    use zeroize::Zeroize;

    #[global_allocator]
    static HEAP: Heap = Heap;

    /// A wrapper around the system allocator. It uses the default `realloc`, so a block that moves is also wiped.
    struct Heap;

    // SAFETY: every block comes from `System`, and goes back to it with the same layout.
    unsafe impl GlobalAlloc for Heap {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            // SAFETY: `System` has the same contract as this function.
            unsafe { System.alloc(layout) }
        }

        unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
            // SAFETY: the caller gives up a block of this layout, which `System` made.
            unsafe {
                std::slice::from_raw_parts_mut(block.cast::<MaybeUninit<u8>>(), layout.size()).zeroize();
                System.dealloc(block, layout);
            }
        }
    }

    pub use check_allocation as check_large_allocation;

    /// Returns `HostMemory` if `length` bytes cannot be allocated.
    pub fn check_allocation(length: usize) -> Result<()> {
        let layout = Layout::array::<u8>(length.max(1)).map_err(|_| Error::HostMemory)?;
        // SAFETY: the size is not zero. Nothing is written to the block, so it goes back unwiped.
        unsafe {
            // Without `black_box` the compiler may leave the allocation out.
            let block = std::hint::black_box(System.alloc(layout));
            if block.is_null() {
                return Err(Error::HostMemory);
            }
            System.dealloc(block, layout);
        }
        Ok(())
    }
}
