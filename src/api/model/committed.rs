//! Reads committed data without checking its texts again. Otherwise a release with stricter rules
//! could not read the log of an earlier one, and no node would start.

use std::cell::Cell;

thread_local! {
    static IS_DECODED: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether this thread decodes committed data.
pub fn is_decoded() -> bool {
    IS_DECODED.get()
}

/// Decodes committed data.
pub fn decode<T>(decode: impl FnOnce() -> T) -> T {
    /// Resets the flag even after a panic, since the thread goes on to decode unchecked data.
    struct Reset(bool);

    impl Drop for Reset {
        fn drop(&mut self) {
            IS_DECODED.set(self.0);
        }
    }

    let _reset = Reset(IS_DECODED.replace(true));
    decode()
}
