//! Interception of a child's system calls, by the user notifications of seccomp
//! (`seccomp_unotify(2)`, Linux 5.5 or later).
//!
//! [`intercept`] installs a filter, a small BPF program that the kernel runs for each system call.
//! When a child makes one of the chosen calls, the kernel suspends the calling thread, and sends a
//! notification to a descriptor, the *listener*. A *supervisor* thread of this process reads the
//! notification, and responds with a [`SyscallDecision`].
//!
//! Unlike a preloaded library, this works for any program, including a static one. Unlike `ptrace`,
//! it does not slow down the calls that are not intercepted.

#![allow(unsafe_code)]

use std::path::PathBuf;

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

#[cfg(target_os = "linux")]
mod linux {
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
        let filter = compile_filter(numbers);
        // A filter applies to the thread that installs it, and to the children of that thread.
        let (spawner, listener) = ChildSpawner::prepared(move || install(filter))?;

        thread::Builder::new()
            .name("syscalls".to_owned())
            .spawn(move || supervise(&listener, decide))?;
        Ok(spawner)
    }

    /// Returns a BPF program that notifies the listener of these calls, and allows all others:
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

    /// Installs a filter on this thread, and returns its listener.
    fn install(mut filter: Vec<libc::sock_filter>) -> io::Result<OwnedFd> {
        // Without this, only root may install a filter.
        rustix::thread::set_no_new_privs(true)?;

        let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
        let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
        // SAFETY: the program and its instructions outlive the call, which copies them.
        let listener = unsafe {
            libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &program)
        };
        if listener < 0 {
            return Err(io::Error::last_os_error());
        }

        // SAFETY: the kernel has just opened this descriptor, and nothing else owns it.
        Ok(unsafe { OwnedFd::from_raw_fd(listener as i32) })
    }

    /// Decides one call after another, until no thread with the filter is left.
    fn supervise(listener: &OwnedFd, mut decide: impl FnMut(&Syscall) -> SyscallDecision) {
        while let Some(notification) = receive(listener) {
            let call = Syscall {
                thread: notification.pid,
                number: notification.data.nr.into(),
                args: notification.data.args,
            };

            let mut response =
                libc::seccomp_notif_resp { id: notification.id, val: 0, error: 0, flags: 0 };
            match decide(&call) {
                SyscallDecision::Run => {
                    response.flags = libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32;
                }
                SyscallDecision::Fail(errno) => response.error = -errno,
                // Without a response, the calling thread stays suspended.
                SyscallDecision::Block => continue,
            }

            // This fails only if a signal has killed the thread, or has interrupted its call. A
            // repeated call causes a new notification.
            // SAFETY: `NOTIF_SEND` reads one `seccomp_notif_resp`.
            unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &response) };
        }
    }

    /// Waits for the next call. Returns `None` when no thread with the filter is left.
    fn receive(listener: &OwnedFd) -> Option<libc::seccomp_notif> {
        const NO_TIMEOUT: i32 = -1;

        let fd = listener.as_raw_fd();
        loop {
            // Only `poll` reports that the last thread is gone. `NOTIF_RECV` could block forever.
            let mut poll = libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
            // SAFETY: the pointer is to exactly one `pollfd`.
            unsafe { libc::poll(&mut poll, 1, NO_TIMEOUT) };
            if poll.revents & libc::POLLHUP != 0 {
                return None;
            }
            if poll.revents & libc::POLLIN == 0 {
                continue;
            }

            // SAFETY: the type consists of integers, and the kernel requires them to be zero.
            let mut notification: libc::seccomp_notif = unsafe { mem::zeroed() };
            // This fails if a signal has ended the call since the `poll`.
            // SAFETY: `NOTIF_RECV` writes one `seccomp_notif`.
            if unsafe { libc::ioctl(fd, libc::SECCOMP_IOCTL_NOTIF_RECV, &mut notification) } == 0 {
                return Some(notification);
            }
        }
    }
}

#[cfg(target_os = "linux")]
pub use linux::{SYNC_CALLS, intercept};

#[cfg(not(target_os = "linux"))]
pub const SYNC_CALLS: [i64; 0] = [];

#[cfg(not(target_os = "linux"))]
pub fn intercept(
    _numbers: &[i64],
    _decide: impl FnMut(&Syscall) -> SyscallDecision + Send + 'static,
) -> std::io::Result<super::spawner::ChildSpawner> {
    Err(std::io::ErrorKind::Unsupported.into())
}
