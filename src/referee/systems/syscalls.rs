//! Interception of a child's system calls, by the user notifications of seccomp
//! (`seccomp_unotify(2)`, Linux 5.5 or later).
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
    use crate::systems::process::ChildSpawner;

    /// The calls that make a file durable. `sync_file_range` is not one of them: it neither writes
    /// metadata nor flushes the cache of the device.
    pub const SYNC_CALLS: [i64; 2] = [libc::SYS_fsync, libc::SYS_fdatasync];

    /// Returns a spawner whose children make the calls with these numbers only as `decide` says.
    /// One thread runs `decide`, until the spawner and all its children have ended.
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

    /// Returns a BPF program that reports these calls, and allows all others.
    fn compile_filter(numbers: &[i64]) -> Vec<libc::sock_filter> {
        let instruction =
            |code: u32, k: u32| libc::sock_filter { code: code as u16, jt: 0, jf: 0, k };
        let number_offset = mem::offset_of!(libc::seccomp_data, nr) as u32;
        let mut filter =
            vec![instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, number_offset)];
        for number in numbers {
            let compare = instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, *number as u32);
            // For any other number, the jump skips the next instruction.
            filter.push(libc::sock_filter { jf: 1, ..compare });
            filter.push(instruction(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_USER_NOTIF));
        }
        filter.push(instruction(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_ALLOW));
        filter
    }

    /// Installs a filter on this thread, and returns the descriptor that receives its reports.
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

    fn supervise(listener: &OwnedFd, mut decide: impl FnMut(&Syscall) -> SyscallDecision) {
        while let Some(request) = receive(listener) {
            let call = Syscall {
                thread: request.pid,
                number: request.data.nr.into(),
                args: request.data.args,
            };
            let (error, flags) = match decide(&call) {
                SyscallDecision::Run => (0, libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32),
                SyscallDecision::Fail(errno) => (-errno, 0),
                SyscallDecision::Block => continue,
            };
            let response = libc::seccomp_notif_resp { id: request.id, val: 0, error, flags };
            // This fails only if a signal has interrupted the call, which is then reported again.
            // SAFETY: the response has the type that this request of `ioctl` reads.
            unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &response) };
        }
    }

    /// Waits for the next call. Returns none when no thread with the filter is left.
    fn receive(listener: &OwnedFd) -> Option<libc::seccomp_notif> {
        loop {
            let mut poll =
                libc::pollfd { fd: listener.as_raw_fd(), events: libc::POLLIN, revents: 0 };
            // SAFETY: the pointer is to exactly one `pollfd`.
            unsafe { libc::poll(&mut poll, 1, -1) };
            if poll.revents & libc::POLLHUP != 0 {
                return None;
            }
            // SAFETY: the type consists of integers, and the kernel requires them to be zero.
            let mut request: libc::seccomp_notif = unsafe { mem::zeroed() };
            // SAFETY: the request has the type that this request of `ioctl` writes.
            if poll.revents & libc::POLLIN != 0
                && unsafe { libc::ioctl(poll.fd, libc::SECCOMP_IOCTL_NOTIF_RECV, &mut request) }
                    == 0
            {
                return Some(request);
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
) -> std::io::Result<super::process::ChildSpawner> {
    Err(std::io::ErrorKind::Unsupported.into())
}
