//! Terminal handling for a command that creates its own process group, as `timeout` does.
//!
//! A shell puts each *job*, which is a command or a pipeline, in a process group. Only the group in
//! the terminal's *foreground* may read from the terminal, and receives Ctrl-C.
//!
//! Started directly from a shell, a command like `timeout` would already lead its job's group, and
//! would stay in the foreground. Under `quorate` it leaves the group that the shell knows, so the
//! guard hands the terminal to the new group.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::process::parent_id;

use libc::pid_t;
use rustix::process::{Pid, setpgid, setsid};
use rustix::termios::{tcgetpgrp, tcsetpgrp};

use super::descendants::{group_of, own_group};

/// The terminal of a job that consists only of `quorate`.
pub struct JobTerminal {
    file: File,
    /// The process group of `quorate`, which the shell knows as the job.
    job: Pid,
}

impl JobTerminal {
    /// Moves the command to the foreground, if it leads a process group and the job is in the
    /// foreground. Returns true on success.
    pub fn hand_to(&self, command: pid_t) -> bool {
        if group_of(command) != command || tcgetpgrp(&self.file) != Ok(self.job) {
            return false;
        }

        let Some(group) = Pid::from_raw(command) else { return false };
        tcsetpgrp(&self.file, group).is_ok()
    }
}

/// Takes the guard out of the group of `quorate`. Returns the terminal if the command may have it.
///
/// The terminal suspends a process group only if one of its members has a parent elsewhere in the
/// session. The guard therefore stays in the session if a shell can resume the job, and leaves the
/// session otherwise.
pub fn leave_group(wants_terminal: bool) -> io::Result<Option<JobTerminal>> {
    let group = own_group();
    let Some(terminal) = open_job_terminal(group) else {
        setsid()?;
        return Ok(None);
    };
    setpgid(None, None)?;

    // A script or a pager in the same job needs the terminal itself.
    let quorate_leads_job = group == parent_id() as pid_t;
    let is_alone =
        quorate_leads_job && !is_pipe(io::stdout().as_fd()) && !is_pipe(io::stderr().as_fd());
    if wants_terminal && is_alone { Ok(Some(terminal)) } else { Ok(None) }
}

/// Returns the controlling terminal, if this process group is a job that a shell can resume.
fn open_job_terminal(group: pid_t) -> Option<JobTerminal> {
    // SAFETY: the call touches no memory.
    let session = unsafe { libc::getsid(0) };
    let file = File::open("/dev/tty").ok()?;
    let job = Pid::from_raw(group)?;

    // A shell with job control gives each job a group other than the session leader's.
    if group == session {
        return None;
    }
    Some(JobTerminal { file, job })
}

/// Returns whether a stream is a pipe. A socket counts too, because some shells build pipelines
/// from sockets.
fn is_pipe(stream: BorrowedFd<'_>) -> bool {
    let Ok(copy) = stream.try_clone_to_owned() else { return false };
    let Ok(metadata) = File::from(copy).metadata() else { return false };
    metadata.file_type().is_fifo() || metadata.file_type().is_socket()
}
