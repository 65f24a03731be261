//! Removes the node data that a killed run leaves behind. The kernel has already removed the run's
//! processes, namespaces and mounts.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The file that marks the directory of a run.
const MARK: &str = "run.json";

#[derive(Serialize, Deserialize)]
struct RunMark {
    /// Always 1.
    format: u32,
    command: String,
    process: u32,
}

/// Why nothing was removed.
#[derive(Debug, thiserror::Error)]
pub enum CleanError {
    #[error("{} is not the directory of a run: it has no {MARK}", dir.display())]
    NoRun { dir: PathBuf },
    #[error("the run in {} is still in progress (process {process})", dir.display())]
    UnderWay { dir: PathBuf, process: u32 },
    #[error("{}: {error}", path.display())]
    Io { path: PathBuf, error: io::Error },
}

/// Marks a directory as belonging to a run of this process.
pub fn mark(dir: &Path, command: &str) -> io::Result<()> {
    let mark = RunMark { format: 1, command: command.to_owned(), process: std::process::id() };
    fs::write(
        dir.join(MARK),
        serde_json::to_string(&mark).expect("numbers and strings serialise to JSON") + "\n",
    )
}

/// Removes the data of all nodes below the directory of a run, and returns the removed paths.
/// Histories, reports and logs stay.
pub fn clean(dir: &Path) -> Result<Vec<PathBuf>, CleanError> {
    let mark = fs::read_to_string(dir.join(MARK))
        .ok()
        .and_then(|text| serde_json::from_str::<RunMark>(&text).ok());
    let Some(mark) = mark else { return Err(CleanError::NoRun { dir: dir.to_owned() }) };
    if is_running(mark.process) {
        return Err(CleanError::UnderWay { dir: dir.to_owned(), process: mark.process });
    }
    let mut removed = Vec::new();
    // In a run from somebody else, a link could lead anywhere. `remove_dir_all` follows none.
    for system in list(dir)?.into_iter().filter(|path| path.is_dir() && !path.is_symlink()) {
        for path in list(&system)?.into_iter().filter(|path| is_node_data(path)) {
            let result =
                if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
            result.map_err(|error| CleanError::Io { path: path.clone(), error })?;
            removed.push(path);
        }
    }
    removed.sort();
    Ok(removed)
}

fn list(dir: &Path) -> Result<Vec<PathBuf>, CleanError> {
    let entries =
        fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    entries.map_err(|error| CleanError::Io { path: dir.to_owned(), error })
}

/// Returns whether a path is the directory, disk or clock of a node, and not its log.
fn is_node_data(path: &Path) -> bool {
    let is_of_node =
        path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("node-"));
    is_of_node && path.extension().is_none_or(|extension| extension != "log")
}

/// Returns whether another process with this id is running this program. The program is compared
/// because process ids are reused.
#[cfg(target_os = "linux")]
fn is_running(process: u32) -> bool {
    let program = fs::read_link(format!("/proc/{process}/exe"));
    process != std::process::id()
        && program.is_ok_and(|program| std::env::current_exe().is_ok_and(|own| own == program))
}

#[cfg(not(target_os = "linux"))]
fn is_running(process: u32) -> bool {
    let process = i32::try_from(process).ok().and_then(rustix::process::Pid::from_raw);
    process.is_some_and(|process| rustix::process::test_kill_process(process).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_data_of_nodes_is_removed_and_logs_and_histories_stay() {
        let dir = tempfile::tempdir().unwrap();
        let system = dir.path().join("cp");
        fs::create_dir_all(system.join("node-1/as-1/raft")).unwrap();
        for file in
            ["node-1/as-1/raft/db", "node-1.disk", "node-1.clock", "node-1.log", "history.ndjson"]
        {
            fs::write(system.join(file), "x").unwrap();
        }
        let elsewhere = tempfile::tempdir().unwrap();
        fs::create_dir(elsewhere.path().join("node-modules")).unwrap();
        std::os::unix::fs::symlink(elsewhere.path(), dir.path().join("ap")).unwrap();
        assert!(matches!(clean(dir.path()), Err(CleanError::NoRun { .. })));
        mark(dir.path(), "quorate compare").unwrap();
        assert_eq!(
            clean(dir.path()).unwrap(),
            ["node-1", "node-1.clock", "node-1.disk"].map(|name| system.join(name))
        );
        let left = fs::read_dir(&system)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap());
        assert_eq!(left.collect::<std::collections::BTreeSet<_>>().len(), 2);
        assert_eq!(clean(dir.path()).unwrap(), Vec::<PathBuf>::new());
    }
}
