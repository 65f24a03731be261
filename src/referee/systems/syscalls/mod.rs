//! Lets the referee decide whether a child's system call runs, fails or hangs.
//!
//! [`intercept`] returns a spawner. Whenever one of its children makes one of the chosen calls, the
//! kernel suspends the calling thread, and a callback returns a [`SyscallDecision`]. For example,
//! this makes every sync fail:
//!
//! ```text
//! let spawner = intercept(&SYNC_CALLS, |_| SyscallDecision::Fail(libc::EIO))?;
//! ```
//!
//! Unlike a preloaded library, this works for any program, including a static one. Unlike `ptrace`,
//! it does not stop the child for calls that are not intercepted.
//!
//! The file `seccomp.rs` implements this for Linux. On other systems, [`intercept`] fails.

#[cfg(target_os = "linux")]
mod seccomp;

use std::path::PathBuf;

#[cfg(target_os = "linux")]
pub use self::seccomp::{SYNC_CALLS, intercept};

/// A system call that a thread is about to make. The thread waits until the call is decided.
#[derive(Clone, Copy, Debug)]
pub struct Syscall {
    /// The id of the calling thread.
    pub thread: u32,
    /// The number of the call, such as `libc::SYS_fsync`.
    pub number: i64,
    pub args: [u64; 6],
}

impl Syscall {
    /// Returns a symbolic link to the file whose descriptor is the first argument.
    pub fn file(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", self.thread, self.args[0] as i32).into()
    }
}

/// The decision about an intercepted call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyscallDecision {
    /// The kernel executes the call.
    Run,
    /// The call is not executed, and returns this `errno`.
    Fail(i32),
    /// The call is not executed, and its thread waits until the process is killed.
    Block,
}

#[cfg(not(target_os = "linux"))]
pub const SYNC_CALLS: [i64; 0] = [];

#[cfg(not(target_os = "linux"))]
pub fn intercept(
    _numbers: &[i64],
    _decide: impl FnMut(&Syscall) -> SyscallDecision + Send + 'static,
) -> std::io::Result<super::spawner::ChildSpawner> {
    Err(std::io::ErrorKind::Unsupported.into())
}
