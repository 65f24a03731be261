//! Intercepts system calls with the user notifications of seccomp (`seccomp_unotify(2)`, Linux 5.5
//! or later).
//!
//! A *filter* is a small program, in the kernel's bytecode BPF, that the kernel runs for each
//! system call. Installing a filter yields a descriptor, the [`Listener`]. A *supervisor* thread of
//! this process serves that descriptor:
//!
//! ```text
//! child            kernel                                supervisor
//! calls fsync  ->  the filter returns NOTIFY, so the
//!                  calling thread is suspended       ->  receives a notification
//! continues    <-  runs the call, or fails it        <-  responds with its decision
//! ```

#![allow(unsafe_code)]

use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::{io, mem, thread};

use super::{Syscall, SyscallDecision};
use crate::systems::spawner::ChildSpawner;

/// The calls that make a file durable. `sync_file_range` is not one of them: it neither writes
/// metadata nor flushes the cache of the device.
pub const SYNC_CALLS: [i64; 2] = [libc::SYS_fsync, libc::SYS_fdatasync];

/// Returns a spawner whose children need a decision for each call with one of these numbers.
/// The supervisor runs `decide` until the spawner and all its children have ended.
pub fn intercept(
    numbers: &[i64],
    decide: impl FnMut(&Syscall) -> SyscallDecision + Send + 'static,
) -> io::Result<ChildSpawner> {
    // A filter applies to the thread that installs it, and to the children of that thread. The
    // spawner's thread installs this one, so the rest of the referee is not affected.
    let filter = compile_filter(numbers);
    let (spawner, listener) = ChildSpawner::prepared(move || Listener::install(filter))?;

    thread::Builder::new()
        .name("syscalls".to_owned())
        .spawn(move || supervise(&listener, decide))?;
    Ok(spawner)
}

/// Decides one call after another, until no thread with the filter is left.
fn supervise(listener: &Listener, mut decide: impl FnMut(&Syscall) -> SyscallDecision) {
    while let Some(notification) = listener.receive() {
        let call = Syscall {
            thread: notification.pid,
            number: notification.data.nr.into(),
            args: notification.data.args,
        };
        listener.respond(notification.id, decide(&call));
    }
}

/// Returns a filter that notifies the listener of these calls, and allows all others:
///
/// ```text
/// load the number of the call
/// if it is not numbers[0], skip the next instruction
/// return NOTIFY
/// (the same two instructions for each further number)
/// return ALLOW
/// ```
fn compile_filter(numbers: &[i64]) -> Vec<libc::sock_filter> {
    const LOAD_WORD: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
    const JUMP_IF_EQUAL: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
    const RETURN: u32 = libc::BPF_RET | libc::BPF_K;

    let number_offset = mem::offset_of!(libc::seccomp_data, nr) as u32;
    let mut filter = vec![instruction(LOAD_WORD, number_offset)];
    for number in numbers {
        // `jf` is the number of instructions to skip if the comparison is false.
        filter.push(libc::sock_filter { jf: 1, ..instruction(JUMP_IF_EQUAL, *number as u32) });
        filter.push(instruction(RETURN, libc::SECCOMP_RET_USER_NOTIF));
    }
    filter.push(instruction(RETURN, libc::SECCOMP_RET_ALLOW));
    filter
}

fn instruction(opcode: u32, operand: u32) -> libc::sock_filter {
    libc::sock_filter { code: opcode as u16, jt: 0, jf: 0, k: operand }
}

/// The descriptor through which the kernel reports the calls that a filter has selected.
struct Listener {
    fd: OwnedFd,
}

impl Listener {
    /// Installs a filter on the calling thread.
    fn install(mut filter: Vec<libc::sock_filter>) -> io::Result<Self> {
        // Without this, only root may install a filter.
        rustix::thread::set_no_new_privs(true)?;

        let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
        let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
        // SAFETY: the program and its instructions outlive the call, which copies them.
        let fd = unsafe {
            libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &program)
        };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }

        // SAFETY: the kernel has just opened this descriptor, and nothing else owns it.
        Ok(Self { fd: unsafe { OwnedFd::from_raw_fd(fd as i32) } })
    }

    /// Waits for the next call. Returns `None` when no thread with the filter is left.
    fn receive(&self) -> Option<libc::seccomp_notif> {
        loop {
            // Only `poll` reports that the last thread is gone. A read could block forever.
            let events = self.poll();
            let has_hung_up = events & libc::POLLHUP != 0;
            if has_hung_up {
                return None;
            }

            let is_readable = events & libc::POLLIN != 0;
            if is_readable && let Some(notification) = self.read() {
                return Some(notification);
            }
        }
    }

    /// Waits for events, and returns them as a bit mask. The mask is empty after an interruption.
    fn poll(&self) -> libc::c_short {
        const NO_TIMEOUT: i32 = -1;

        let mut poll = libc::pollfd { fd: self.fd.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        // SAFETY: the pointer is to exactly one `pollfd`.
        unsafe { libc::poll(&mut poll, 1, NO_TIMEOUT) };
        poll.revents
    }

    /// Reads one notification. Returns `None` if a signal has ended the call in the meantime.
    fn read(&self) -> Option<libc::seccomp_notif> {
        // SAFETY: the type consists of integers, and the kernel requires them to be zero.
        let mut notification: libc::seccomp_notif = unsafe { mem::zeroed() };

        // SAFETY: `NOTIF_RECV` writes one `seccomp_notif`.
        let result = unsafe {
            libc::ioctl(self.fd.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &mut notification)
        };
        if result == 0 { Some(notification) } else { None }
    }

    /// Applies a decision to the call of the notification with this id.
    fn respond(&self, id: u64, decision: SyscallDecision) {
        let mut response = libc::seccomp_notif_resp { id, val: 0, error: 0, flags: 0 };
        match decision {
            SyscallDecision::Run => response.flags = libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32,
            SyscallDecision::Fail(errno) => response.error = -errno,
            // Without a response, the calling thread stays suspended.
            SyscallDecision::Block => return,
        }

        // A failure means that a signal has killed the thread, or has interrupted its call. If the
        // thread repeats the call, there will be a new notification.
        // SAFETY: `NOTIF_SEND` reads one `seccomp_notif_resp`.
        unsafe { libc::ioctl(self.fd.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &response) };
    }
}
