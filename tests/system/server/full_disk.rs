//! The log and the snapshots on a full file system. These are not unit tests of the server, because
//! they need the referee's disks.

use std::fs::{self, OpenOptions};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::storage::{RaftLogStorageExt, RaftStateMachine};
use quorate_referee::internals::systems::{NodeDisk, disk};
use quorate_server::internals::Feed;
use quorate_server::internals::clusters::test_env;
use quorate_server::internals::raft::{
    CloseSignal, Fdatasync, LogEntry, LogId, LogLimits, LogStore, SnapshotStore, StateMachine,
};
use quorate_table::Proposal;
use test_support::own_process::in_process;
use test_support::temporary;

/// Runs this test in a process with its own mount namespace. Returns true in that process.
pub fn in_own_mounts(test: &str) -> bool {
    if let Some(reason) = disk::missing() {
        eprintln!("skipped: {reason}");
        return false;
    }
    let mut unshare = Command::new("unshare");
    unshare.arg("--mount").arg(std::env::current_exe().unwrap());
    in_process(unshare, test)
}

fn open_log(path: &Path, required: bool) -> (LogStore, CloseSignal) {
    LogStore::open(&test_env(), path, required, Box::new(Fdatasync), LogLimits::default()).unwrap()
}

fn close<Store>((store, closed): (Store, CloseSignal)) {
    drop(store);
    closed.wait(Duration::from_secs(10));
}

fn entry(index: u64) -> LogEntry {
    let bytes = format!("1 {index} {}", "x".repeat(200)).into_bytes();
    LogEntry::new(
        LogId::new_term_index(1, index),
        EntryPayload::Normal(Proposal::from_bytes(bytes.into())),
    )
}

/// Otherwise the copy would use up the space that the rest of the startup needs, on every start.
#[tokio::test]
async fn a_log_is_not_copied_into_the_last_space_of_its_disk() {
    if !in_own_mounts("full_disk::a_log_is_not_copied_into_the_last_space_of_its_disk") {
        return;
    }
    let parent = temporary();
    let data = parent.path().join("data");
    let disk = NodeDisk::new(&data).unwrap();
    let path = data.join("raft");
    let store = open_log(&path, false);
    for at in 0..100 {
        store.0.clone().blocking_append((at * 2_000..at * 2_000 + 2_000).map(entry)).await.unwrap();
    }
    close(store);
    disk.fill().unwrap();
    let filler = OpenOptions::new().write(true).open(data.join("filler")).unwrap();
    let log = fs::metadata(path.join("db")).unwrap().len();
    filler.set_len(filler.metadata().unwrap().len() - log - (1 << 20)).unwrap();
    close(open_log(&path, true));
}

/// Such a snapshot would take the space that the log needs for deletes.
#[tokio::test]
async fn no_snapshot_is_begun_while_the_disk_has_no_room_for_it() {
    if !in_own_mounts("full_disk::no_snapshot_is_begun_while_the_disk_has_no_room_for_it") {
        return;
    }
    let parent = temporary();
    let data = parent.path().join("data");
    let disk = NodeDisk::new(&data).unwrap();
    let store =
        SnapshotStore::open(&test_env(), &data.join("snap"), false, Box::new(Fdatasync)).unwrap();
    let (mut machine, view) =
        StateMachine::new(store.clone(), None, Feed::new(1, 10), Arc::default());
    for (is_full, begun) in [(false, true), (true, false), (false, true)] {
        if is_full {
            disk.fill().unwrap()
        } else {
            disk.empty().unwrap()
        }
        view.want_snapshot(true);
        assert_eq!(
            machine.try_create_snapshot_builder(false).await.is_some(),
            begun,
            "full: {is_full}"
        );
    }
    drop(machine);
    let closed = store.when_closed().unwrap();
    close((store, closed));
}
