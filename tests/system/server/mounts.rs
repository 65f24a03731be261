//! File systems that a test mounts for itself.

#![allow(unsafe_code)]

use std::process::Command;

use quorate_referee::internals::systems::disk;
use test_support::skipped;

/// Moves this thread into a mount namespace of its own, which the threads and processes that it
/// starts share. Returns false, and reports the test as skipped, if that is not possible here.
pub fn enter_own_mounts() -> bool {
    if let Some(reason) = disk::missing() {
        skipped(&reason);
        return false;
    }
    // SAFETY: the call changes only this thread's view of the file systems.
    assert_eq!(
        unsafe { libc::unshare(libc::CLONE_NEWNS) },
        0,
        "{}",
        std::io::Error::last_os_error()
    );
    run(Command::new("mount").args(["--make-rprivate", "/"]));
    true
}

#[track_caller]
pub fn run(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?}");
}
