//! Measures allocations, in a test program whose global allocator is [`Recording`].

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;

/// An allocator that records the largest allocation of each thread.
pub struct Recording<A>(pub A);

thread_local! {
    /// The size of this thread's largest allocation since the value was last reset.
    pub static LARGEST: Cell<usize> = const { Cell::new(0) };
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
