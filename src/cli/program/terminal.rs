//! The terminal, for a command that makes a process group of its own, as `timeout` does.
//!
//! Alone, such a command would lead its job already, and so stay in the foreground. Here it leaves
//! the group that the shell knows, so the guard lets the terminal follow it.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::process::parent_id;

use libc::pid_t;
use rustix::process::{Pid, setpgid, setsid};
use rustix::termios::{tcgetpgrp, tcsetpgrp};

use super::descendants::group_of;

/// The terminal of a job that is `quorate` alone.
pub struct JobTerminal {
    file: File,
    job: Pid,
}

impl JobTerminal {
    /// Gives the foreground to a command that leads a group, if the job has it. Returns true if so.
    pub fn hand_to(&self, command: pid_t) -> bool {
        group_of(command) == command
            && tcgetpgrp(&self.file) == Ok(self.job)
            && Pid::from_raw(command).is_some_and(|group| tcsetpgrp(&self.file, group).is_ok())
    }
}

/// Takes the guard out of the group of `quorate`. Returns the terminal if the command may have it.
///
/// The terminal stops a group only if it has a parent elsewhere in the session. So the guard stays
/// in the session where a shell can continue the job, and leaves it where nobody would.
pub fn leave_group() -> io::Result<Option<JobTerminal>> {
    // SAFETY: the call touches no memory.
    let group = group_of(0);
    let session = unsafe { libc::getsid(0) };
    let (Ok(file), Some(job), true) =
        (File::open("/dev/tty"), Pid::from_raw(group), group != session)
    else {
        setsid()?;
        return Ok(None);
    };
    setpgid(None, None)?;
    // A script or a pager in the same job needs the terminal itself.
    let is_alone = group == parent_id() as pid_t
        && !is_pipe(io::stdout().as_fd())
        && !is_pipe(io::stderr().as_fd());
    Ok(is_alone.then_some(JobTerminal { file, job }))
}

/// Counts a socket as a pipe, because some shells make their pipelines of sockets.
fn is_pipe(stream: BorrowedFd<'_>) -> bool {
    let metadata = stream.try_clone_to_owned().and_then(|stream| File::from(stream).metadata());
    metadata
        .is_ok_and(|metadata| metadata.file_type().is_fifo() || metadata.file_type().is_socket())
}
