//! Decodes committed data, such as the log, without validating its strings again.
//!
//! Deserializing a name normally validates it. If a release tightened the rules, it would then fail
//! to read a name that an earlier release had committed, and no node would start.
//!
//! serde cannot pass an option down to a nested `Deserialize`. [`decode`] therefore sets a flag for
//! the current thread, which the string types in `ident.rs` check with [`is_decoding`].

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
    /// A guard that restores the flag even after a panic, because the thread may later decode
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
