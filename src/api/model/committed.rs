//! Decodes committed data without validating its strings again. Otherwise a release with stricter
//! rules could not read the log of an earlier release, and no node would start.

use std::cell::Cell;

thread_local! {
    static IS_DECODING: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether this thread is currently decoding committed data.
pub fn is_decoding() -> bool {
    IS_DECODING.get()
}

/// Runs `decode` with string validation turned off on this thread.
pub fn decode<T>(decode: impl FnOnce() -> T) -> T {
    /// A guard that resets the flag even after a panic, because the thread may later decode
    /// untrusted data.
    struct Reset {
        was_decoding: bool,
    }

    impl Drop for Reset {
        fn drop(&mut self) {
            IS_DECODING.set(self.was_decoding);
        }
    }

    let _reset = Reset { was_decoding: IS_DECODING.get() };
    IS_DECODING.set(true);
    decode()
}
