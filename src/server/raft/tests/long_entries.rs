//! Log entries that are longer than a sled value may be. They are written in pieces, and count only
//! when complete.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt};
use quorate_table::Proposal;
use tempfile::TempDir;

use super::log_helpers::{
    all, as_killed, close, directory, entries, entry, open, open_with, rejection,
};
use crate::env::system_disk::SystemDisk;
use crate::raft::storage::encoding::Encodable;
use crate::raft::storage::log::durable::{Fdatasync, SledDatabase};
use crate::raft::storage::log::layout::{PURGED, chunk_key, piece_key};
use crate::raft::storage::log::store::{LogLimits, LogStore};
use crate::raft::storage::log::wal;
use crate::raft::types::{LogEntry, LogId};
use crate::tests::clusters::test_env;

/// Returns an entry of `len` bytes, which takes several values in sled if it is long.
fn long_entry(term: u64, index: u64, len: usize) -> LogEntry {
    let bytes = (0..len).map(|at| (at / 11 + index as usize) as u8).collect::<Vec<_>>();
    LogEntry::new(
        LogId::new_term_index(term, index),
        EntryPayload::Normal(Proposal::from_bytes(bytes.into())),
    )
}

/// A length that exceeds even the WAL.
const LONG: usize = 1_100_000;

#[tokio::test]
async fn long_entries_among_short_ones_survive_a_kill_a_truncation_and_a_purge() {
    let data = directory();
    let mut store = open(data.path()).unwrap().0;
    let all_of = |term| {
        (0..30)
            .map(move |at| if at % 3 == 0 { long_entry(term, at, LONG) } else { entry(term, at) })
    };

    store.blocking_append(all_of(1)).await.unwrap();
    let (_guard, killed) = as_killed(data.path());
    let mut again = open_with(&killed, true, Fdatasync).unwrap();
    assert_eq!(all(&mut again.0).await, all_of(1).collect::<Vec<_>>());
    close(again);

    // Truncate after a long entry and before one, and then append other entries in their place.
    store.truncate_after(Some(LogId::new_term_index(1, 27))).await.unwrap();
    store.truncate_after(Some(LogId::new_term_index(1, 23))).await.unwrap();
    store.blocking_append([long_entry(2, 24, 200_000), entry(2, 25)]).await.unwrap();
    store.purge(LogId::new_term_index(1, 15)).await.unwrap();

    // The purge and the truncations leave entries 16 to 23 of the first term.
    let kept = all_of(1)
        .skip(16)
        .take(8)
        .chain([long_entry(2, 24, 200_000), entry(2, 25)])
        .collect::<Vec<_>>();
    assert_eq!(all(&mut store).await, kept);

    // The purge is durable only with the next checkpoint, so wait before the kill.
    tokio::time::sleep(Duration::from_millis(300)).await;
    let (_guard, killed) = as_killed(data.path());
    let mut again = open_with(&killed, true, Fdatasync).unwrap();
    assert_eq!(all(&mut again.0).await, kept);
    close(again);
}

#[tokio::test]
async fn a_purge_of_more_pieces_than_are_deleted_at_once_leaves_no_part_of_an_entry() {
    let data = directory();
    let (mut store, closed) = open(data.path()).unwrap();
    for at in 0..40 {
        store.blocking_append([long_entry(1, at, 700_000)]).await.unwrap();
    }
    store.purge(LogId::new_term_index(1, 35)).await.unwrap();

    // A kill at any point of the purge leaves a log that opens and has the kept entries.
    for at in 40..44 {
        store.blocking_append([entry(1, at)]).await.unwrap();
        let (_guard, killed) = as_killed(data.path());
        let mut again = open_with(&killed, true, Fdatasync).unwrap();
        let found = all(&mut again.0).await;

        // A purge is durable only with the next checkpoint. Until then nothing may be missing.
        let first = if found[0].log_id.index() == 0 { 0 } else { 36 };
        assert!(found.iter().map(|entry| entry.log_id.index()).eq(first..=at));
        close(again);
    }

    // After a proper stop, the purge is durable.
    close((store, closed));
    let mut again = open_with(data.path(), true, Fdatasync).unwrap();
    assert!(all(&mut again.0).await.iter().map(|entry| entry.log_id.index()).eq(36..44));
}

#[tokio::test]
async fn a_long_entry_is_read_from_disk_after_the_cache_has_evicted_it() {
    let data = directory();
    let (mut store, _closed) = LogStore::open(
        &test_env(),
        data.path(),
        false,
        Box::new(Fdatasync),
        LogLimits { cache_bytes: 64 * 1024, ..LogLimits::default() },
    )
    .unwrap();

    let mut expected = Vec::new();
    for at in 0..6 {
        let more = [long_entry(1, 2 * at, LONG), entry(1, 2 * at + 1)];
        store.save_committed(Some(LogId::new_term_index(1, 2 * at + 1))).await.unwrap();
        store.blocking_append(more.clone()).await.unwrap();
        expected.extend(more);
    }

    assert_eq!(all(&mut store).await, expected);

    // A limited read makes progress even if its first entry is long.
    for at in 0..12 {
        let some = store.limited_get_log_entries(at, 12).await.unwrap();
        assert!(!some.is_empty() && some[0] == expected[at as usize], "from {at}");
    }
}

/// After an interrupted write, a long entry is either complete or absent, and all earlier
/// acknowledged entries survive.
#[tokio::test]
async fn a_partly_written_long_entry_is_discarded() {
    // An entry that fits in the WAL is written there, and a longer one goes to sled.
    tear("journal", 300_000).await;
    tear("db", wal::LEN + 1).await;
}

/// The effect of one append on one file of a log.
struct RecordedAppend {
    /// A copy of the log's directory from before the append.
    before: PathBuf,
    /// The file's content before the append.
    old: Vec<u8>,
    /// The file's content after the append.
    whole: Vec<u8>,
    _guards: [TempDir; 2],
}

/// Appends an entry of `len` bytes to a log of ten short entries, and records how `file` changes.
async fn record_append(file: &str, len: usize) -> RecordedAppend {
    loop {
        let data = directory();
        let mut store = open(data.path()).unwrap().0;
        store.blocking_append(entries(1, 0..10)).await.unwrap();
        let (first, before) = as_killed(data.path());

        store.blocking_append([long_entry(1, 10, len)]).await.unwrap();
        let (second, after) = as_killed(data.path());

        let old = fs::read(before.join(file)).unwrap();
        let whole = fs::read(after.join(file)).unwrap();

        // After a pause, the WAL begins a new generation, whose id is in its first eight bytes.
        // Retry then, because more than one file has changed.
        if file != "journal" || old[..8] == whole[..8] {
            return RecordedAppend { before, old, whole, _guards: [first, second] };
        }
    }
}

/// Interrupts the write of an entry of `len` bytes to `file` at about a dozen positions, and checks
/// that the log recovers from each.
async fn tear(file: &str, len: usize) {
    let RecordedAppend { before, old, whole, _guards } = record_append(file, len).await;

    // The write begins at the first changed byte, and ends before the zeros that pad the file.
    let common = old.iter().zip(&whole).take_while(|(old, new)| old == new).count();
    let end = whole.len() - whole.iter().rev().take_while(|byte| **byte == 0).count();
    assert!(end > common + len);

    let mut torn = 0;
    let mut complete = 0;
    for torn_at in (common..end).step_by((end - common) / 12).chain([end]) {
        let (_guard, copy) = as_killed(&before);

        // The file has the new bytes up to the cut, and the old bytes after it.
        let mut bytes = old.clone();
        bytes.resize(bytes.len().max(whole.len()), 0);
        bytes[..torn_at].copy_from_slice(&whole[..torn_at]);
        fs::write(copy.join(file), bytes).unwrap();

        let mut again = open_with(&copy, true, Fdatasync)
            .unwrap_or_else(|e| panic!("cut at {torn_at} of {end}: {e}"));
        let found = all(&mut again.0).await;
        assert_eq!(found[..10], entries(1, 0..10));
        match &found[10..] {
            [] => torn += 1,
            [entry] => {
                assert_eq!(*entry, long_entry(1, 10, len));
                complete += 1;
            }
            more => panic!("{} entries", more.len()),
        }

        // The log continues from there.
        let next = found.len() as u64;
        again.0.blocking_append([entry(2, next)]).await.unwrap();
        close(again);

        // No piece of the discarded entry is left behind the new one.
        close(open_with(&copy, true, Fdatasync).unwrap());
    }

    assert!(torn > 0 && complete > 0, "{torn} torn, {complete} complete");
}

/// sled may lose data without an error, so every missing piece must be detected.
#[tokio::test]
async fn any_missing_piece_is_reported_as_damage() {
    let data = directory();
    let store = open(data.path()).unwrap();
    let all = [entry(1, 0), long_entry(1, 1, 300_000), entry(1, 2)];
    store.0.clone().blocking_append(all.clone()).await.unwrap();
    close(store);

    // The first piece is stored under the key of the chunk.
    for piece in 0..5 {
        let (_guard, copy) = as_killed(data.path());
        let mut disk = SledDatabase::open(&SystemDisk, &copy, Box::new(Fdatasync)).unwrap();
        if piece == 0 {
            disk.remove(&chunk_key(1)).unwrap();
        } else {
            disk.remove(&piece_key(1, piece)).unwrap();
        }
        disk.commit().unwrap();
        drop(disk);

        let line = rejection(open_with(&copy, true, Fdatasync));
        let reason = if piece == 0 { "has no beginning" } else { "lacks piece" };
        assert!(line.contains("the log from entry 1 on") && line.contains(reason), "{line}");
    }
}

/// A crash can also leave the last entry without its end, but only before the entry is
/// acknowledged.
#[tokio::test]
async fn a_missing_end_of_the_last_acknowledged_entry_is_reported_as_damage() {
    let data = directory();
    let store = open(data.path()).unwrap();
    store.0.clone().blocking_append([entry(1, 0), long_entry(1, 1, 20_000)]).await.unwrap();
    close(store);

    // 20,000 bytes take three pieces, so piece 2 is the last one.
    let mut disk = SledDatabase::open(&SystemDisk, data.path(), Box::new(Fdatasync)).unwrap();
    disk.remove(&piece_key(1, 2)).unwrap();
    disk.commit().unwrap();
    drop(disk);

    let line = rejection(open_with(data.path(), true, Fdatasync));
    assert!(line.contains("is damaged"), "{line}");
}

/// A purge deletes one piece after the other, and may be interrupted between two.
#[tokio::test]
async fn leftover_pieces_of_a_purged_entry_are_not_damage() {
    let data = directory();
    let store = open(data.path()).unwrap();
    let all_of = (0..4).map(|at| long_entry(1, at, 300_000)).collect::<Vec<_>>();
    store.0.clone().blocking_append(all_of.clone()).await.unwrap();
    close(store);

    // Entries 0 and 1 count as purged, but only one piece of each has been deleted.
    let mut disk = SledDatabase::open(&SystemDisk, data.path(), Box::new(Fdatasync)).unwrap();
    disk.insert(PURGED, LogId::new_term_index(1, 1).encode()).unwrap();
    disk.remove(&chunk_key(0)).unwrap();
    disk.remove(&piece_key(1, 1)).unwrap();
    disk.commit().unwrap();
    drop(disk);

    let mut again = open_with(data.path(), true, Fdatasync).unwrap();
    assert_eq!(all(&mut again.0).await, all_of[2..]);
    close(again);
}

#[tokio::test]
async fn recovery_keeps_no_more_of_the_wal_in_memory_than_the_cache_allows() {
    let data = directory();
    let mut store = open(data.path()).unwrap().0;
    let expected = Vec::from_iter((0..8).map(|index| long_entry(1, index, 30_000)));
    store.blocking_append(expected.clone()).await.unwrap();
    let (_guard, killed) = as_killed(data.path());

    // The WAL has 240 KB of entries, which is nearly four times the cache.
    let limits = LogLimits { cache_bytes: 64 * 1024, ..LogLimits::default() };
    let (mut again, _closed) =
        LogStore::open(&test_env(), &killed, true, Box::new(Fdatasync), limits).unwrap();
    assert!(again.cached_bytes() <= limits.cache_bytes, "{}", again.cached_bytes());
    assert_eq!(all(&mut again).await, expected);
}
