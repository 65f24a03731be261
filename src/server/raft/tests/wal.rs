//! Crash recovery of the log while its entries move from the write-ahead log (WAL) to sled.

use std::any::Any;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt};
use quorate_table::Proposal;
use tempfile::TempDir;

use super::log_helpers::{
    all, as_killed, close, directory, entries, entry, open, open_with, rejection,
};
use crate::env::disk::DiskFile;
use crate::env::system_disk::SystemDisk;
use crate::raft::storage::log::durable::{Barrier, Fdatasync, SledDatabase};
use crate::raft::storage::log::layout::{DATA_FORMAT, META, WAL_GENERATION};
use crate::raft::storage::log::store::LogStore;
use crate::raft::storage::log::wal;
use crate::raft::types::{LogEntry, LogId, Vote};

/// The vote and the entries of a log, which is all that the crash test compares.
#[derive(Clone, Debug, Default, PartialEq)]
struct Content {
    vote: Option<Vote>,
    entries: Vec<LogId>,
}

/// A log directory as a crash would leave it, during the step from one content to the next.
struct Crashed {
    /// The kind of crash, for the failure message.
    what: String,
    directory: TempDir,
    before: Content,
    after: Content,
}

/// The current step, and what a crash at each sync so far would have left.
#[derive(Default)]
struct Crashes {
    before: Content,
    after: Content,
    found: Vec<Crashed>,
}

impl Crashes {
    /// Begins the step from the result of the last step to this content.
    fn begin_step(&mut self, after: &Content) {
        self.before = std::mem::replace(&mut self.after, after.clone());
    }
}

/// A barrier that records what a kill and a power failure would leave at each sync.
struct Crashing {
    path: PathBuf,
    /// The contents of the [`FILES`] as of their last sync.
    durable: [Vec<u8>; 2],
    crashes: Arc<Mutex<Crashes>>,
}

/// The files that a crash can tear: sled's file and the WAL.
const FILES: [&str; 2] = ["db", "journal"];

impl Crashing {
    /// Records each crash that could interrupt a sync while the [`FILES`] have these contents.
    fn record_crashes(&self, written: &[Vec<u8>; 2]) {
        let [durable_db, durable_wal] = &self.durable;
        let [written_db, written_wal] = written;

        // The kernel survives a kill, so even the writes that were not synced are kept.
        self.record("a kill", [written_db, written_wal]);

        if durable_db != written_db {
            self.record("a power failure that loses all writes", [durable_db, durable_wal]);

            let torn_db = half_written(durable_db, written_db);
            self.record("a power failure that tears sled's file", [&torn_db, durable_wal]);
        }

        if durable_wal != written_wal {
            let torn_wal = half_written(durable_wal, written_wal);
            self.record("a power failure that tears the journal", [durable_db, &torn_wal]);
        }
    }

    /// Records a copy of the log's directory in which the [`FILES`] have these contents.
    fn record(&self, what: &str, files: [&[u8]; 2]) {
        let directory = directory();
        for name in ["conf", "log-end"] {
            fs::copy(self.path.join(name), directory.path().join(name)).unwrap();
        }
        for (name, content) in FILES.into_iter().zip(files) {
            fs::write(directory.path().join(name), content).unwrap();
        }

        let mut crashes = self.crashes.lock().unwrap();
        let before = crashes.before.clone();
        let after = crashes.after.clone();
        crashes.found.push(Crashed { what: what.to_owned(), directory, before, after });
    }
}

impl Barrier for Crashing {
    fn sync(&mut self, file: &dyn DiskFile) -> io::Result<()> {
        let written = FILES.map(|name| fs::read(self.path.join(name)).unwrap_or_default());

        // The syncs that open the log come before the first step, and are not examined.
        if self.crashes.lock().unwrap().after != Content::default() {
            self.record_crashes(&written);
        }

        // Only the file that was synced becomes durable.
        Fdatasync.sync(file)?;
        for (at, content) in written.into_iter().enumerate() {
            if is_at(file, &self.path.join(FILES[at])) {
                self.durable[at] = content;
            }
        }
        Ok(())
    }
}

/// Returns whether an open file of the real disk is the one at this path.
fn is_at(file: &dyn DiskFile, path: &Path) -> bool {
    let open = (file as &dyn Any).downcast_ref::<File>().unwrap().metadata().unwrap();
    fs::metadata(path).is_ok_and(|named| named.ino() == open.ino())
}

/// Returns a file whose change from `old` to `new` was interrupted halfway through the changed
/// range.
fn half_written(old: &[u8], new: &[u8]) -> Vec<u8> {
    let mut torn = old.to_vec();
    torn.resize(old.len().max(new.len()), 0);

    let changed = |at: &usize| torn[*at] != new[*at];
    let Some(first) = (0..new.len()).find(changed) else { return torn };
    let last = (0..new.len()).rfind(changed).unwrap_or(first);

    let half = first + (last - first) / 2;
    torn[first..half].copy_from_slice(&new[first..half]);
    torn
}

/// Returns an entry whose content has `len` bytes.
fn long_entry(term: u64, index: u64, len: usize) -> LogEntry {
    let proposal = Proposal::from_bytes(vec![index as u8; len].into());
    LogEntry::new(LogId::new_term_index(term, index), EntryPayload::Normal(proposal))
}

/// Returns whether a crash between `before` and `after` may leave this log. It must have all
/// acknowledged entries, and no truncated entries after those that replaced them.
fn is_between(before: &Content, found: &Content, after: &Content) -> bool {
    let has_either_vote = found.vote == before.vote || found.vote == after.vote;

    // The entries that the step does not touch were acknowledged earlier.
    let untouched =
        before.entries.iter().zip(&after.entries).take_while(|(one, other)| one == other).count();
    let is_prefix_of_either =
        before.entries.starts_with(&found.entries) || after.entries.starts_with(&found.entries);

    has_either_vote && found.entries.len() >= untouched && is_prefix_of_either
}

/// A barrier that counts the syncs of sled's file, and not those of the WAL.
struct CountingSled {
    path: PathBuf,
    syncs: Arc<AtomicU64>,
}

impl Barrier for CountingSled {
    fn sync(&mut self, file: &dyn DiskFile) -> io::Result<()> {
        let is_sled = is_at(file, &self.path.join("db"));
        self.syncs.fetch_add(u64::from(is_sled), Ordering::SeqCst);
        Fdatasync.sync(file)
    }
}

/// The WAL never grows, so under light load a node once took 20 seconds to notice a full disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_of_a_busy_log_reach_sled_within_seconds() {
    let data = directory();
    let synced = Arc::<AtomicU64>::default();
    let barrier = CountingSled { path: data.path().to_owned(), syncs: synced.clone() };
    let mut store = open_with(data.path(), false, barrier).unwrap();

    // Append slowly and steadily, until sled's file is synced.
    let before = synced.load(Ordering::SeqCst);
    let began = Instant::now();
    for index in 0.. {
        store.0.blocking_append([entry(1, index)]).await.unwrap();
        if synced.load(Ordering::SeqCst) > before {
            break;
        }

        assert!(began.elapsed() < Duration::from_secs(10), "it is all in the journal");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// One operation of the crash test.
enum Step {
    Vote(u64),
    Append(Vec<LogEntry>),
    TruncateAfter(u64),
}

impl Step {
    /// Applies this step to the expected content.
    fn change(&self, content: &mut Content) {
        match self {
            Step::Vote(term) => content.vote = Some(Vote::new(*term, 1)),
            Step::Append(more) => content.entries.extend(more.iter().map(|entry| entry.log_id)),
            Step::TruncateAfter(last) => content.entries.truncate(*last as usize + 1),
        }
    }

    /// Applies this step to the real log, and waits for its acknowledgement.
    async fn carry_out(self, store: &mut LogStore) {
        match self {
            Step::Vote(term) => store.save_vote(&Vote::new(term, 1)).await.unwrap(),
            Step::Append(more) => store.blocking_append(more).await.unwrap(),
            Step::TruncateAfter(last) => {
                let last = all(store).await[last as usize].log_id;
                store.truncate_after(Some(last)).await.unwrap();
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_acknowledged_is_missing_after_a_crash_at_any_sync() {
    let data = directory();
    let crashes = Arc::new(Mutex::new(Crashes::default()));
    let durable = [Vec::new(), Vec::new()];
    let barrier = Crashing { path: data.path().to_owned(), durable, crashes: crashes.clone() };
    let mut store = open_with(data.path(), false, barrier).unwrap();

    // At each sync of each step, the barrier records what a crash would leave.
    let mut content = Content::default();
    let too_long = wal::LEN + 1;
    for step in [
        Step::Vote(1),
        Step::Append(entries(1, 0..3)),
        Step::Append(entries(1, 3..6)),
        Step::TruncateAfter(4),
        Step::Append(entries(2, 5..7)),
        Step::TruncateAfter(5),
        Step::Vote(3),
        // Nearly fills the WAL, so that the next record begins another generation.
        Step::Append(vec![long_entry(3, 6, wal::LEN - 2_000)]),
        Step::Append(entries(3, 7..20)),
        Step::Append(entries(3, 20..22)),
        // The long entry does not fit in the WAL, and has to go to sled directly.
        Step::Append(vec![long_entry(3, 22, too_long), entry(3, 23)]),
        Step::Append(entries(3, 24..26)),
    ] {
        step.change(&mut content);

        crashes.lock().unwrap().begin_step(&content);
        step.carry_out(&mut store.0).await;
    }

    // A crash while the log closes must lose nothing.
    crashes.lock().unwrap().begin_step(&content);
    close(store);

    // Each of the 12 steps syncs, and a sync can be interrupted in at least two ways.
    let crashes = std::mem::take(&mut crashes.lock().unwrap().found);
    assert!(crashes.len() > 2 * 12, "{} crashes", crashes.len());

    for Crashed { what, directory, before, after } in crashes {
        let mut again = open_with(directory.path(), true, Fdatasync)
            .unwrap_or_else(|e| panic!("after {what}: {e}"));
        let entries = all(&mut again.0).await.iter().map(|entry| entry.log_id).collect();
        let found = Content { vote: again.0.read_vote().await.unwrap(), entries };
        assert!(
            is_between(&before, &found, &after),
            "after {what}: {found:?}\nfrom {before:?}\nto {after:?}"
        );
    }
}

/// Entries after a truncation have the position and length of those that it removed.
#[tokio::test]
async fn truncated_entries_do_not_reappear_after_their_replacements() {
    let data = directory();
    let mut store = open(data.path()).unwrap().0;
    for index in 0..10 {
        store.blocking_append([entry(1, index)]).await.unwrap();
    }

    store.truncate_after(Some(LogId::new_term_index(1, 4))).await.unwrap();
    store.blocking_append([entry(2, 5)]).await.unwrap();

    let (_guard, killed) = as_killed(data.path());
    let mut again = open_with(&killed, true, Fdatasync).unwrap().0;
    assert_eq!(all(&mut again).await, [entries(1, 0..5), entries(2, 5..6)].concat());
}

#[tokio::test]
async fn entries_after_a_purge_survive_an_immediate_kill() {
    let data = directory();
    let mut store = open(data.path()).unwrap().0;
    store.blocking_append(entries(1, 0..10)).await.unwrap();

    // The purge need not survive the kill, but the entries after it must.
    store.purge(LogId::new_term_index(1, 6)).await.unwrap();
    store.blocking_append(entries(1, 10..12)).await.unwrap();
    let (_guard, killed) = as_killed(data.path());
    let mut again = open_with(&killed, true, Fdatasync).unwrap().0;
    assert!(all(&mut again).await.ends_with(&entries(1, 7..12)));

    // A purge beyond the end of the log must survive, or the log would have a hole.
    store.purge(LogId::new_term_index(2, 99)).await.unwrap();
    store.blocking_append(entries(2, 100..102)).await.unwrap();
    store.blocking_append(entries(2, 102..104)).await.unwrap();
    let (_guard, killed) = as_killed(data.path());
    let mut again = open_with(&killed, true, Fdatasync).unwrap().0;
    assert_eq!(all(&mut again).await, entries(2, 100..104));
}

/// The last record of the WAL may be torn, so a damaged record could be mistaken for one that was
/// never acknowledged.
#[tokio::test]
async fn a_damaged_or_missing_wal_is_rejected_and_left_unchanged() {
    let data = directory();
    let mut store = open(data.path()).unwrap().0;
    for index in 0..3 {
        store.blocking_append([entry(1, index)]).await.unwrap();
    }

    let (_guard, killed) = as_killed(data.path());
    let wal = killed.join("journal");
    let whole = fs::read(&wal).unwrap();

    // Flip a bit in the first record's header, and at four places up to the last byte written.
    let len = whole.iter().rposition(|byte| *byte != 0).unwrap();
    for at in [3, 30, len / 2, len - 100, len] {
        let mut flipped = whole.clone();
        flipped[at] ^= 1;
        fs::write(&wal, &flipped).unwrap();
        rejection(open_with(&killed, true, Fdatasync));
        assert!(fs::read(&wal).unwrap() == flipped, "the journal was changed");
    }

    fs::remove_file(&wal).unwrap();
    rejection(open_with(&killed, true, Fdatasync));

    // The failed attempts have changed nothing, so restoring the WAL repairs the log.
    fs::write(&wal, whole).unwrap();
    assert_eq!(all(&mut open_with(&killed, true, Fdatasync).unwrap().0).await, entries(1, 0..3));
}

/// Without the generation id, recovery cannot tell which entries are only in the WAL.
#[tokio::test]
async fn a_log_with_another_format_or_without_a_wal_generation_is_rejected() {
    let other_format: fn(&SledDatabase) -> io::Result<()> =
        |disk| disk.insert(META, vec![DATA_FORMAT - 1]);
    for (change, reason) in
        [(other_format, "another format"), (|disk| disk.remove(WAL_GENERATION), "beginning")]
    {
        let data = directory();
        close(open(data.path()).unwrap());

        let mut disk = SledDatabase::open(&SystemDisk, data.path(), Box::new(Fdatasync)).unwrap();
        change(&disk).and_then(|()| disk.commit()).unwrap();
        drop(disk);

        let line = rejection(open_with(data.path(), true, Fdatasync));
        assert!(line.contains(reason), "{line}");
    }
}
