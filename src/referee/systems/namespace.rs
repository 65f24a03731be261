//! Network and mount namespaces. They exist only on Linux, so these functions fail elsewhere.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::OwnedFd;
use std::process::Command;
use std::sync::Arc;

/// An anonymous network namespace. The kernel removes it once no process or descriptor refers to
/// it.
#[derive(Clone, Debug)]
pub struct NetworkNamespace(Arc<OwnedFd>);

#[cfg(target_os = "linux")]
mod linux {
    use std::fs::{self, File};
    use std::os::fd::AsFd;
    use std::os::unix::process::CommandExt;
    use std::thread;

    use rustix::thread::{
        LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe,
    };

    use super::*;

    /// Moves this process into new namespaces. Other threads would stay behind, so there must be
    /// none.
    fn unshare(flags: UnshareFlags) -> io::Result<()> {
        if fs::read_dir("/proc/self/task")?.count() != 1 {
            return Err(io::Error::other(
                "only a single-threaded process can change its namespaces",
            ));
        }
        // SAFETY: these flags share no memory and no descriptors.
        unsafe { Ok(unshare_unsafe(flags)?) }
    }

    /// Moves this process into its own network namespace, which has no interfaces yet.
    pub fn isolate_network() -> io::Result<()> {
        unshare(UnshareFlags::NEWNET)
    }

    /// Moves this process into its own mount namespace: only this process and its children see what
    /// it mounts.
    pub fn isolate_mounts() -> io::Result<()> {
        unshare(UnshareFlags::NEWNS)?;
        let private = Command::new("mount").args(["--make-rprivate", "/"]).status()?;
        private
            .success()
            .then_some(())
            .ok_or_else(|| io::Error::other("mount --make-rprivate / did not succeed"))
    }

    impl NetworkNamespace {
        pub fn new() -> io::Result<Self> {
            let namespace = thread::spawn(|| {
                // SAFETY: as above. The thread ends here, so nothing else happens in the new
                // namespace.
                unsafe { unshare_unsafe(UnshareFlags::NEWNET) }?;
                File::open("/proc/thread-self/ns/net")
            });
            Ok(Self(Arc::new(join_thread(namespace)?.into())))
        }

        /// Makes a child start in the namespace.
        pub fn enter(&self, command: &mut Command) {
            let namespace = self.clone();
            // SAFETY: between fork and exec the closure makes one system call and touches no memory
            // of the parent.
            unsafe {
                command.pre_exec(move || namespace.join());
            }
        }

        /// Runs a function in the namespace. Sockets that it opens stay there, on any thread.
        pub fn run<T: Send + 'static>(
            &self,
            open: impl FnOnce() -> io::Result<T> + Send + 'static,
        ) -> io::Result<T> {
            let namespace = self.clone();
            join_thread(thread::spawn(move || {
                namespace.join()?;
                open()
            }))
        }

        fn join(&self) -> io::Result<()> {
            Ok(move_into_link_name_space(self.0.as_fd(), Some(LinkNameSpaceType::Network))?)
        }
    }

    fn join_thread<T>(thread: thread::JoinHandle<io::Result<T>>) -> io::Result<T> {
        thread
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("the thread in the namespace has panicked")))
    }
}

#[cfg(target_os = "linux")]
pub use linux::{isolate_mounts, isolate_network};

#[cfg(not(target_os = "linux"))]
mod others {
    use super::*;

    pub fn isolate_network() -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub fn isolate_mounts() -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    impl NetworkNamespace {
        pub fn new() -> io::Result<Self> {
            Err(io::ErrorKind::Unsupported.into())
        }

        pub fn enter(&self, _command: &mut Command) {}

        pub fn run<T: Send + 'static>(
            &self,
            _open: impl FnOnce() -> io::Result<T> + Send + 'static,
        ) -> io::Result<T> {
            Err(io::ErrorKind::Unsupported.into())
        }
    }
}

#[cfg(not(target_os = "linux"))]
pub use others::{isolate_mounts, isolate_network};
