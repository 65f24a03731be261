//! Skews the wall clock of a node. The machine's own clock and all monotonic clocks are unaffected.
//!
//! The node's process preloads libfaketime, which replaces the C library's time functions, and adds
//! an offset to their results. libfaketime reads that offset from a file each time, so the referee
//! can move the clock of a running node by rewriting the file. For example, the content `-2.500`
//! puts the clock 2.5 s behind.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use jiff::Timestamp;

/// The reason why clocks cannot be set here.
pub const MISSING: &str = "libfaketime is not installed: apt-get install libfaketime";

/// Tolerance of a clock measurement, because `date` takes some time to run.
const CLOCK_ERROR_MS: u64 = 2_000;

/// The directories in which libfaketime may be installed.
const LIBRARY_DIRS: [&str; 7] = [
    "/usr/lib/x86_64-linux-gnu/faketime",
    "/usr/lib/aarch64-linux-gnu/faketime",
    "/usr/lib64/faketime",
    "/usr/lib/faketime",
    "/usr/local/lib/faketime",
    "/usr/lib/riscv64-linux-gnu/faketime",
    "/usr/lib/arm-linux-gnueabihf/faketime",
];

/// Returns the path of the thread-safe variant of libfaketime, if it is installed.
pub fn library() -> Option<PathBuf> {
    LIBRARY_DIRS
        .iter()
        .map(|dir| Path::new(dir).join("libfaketimeMT.so.1"))
        .find(|library| library.is_file())
}

/// The wall clock of one node. Dropping it removes its file.
pub struct NodeClock {
    /// The path of libfaketime.
    library: PathBuf,
    /// The file with the current offset.
    file: PathBuf,
}

impl NodeClock {
    /// Creates a clock without an offset.
    pub fn new(library: &Path, file: PathBuf) -> io::Result<Self> {
        // The path must be absolute, because a server may run in another directory.
        let clock = Self { library: library.to_owned(), file: std::path::absolute(file)? };
        clock.set_offset(0)?;
        Ok(clock)
    }

    /// Makes a child use this clock.
    pub fn attach(&self, command: &mut Command) {
        command.env("LD_PRELOAD", &self.library);
        command.env("FAKETIME_TIMESTAMP_FILE", &self.file);

        // By default libfaketime caches the offset for several seconds.
        command.env("FAKETIME_NO_CACHE", "1");

        // The name of this setting depends on the version of libfaketime.
        command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        command.env("DONT_FAKE_MONOTONIC", "1");
    }

    /// Sets the offset from the machine's clock, and checks that the process uses this clock.
    pub fn skew(&self, process: u32, offset_ms: i64) -> anyhow::Result<()> {
        self.set_offset(offset_ms)?;

        // A fault without any effect would let the system pass untested.
        ensure!(self.is_used_by(process), "the process has not loaded libfaketime");
        let measured = self.measure_offset_ms()?;
        ensure!(
            measured.abs_diff(offset_ms) < CLOCK_ERROR_MS,
            "its clock is off by {measured} ms, not {offset_ms}"
        );
        Ok(())
    }

    /// Returns a function that says whether any process has read the clock since this call.
    ///
    /// A process that has loaded the library need not use it: a Go program still asks the kernel
    /// for the time. A read of the offset file, which inotify reports, is better evidence.
    #[cfg(target_os = "linux")]
    pub fn watch_reads(&self) -> io::Result<impl Fn() -> bool + use<>> {
        use rustix::fs::inotify::{CreateFlags, WatchFlags, add_watch, init};

        let events = init(CreateFlags::CLOEXEC)?;
        add_watch(&events, &self.file, WatchFlags::ACCESS | WatchFlags::ONESHOT)?;

        // The event is never consumed, so it remains visible as unread bytes.
        Ok(move || rustix::io::ioctl_fionread(&events).is_ok_and(|bytes| bytes > 0))
    }

    #[cfg(not(target_os = "linux"))]
    pub fn watch_reads(&self) -> io::Result<fn() -> bool> {
        Ok(|| false)
    }

    fn set_offset(&self, offset_ms: i64) -> io::Result<()> {
        // The rename is atomic, so the node never reads a partial file.
        let new = self.file.with_extension("new");
        let seconds = offset_ms as f64 / 1e3;
        fs::write(&new, format!("{seconds:+.3}\n"))?;
        fs::rename(&new, &self.file)
    }

    /// Measures the offset by running `date` with this clock.
    fn measure_offset_ms(&self) -> anyhow::Result<i64> {
        const UNIX_MILLISECONDS: &str = "+%s%3N";

        let mut date = Command::new("date");
        date.arg(UNIX_MILLISECONDS);
        self.attach(&mut date);
        let output = date.output().context("cannot start date")?;

        let text = String::from_utf8(output.stdout)?;
        let skewed_ms: i64 = text.trim().parse().with_context(|| format!("date shows {text:?}"))?;
        Ok(skewed_ms - Timestamp::now().as_millisecond())
    }

    /// Returns whether a process has loaded the library.
    fn is_used_by(&self, process: u32) -> bool {
        let maps = fs::read_to_string(format!("/proc/{process}/maps")).unwrap_or_default();
        maps.contains(&*self.library.to_string_lossy())
    }
}

impl Drop for NodeClock {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.file);
    }
}
