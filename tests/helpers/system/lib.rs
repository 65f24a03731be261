//! Helpers that the tests and benchmarks share.
//!
//! This crate must not depend on the server: the server's unit tests use it, and would see a second
//! copy of the server's types. Shared helpers that need the server are in `src/server/tests/`.
//! Nor may it depend on `test-kit`, because `cargo package` cannot resolve an unpublished crate.

#[cfg(feature = "browser")]
pub mod browser;
pub mod certificates;
pub mod edn_shorthand;
pub mod generated_histories;
pub mod inbox;
pub mod nodes;
pub mod own_process;
pub mod porcupine;
pub mod raw;
pub mod stream;

use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use tempfile::TempDir;

/// The timeout of [`until`]. It is generous because tests run in parallel, even on two cores.
const SOON: Duration = Duration::from_secs(40);
const POLL_PERIOD: Duration = Duration::from_millis(20);

/// Returns the directory into which Cargo has built this test or benchmark: `TARGET/PROFILE`.
fn profile_directory() -> PathBuf {
    // A test or benchmark is TARGET/PROFILE/deps/NAME.
    let program = std::env::current_exe().expect("a test knows its own path");
    program.ancestors().nth(2).expect("a test lies in the target directory").to_owned()
}

/// Returns an empty directory in Cargo's target directory, because `/tmp` is often not a real disk.
pub fn temporary() -> TempDir {
    let parent = profile_directory().with_file_name("tmp");
    std::fs::create_dir_all(&parent)
        .and_then(|()| tempfile::tempdir_in(&parent))
        .expect("a temporary directory")
}

/// Reports that a test cannot run here. Writes directly to standard error, because the harness
/// hides the output of passing tests. The CI scripts look for this line.
pub fn skipped(reason: &str) {
    let _ = writeln!(std::io::stderr(), "skipped: {reason}");
}

/// Waits until the condition holds, and panics on timeout.
#[track_caller]
pub fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + SOON;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(POLL_PERIOD);
    }
}
