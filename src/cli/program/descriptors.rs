//! The file descriptors that a command inherits.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::io::{FdFlags, fcntl_setfd};

/// Lets one child inherit a descriptor under the same number.
pub fn pass_on(process: &mut Command, descriptor: OwnedFd) {
    // SAFETY: between fork and exec the closure makes one system call.
    unsafe {
        process
            .pre_exec(move || fcntl_setfd(&descriptor, FdFlags::empty()).map_err(io::Error::from))
    };
}

/// Closes this process's copies of the descriptors that the command has inherited: the given
/// standard streams, and all descriptors above them. Otherwise the other end of a pipe would not
/// notice when the command closes it.
pub fn close_inherited(streams: &[RawFd]) {
    if let Ok(nothing) = File::options().read(true).write(true).open("/dev/null") {
        for stream in streams {
            // SAFETY: the stream stays open, so its number is not given to another file.
            unsafe { libc::dup2(nothing.as_raw_fd(), *stream) };
        }
    }
    let listed = fs::read_dir("/proc/self/fd")
        .or_else(|_| fs::read_dir("/dev/fd"))
        .into_iter()
        .flatten()
        .flatten();
    let open =
        listed.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect::<Vec<RawFd>>();
    for descriptor in open.into_iter().filter(|descriptor| *descriptor > libc::STDERR_FILENO) {
        // SAFETY: every descriptor that this process opens has FD_CLOEXEC, so no Rust value owns
        // the others.
        unsafe {
            if libc::fcntl(descriptor, libc::F_GETFD) == 0 {
                libc::close(descriptor);
            }
        }
    }
}
