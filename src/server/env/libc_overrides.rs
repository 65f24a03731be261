//! Replaces three functions of the C library in the whole program, to work around faults of sled,
//! the database that stores the Raft log. sled's data file consists of *segments*, and its *index*
//! is a separate file that says where each page is.
//!
//! sled 0.34 overwrites old segments as soon as it believes that their replacement is durable. On
//! Linux that belief is wrong in two places, and a power failure can then destroy data that was
//! synced long before (protocol S2). Both places are within a call to sled, so a sync by its caller
//! is too late. The first two functions fix them.
//!
//! **`sync_file_range`** becomes `fdatasync`. sled calls it after a write, but the original writes
//! no metadata and does not flush the cache of the device. The new segments at the end of the file
//! could be lost.
//!
//! **`rename`** also syncs the directory of an index. During recovery, sled writes a new index,
//! renames it, and erases the segments that the index does not need. If the new name were lost, the
//! next recovery could need one of those segments, and would silently begin an empty database.
//!
//! **`pwrite64`** waits for free space on a full disk (protocol S5), and is replaced only on 64-bit
//! glibc. Another program can fill the disk between any check and sled's next write. After a failed
//! write, sled rejects every further call, and a flush that is waiting for that write may never
//! return. But a write that fails for lack of space has changed nothing, so it can be retried
//! safely, unlike a failed sync. To the node, a full disk then looks like a hanging disk.
//!
//! The linker prefers a definition in the program to the one in the C library, in a dynamic and in
//! a static build. `tests/system/server/power/` checks that for both.

#![cfg(target_os = "linux")]

use std::collections::BTreeSet;
use std::ffi::{CStr, OsStr, c_char, c_int, c_uint};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use super::sled::is_unfinished_index;

/// Makes the whole file durable, which covers everything that the original function guarantees.
/// Returns 0, or -1 with an `errno`.
#[unsafe(no_mangle)]
extern "C" fn sync_file_range(file: c_int, _offset: i64, _len: i64, _flags: c_uint) -> c_int {
    // An injected bug restores the original call, to show that the tests notice the lost data.
    #[cfg(any(test, feature = "injected-bugs"))]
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
    // SAFETY: the caller guarantees that `from` and `to` are C strings.
    if unsafe { libc::renameat(libc::AT_FDCWD, from, libc::AT_FDCWD, to) } < 0 {
        return -1;
    }

    // Every rename of the program comes through here, and only those of sled's index need a sync.
    // SAFETY: the caller guarantees that `from` is a C string.
    let from = Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(from) }.to_bytes()));
    if !is_unfinished_index(from) {
        return 0;
    }

    // A name is durable once its directory is synced. `parent()` would be empty for a bare file
    // name, and an empty path cannot be opened.
    let directory = from.with_file_name(".");
    let synced = File::open(directory).and_then(|directory| directory.sync_all());
    if let Err(error) = synced {
        set_errno(&error);
        return -1;
    }
    0
}

/// Reports an error to the caller of a C function.
fn set_errno(error: &io::Error) {
    // SAFETY: the pointer is to the `errno` of this thread.
    unsafe { *libc::__errno_location() = error.raw_os_error().unwrap_or(libc::EIO) };
}

/// The directories in which writes wait for free space. All other writes fail as usual.
static WAITING_DIRECTORIES: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Makes writes to the files in this directory wait for free space.
pub(super) fn wait_when_full(directory: &Path) {
    WAITING_DIRECTORIES.lock().expect("no panic while held").insert(directory.to_owned());
}

#[cfg(all(target_env = "gnu", target_pointer_width = "64"))]
mod glibc {
    use std::ffi::{c_int, c_void};
    use std::os::fd::BorrowedFd;
    use std::os::unix::fs::MetadataExt;
    use std::time::Duration;
    use std::{fs, io, thread};

    use super::{WAITING_DIRECTORIES, set_errno};
    use crate::env::disk::is_disk_full;

    const RETRY_PERIOD: Duration = Duration::from_millis(100);

    /// Writes as the original function does, but waits for free space if the file is in one of the
    /// [`WAITING_DIRECTORIES`]. Returns the number of bytes written, or -1 with an `errno`.
    ///
    /// # Safety
    ///
    /// `bytes` must point to `len` bytes.
    #[unsafe(no_mangle)]
    unsafe extern "C" fn pwrite64(
        file: c_int,
        bytes: *const c_void,
        len: usize,
        offset: i64,
    ) -> isize {
        loop {
            // SAFETY: the caller guarantees that `bytes` points to `len` readable bytes.
            let written = unsafe { libc::syscall(libc::SYS_pwrite64, file, bytes, len, offset) };
            if written >= 0 {
                return written as isize;
            }

            let error = io::Error::last_os_error();
            // SAFETY: only a write to an open descriptor reports a full disk, and the caller keeps
            // it open.
            let should_wait =
                is_disk_full(&error) && waits_when_full(unsafe { BorrowedFd::borrow_raw(file) });
            if !should_wait {
                // The search for the file's directory may have overwritten `errno`.
                set_errno(&error);
                return -1;
            }

            thread::sleep(RETRY_PERIOD);
        }
    }

    /// Returns whether an open file is in one of the [`WAITING_DIRECTORIES`].
    fn waits_when_full(file: BorrowedFd) -> bool {
        let Ok(file) = rustix::fs::fstat(file) else { return false };
        let directories = WAITING_DIRECTORIES.lock().expect("no panic while held").clone();

        // A descriptor has no path, so the file is recognized by its device and inode.
        for directory in &directories {
            let Ok(entries) = fs::read_dir(directory) else { continue };
            for entry in entries.flatten() {
                let Ok(found) = fs::metadata(entry.path()) else { continue };
                if (found.dev(), found.ino()) == (file.st_dev, file.st_ino) {
                    return true;
                }
            }
        }
        false
    }
}
