//! Makes sled's files durable where sled assumes that they are, by replacing two functions of the C
//! library in this program.
//!
//! sled 0.34 overwrites old segments as soon as it believes that their replacement is durable. On
//! Linux that belief is wrong in two places, and a power failure can then destroy data that was
//! synced long before. Both places are within a call to sled, so a sync by its caller is too late.
//!
//! - After a write, sled calls `sync_file_range`, which writes no metadata and does not flush the
//!   cache of the device. The new segments at the end of the file can be lost.
//! - During recovery, sled writes a new index, gives it its name with `rename`, and erases the
//!   segments that the index does not need. If the name is lost, the next recovery may need one of
//!   those segments, and then silently begins an empty database.
//!
//! The linker prefers a definition in the program to the one in the C library, in a dynamic and in
//! a static build. `tests/server/power/` checks that for both.

#![cfg(target_os = "linux")]

use std::ffi::{CStr, OsStr, c_char, c_int, c_uint};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::disk::Disk;
use super::sled::is_unfinished_index;
use super::system_disk::SystemDisk;

/// Makes the whole file durable, which covers everything that the original function guarantees.
/// Returns 0, or -1 with an `errno`.
#[unsafe(no_mangle)]
extern "C" fn sync_file_range(file: c_int, _offset: i64, _len: i64, _flags: c_uint) -> c_int {
    #[cfg(any(test, feature = "flaws"))]
    if super::sled::KEEPS_RANGE_SYNCS.load(std::sync::atomic::Ordering::Relaxed) {
        // SAFETY: the call takes no pointer.
        return unsafe { libc::syscall(libc::SYS_sync_file_range, file, _offset, _len, _flags) }
            as c_int;
    }
    // SAFETY: the call takes no pointer, and fails if the descriptor is not open.
    unsafe { libc::fdatasync(file) }
}

/// Renames a file as the original function does. If the file is an index of sled, also makes its
/// new name durable. Returns 0, or -1 with an `errno`.
///
/// # Safety
///
/// Both paths must be C strings.
#[unsafe(no_mangle)]
unsafe extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
    // SAFETY: the caller guarantees what this function requires.
    if unsafe { libc::renameat(libc::AT_FDCWD, from, libc::AT_FDCWD, to) } < 0 {
        return -1;
    }
    // SAFETY: as above.
    let from = Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(from) }.to_bytes()));
    if !is_unfinished_index(from) {
        return 0;
    }
    let Err(error) = SystemDisk.sync_directory(&from.with_file_name(".")) else { return 0 };
    // SAFETY: the pointer is to the `errno` of this thread.
    unsafe { *libc::__errno_location() = error.raw_os_error().unwrap_or(libc::EIO) };
    -1
}
