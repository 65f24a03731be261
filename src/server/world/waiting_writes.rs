//! Makes sled wait for free space on a full disk, by replacing a function of the C library in this
//! program, as [`real_syncs`](super::real_syncs) does (protocol S5).
//!
//! Another program can fill the disk between any check and sled's next write. After a failed write,
//! sled rejects every further call, and a flush that is waiting for that write may never return.
//! But a write that fails for lack of space has changed nothing, so it can be retried safely,
//! unlike a failed sync. To the node, a full disk then looks like a hanging disk.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// The directories in which writes wait for free space. All other writes fail as usual.
static DIRECTORIES: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

pub(super) fn add_directory(directory: &Path) {
    DIRECTORIES.lock().expect("no panic while held").insert(directory.to_owned());
}

#[cfg(all(target_os = "linux", target_env = "gnu", target_pointer_width = "64"))]
mod linux {
    use std::ffi::{c_int, c_void};
    use std::os::fd::BorrowedFd;
    use std::os::unix::fs::MetadataExt;
    use std::time::Duration;
    use std::{fs, io, thread};

    use super::DIRECTORIES;
    use crate::world::disk::is_disk_full;

    const RETRY_PERIOD: Duration = Duration::from_millis(100);

    /// Writes as the original function does, but waits for room if the file is in one of the
    /// directories. Returns the number of bytes written, or -1 with an `errno`.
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
            // SAFETY: the caller guarantees what this system call requires.
            let written = unsafe { libc::syscall(libc::SYS_pwrite64, file, bytes, len, offset) };
            if written >= 0 {
                return written as isize;
            }
            let error = io::Error::last_os_error();
            // SAFETY: only a write to an open descriptor reports a full disk, and the caller keeps
            // it open.
            if !is_disk_full(&error) || !waits(unsafe { BorrowedFd::borrow_raw(file) }) {
                // SAFETY: the pointer is to the `errno` of this thread.
                unsafe { *libc::__errno_location() = error.raw_os_error().unwrap_or(libc::EIO) };
                return -1;
            }
            thread::sleep(RETRY_PERIOD);
        }
    }

    /// Returns whether an open file is in one of the directories.
    fn waits(file: BorrowedFd) -> bool {
        let Ok(file) = rustix::fs::fstat(file) else { return false };
        let directories = DIRECTORIES.lock().expect("no panic while held").clone();
        let entries =
            directories.iter().filter_map(|directory| fs::read_dir(directory).ok()).flatten();
        let mut files = entries.filter_map(|entry| fs::metadata(entry.ok()?.path()).ok());
        files.any(|found| (found.dev(), found.ino()) == (file.st_dev, file.st_ino))
    }
}
