//! Terminal handling for a command that creates its own process group, as `timeout` does.
//!
//! Started directly from a shell, such a command would already lead its job and stay in the
//! foreground. Under `quorate` it leaves the group that the shell knows, so the guard hands the
//! terminal to the new group.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::process::parent_id;

use libc::pid_t;
use rustix::process::{Pid, setpgid, setsid};
use rustix::termios::{tcgetpgrp, tcsetpgrp};

use super::descendants::group_of;

/// The terminal of a job that consists only of `quorate`.
pub struct JobTerminal {
    file: File,
    job: Pid,
}

impl JobTerminal {
    /// Moves the command to the foreground, if it leads a process group and the job is in the
    /// foreground. Returns true on success.
    pub fn hand_to(&self, command: pid_t) -> bool {
        group_of(command) == command
            && tcgetpgrp(&self.file) == Ok(self.job)
            && Pid::from_raw(command).is_some_and(|group| tcsetpgrp(&self.file, group).is_ok())
    }
}

/// Takes the guard out of the group of `quorate`. Returns the terminal if the command may have it.
///
/// The terminal stops a process group only if one of its members has a parent elsewhere in the
/// session. The guard therefore stays in the session if a shell can resume the job, and leaves the
/// session otherwise.
pub fn leave_group(wants_terminal: bool) -> io::Result<Option<JobTerminal>> {
    let group = group_of(0);
    // SAFETY: the call touches no memory.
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
    Ok((wants_terminal && is_alone).then_some(JobTerminal { file, job }))
}

/// Treats a socket as a pipe, because some shells build pipelines from sockets.
fn is_pipe(stream: BorrowedFd<'_>) -> bool {
    let metadata = stream.try_clone_to_owned().and_then(|stream| File::from(stream).metadata());
    metadata
        .is_ok_and(|metadata| metadata.file_type().is_fifo() || metadata.file_type().is_socket())
}
