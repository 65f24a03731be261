//! Skews the wall clock of a node with libfaketime. The machine's own clock and all monotonic
//! clocks are unaffected.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use jiff::Timestamp;

/// The reason why clocks cannot be set here.
pub const MISSING: &str = "libfaketime is not installed: apt-get install libfaketime";

/// Tolerance of a clock measurement, because `date` takes a moment to start.
const CLOCK_ERROR_MS: u64 = 2_000;

/// The directories of libfaketime on Debian, Fedora and Homebrew.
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

/// A wall clock that can be set. Its node reads the offset from a file whenever it asks for the
/// time.
pub struct NodeClock {
    library: PathBuf,
    file: PathBuf,
}

impl NodeClock {
    /// Creates a clock without an offset.
    pub fn new(library: &Path, file: PathBuf) -> io::Result<Self> {
        // A server may run in another directory.
        let clock = Self { library: library.to_owned(), file: std::path::absolute(file)? };
        clock.set_offset(0)?;
        Ok(clock)
    }

    /// Makes a child use this clock.
    pub fn attach(&self, command: &mut Command) {
        command.env("LD_PRELOAD", &self.library).env("FAKETIME_TIMESTAMP_FILE", &self.file);
        command
            .env("FAKETIME_NO_CACHE", "1")
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
            .env("DONT_FAKE_MONOTONIC", "1");
    }

    /// Sets the offset from the machine's clock, and checks that the process uses this clock.
    pub fn skew(&self, process: u32, offset_ms: i64) -> anyhow::Result<()> {
        self.set_offset(offset_ms)?;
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
    /// That a process has loaded the library proves little: a Go program may load it, and still
    /// asks the kernel for the time.
    #[cfg(target_os = "linux")]
    pub fn watch_reads(&self) -> io::Result<impl Fn() -> bool + use<>> {
        use rustix::fs::inotify::{CreateFlags, WatchFlags, add_watch, init};

        let events = init(CreateFlags::CLOEXEC)?;
        add_watch(&events, &self.file, WatchFlags::ACCESS | WatchFlags::ONESHOT)?;
        Ok(move || rustix::io::ioctl_fionread(&events).is_ok_and(|bytes| bytes > 0))
    }

    #[cfg(not(target_os = "linux"))]
    pub fn watch_reads(&self) -> io::Result<fn() -> bool> {
        Ok(|| false)
    }

    fn set_offset(&self, offset_ms: i64) -> io::Result<()> {
        // The rename is atomic, so the node never reads a partial file.
        let new = self.file.with_extension("new");
        fs::write(&new, format!("{:+.3}\n", offset_ms as f64 / 1e3))?;
        fs::rename(&new, &self.file)
    }

    /// Measures the offset with a program that uses the clock.
    fn measure_offset_ms(&self) -> anyhow::Result<i64> {
        let mut date = Command::new("date");
        date.arg("+%s%3N");
        self.attach(&mut date);
        let shown = String::from_utf8(date.output().context("cannot start date")?.stdout)?;
        let shown: i64 = shown.trim().parse().with_context(|| format!("date shows {shown:?}"))?;
        Ok(shown - Timestamp::now().as_millisecond())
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
