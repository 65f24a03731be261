//! A disk for one node, which can be filled or lose its power.
//!
//! Both faults need a file system that belongs to one node. A [`NodeDisk`] is a small one, in an
//! image file that is mounted through a loop device. Only this process and its children see the
//! mount, and the kernel removes it with the last of them.
//!
//! - [`NodeDisk::fill`] takes all free space with a filler file.
//! - [`NodeDisk::fail_power`] shuts the file system down without flushing it, and mounts it again.
//!   The kernel then recovers it as it would after a real power failure.

#![allow(unsafe_code)]

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use super::tools::{missing_program, run_tool};

pub use super::namespace::isolate_mounts;

/// The block size, which is the minimum space that a file occupies.
const BLOCK_BYTES: u64 = 4 << 10;
/// The file that takes the free space of a full disk.
const FILLER: &str = "filler";
/// The content of the filler file's last blocks. Any value would do.
const FILLER_BYTE: u8 = 0x5a;
/// The `ioctl` that shuts a file system down, which ext4 and XFS share.
const FS_IOC_SHUTDOWN: u32 = 0x8004_587d;
/// The flag of that `ioctl` that drops the journal's last transactions and all unwritten data.
const SHUTDOWN_WITHOUT_FLUSH: u32 = 2;
/// The longest wait for other processes to close their descriptors of a disk.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
const BUSY_POLL_PERIOD: Duration = Duration::from_millis(20);

/// Returns why this machine cannot mount disks for nodes, and how to change that.
pub fn missing() -> Option<String> {
    if !cfg!(target_os = "linux") {
        return Some("this disk fault needs Linux".to_owned());
    }
    if !rustix::process::geteuid().is_root() {
        return Some("this disk fault needs root: use sudo".to_owned());
    }
    missing_program(&[("mkfs.ext4", "e2fsprogs"), ("mount", "mount")])
}

/// The type of a disk's file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystem {
    Ext4,
    Xfs,
}

impl FileSystem {
    /// Returns the size of a disk in bytes, which is enough for any run of our own nodes.
    fn size(self) -> u64 {
        match self {
            Self::Ext4 => 256 << 20,
            // This is the smallest that `mkfs.xfs` accepts.
            Self::Xfs => 300 << 20,
        }
    }

    /// Returns the program that creates the file system, and its arguments.
    fn format_command(self) -> (&'static str, &'static [&'static str]) {
        match self {
            // No space is reserved for root: the node may run as root.
            Self::Ext4 => ("mkfs.ext4", &["-q", "-F", "-m", "0"]),
            Self::Xfs => ("mkfs.xfs", &["-q", "-f"]),
        }
    }

    fn mount_options(self) -> &'static str {
        match self {
            // By default ext4 writes everything every few seconds, and little could be lost.
            Self::Ext4 => "loop,commit=300",
            Self::Xfs => "loop",
        }
    }
}

/// A file system that is mounted until it is dropped. Dropping it also deletes its image.
pub struct NodeDisk {
    file_system: FileSystem,
    /// The size of the image in bytes.
    size: u64,
    /// The file that serves as the device. It is beside the mount point.
    image: PathBuf,
    mount_point: PathBuf,
}

impl NodeDisk {
    /// Creates a disk with ext4, and mounts it at a new directory. Call [`isolate_mounts`] first.
    pub fn new(mount_point: &Path) -> anyhow::Result<Self> {
        Self::with_file_system(mount_point, FileSystem::Ext4)
    }

    /// Creates and mounts a disk like [`new`](Self::new), with this file system.
    pub fn with_file_system(mount_point: &Path, file_system: FileSystem) -> anyhow::Result<Self> {
        Self::with_size(mount_point, file_system, file_system.size())
    }

    /// Creates and mounts a disk like [`new`](Self::new), with this file system and size in bytes.
    pub fn with_size(
        mount_point: &Path,
        file_system: FileSystem,
        size: u64,
    ) -> anyhow::Result<Self> {
        let image = mount_point.with_extension("disk");
        File::create(&image)?.set_len(size)?;
        fs::create_dir_all(mount_point)?;

        // If formatting or mounting fails, dropping `disk` deletes the image.
        let disk = Self { file_system, size, image, mount_point: mount_point.to_owned() };
        let (program, args) = file_system.format_command();
        run_tool(Command::new(program).args(args).arg(&disk.image), "")?;
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&self) -> anyhow::Result<()> {
        let mut mount = Command::new("mount");
        mount.args(["-o", self.file_system.mount_options()]);
        mount.arg(&self.image).arg(&self.mount_point);
        run_tool(&mut mount, "")
    }

    /// Makes everything durable that has been written so far.
    pub fn sync(&self) -> anyhow::Result<()> {
        run_tool(Command::new("sync").arg("-f").arg(&self.mount_point), "")
    }

    /// Simulates a power failure: discards everything that has not reached the device, and remounts
    /// the disk. No process may use the disk in the meantime.
    pub fn fail_power(&self) -> anyhow::Result<()> {
        self.shut_down()
            .with_context(|| format!("cannot shut down {}", self.mount_point.display()))?;
        self.unmount()?;
        self.mount()
    }

    /// Makes the kernel stop all writes to the device, including those of an unmount.
    fn shut_down(&self) -> io::Result<()> {
        let root = File::open(&self.mount_point)?;
        // SAFETY: this request reads one `u32`.
        let result =
            unsafe { libc::ioctl(root.as_raw_fd(), FS_IOC_SHUTDOWN as _, &SHUTDOWN_WITHOUT_FLUSH) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Unmounts the disk as soon as it is not busy. If another thread starts a program while
    /// [`shut_down`](Self::shut_down) has the disk open, the child process inherits that
    /// descriptor, and keeps the disk busy until its `exec`.
    fn unmount(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + BUSY_TIMEOUT;
        loop {
            match run_tool(Command::new("umount").arg(&self.mount_point), "") {
                Err(_) if Instant::now() < deadline => sleep(BUSY_POLL_PERIOD),
                result => return result,
            }
        }
    }

    /// Takes all free space with a filler file, while the node keeps running.
    pub fn fill(&self) -> anyhow::Result<()> {
        let path = self.mount_point.join(FILLER);
        let mut filler = OpenOptions::new().create(true).append(true).open(&path)?;
        let cannot_fill = || format!("cannot fill {}", path.display());

        // Allocating space is much faster than writing to it. The amount of free space is unknown,
        // so the piece is halved whenever it does not fit.
        let mut allocated = 0;
        let mut piece = self.size;
        while piece >= BLOCK_BYTES {
            match fallocate(&filler, FallocateFlags::empty(), allocated, piece) {
                Ok(()) => allocated += piece,
                Err(Errno::NOSPC) => piece /= 2,
                Err(error) => return Err(error).with_context(cannot_fill),
            }
        }

        // The server may have freed some space in the meantime, so write until a write fails.
        for _ in 0..self.size / BLOCK_BYTES {
            match append_block(&mut filler) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::StorageFull => return Ok(()),
                Err(error) => return Err(error).with_context(cannot_fill),
            }
        }
        bail!("{} is larger than its disk, but the disk is still not full", path.display())
    }

    /// Frees the space that [`fill`](Self::fill) took.
    pub fn empty(&self) -> io::Result<()> {
        match fs::remove_file(self.mount_point.join(FILLER)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

impl Drop for NodeDisk {
    fn drop(&mut self) {
        // Unmount lazily, so that a process that still uses the disk cannot block the directory's
        // removal.
        let _ = run_tool(Command::new("umount").arg("--lazy").arg(&self.mount_point), "");
        let _ = fs::remove_file(&self.image);
    }
}

fn append_block(filler: &mut File) -> io::Result<()> {
    filler.write_all(&[FILLER_BYTE; BLOCK_BYTES as usize])?;
    filler.sync_data()
}
