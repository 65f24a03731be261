//! Facts about the machine, the disk and the build that a comparison runs on.
//!
//! The latencies in a report depend on all three, and above all on the time that a sync takes. The
//! report lists these facts, so that a reader can tell whether two comparisons are comparable.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::shared::facts::{Fact, FactKind};

/// Number of syncs that are timed.
const SYNCS: usize = 32;
/// The data that is appended before each sync.
const PROBE_DATA: [u8; 512] = [0x5a; 512];
const DEBUG_BUILD_CAVEAT: &str =
    "The latencies of this debug build are not representative: use --release to measure them.";

/// Returns facts about the machine and this build, and about the disk of an existing directory.
pub fn machine_facts(dir: &Path) -> io::Result<Vec<Fact>> {
    let cpus = std::thread::available_parallelism().map_or(0, usize::from);
    let machine = format!("{} {}, {cpus} CPUs", std::env::consts::OS, std::env::consts::ARCH);

    let sync_ms = median_fdatasync(dir)?.as_secs_f64() * 1e3;

    let mut facts = vec![
        Fact::new("machine", machine),
        Fact::new("file system", file_system(dir)),
        Fact::new("append + fdatasync", format!("{sync_ms:.2} ms (median of {SYNCS})")),
    ];
    if cfg!(debug_assertions) {
        facts.push(Fact::of(FactKind::DebugBuild, DEBUG_BUILD_CAVEAT));
    }
    Ok(facts)
}

/// Returns whether the directory is on an in-memory file system, where kills and power failures
/// would prove nothing about durability. The directory need not exist yet.
pub fn is_in_memory(dir: &Path) -> bool {
    let Ok(dir) = std::path::absolute(dir) else { return false };

    // A new directory will be on the file system of its nearest ancestor that exists.
    let Some(existing) = dir.ancestors().find(|ancestor| ancestor.exists()) else { return false };
    matches!(file_system(existing).as_str(), "tmpfs" | "ramfs")
}

/// Measures how long the disk takes to append a few bytes durably, using a temporary file in `dir`.
fn median_fdatasync(dir: &Path) -> io::Result<Duration> {
    let path = dir.join("fdatasync.probe");
    let mut file = OpenOptions::new().create(true).append(true).open(&path)?;

    let mut took = Vec::with_capacity(SYNCS);
    for _ in 0..SYNCS {
        let begun = Instant::now();
        file.write_all(&PROBE_DATA)?;
        file.sync_data()?;
        took.push(begun.elapsed());
    }
    fs::remove_file(&path)?;

    took.sort();
    Ok(took[SYNCS / 2])
}

/// Returns the name of the file system that an existing directory is on.
#[cfg(target_os = "linux")]
fn file_system(dir: &Path) -> String {
    let Ok(stat) = rustix::fs::statfs(dir) else { return "unknown".to_owned() };

    // The numbers are from linux/magic.h and the sources of the file systems.
    let name = match stat.f_type as u32 {
        0x0102_1994 => "tmpfs",
        0x8584_58f6 => "ramfs",
        0xef53 => "ext4",
        0x5846_5342 => "xfs",
        0x9123_683e => "btrfs",
        0x794c_7630 => "overlayfs",
        0x2fc1_2fc1 => "zfs",
        0xf2f5_2010 => "f2fs",
        0x6969 => "nfs",
        0x6573_5546 => "fuse",
        0x0102_1997 => "9p",
        magic => return format!("magic {magic:#x}"),
    };
    name.to_owned()
}

#[cfg(not(target_os = "linux"))]
fn file_system(_dir: &Path) -> String {
    "not determined on this system".to_owned()
}
