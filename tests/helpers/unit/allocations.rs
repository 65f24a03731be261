//! Measures allocations, in a test program whose global allocator is [`Recording`].

#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;

/// An allocator that records the largest allocation of each thread, and the memory that it frees.
pub struct Recording<A>(pub A);

thread_local! {
    /// The size of this thread's largest allocation since the value was last reset.
    pub static LARGEST: Cell<usize> = const { Cell::new(0) };
    /// The bytes of the blocks that this thread has freed since the value was last reset.
    static FREED: Cell<usize> = const { Cell::new(0) };
}

/// Returns the size of the block that mimalloc, the program's allocator, uses for a small
/// allocation. It has four size classes for each power of two.
fn block_size(size: usize) -> usize {
    if size <= 8 { 8 } else { size.next_multiple_of((size.next_power_of_two() / 8).max(16)) }
}

fn note(size: usize) {
    let _ = LARGEST.try_with(|largest| largest.set(largest.get().max(size)));
}

// SAFETY: the wrapped allocator does all the work, and a thread-local integer cell does not
// allocate.
unsafe impl<A: GlobalAlloc> GlobalAlloc for Recording<A> {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        note(layout.size());
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { self.0.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        let _ = FREED.try_with(|freed| freed.set(freed.get() + block_size(layout.size())));
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe { self.0.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        note(size);
        // SAFETY: the caller upholds the contract of `GlobalAlloc::realloc`.
        unsafe { self.0.realloc(at, layout, size) }
    }
}

/// Runs a function, and returns its result and its largest allocation.
pub fn largest_allocation<T>(run: impl FnOnce() -> T) -> (T, usize) {
    LARGEST.set(0);
    (run(), LARGEST.get())
}

/// Drops a value, and returns the bytes that only this value held on the heap.
pub fn freed_by_dropping<T>(value: T) -> usize {
    FREED.set(0);
    drop(value);
    FREED.get()
}
