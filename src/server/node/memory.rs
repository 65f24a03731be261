//! Gives freed memory back to the system.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the allocator belongs to the process, not to a node"
)]

use std::time::Duration;

use libmimalloc_sys::{mi_collect, mi_option_set_default, mi_option_t, mi_thread_init};

/// `mi_option_purge_delay` of mimalloc.h, in milliseconds. The bindings have no name for it.
const PURGE_DELAY: mi_option_t = 15;

/// Starts a thread that gives freed memory back once a second. Left alone, mimalloc does so in
/// whichever thread allocates next. That can take 100 ms, and the thread may hold `ap`'s lock.
pub fn purge_in_background() {
    // SAFETY: the call changes one number, which is not atomic. No other thread runs yet.
    unsafe { mi_option_set_default(PURGE_DELAY, 3_600_000) };
    std::thread::spawn(|| {
        // SAFETY: any thread may call these functions. Only an initialised thread collects.
        unsafe { mi_thread_init() };
        loop {
            std::thread::sleep(Duration::from_secs(1));
            unsafe { mi_collect(true) };
        }
    });
}
