//! The Raft log on disk: what openraft requires, what a crash leaves, and which damage is reported.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use openraft::StorageError;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage, RaftLogStorageExt};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::TypeConfigExt;
use tempfile::TempDir;

use super::log_helpers::{
    Gate, all, as_killed, close, directory, entries, entry, open, open_with, rejection,
};
use crate::env::disk::DiskFile;
use crate::env::system_disk::SystemDisk;
use crate::feed::Feed;
use crate::raft::state_machine::StateMachine;
use crate::raft::storage::log::durable::{Barrier, DataOwner, Fdatasync, SledDatabase};
use crate::raft::storage::log::layout::{ChunkWriter, DATA_FORMAT, chunk_key};
use crate::raft::storage::log::store::{LogLimits, LogStore};
use crate::raft::storage::snapshot::SnapshotStore;
use crate::raft::types::{LogId, TypeConfig, Vote};
use crate::tests::clusters::test_env;

/// The source of a fresh log and state machine for each case of openraft's suite.
struct Stores;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for Stores {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let data = directory();
        let (store, _) = open(&data.path().join("raft")).unwrap();
        let snapshots =
            SnapshotStore::open(&test_env(), &data.path().join("snap"), false, Box::new(Fdatasync))
                .unwrap();

        // openraft's suite applies entries that were never appended.
        let (machine, _) = StateMachine::new(snapshots, None, Feed::new(1, 100), Arc::default());
        Ok((data, store, machine))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openrafts_own_storage_suite_passes() {
    Suite::test_all(Stores).await.unwrap();
}

/// A barrier that really syncs, and counts the syncs.
struct Counting(Arc<AtomicU64>);

impl Barrier for Counting {
    fn sync(&mut self, file: &dyn DiskFile) -> io::Result<()> {
        Fdatasync.sync(file)?;
        self.0.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
}

/// Checks that every acknowledged append, vote and truncation has at least one `fdatasync` before
/// its acknowledgement.
async fn every_acknowledgement_follows_a_sync(
    barrier: impl Barrier,
    syncs: Arc<AtomicU64>,
) -> Result<(), String> {
    let data = directory();
    let mut store = open_with(data.path(), false, barrier).unwrap();
    let check_synced_since = |before: u64, what: &str| {
        if syncs.load(Ordering::SeqCst) > before {
            Ok(())
        } else {
            Err(format!("{what} was acknowledged without fdatasync"))
        }
    };

    for index in 0..20 {
        let before = syncs.load(Ordering::SeqCst);
        store.0.blocking_append([entry(1, index)]).await.unwrap();
        check_synced_since(before, "an append")?;

        let before = syncs.load(Ordering::SeqCst);
        store.0.save_vote(&Vote::new(index, 1)).await.unwrap();
        check_synced_since(before, "a vote")?;
    }

    let before = syncs.load(Ordering::SeqCst);
    store.0.truncate_after(Some(LogId::new_term_index(1, 10))).await.unwrap();
    check_synced_since(before, "a truncation")
}

#[tokio::test]
async fn nothing_is_acknowledged_before_it_is_synced() {
    let syncs = Arc::new(AtomicU64::new(0));
    every_acknowledgement_follows_a_sync(Counting(syncs.clone()), syncs).await.unwrap();
}

/// A barrier that does nothing, so that only sled's own flush is left.
struct LostFsync;

impl Barrier for LostFsync {
    fn sync(&mut self, _: &dyn DiskFile) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn a_store_that_never_syncs_is_detected() {
    let verdict = every_acknowledgement_follows_a_sync(LostFsync, Arc::default()).await;
    assert_eq!(verdict, Err("an append was acknowledged without fdatasync".into()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appends_wait_for_the_sync_that_began_after_them_and_are_confirmed_in_order() {
    let data = directory();
    let (arrived, arrivals) = channel();
    let (go, gate) = channel();

    // Opening the log takes two syncs.
    go.send(()).unwrap();
    go.send(()).unwrap();
    let mut store = open_with(data.path(), false, Gate { arrived, go: gate }).unwrap();
    arrivals.recv().unwrap();
    arrivals.recv().unwrap();

    let mut acknowledged = Vec::new();
    for index in 0..3 {
        let (flushed, when) = TypeConfig::oneshot();
        store.0.append([entry(1, index)], IOFlushed::signal(flushed)).await.unwrap();
        acknowledged.push(when);
        if index == 0 {
            // The first sync starts before the other appends arrive, and must not acknowledge them.
            arrivals.recv().unwrap();
        }
    }

    // The first sync is held up, so nothing may be acknowledged, however long the test waits.
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(
        acknowledged.iter_mut().all(|when| when.try_recv().is_err()),
        "acknowledged before any sync ended"
    );

    // The first sync covers only the first append.
    go.send(()).unwrap();
    acknowledged.remove(0).await.unwrap().unwrap();
    arrivals.recv().unwrap();
    assert!(
        acknowledged.iter_mut().all(|when| when.try_recv().is_err()),
        "acknowledged by an older sync"
    );

    // The other two appends share the second sync.
    go.send(()).unwrap();
    for when in acknowledged {
        when.await.unwrap().unwrap();
    }

    // Let through any syncs that the log needs in order to close.
    (0..100).for_each(|_| go.send(()).unwrap_or_default());
}

/// A barrier that fails while its flag is set.
struct Failing(Arc<Mutex<bool>>);

impl Barrier for Failing {
    fn sync(&mut self, file: &dyn DiskFile) -> io::Result<()> {
        if *self.0.lock().unwrap() {
            Err(io::Error::other("the disk is gone"))
        } else {
            Fdatasync.sync(file)
        }
    }
}

#[tokio::test]
async fn a_failed_sync_is_reported_once_and_is_final() {
    let data = directory();
    let fails = Arc::new(Mutex::new(false));
    let errors = Arc::new(Mutex::new(Vec::new()));
    let fatal = errors.clone();
    let env = test_env().on_fatal(move |line| fatal.lock().unwrap().push(line.to_owned()));
    let barrier = Box::new(Failing(fails.clone()));
    let (mut store, _closed) =
        LogStore::open(&env, data.path(), false, barrier, LogLimits::default()).unwrap();
    store.blocking_append([entry(1, 0)]).await.unwrap();

    *fails.lock().unwrap() = true;
    assert!(store.blocking_append([entry(1, 1)]).await.is_err());

    // A later sync that succeeds says nothing about the lost data.
    *fails.lock().unwrap() = false;
    assert!(store.blocking_append([entry(1, 2)]).await.is_err());
    assert!(store.save_vote(&Vote::new(2, 1)).await.is_err());

    let errors = errors.lock().unwrap();
    assert_eq!(errors.len(), 1, "{errors:?}");
    assert!(errors[0].contains("the disk is gone"), "{errors:?}");
}

#[tokio::test]
async fn a_kill_keeps_everything_acknowledged() {
    let data = directory();
    let mut store = open(data.path()).unwrap();

    let mut expected = Vec::new();
    for batch in 0..30u64 {
        let more = entries(1, batch * 40..batch * 40 + 40);
        store.0.blocking_append(more.clone()).await.unwrap();
        expected.extend(more);
        store.0.save_vote(&Vote::new_committed(batch, 3)).await.unwrap();

        if batch % 10 == 9 {
            let (_guard, killed) = as_killed(data.path());
            let mut again = open_with(&killed, true, Fdatasync).unwrap();
            assert_eq!(all(&mut again.0).await, expected);
            assert_eq!(again.0.read_vote().await.unwrap(), Some(Vote::new_committed(batch, 3)));
            close(again);
        }
    }
}

#[tokio::test]
async fn truncation_and_purge_survive_a_kill() {
    let data = directory();
    let mut store = open(data.path()).unwrap().0;
    for batch in 0..20 {
        store.blocking_append(entries(1, batch * 10..batch * 10 + 10)).await.unwrap();
    }

    store.purge(LogId::new_term_index(1, 44)).await.unwrap();
    // The truncation falls in the middle of a chunk.
    store.truncate_after(Some(LogId::new_term_index(1, 152))).await.unwrap();
    store.blocking_append(entries(2, 153..160)).await.unwrap();
    let expected = [entries(1, 45..153), entries(2, 153..160)].concat();
    assert_eq!(all(&mut store).await, expected);

    let (_guard, killed) = as_killed(data.path());
    let mut again = open_with(&killed, true, Fdatasync).unwrap().0;
    assert_eq!(all(&mut again).await, expected);
    assert_eq!(
        again.get_log_state().await.unwrap().last_purged_log_id,
        Some(LogId::new_term_index(1, 44))
    );
}

#[tokio::test]
async fn a_purge_beyond_the_end_makes_room_for_what_follows_a_snapshot() {
    let data = directory();
    let mut store = open(data.path()).unwrap().0;
    store.blocking_append(entries(1, 0..10)).await.unwrap();

    // The node installs a snapshot that ends at index 99, and the leader continues from there.
    store.purge(LogId::new_term_index(3, 99)).await.unwrap();
    store.blocking_append(entries(3, 100..105)).await.unwrap();

    let (_guard, killed) = as_killed(data.path());
    let mut again = open_with(&killed, true, Fdatasync).unwrap().0;
    assert_eq!(all(&mut again).await, entries(3, 100..105));
}

#[tokio::test]
async fn a_log_larger_than_its_cache_is_read_completely() {
    let data = directory();
    let cache_bytes = 64 * 1024;
    let (mut store, _closed) = LogStore::open(
        &test_env(),
        data.path(),
        false,
        Box::new(Fdatasync),
        LogLimits { cache_bytes, ..LogLimits::default() },
    )
    .unwrap();

    // The 2,000 entries take over 400 KB. The commit index follows one batch behind.
    let mut committed = None;
    for batch in 0..50 {
        store.blocking_append(entries(1, batch * 40..batch * 40 + 40)).await.unwrap();
        store.save_committed(committed).await.unwrap();
        committed = Some(LogId::new_term_index(1, batch * 40 + 39));
    }

    assert_eq!(all(&mut store).await, entries(1, 0..2000));
    assert_eq!(store.try_get_log_entries(1995..2000).await.unwrap(), entries(1, 1995..2000));

    // A limited read may return fewer entries than requested, but at least one.
    let some = store.limited_get_log_entries(7, 2000).await.unwrap();
    assert!(!some.is_empty());
    assert_eq!(some, entries(1, 7..7 + some.len() as u64));
}

#[tokio::test]
async fn an_idle_log_persists_its_commit_index() {
    let data = directory();
    let mut store = open(data.path()).unwrap().0;
    store.blocking_append(entries(1, 0..10)).await.unwrap();

    // No write follows that could take the commit index to the disk with it.
    store.save_committed(Some(LogId::new_term_index(1, 9))).await.unwrap();
    tokio::time::sleep(Duration::from_millis(500)).await;

    let (_guard, killed) = as_killed(data.path());
    let mut again = open_with(&killed, true, Fdatasync).unwrap().0;
    assert_eq!(again.read_committed().await.unwrap(), Some(LogId::new_term_index(1, 9)));
    assert_eq!(again.recovery(), None);
}

/// If a read silently skipped purged entries, the rest would be applied or replicated as if there
/// were no gap.
#[tokio::test]
async fn a_read_that_begins_before_the_log_has_no_hole_in_it() {
    let data = directory();
    // The cache is so small that older entries are read from the disk.
    let (mut store, _closed) = LogStore::open(
        &test_env(),
        data.path(),
        false,
        Box::new(Fdatasync),
        LogLimits { cache_bytes: 1_000, ..LogLimits::default() },
    )
    .unwrap();
    store.save_committed(Some(LogId::new_term_index(1, 39))).await.unwrap();
    for at in 0..4 {
        store.blocking_append(entries(1, at * 10..at * 10 + 10)).await.unwrap();
    }

    store.purge(LogId::new_term_index(1, 14)).await.unwrap();
    assert_eq!(store.limited_get_log_entries(14, 20).await.unwrap(), []);
    assert_eq!(store.limited_get_log_entries(15, 20).await.unwrap(), entries(1, 15..20));

    // A stream that begins at a purged entry consists of a single error.
    for (range, whole) in [(15..18, true), (14..18, false), (3..9, false), (38..40, true)] {
        let read = store.entries_stream(range.clone()).await.collect::<Vec<_>>().await;
        assert_eq!(read.iter().all(Result::is_ok), whole, "{range:?}");
        assert_eq!(read.len(), if whole { range.count() } else { 1 });
    }
}

#[tokio::test]
async fn an_uncommitted_tail_needs_recovery_unless_it_is_truncated() {
    let data = directory();
    let store = open(data.path()).unwrap();
    store.0.clone().blocking_append(entries(1, 0..10)).await.unwrap();
    close(store);

    // No commit index was stored, so any of the entries may have been applied before the restart.
    let mut again = open_with(data.path(), true, Fdatasync).unwrap().0;
    assert_eq!(again.recovery(), Some(9));

    // Truncated entries were never committed, and so were never applied.
    again.truncate_after(Some(LogId::new_term_index(1, 6))).await.unwrap();
    assert_eq!(again.recovery(), Some(6));
}

#[tokio::test]
async fn t9_committed_entries_are_never_truncated() {
    let data = directory();
    let (mut store, _closed) = open(data.path()).unwrap();
    store.blocking_append(entries(1, 0..10)).await.unwrap();
    store.save_committed(Some(LogId::new_term_index(1, 6))).await.unwrap();

    let rejected = store.truncate_after(Some(LogId::new_term_index(1, 5))).await.unwrap_err();
    assert!(rejected.to_string().contains("the leader lacks committed entries"), "{rejected}");

    store.truncate_after(Some(LogId::new_term_index(1, 6))).await.unwrap();
    assert_eq!(all(&mut store).await, entries(1, 0..7));
}

#[tokio::test]
async fn leftovers_of_a_kill_during_opening_are_removed() {
    let data = directory();
    let store = open(data.path()).unwrap();
    store.0.clone().blocking_append(entries(1, 0..10)).await.unwrap();
    close(store);

    // sled alone could not open this directory, because it would mistake the file for its newest
    // index.
    fs::write(data.path().join("snap.00000000FFFFFFFF.generating"), b"cut short").unwrap();

    let mut again = open_with(data.path(), true, Fdatasync).unwrap().0;
    assert_eq!(all(&mut again).await, entries(1, 0..10));
}

/// sled writes its settings and their checksum with two calls, and does not sync them.
#[tokio::test]
async fn settings_that_a_crash_has_left_incomplete_are_written_again() {
    let data = directory();
    let store = open(data.path()).unwrap();
    store.0.clone().blocking_append(entries(1, 0..10)).await.unwrap();
    close(store);

    let path = data.path().join("conf");
    let complete = fs::read(&path).unwrap();
    let (text, checksum) = complete.split_at(complete.len() - 4);

    // The crash loses the checksum, the checksum and the text, or only the text.
    for incomplete in
        [text.to_vec(), vec![0; text.len()], [&vec![0; text.len()], checksum].concat()]
    {
        fs::write(&path, incomplete).unwrap();
        let mut again = open_with(data.path(), true, Fdatasync).unwrap();
        assert_eq!(all(&mut again.0).await, entries(1, 0..10));
        close(again);

        assert_eq!(fs::read(&path).unwrap(), complete);
    }
}

#[tokio::test]
async fn a_torn_sled_index_is_rebuilt() {
    let data = directory();
    for term in 1..4 {
        let store = open(data.path()).unwrap();
        store.0.clone().blocking_append(entries(term, term * 10 - 10..term * 10)).await.unwrap();
        close(store);
    }

    // sled calls its index files snapshots. They are unrelated to Raft's snapshots.
    let snap = fs::read_dir(data.path()).unwrap().map(|entry| entry.unwrap().path());
    let snaps = snap
        .filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("snap."))
        .collect::<Vec<_>>();
    assert!(!snaps.is_empty());
    for snap in snaps {
        let len = fs::metadata(&snap).unwrap().len();
        OpenOptions::new().write(true).open(&snap).unwrap().set_len(len / 2).unwrap();
    }

    let mut again = open_with(data.path(), true, Fdatasync).unwrap().0;
    assert_eq!(all(&mut again).await.len(), 30);
}

/// Stores these bytes as the chunk that begins at index `first`, in a log that is closed.
fn write_raw(path: &Path, first: u64, bytes: Vec<u8>) {
    let mut disk = SledDatabase::open(&SystemDisk, path, Box::new(Fdatasync)).unwrap();
    disk.insert(&chunk_key(first), bytes).unwrap();
    disk.commit().unwrap();
}

/// Encodes these entries of term 1 as one chunk.
fn chunk(range: std::ops::Range<u64>) -> Vec<u8> {
    let mut writer = ChunkWriter::default();
    entries(1, range).iter().for_each(|entry| assert!(writer.push(entry).is_none()));
    writer.finish().unwrap().bytes
}

#[tokio::test]
async fn a_flipped_bit_and_a_hole_are_rejected_with_a_one_line_error() {
    let data = directory();
    let store = open(data.path()).unwrap();
    store.0.clone().blocking_append(entries(1, 0..10)).await.unwrap();
    close(store);

    // Entries 10 and 11 are missing.
    write_raw(data.path(), 12, chunk(12..14));
    let line = rejection(open(data.path()));
    assert!(line.contains("entry 10 is missing"), "{line}");

    // The hole is filled, but with one bit flipped inside the first entry.
    let mut flipped = chunk(10..14);
    flipped[60] ^= 4;
    write_raw(data.path(), 10, flipped);
    let line = rejection(open(data.path()));
    assert!(line.contains("entry 10 on does not match its checksum"), "{line}");

    // The failed attempts have changed nothing, so a correct chunk repairs the log.
    write_raw(data.path(), 10, chunk(10..12));
    assert_eq!(all(&mut open(data.path()).unwrap().0).await, entries(1, 0..14));
}

/// Damages sled's file in a copy of this log, and checks that the copy is rejected and not changed.
fn assert_damage_is_rejected(log: &Path, name: &str, damage: impl Fn(&mut File)) {
    let (_guard, torn) = as_killed(log);
    damage(&mut OpenOptions::new().write(true).open(torn.join("db")).unwrap());
    let before = fs::read(torn.join("db")).unwrap();

    let line = match open_with(&torn, true, Fdatasync) {
        Ok((store, _)) => panic!("{name}: opened with a log up to {:?}", store.recovery()),
        Err(e) => e.to_string(),
    };

    assert!(!line.contains('\n') && line.contains("nothing was changed"), "{name}: {line}");
    assert!(before == fs::read(torn.join("db")).unwrap(), "{name}: the file was changed");
}

#[tokio::test]
async fn a_torn_database_is_rejected_and_left_unchanged() {
    const SEGMENT_LEN: usize = 1 << 20;

    let data = directory();
    let store = open(data.path()).unwrap();
    for batch in 0..40 {
        store.0.clone().blocking_append(entries(1, batch * 200..batch * 200 + 200)).await.unwrap();
    }

    // The WAL can hold half of this log, and would repair the damage. A truncation begins a new
    // generation, and the next entry overwrites the old one.
    store.0.clone().truncate_after(Some(LogId::new_term_index(1, 7_998))).await.unwrap();
    store.0.clone().blocking_append([entry(1, 7_999)]).await.unwrap();
    close(store);

    let whole = fs::read(data.path().join("db")).unwrap();
    let len = whole.len() as u64;
    assert_damage_is_rejected(data.path(), "half is gone", |file| file.set_len(len / 2).unwrap());
    assert_damage_is_rejected(data.path(), "all is gone", |file| file.set_len(0).unwrap());

    // Which segments of the file are still in use depends on the timing of sled's threads. Damage
    // to a segment that sled has freed is harmless, so the log may be opened if it is complete.
    for (name, offset, byte) in
        [("the first page is gone", 0, 0), ("noise in the middle", 500_000, 0xa5)]
    {
        let places = Vec::from_iter((offset..len).step_by(SEGMENT_LEN));
        let damage = |file: &mut File, place: u64| {
            file.seek(SeekFrom::Start(place)).unwrap();
            file.write_all(&[byte; 4096]).unwrap();
        };

        // With damage in every segment, the log must be rejected.
        assert_damage_is_rejected(data.path(), name, |file| {
            places.iter().for_each(|place| damage(file, *place))
        });

        // With damage in only one segment, the log must be rejected or complete.
        for &place in &places {
            let (_guard, torn) = as_killed(data.path());
            damage(&mut OpenOptions::new().write(true).open(torn.join("db")).unwrap(), place);
            match open_with(&torn, true, Fdatasync) {
                Ok(mut store) => {
                    println!("the damage at {place} of {len} bytes was not rejected");
                    assert!(
                        all(&mut store.0).await == entries(1, 0..8_000),
                        "{name}, at {place}: entries are lost"
                    );
                    close(store);
                }
                rejected => drop(rejection(rejected)),
            }
        }
    }
}

#[test]
fn a_directory_of_another_node_cluster_or_version_is_rejected_with_advice() {
    let data = directory();
    let owner = DataOwner { cluster: "blue".into(), node: 1 };
    assert!(!owner.check(&SystemDisk, data.path()).unwrap());
    owner.claim(&SystemDisk, data.path()).unwrap();
    assert!(owner.check(&SystemDisk, data.path()).unwrap());

    let line = |owner: DataOwner| owner.check(&SystemDisk, data.path()).unwrap_err().to_string();
    let other = line(DataOwner { cluster: "blue".into(), node: 2 });
    assert!(other.contains("belongs to server 1, not to server 2"), "{other}");
    let other = line(DataOwner { cluster: "green".into(), node: 1 });
    assert!(other.contains("belongs to the cluster \"blue\""), "{other}");

    // The right owner is rejected too if another release has written the directory.
    let file = data.path().join("cp.owner");
    let text =
        fs::read_to_string(&file).unwrap().replace(&format!("format {DATA_FORMAT}"), "format 0");
    fs::write(&file, text).unwrap();
    let other = line(owner);
    assert!(
        other.contains(&format!("has format 0, but this program reads format {DATA_FORMAT}")),
        "{other}"
    );
}

#[test]
fn a_directory_in_use_is_rejected() {
    let data = directory();
    let _open = open(data.path()).unwrap();

    let line = open(data.path()).map(|_| ()).unwrap_err().to_string();
    assert!(line.contains("is in use by another process"), "{line}");
}

#[test]
fn s6_an_error_of_the_operating_system_keeps_the_copy_of_an_interrupted_start() {
    struct Denied;

    impl Barrier for Denied {
        fn sync(&mut self, _: &dyn DiskFile) -> io::Result<()> {
            Err(io::ErrorKind::PermissionDenied.into())
        }
    }

    let data = directory();
    close(open(data.path()).unwrap());
    let copy = data.path().join("db.before");

    // A failed start removes the copy that it has made itself.
    assert!(open_with(data.path(), true, Denied).is_err());
    assert!(!copy.exists());

    fs::copy(data.path().join("db"), &copy).unwrap();
    assert!(open_with(data.path(), true, Denied).is_err());
    assert!(copy.exists());

    close(open(data.path()).unwrap());
    assert!(!copy.exists());
}
