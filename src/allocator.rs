//! The allocator of the program. The system's allocator takes twice as long as mimalloc for the
//! blocks of the replicated table.

use std::alloc::{GlobalAlloc, Layout};

use libmimalloc_sys::mi_malloc;
use mimalloc::MiMalloc;

/// mimalloc, without its slow path for aligned blocks where every block has the alignment anyway.
pub struct Allocator;

// SAFETY: all blocks come from mimalloc, which aligns each one at least as a pointer is aligned.
// Its functions accept a block regardless of the function that has allocated it.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.align() <= align_of::<usize>() {
            return unsafe { mi_malloc(layout.size()) }.cast();
        }
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        unsafe { MiMalloc.realloc(block, layout, new_size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe { MiMalloc.dealloc(block, layout) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_have_the_requested_alignment() {
        for align in [1, 2, 4, 8, 16, 64, 4096] {
            for size in 1..300 {
                let layout = Layout::from_size_align(size, align).unwrap();
                // SAFETY: the size is not zero, and each block is freed once.
                for block in [(); 4].map(|()| unsafe { Allocator.alloc(layout) }) {
                    assert!(!block.is_null() && block.addr().is_multiple_of(align), "{layout:?}");
                    unsafe { Allocator.dealloc(block, layout) };
                }
            }
        }
    }
}
