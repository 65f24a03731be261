//! Disk faults: a full disk, a power failure, and corrupted files.
//!
//! The first two need a file system that belongs to one node. A [`NodeDisk`] is a small one, in an
//! image file that is mounted through a loop device. Only this process and its children see the
//! mount, and the kernel removes it with the last of them.
//!
//! - [`NodeDisk::fill`] takes all free space with a filler file.
//! - [`NodeDisk::fail_power`] shuts the file system down without flushing it, and mounts it again.
//!   The kernel then recovers it as it would after a real power failure.
//! - [`damage_file`] truncates a file or flips some of its bits. This works on any disk.

#![allow(unsafe_code)]

use std::fs::{self, File, OpenOptions};
use std::hash::{DefaultHasher, Hasher};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use super::process::{missing_program, run_tool};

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

/// The probability that a random file is damaged, and not the largest one.
const RANDOM_FILE_PROBABILITY: f64 = 0.5;
/// The probability that the file is truncated. Otherwise some of its bits are flipped.
const TRUNCATE_PROBABILITY: f64 = 0.25;
/// The possible numbers of bits to flip.
const FLIP_COUNTS: [usize; 3] = [1, 8, 64];
/// The minimum size in bytes of a file that is worth damaging.
const DAMAGED_SIZE_MIN: u64 = 64;
/// A file that begins with this many zeros is assumed to be preallocated space without data.
const UNUSED_PREFIX_BYTES: u64 = 64 << 10;

/// Corrupts one file below a directory, either by flipping bits or by truncating the last third of
/// its data. The same seed does the same damage to the same files.
pub fn damage_file(dir: &Path, seed: u64) -> io::Result<FileDamage> {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let DataFile { path, size } = choose_file(dir, &mut rng)?;
    let name = path.strip_prefix(dir).unwrap_or(&path).display();
    let original = fs::read(&path)?;

    let file = OpenOptions::new().write(true).open(&path)?;
    let description = if rng.random_bool(TRUNCATE_PROBABILITY) {
        let left = truncate(&file, &original)?;
        format!("{name} truncated from {size} to {left} bytes")
    } else {
        let flips = flip_bits(&file, &original, &mut rng)?;
        format!("{flips} bits of {name} changed")
    };
    file.sync_all()?;

    let damaged_hash = hash_file(&path)?;
    Ok(FileDamage { description, path, original, damaged_hash })
}

/// Chooses the file to damage: either a random one, or the largest.
fn choose_file(dir: &Path, rng: &mut Xoshiro256PlusPlus) -> io::Result<DataFile> {
    let mut files = list_data_files(dir)?;
    // The order of a directory differs from run to run.
    files.sort_by(|one, other| one.path.cmp(&other.path));

    let chosen = if rng.random_bool(RANDOM_FILE_PROBABILITY) {
        files.choose(rng)
    } else {
        files.iter().max_by_key(|file| file.size)
    };
    let Some(chosen) = chosen else {
        return Err(io::Error::other(format!("there is no file to corrupt in {}", dir.display())));
    };
    Ok(chosen.clone())
}

/// Cuts off the last third of a file's data, and returns the new length in bytes.
fn truncate(file: &File, content: &[u8]) -> io::Result<u64> {
    // A file may end with preallocated zeros, and cutting off only those would destroy nothing.
    let data_len = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let new_len = data_len as u64 * 2 / 3;
    file.set_len(new_len)?;
    Ok(new_len)
}

/// Flips random bits of a file, and returns the number of flips.
fn flip_bits(file: &File, content: &[u8], rng: &mut Xoshiro256PlusPlus) -> io::Result<usize> {
    // A zero byte may be preallocated space that the server never reads.
    let offsets: Vec<usize> = (0..content.len()).filter(|offset| content[*offset] != 0).collect();
    let flips = FLIP_COUNTS[rng.random_range(0..FLIP_COUNTS.len())].min(offsets.len());

    for _ in 0..flips {
        let offset = offsets[rng.random_range(0..offsets.len())];
        let flipped = content[offset] ^ (1 << rng.random_range(0..8));
        file.write_all_at(&[flipped], offset as u64)?;
    }
    Ok(flips)
}

/// The damage that [`damage_file`] has done.
pub struct FileDamage {
    /// A phrase for the report, such as "8 bits of log changed".
    pub description: String,
    path: PathBuf,
    /// The content before the damage.
    original: Vec<u8>,
    /// The hash of the content after the damage, which reveals later writes.
    damaged_hash: u64,
}

impl FileDamage {
    /// Restores the file, unless the server has changed or removed it since. Restoring the file
    /// would then roll back writes, and the server would be blamed for their loss.
    pub fn undo(self) -> io::Result<()> {
        if hash_file(&self.path).ok() != Some(self.damaged_hash) {
            return Ok(());
        }

        let mut file = OpenOptions::new().write(true).open(&self.path)?;
        file.write_all(&self.original)?;
        file.sync_all()
    }
}

fn hash_file(path: &Path) -> io::Result<u64> {
    let mut hasher = DefaultHasher::new();
    hasher.write(&fs::read(path)?);
    Ok(hasher.finish())
}

/// Returns whether a directory certainly has no file that a fault could damage.
pub fn has_no_data(dir: &Path) -> bool {
    list_data_files(dir).is_ok_and(|files| files.is_empty())
}

/// A file that is worth damaging.
#[derive(Clone)]
struct DataFile {
    path: PathBuf,
    /// The length in bytes.
    size: u64,
}

/// Lists the files below a directory, except those that are tiny or only preallocated.
fn list_data_files(dir: &Path) -> io::Result<Vec<DataFile>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        let metadata = entry.metadata()?;
        let size = metadata.len();

        if metadata.is_dir() {
            files.extend(list_data_files(&path)?);
        } else if metadata.is_file() && size >= DAMAGED_SIZE_MIN && !is_unused(&path)? {
            files.push(DataFile { path, size });
        }
    }
    Ok(files)
}

fn is_unused(path: &Path) -> io::Result<bool> {
    let mut prefix = Vec::new();
    File::open(path)?.take(UNUSED_PREFIX_BYTES).read_to_end(&mut prefix)?;
    Ok(prefix.iter().all(|byte| *byte == 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_is_undone_unless_the_file_was_written_since() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        for seed in 0..10 {
            fs::write(&path, [1; 600]).unwrap();
            damage_file(dir.path(), seed).unwrap().undo().unwrap();
            assert_eq!(fs::read(&path).unwrap(), [1; 600]);

            let damage = damage_file(dir.path(), seed).unwrap();
            fs::write(&path, [2; 600]).unwrap();
            damage.undo().unwrap();
            assert_eq!(fs::read(&path).unwrap(), [2; 600]);
        }
    }

    #[test]
    fn damage_is_deterministic_and_never_empty() {
        let damaged = |seed: u64| {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir(dir.path().join("below")).unwrap();
            fs::write(dir.path().join("tiny"), [1; 8]).unwrap();
            fs::write(dir.path().join("small"), [1; 600]).unwrap();
            fs::write(dir.path().join("below/large"), [7; 9_000]).unwrap();
            fs::write(dir.path().join("preallocated"), [0; 10_000]).unwrap();
            damage_file(dir.path(), seed).unwrap();
            assert_eq!(fs::read(dir.path().join("tiny")).unwrap(), [1; 8]);
            [
                fs::read(dir.path().join("small")).unwrap(),
                fs::read(dir.path().join("below/large")).unwrap(),
            ]
        };
        let whole = [vec![1; 600], vec![7; 9_000]];
        for seed in 0..40 {
            assert_eq!(
                damaged(seed).iter().zip(&whole).filter(|(now, before)| now != before).count(),
                1,
                "{seed}"
            );
            assert_eq!(damaged(seed), damaged(seed));
        }
    }
}
