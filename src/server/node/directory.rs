//! The files of a data directory, and the check that they stay in place (protocol S6).
//!
//! A node keeps its most important files open. If an operator deletes or replaces the directory,
//! writes and syncs to those open files still succeed. The node would look healthy, and acknowledge
//! writes that its next start cannot find. [`DirectoryWatch`] therefore looks up each file by its
//! path once a second, and stops the node if the file is gone, or if the path of an open file now
//! leads to another file (another [`FileId`]).
//!
//! The lists of file names also let a starting node tell a new directory from a used one: see
//! [`has_data`].

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::sleep;

use crate::env::Env;
use crate::env::disk::{Disk, FileId};
use crate::net::advice::REPLACE_NODE;

/// The file that says which node and cluster the directory belongs to.
pub const IDENTITY_FILE: &str = "identity.json";
/// A file that marks the directory as a copy of a running node's directory (protocol T9).
pub const COPY_MARK: &str = "is-a-copy";
/// The node's copy of the cluster's credentials.
pub const CREDENTIALS_COPY: &str = "credentials.copy";
/// A file that a restore creates first, and finally renames to [`IDENTITY_FILE`].
pub const RESTORE_MARK: &str = "restore-unfinished";
/// The subdirectory into which `quorate restore --from` copies the files of a surviving node, so
/// that it can open them there.
pub const SURVIVOR_COPY: &str = "survivor";
/// Everything that a restore writes while [`RESTORE_MARK`] exists.
pub const RESTORED: [&str; 5] = [SURVIVOR_COPY, "snap", "raft", "cp.new", "cp.owner"];
/// Everything else that a node writes, always after its identity.
const WRITTEN_BY_NODE: [&str; 4] = ["starts", "ap", COPY_MARK, CREDENTIALS_COPY];

/// The files that a running node keeps open. The file system does not reuse the id of an open file,
/// so a replacement always has another id.
const KEPT_OPEN: [&str; 4] = ["starts", "raft/journal", "raft/log-end", "snap/db"];
/// The other files that the next start needs. They only have to exist, because the node itself may
/// replace them.
const REPLACEABLE: [&str; 3] = [IDENTITY_FILE, "cp.owner", "raft/db"];
/// The pause between two checks. A node that has lost a file keeps acknowledging writes until the
/// next check.
const CHECK_PERIOD: Duration = Duration::from_secs(1);

/// Returns whether a directory has anything that Quorate writes, apart from an identity.
pub fn has_data(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
    for name in RESTORED.iter().chain(&WRITTEN_BY_NODE) {
        if disk.exists(&dir.join(name))? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The periodic check of a running node's files.
///
/// - A file may be missing until it has been seen once, because a new node creates its files one by
///   one. After that, it must always exist.
/// - A file that the node keeps open must also keep the id with which it was first seen.
#[derive(Clone)]
pub struct DirectoryWatch {
    env: Env,
    dir: PathBuf,
    /// The id that each file had when it was first seen. Clones share this map.
    seen: Arc<Mutex<BTreeMap<&'static str, FileId>>>,
}

/// The result of checking one file.
enum FileState {
    NotCreatedYet,
    InPlace,
    /// Deleted, or replaced although the node keeps it open.
    Lost,
}

impl DirectoryWatch {
    pub fn new(env: &Env, dir: &Path) -> Self {
        Self { env: env.clone(), dir: dir.to_owned(), seen: Arc::default() }
    }

    /// Checks the files until the task is aborted.
    pub async fn run(self) {
        loop {
            self.check().await;
            sleep(CHECK_PERIOD).await;
        }
    }

    /// Checks all files once, and stops the node if one was deleted or replaced.
    pub async fn check(&self) {
        let watch = self.clone();
        let scan = self.env.spawn_blocking(move || watch.scan_files()).await;
        let Ok(Some(lost)) = scan else { return };

        (self.env.fatal)(&format!(
            "{} was deleted or replaced while this server was running, so this server stops. If \
             its directory was only moved, start it with that directory as --data; otherwise \
             {REPLACE_NODE}",
            lost.display()
        ));
    }

    /// Checks each file in turn, and returns the path of the first one that is lost.
    fn scan_files(&self) -> Option<PathBuf> {
        for name in KEPT_OPEN.into_iter().chain(REPLACEABLE) {
            match self.check_file(name) {
                Ok(FileState::Lost) => return Some(self.dir.join(name)),
                Ok(FileState::NotCreatedYet | FileState::InPlace) => {}

                // An error does not prove a loss. After a mistaken `chmod` on all servers,
                // for example, their open files still work, and they must not all stop.
                Err(error) => {
                    tracing::warn!("cannot check {}: {error}", self.dir.join(name).display());
                    return None;
                }
            }
        }
        None
    }

    /// Compares a file with what earlier checks have seen, and records its id if it is new.
    fn check_file(&self, name: &'static str) -> io::Result<FileState> {
        // Read `seen` before the disk. In the other order, this check could find no file, the node
        // could create it, and a concurrent check could record it. It would then look deleted.
        let was_seen = self.lock_seen().contains_key(name);

        let id = match self.env.disk.file_id(&self.dir.join(name)) {
            Ok(id) => id,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(if was_seen { FileState::Lost } else { FileState::NotCreatedYet });
            }
            Err(error) => return Err(error),
        };

        let first_id = *self.lock_seen().entry(name).or_insert(id);
        if id != first_id && KEPT_OPEN.contains(&name) {
            return Ok(FileState::Lost);
        }
        Ok(FileState::InPlace)
    }

    fn lock_seen(&self) -> MutexGuard<'_, BTreeMap<&'static str, FileId>> {
        self.seen.lock().expect("no panic while held")
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    /// Returns whether a node stops after a change to one of its files.
    async fn stops_after(name: &str, change: fn(&Path)) -> bool {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, "data").unwrap();
        let has_stopped = Arc::new(AtomicBool::new(false));
        let stop = has_stopped.clone();
        let env = Env::system().on_fatal(move |_| stop.store(true, Ordering::Relaxed));
        let watch = DirectoryWatch::new(&env, dir.path());
        watch.check().await;

        // The old file stays, so that its inode is not reused.
        fs::rename(&path, dir.path().join("old")).unwrap();
        change(&path);
        watch.check().await;
        has_stopped.load(Ordering::Relaxed)
    }

    #[tokio::test]
    async fn s6_each_lost_file_stops_the_node_but_a_file_that_cannot_be_checked_does_not() {
        for (name, is_kept_open) in [
            ("starts", true),
            ("raft/journal", true),
            ("raft/log-end", true),
            ("snap/db", true),
            ("identity.json", false),
            ("cp.owner", false),
            ("raft/db", false),
        ] {
            assert!(stops_after(name, |_| {}).await, "{name} is deleted");
            let replace = |path: &Path| fs::write(path, "data").unwrap();
            assert_eq!(stops_after(name, replace).await, is_kept_open, "{name} is replaced");
            let link_to_itself = |path: &Path| std::os::unix::fs::symlink(path, path).unwrap();
            assert!(!stops_after(name, link_to_itself).await, "{name} cannot be checked");
        }
    }
}
