//! Reloads certificates, keys and credentials while the node runs.
//!
//! Certificates expire and access tokens are revoked, and neither should need a restart. A task
//! therefore checks the files' metadata every second, and reads those that have changed. On SIGHUP
//! it reads all of them. Files that belong together, such as a certificate and its key, are read
//! together, and are named after one of their flags.
//!
//! Invalid files normally leave the old value in effect. For credentials, that could keep a revoked
//! token valid, so their file is *salvaged*: its valid lines replace the old value. For example:
//!
//! ```text
//! check 1   the file has changed, and is invalid   keep the old value: it may be half written
//! check 2   unchanged, and still invalid           salvage it
//! check 3   changed, and valid                     use all of it
//! ```

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "certificates and files of credentials are left out of the simulation"
)]

use std::fmt::Display;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{MissedTickBehavior, interval};

use crate::metrics::{FileGauges, Meter};
use crate::trust::Trusted;

/// The period of the check for changes, which is a `stat` of each file.
const CHECK_PERIOD: Duration = Duration::from_secs(1);

/// The task that reloads the files of all flags when they change.
pub(super) struct FileReloader {
    /// A metric for each flag: 1 if its files are invalid at present, and otherwise 0.
    failures: FileGauges,
    /// A closure for each flag, which calls [`WatchedFiles::check`]. The values have different
    /// types, so the `WatchedFiles` themselves cannot share a list.
    watchers: Vec<Box<dyn FnMut(Trigger) + Send>>,
}

/// The cause of a check for changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trigger {
    /// Only files that have changed, or whose last read has failed, are read.
    Timer,
    /// All files are read.
    Signal,
}

/// The checks that content must pass to be used.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Validation {
    /// The content must be well formed.
    FormatOnly,
    /// A certificate must also be one that a client or peer would accept now.
    Full,
}

/// The metadata by which a change is detected. A write, a rename or a changed symbolic link changes
/// at least one field.
#[derive(PartialEq, Eq)]
struct FileStamp {
    inode: u64,
    len: u64,
    modified_secs: i64,
    modified_nanos: i64,
}

impl FileReloader {
    pub(super) fn new(meter: &Meter) -> Self {
        Self { failures: meter.reload_failures.clone(), watchers: Vec::new() }
    }

    /// Loads the files of a flag with `read`, and returns a cell that follows their changes. If new
    /// content is invalid, the error is logged and the old content stays in effect.
    ///
    /// At startup there is no old content, so content that is at least well formed is used, and the
    /// error is logged. A node that exited instead would not recover when its clock is set or its
    /// certificate is renewed.
    pub(super) fn watch<T: Send + Sync + 'static, E: Display + 'static>(
        &mut self,
        flag: &'static str,
        files: Vec<PathBuf>,
        read: impl Fn(Validation) -> Result<T, E> + Send + 'static,
    ) -> Result<Arc<Trusted<T>>, E> {
        self.watch_with_salvage(flag, files, read, || None)
    }

    /// Loads files like [`FileReloader::watch`]. If they become invalid and stay so, the value that
    /// `salvage` recovers from them replaces the old content.
    pub(super) fn watch_with_salvage<T: Send + Sync + 'static, E: Display + 'static>(
        &mut self,
        flag: &'static str,
        files: Vec<PathBuf>,
        read: impl Fn(Validation) -> Result<T, E> + Send + 'static,
        salvage: impl Fn() -> Option<T> + Send + 'static,
    ) -> Result<Arc<Trusted<T>>, E> {
        // The stamps come first, so that a change during the read is seen at the next check.
        let stamps = read_stamps(&files);

        let (value, error) = match read(Validation::Full) {
            Ok(value) => (value, None),
            Err(error) => {
                let value = read(Validation::FormatOnly)?;
                tracing::error!("{error}; this server uses it until the files are valid");
                (value, Some(error.to_string()))
            }
        };
        let current = Trusted::new(value);
        let has_failed = error.is_some();
        self.failures.note(flag, has_failed.into());

        let mut watched = WatchedFiles {
            flag,
            files,
            read: Box::new(read),
            salvage: Box::new(salvage),
            current: current.clone(),
            failures: self.failures.clone(),
            stamps,
            error,
            is_salvaged: false,
        };
        self.watchers.push(Box::new(move |trigger| watched.check(trigger)));
        Ok(current)
    }

    /// Spawns the task that checks the files. Returns `None` if there are no files to check.
    pub(super) fn start(self) -> Option<JoinHandle<()>> {
        if self.watchers.is_empty() {
            return None;
        }

        // Without the signal, the timer still finds the changes.
        let hangups = match signal(SignalKind::hangup()) {
            Ok(hangups) => Some(hangups),
            Err(error) => {
                tracing::error!("cannot listen for SIGHUP: {error}");
                None
            }
        };
        Some(tokio::spawn(self.run(hangups)))
    }

    async fn run(mut self, mut hangups: Option<Signal>) {
        let mut ticks = interval(CHECK_PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let trigger = tokio::select! {
                _ = ticks.tick() => Trigger::Timer,
                () = next_signal(&mut hangups) => Trigger::Signal,
            };

            // File I/O blocks, so the reloader moves to another thread for the check, and back.
            let checking = spawn_blocking(move || {
                for check in &mut self.watchers {
                    check(trigger);
                }
                self
            });
            self = match checking.await {
                Ok(reloader) => reloader,
                Err(error) => {
                    tracing::error!("files will no longer be reloaded: {error}");
                    return;
                }
            };
        }
    }
}

/// Waits for the next signal, or forever if there is no listener.
async fn next_signal(signals: &mut Option<Signal>) {
    let Some(signals) = signals else { return std::future::pending().await };
    signals.recv().await;
}

/// The files of one flag, and the value that was last read from them. Invariants:
///
/// - There is always a value in effect, so a bad edit cannot switch a protection off.
/// - `stamps` are taken before the files are read, so a change during a read is not missed.
/// - An invalid file is salvaged only after it has stayed unchanged between two checks. Salvaging a
///   half-written file would lock out the clients in its second half.
struct WatchedFiles<T, E> {
    flag: &'static str,
    files: Vec<PathBuf>,
    read: Box<dyn Fn(Validation) -> Result<T, E> + Send>,
    /// Returns the valid part of invalid files, or `None` to keep the old value.
    salvage: Box<dyn Fn() -> Option<T> + Send>,
    /// The value in effect, shared with its users.
    current: Arc<Trusted<T>>,
    failures: FileGauges,

    /// The stamp of each of `files` at the last check.
    stamps: Vec<Option<FileStamp>>,
    /// The reason why the last read failed, if it did.
    error: Option<String>,
    /// True if the files have been salvaged since they last changed.
    is_salvaged: bool,
}

impl<T, E: Display> WatchedFiles<T, E> {
    /// Reloads the files if they have changed, if their last read has failed, or on a signal.
    fn check(&mut self, trigger: Trigger) {
        let stamps = read_stamps(&self.files);
        let has_changed = stamps != self.stamps;
        if has_changed {
            self.stamps = stamps;
            self.is_salvaged = false;
        }

        // After an error, retry on every check, because a new certificate may be written shortly
        // before its key, or become valid only later.
        if !has_changed && self.error.is_none() && trigger == Trigger::Timer {
            return;
        }

        match (self.read)(Validation::Full) {
            Ok(value) => self.on_valid(value),
            Err(error) => self.on_invalid(error.to_string(), has_changed),
        }
        self.failures.note(self.flag, self.error.is_some().into());
    }

    fn on_valid(&mut self, value: T) {
        self.current.replace(value);
        self.error = None;

        let names = Vec::from_iter(self.files.iter().map(|file| file.display().to_string()));
        tracing::info!("reloaded {}", names.join(", "));
    }

    /// Puts the valid part of the files into effect if it can, and otherwise keeps the old value.
    fn on_invalid(&mut self, reason: String, has_changed: bool) {
        // A file that has just changed may be half written.
        let may_salvage = !has_changed && !self.is_salvaged;
        if may_salvage && let Some(value) = (self.salvage)() {
            self.current.replace(value);
            self.is_salvaged = true;
            tracing::error!("{reason}; only the valid lines of that file are in effect now");
        } else if self.error.as_ref() != Some(&reason) {
            // The read is retried every second, so only a new reason is logged.
            tracing::error!("{reason}; the previous content stays in effect for now");
        }

        self.error = Some(reason);
    }
}

/// Returns the stamp of each file, or `None` for a file that is missing or inaccessible.
fn read_stamps(files: &[PathBuf]) -> Vec<Option<FileStamp>> {
    let stamps = files.iter().map(|file| {
        let metadata = std::fs::metadata(file).ok()?;
        Some(FileStamp {
            inode: metadata.ino(),
            len: metadata.len(),
            modified_secs: metadata.mtime(),
            modified_nanos: metadata.mtime_nsec(),
        })
    });
    stamps.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unusable_file_leaves_the_old_content_in_effect_until_it_is_repaired() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("number");
        std::fs::write(&file, "1").unwrap();
        let mut reloader = FileReloader::new(&Meter::default());
        let from = file.clone();
        let number = reloader
            .watch("number", vec![file.clone()], move |_| {
                let text = std::fs::read_to_string(&from).map_err(|e| e.to_string())?;
                text.parse::<u64>().map_err(|e| e.to_string())
            })
            .unwrap();
        let mut check = |trigger| (reloader.watchers[0])(trigger);
        let replace = |text: &str| {
            // Tools rename a new file to the old name.
            std::fs::write(dir.path().join("new"), text).unwrap();
            std::fs::rename(dir.path().join("new"), &file).unwrap();
        };
        check(Trigger::Timer);
        assert_eq!(**number.load(), 1);
        replace("2");
        check(Trigger::Timer);
        assert_eq!(**number.load(), 2);
        replace("oops");
        check(Trigger::Timer);
        check(Trigger::Signal);
        assert_eq!(**number.load(), 2);
        std::fs::remove_file(&file).unwrap();
        check(Trigger::Timer);
        assert_eq!(**number.load(), 2);
        replace("3");
        check(Trigger::Timer);
        assert_eq!(**number.load(), 3);
    }
}
