//! Snapshots arrive in pieces, and take effect only when complete, regardless of where a transfer
//! is interrupted.

use std::io;
use std::path::Path;
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use futures_util::stream;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftSnapshotBuilder, RaftStateMachine};
use quorate_api::{Action, Condition, Holder, Meta, Page, Query, QueryResult, UnixMillis};
use quorate_table::{Command, Events, LogCommand, Proposal, SnapshotContent, snapshot};
use test_support::own_process::in_own_process;

use super::log_helpers::{self, Gate, as_killed, directory, entries};
use crate::env::system_disk::SystemDisk;
use crate::feed::Feed;
use crate::raft::state_machine::StateMachine;
use crate::raft::storage::backup::read_survivor;
use crate::raft::storage::log::durable::{DataOwner, Fdatasync, SledDatabase};
use crate::raft::storage::snapshot::SnapshotStore;
use crate::raft::types::{LogEntry, LogId, SnapshotMeta, Vote};
use crate::tests::clusters::raft::Cluster;
use crate::tests::clusters::test_env;

/// A timeout that only a hanging test reaches, even on a busy machine.
const SOON: Duration = Duration::from_secs(20);

/// Returns a snapshot's content with this many names, of about 1 KB each.
fn content(names: usize) -> SnapshotContent {
    let mut content = SnapshotContent::default();
    for at in 0..names {
        let meta = format!("{{\"m\":\"{}\"}}", "x".repeat(1_000)).parse::<Meta>().unwrap();
        let name = format!("name-{at}").parse().unwrap();
        let owner = "owner".parse().unwrap();
        let action =
            Action::Register { name, owner, meta, lease: None, condition: Condition::Free };
        content.table.apply(&Command::new(action, 1, UnixMillis(0)), &mut Events::default());
    }
    content
}

/// Encodes a snapshot into the pieces that a leader would send.
fn pieces(content: &SnapshotContent) -> Vec<Vec<u8>> {
    let mut pieces = Vec::new();
    let mut take = |piece: bytes::Bytes| {
        pieces.push(piece.to_vec());
        Ok(())
    };
    snapshot::encode(content, &mut take).unwrap();
    pieces
}

/// Returns the metadata of a snapshot that ends at this index of term 1.
fn meta(index: u64) -> SnapshotMeta {
    SnapshotMeta { last_log_id: Some(LogId::new_term_index(1, index)), ..SnapshotMeta::default() }
}

fn open(path: &Path) -> Arc<SnapshotStore> {
    SnapshotStore::open(&test_env(), path, false, Box::new(Fdatasync)).unwrap()
}

/// Closes a store, and waits until it has released its directory.
fn close(store: Arc<SnapshotStore>) {
    let closed = store.when_closed().unwrap();
    drop(store);
    closed.wait(Duration::from_secs(10));
}

/// Returns the number of pieces of which a closed store has any row.
fn stored_pieces(path: &Path) -> usize {
    let disk = SledDatabase::open(&SystemDisk, path, Box::new(Fdatasync)).unwrap();
    let keys = disk.keys(b"S").map(Result::unwrap).filter(|key| key.starts_with(b"S"));

    // The last byte of a key is the number of the row.
    keys.map(|key| key[..key.len() - 1].to_vec()).collect::<std::collections::BTreeSet<_>>().len()
}

/// Reads the current snapshot back from the disk, and returns its last log id and its content.
fn current(store: &Arc<SnapshotStore>) -> (Option<LogId>, SnapshotContent) {
    let snapshot = store.current().unwrap();
    let content = store.install(&snapshot.meta, &snapshot.snapshot).unwrap();
    (snapshot.meta.last_log_id, content)
}

/// Receives these pieces and installs them.
fn receive(
    store: &Arc<SnapshotStore>,
    index: u64,
    pieces: &[Vec<u8>],
) -> io::Result<SnapshotContent> {
    let mut draft = store.draft()?;
    pieces.iter().try_for_each(|piece| draft.push(piece))?;
    store.install(&meta(index), &draft.finish()?)
}

#[test]
fn a_snapshot_that_has_arrived_replaces_the_current_one_and_leaves_nothing_of_it() {
    let data = directory();
    let store = open(data.path());
    store.build(&meta(5), &content(300)).unwrap();

    let arrived = content(500);
    assert_eq!(receive(&store, 9, &pieces(&arrived)).unwrap(), arrived);
    assert_eq!(current(&store), (meta(9).last_log_id, arrived.clone()));

    // An older snapshot does not replace it, though it was complete.
    receive(&store, 7, &pieces(&content(200))).unwrap();
    assert_eq!(current(&store).0, meta(9).last_log_id);

    // After a restart, the disk has the newest snapshot and no piece of the other two.
    close(store);
    let again = open(data.path());
    assert_eq!(current(&again), (meta(9).last_log_id, arrived.clone()));
    close(again);
    assert_eq!(stored_pieces(data.path()), pieces(&arrived).len());
}

/// Returns how many bytes this process has passed to `write` and similar system calls.
#[cfg(target_os = "linux")]
fn written_by_process() -> u64 {
    let counters = std::fs::read_to_string("/proc/self/io").unwrap();
    let written = counters.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap();
    written.parse().unwrap()
}

/// Without the placeholders, sled writes each row nearly four times.
#[cfg(target_os = "linux")]
#[test]
fn the_rows_of_a_snapshot_are_written_about_once() {
    // The count of written bytes covers the whole process, so no other test may share it.
    if !in_own_process("raft::tests::snapshots::the_rows_of_a_snapshot_are_written_about_once") {
        return;
    }

    let data = directory();
    let store = open(data.path());

    let before = written_by_process();
    store.build(&meta(5), &content(4_000)).unwrap();
    let factor = (written_by_process() - before) as f64 / store.size() as f64;
    assert!((0.9..1.5).contains(&factor), "the snapshot was written {factor:.1} times");
    close(store);
}

#[test]
fn an_incomplete_snapshot_changes_nothing() {
    let data = directory();
    let store = open(data.path());
    let kept = content(300);
    store.build(&meta(5), &kept).unwrap();

    // Pieces that are missing, out of order, corrupt or surplus fail the transfer.
    let whole = pieces(&content(500));
    let mut swapped = whole.clone();
    let mut flipped = whole.clone();
    let mut longer = whole.clone();
    swapped.swap(1, 3);
    flipped[0][0] ^= 1;
    longer.push(vec![7]);
    for (what, torn) in [
        ("without its end", &whole[..4]),
        ("swapped", &swapped),
        ("flipped", &flipped),
        ("longer", &longer),
    ] {
        assert!(receive(&store, 9, torn).is_err(), "{what}");
        assert_eq!(current(&store), (meta(5).last_log_id, kept.clone()), "{what}");
    }

    // The connection breaks after five pieces. A copy of that state stands for a kill.
    let mut draft = store.draft().unwrap();
    whole[..5].iter().for_each(|piece| draft.push(piece).unwrap());
    drop(draft);
    let (_guard, killed) = as_killed(data.path());

    // The leader begins again, and fails again. Each new draft deletes the abandoned ones.
    let mut draft = store.draft().unwrap();
    whole[..3].iter().for_each(|piece| draft.push(piece).unwrap());
    drop(draft);
    drop(store.draft().unwrap());
    close(store);
    assert_eq!(stored_pieces(data.path()), pieces(&kept).len(), "what was given up is gone");

    // After the kill, opening the store deletes the incomplete snapshot.
    let again = open(&killed);
    assert_eq!(current(&again), (meta(5).last_log_id, kept.clone()));
    close(again);
    assert_eq!(stored_pieces(&killed), pieces(&kept).len());
}

/// Sending a large table takes longer than the time between two snapshots.
#[tokio::test]
async fn a_snapshot_that_is_being_sent_stays_whole_and_no_newer_one_is_begun() {
    let data = directory();
    let store = open(data.path());
    let (mut machine, _view) =
        StateMachine::new(store.clone(), None, Feed::new(1, 10), Arc::default());

    // Holding a snapshot counts as sending it.
    store.build(&meta(5), &content(300)).unwrap();
    let sent = store.current().unwrap().snapshot;
    assert!(machine.try_create_snapshot_builder(false).await.is_none());

    // Even if a new snapshot is forced, the old one stays until it has been read.
    store.build(&meta(9), &content(10)).unwrap();
    let read = (0..sent.pieces()).map(|at| sent.piece(at).unwrap().to_vec()).collect::<Vec<_>>();
    assert_eq!(read, pieces(&content(300)));

    // The transfer ends, so the next snapshot may begin.
    drop(sent);
    assert!(machine.try_create_snapshot_builder(false).await.is_some());

    store.delete_garbage().unwrap();
    drop(machine);
    close(store);
    assert_eq!(stored_pieces(data.path()), pieces(&content(10)).len());
}

#[tokio::test]
async fn s4_a_store_has_at_most_two_snapshots() {
    let data = directory();
    let store = open(data.path());
    let (mut machine, view) =
        StateMachine::new(store.clone(), None, Feed::new(1, 10), Arc::default());

    // A peer still reads the first snapshot when the second one replaces it.
    store.build(&meta(5), &content(300)).unwrap();
    let sent = store.current().unwrap().snapshot;
    store.build(&meta(9), &content(10)).unwrap();

    // A third snapshot begins to arrive, and the first one has to make room for it.
    let permit = store.reserve().await;
    let received = store.draft().unwrap();
    assert!(sent.piece(0).is_err(), "a slow peer must not keep a third snapshot");
    view.want_snapshot(true);
    assert!(
        machine.try_create_snapshot_builder(false).await.is_none(),
        "none is built while one arrives"
    );

    // Building and receiving exclude each other in the opposite order too.
    drop((permit, received));
    let builder = machine.try_create_snapshot_builder(false).await.unwrap();
    assert!(store.try_reserve().is_none(), "none arrives while one is built");

    drop((builder, machine, sent));
    close(store);
    assert_eq!(stored_pieces(data.path()), pieces(&content(10)).len());
}

/// A request for a snapshot is repeated until Raft reports one, so the last repetition may be late.
#[tokio::test]
async fn the_same_snapshot_is_not_written_twice() {
    let data = directory();
    let (mut machine, view) =
        StateMachine::new(open(data.path()), None, Feed::new(1, 10), Arc::default());

    for index in 0..2 {
        let entry = LogEntry::new(LogId::new_term_index(1, index), EntryPayload::Blank);
        machine.apply(stream::iter([Ok((entry, None))])).await.unwrap();

        view.want_snapshot(true);
        machine.try_create_snapshot_builder(false).await.unwrap().build_snapshot().await.unwrap();

        // The late repetition arrives, and nothing has been applied since the snapshot.
        view.want_snapshot(true);
        assert!(
            machine.try_create_snapshot_builder(false).await.is_none(),
            "again at entry {index}"
        );
    }
}

/// Returns a proposal that registers this name.
fn registration(name: &str) -> Proposal {
    let name = name.parse().unwrap();
    let owner = "owner".parse().unwrap();
    let action = Action::Register {
        name,
        owner,
        meta: Meta::empty(),
        lease: None,
        condition: Condition::Free,
    };
    Proposal::encode(&LogCommand::from(vec![Command::new(action, 1, UnixMillis(0))])).unwrap()
}

/// Returns the registration of a name with a line break, which an earlier release may have allowed.
pub fn old_registration() -> Proposal {
    let log_command = registration("old_name");

    // The parser rejects a line break, so it has to be patched into the encoded bytes.
    let bytes = log_command
        .bytes()
        .iter()
        .map(|byte| if *byte == b'_' { b'\n' } else { *byte })
        .collect::<Vec<_>>();

    let old = Proposal::from_bytes(bytes.into());
    assert!(old.check_forwarded().is_err(), "it is let in today");
    old
}

/// Applies these proposals as the entries from this index on.
async fn apply(machine: &mut StateMachine, first: u64, proposals: Vec<Proposal>) {
    let entry = |(index, proposal)| {
        let entry = LogEntry::new(LogId::new_term_index(1, index), EntryPayload::Normal(proposal));
        Ok((entry, None))
    };
    machine.apply(stream::iter((first..).zip(proposals).map(entry))).await.unwrap();
}

/// A later release may allow shorter names than the one that accepted an entry.
#[tokio::test]
async fn a_committed_name_that_is_now_invalid_is_still_applied() {
    let data = directory();
    let store = open(data.path());
    let (mut machine, _view) =
        StateMachine::new(store.clone(), None, Feed::new(1, 10), Arc::default());

    apply(&mut machine, 1, vec![old_registration()]).await;
    machine.get_snapshot_builder().await.build_snapshot().await.unwrap();

    let (_, kept) = current(&store);
    let QueryResult::Entries { entries, .. } =
        kept.table.query(&Query::Names { page: Page::default() })
    else {
        panic!()
    };
    assert!(
        matches!(&entries[0].holder, Holder::Owner(name, _) if name.as_str() == "old\nname"),
        "{entries:?}"
    );
}

/// Other nodes may be able to apply the entry, so this node's snapshot must not claim to include
/// it.
#[tokio::test]
async fn t6_the_state_ends_before_an_entry_that_cannot_be_applied() {
    let data = directory();
    let store = open(data.path());
    let (mut machine, view) =
        StateMachine::new(store.clone(), None, Feed::new(1, 10), Arc::default());
    let unreadable = Proposal::from_bytes(vec![9].into());

    apply(&mut machine, 0, vec![registration("a")]).await;
    assert_eq!(view.failure(), None);

    // Entry 2 is unreadable, and has valid entries before and after it.
    apply(&mut machine, 1, vec![registration("b"), unreadable, registration("c")]).await;
    apply(&mut machine, 4, vec![registration("d")]).await;
    assert!(
        view.failure().unwrap().starts_with("log entry 2 cannot be applied: "),
        "{:?}",
        view.failure()
    );

    // Nothing of the failed batch is visible, not even entry 1, and nothing after it.
    let seen = view.now().clone();
    assert_eq!((seen.table.revision(), seen.applied), (1, Some(LogId::new_term_index(1, 0))));

    machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    let (last, kept) = current(&store);
    assert_eq!((last, kept.table), (seen.applied, seen.table.clone()));
}

/// openraft asks for the current snapshot between two entries that it applies.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_current_snapshot_can_be_queried_while_the_next_one_waits_for_the_disk() {
    let data = directory();
    let (arrived, arrivals) = channel();
    let (go, gate) = channel();

    // Opening the store takes the first sync.
    go.send(()).unwrap();
    let store =
        SnapshotStore::open(&test_env(), data.path(), false, Box::new(Gate { arrived, go: gate }))
            .unwrap();
    arrivals.recv().unwrap();
    let (mut machine, _view) =
        StateMachine::new(store.clone(), None, Feed::new(1, 10), Arc::default());

    // The next sync belongs to the build, which now hangs at the gate.
    let building = thread::spawn(move || store.build(&meta(5), &content(10)).map(drop));
    arrivals.recv().unwrap();

    let asking =
        tokio::spawn(
            async move { machine.get_current_snapshot().await.map(|found| found.is_some()) },
        );
    let named = tokio::time::timeout(SOON, asking).await;

    // Open the gate before the check, so that a failing test does not hang.
    drop(go);
    building.join().unwrap().unwrap();
    assert!(!named.expect("the answer waits for the disk").unwrap().unwrap());
}

/// A sled batch waits for all readers in the process, and blocks every other database meanwhile.
/// The log once stalled while an old snapshot was deleted.
#[tokio::test]
async fn old_snapshots_and_entries_are_deleted_while_another_database_is_read() {
    // The blocked reader below would disturb other tests that use sled in this process.
    if !in_own_process(
        "raft::tests::snapshots::\
     old_snapshots_and_entries_are_deleted_while_another_database_is_read",
    ) {
        return;
    }

    // Prepare a log with entries to purge, and a replaced snapshot to delete.
    let data = directory();
    let (mut log, _closed) = log_helpers::open(&data.path().join("raft")).unwrap();
    for batch in 0..20 {
        log.blocking_append(entries(1, batch * 200..batch * 200 + 200)).await.unwrap();
    }
    let store = open(&data.path().join("snap"));
    store.build(&meta(5), &content(300)).unwrap();
    let old = store.current();
    store.build(&meta(9), &content(300)).unwrap();
    drop(old);

    // Hold up a thread in the middle of an operation on an unrelated database. A merge operator is
    // a way to run the test's own code there.
    let other = sled::Config::new().temporary(true).open().unwrap();
    let (begun, has_begun) = channel();
    let (end, may_end) = channel::<()>();
    let may_end = Mutex::new(may_end);
    other.set_merge_operator(move |_: &[u8], _: Option<&[u8]>, _: &[u8]| {
        begun.send(()).unwrap();
        may_end.lock().unwrap().recv().unwrap();
        None
    });
    let reading = thread::spawn(move || other.merge(b"key", b"value").map(drop));
    has_begun.recv().unwrap();

    // Neither the snapshot's deletion nor the log's purge may wait for that thread.
    let (deleted, is_deleted) = channel();
    thread::spawn(move || deleted.send(store.delete_garbage()));
    is_deleted.recv_timeout(SOON).expect("the snapshot waits for the reader").unwrap();

    log.purge(LogId::new_term_index(1, 3_000)).await.unwrap();
    let written = async {
        // At first the entries are only in the WAL. Saving a vote forces a write to sled.
        log.save_vote(&Vote::new(2, 1)).await.unwrap();
        log.blocking_append(entries(1, 4_000..4_010)).await.unwrap();
    };
    tokio::time::timeout(SOON, written).await.expect("the log waits for the reader");

    end.send(()).unwrap();
    reading.join().unwrap().unwrap();
}

/// openraft notices only if the stored commit index is higher (openraft #2222).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_the_entries_between_its_snapshot_and_its_log_does_not_start() {
    let mut cluster = Cluster::start(1).await;
    cluster.register(1, "n", "a").await.unwrap();
    cluster.stop(1).await;

    // Replace the node's data with a log that begins at entry 10 and a snapshot that ends at entry
    // 4.
    let data = cluster.data_dir(1);
    for part in ["raft", "snap"] {
        std::fs::remove_dir_all(data.join(part)).unwrap();
    }
    let mut log = log_helpers::open(&data.join("raft")).unwrap();
    let blank = |index| LogEntry::new(LogId::new_term_index(1, index), EntryPayload::Blank);
    log.0.blocking_append((0..20).map(blank)).await.unwrap();
    log.0.purge(LogId::new_term_index(1, 9)).await.unwrap();
    log_helpers::close(log);
    let store = open(&data.join("snap"));
    store.build(&meta(4), &content(10)).unwrap();
    close(store);

    // Both a restore from this directory and an ordinary start must notice the gap.
    let (_guard, copy) = as_killed(&data);
    let owner = DataOwner { cluster: "test".into(), node: 1 };
    let unread = read_survivor(&copy, &owner).await.map(|_| ()).unwrap_err();
    let unstarted = cluster.try_restart(1).await.unwrap_err();
    for rejected in [unread, unstarted].map(|e| e.to_string()) {
        assert!(rejected.contains("the snapshot ends before entry 5"), "{rejected}");
    }
}

#[tokio::test]
async fn s6_an_error_of_its_own_disk_stops_a_node_that_sends_or_receives_a_snapshot() {
    let data = directory();
    let (stop, stops) = channel();
    let env = test_env().on_fatal(move |line| stop.send(line.to_owned()).unwrap());
    let store = SnapshotStore::open(&env, data.path(), false, Box::new(Fdatasync)).unwrap();

    // Invalid content is the sender's problem, and a full disk may get room again.
    for (error, is_fatal) in [
        (io::Error::other("the checksum does not match"), false),
        (io::Error::from_raw_os_error(libc::ENOSPC), false),
        (io::Error::from_raw_os_error(libc::EIO), true),
    ] {
        let error = store.receive(|_| Err::<(), _>(error)).await.unwrap_err();
        assert_eq!(stops.try_recv().is_ok(), is_fatal, "{error}");
    }

    // A piece beyond the end stands for one that the disk has lost.
    let sent = store.build(&meta(5), &content(10)).unwrap().snapshot;
    assert!(sent.piece(sent.pieces()).is_err());
    assert!(stops.try_recv().unwrap().contains("cannot read its snapshot"));
}

/// The checksum shows only that the pieces were stored as they arrived.
#[test]
fn t2_a_snapshot_with_an_inconsistent_table_is_rejected() {
    let data = directory();

    // The next fencing token would be one that an entry already has.
    let table = content(3).table.rebuilt(1, Some);
    let inconsistent = pieces(&SnapshotContent { table, ..SnapshotContent::default() });

    assert!(receive(&open(data.path()), 9, &inconsistent).is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c11_a_survivor_has_the_entries_that_it_does_not_know_to_be_committed() {
    let mut cluster = Cluster::start(1).await;
    cluster.register(1, "committed", "a").await.unwrap();
    let last = cluster.nodes[&1].insight().last.unwrap();
    cluster.stop(1).await;
    let data = cluster.data_dir(1);

    // The leader may have acknowledged this entry just before it was lost.
    let mut log = log_helpers::open(&data.join("raft")).unwrap();
    let next = LogId::new_term_index(last.committed_leader_id().term, last.index() + 1);
    let entry = LogEntry::new(next, EntryPayload::Normal(registration("last")));
    log.0.blocking_append([entry]).await.unwrap();
    log_helpers::close(log);

    let (_guard, copy) = as_killed(&data);
    let survivor = read_survivor(&copy, &DataOwner { cluster: "test".into(), node: 1 }).await;
    assert_eq!(survivor.unwrap().table.names_len(), 2);
}
