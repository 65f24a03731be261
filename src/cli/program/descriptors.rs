//! The file descriptors that a command inherits.
//!
//! A descriptor survives `exec` unless it has the flag `FD_CLOEXEC`. Rust sets that flag on every
//! descriptor that it opens, so a descriptor without the flag was inherited by this process, and
//! is passed on to the command.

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
    // A standard stream is redirected instead of closed, so that no other file gets its number.
    if let Ok(null) = File::options().read(true).write(true).open("/dev/null") {
        for stream in streams {
            // SAFETY: the stream stays open.
            unsafe { libc::dup2(null.as_raw_fd(), *stream) };
        }
    }

    for descriptor in open_descriptors() {
        if descriptor <= libc::STDERR_FILENO {
            continue;
        }
        // SAFETY: every descriptor that this process opens has FD_CLOEXEC, so no Rust value owns
        // the others.
        unsafe {
            let is_inherited = libc::fcntl(descriptor, libc::F_GETFD) == 0;
            if is_inherited {
                libc::close(descriptor);
            }
        }
    }
}

/// Lists the descriptors of this process. The list is empty if the system does not provide one.
fn open_descriptors() -> Vec<RawFd> {
    let Ok(directory) = fs::read_dir("/proc/self/fd").or_else(|_| fs::read_dir("/dev/fd")) else {
        return Vec::new();
    };

    let mut descriptors = Vec::new();
    for entry in directory.flatten() {
        if let Ok(descriptor) = entry.file_name().to_string_lossy().parse() {
            descriptors.push(descriptor);
        }
    }
    descriptors
}
