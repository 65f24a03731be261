//! The bytes of backups and data directories, which are compared with
//! `tests/data/golden/cp/`. The cases are those of `formats.rs`.

use std::fs;
use std::path::Path;

use data_encoding::HEXLOWER;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt};
use quorate_api::UnixMillis;
use quorate_table::Proposal;
use quorate_table::snapshot::{self as snapshot_format, SNAPSHOT_VERSION};
use test_kit::golden::Golden;
use test_kit::root;
use test_support::temporary;

use super::formats::{id, log_entries, proposal, snapshot, snapshot_meta};
use super::log_helpers::{all, close, open, open_with};
use crate::env::system_disk::SystemDisk;
use crate::raft::storage::backup::{self, BackupDraft};
use crate::raft::storage::log::durable::{DataOwner, Fdatasync, SledDatabase};
use crate::raft::storage::log::gap_check::{GapCheck, LogEnd};
use crate::raft::storage::log::layout::{DATA_FORMAT, WAL_GENERATION};
use crate::raft::storage::log::wal::Wal;
use crate::raft::storage::snapshot::SnapshotStore;
use crate::raft::types::{LogEntry, Vote};
use crate::tests::clusters::test_env;

#[test]
fn backups_have_their_golden_bytes() {
    for format in [6, SNAPSHOT_VERSION] {
        let table = snapshot_format::decode_slice(&snapshot(format, "a table")).unwrap().table;
        if format == SNAPSHOT_VERSION {
            let mut written = Vec::new();
            let draft = BackupDraft::new("0.1.0", "blue", table.clone(), 7, UnixMillis(9)).unwrap();
            draft.write(&mut |piece| std::io::Write::write_all(&mut written, &piece)).unwrap();
            Golden::new("cp/snapshot", "SNAPSHOT_VERSION", format).check_file("backup", &written);
        }

        let path = root().join(format!("tests/data/golden/cp/snapshot-{format}.backup"));
        let (head, read) = backup::read(&path).unwrap();
        assert_eq!(
            (&*head.release, &*head.cluster, head.term, head.taken_at),
            ("0.1.0", "blue", 7, UnixMillis(9))
        );
        assert_eq!((head.revision, read), (table.revision(), table));
    }
}

/// Writes a data directory, copies its golden bytes to a second one, and opens that.
#[tokio::test]
async fn a_data_directory_has_its_golden_bytes() {
    let mut golden = Golden::new("cp/data", "DATA_FORMAT", DATA_FORMAT);
    let written = temporary();
    let copy = temporary();
    let written = written.path();
    let copy = copy.path();

    let owner = DataOwner { cluster: "blue".to_owned(), node: 2 };
    let vote = Vote::new_committed(8, 2);
    let mut entries = log_entries();
    // Longer than a value in sled, and so in two pieces.
    entries.push(LogEntry::new(
        id(7, 3),
        EntryPayload::Normal(Proposal::from_bytes(vec![7; 70_000].into())),
    ));
    let in_wal = LogEntry::new(id(8, 4), EntryPayload::Normal(proposal()));

    // Write every kind of record: the owner, a vote, entries, a commit index, a purge, a record in
    // the WAL, and a snapshot.
    owner.claim(&SystemDisk, written).unwrap();
    let (mut log, closed) = open(&written.join("raft")).unwrap();
    log.save_vote(&vote).await.unwrap();
    log.blocking_append(entries.clone()).await.unwrap();
    log.save_committed(Some(id(7, 2))).await.unwrap();
    log.purge(id(7, 0)).await.unwrap();
    close((log, closed));
    replace_wal(&written.join("raft"), &in_wal);

    let snapshots =
        SnapshotStore::open(&test_env(), &written.join("snap"), false, Box::new(Fdatasync))
            .unwrap();
    let mut draft = snapshots.draft().unwrap();
    draft.push(&snapshot(6, "a table")).unwrap();
    let content = snapshots.install(&snapshot_meta(), &draft.finish().unwrap()).unwrap();
    drop(snapshots);

    // Build the copy from the golden bytes. The databases are compared row by row, because the
    // layout of sled's file is not part of the format.
    for database in ["raft", "snap"] {
        let [from, mut to] = [written, copy].map(|data| {
            SledDatabase::open(&SystemDisk, &data.join(database), Box::new(Fdatasync)).unwrap()
        });
        for (key, value) in from.scan(&[]).map(Result::unwrap) {
            to.insert(&key, golden.bytes(&format!("{database} {}", key_text(&key)), &value))
                .unwrap();
        }
        to.commit().unwrap();
    }
    for file in ["cp.owner", "raft/log-end", "raft/journal"] {
        fs::write(copy.join(file), golden.bytes(file, &fs::read(written.join(file)).unwrap()))
            .unwrap();
    }
    golden.check();

    // Everything that was written can be read from the golden bytes.
    assert!(owner.check(&SystemDisk, copy).unwrap());
    // Startup treats an unreadable note as absent, so read the note directly.
    let (_, note) = GapCheck::open(&SystemDisk, &copy.join("raft/log-end")).unwrap();
    assert_eq!(note, Some(LogEnd { last: Some(id(7, 3)), vote: Some(vote) }));

    let (mut log, closed) = open_with(&copy.join("raft"), true, Fdatasync).unwrap();
    assert_eq!(all(&mut log).await, [&entries[1..], &[in_wal]].concat());
    assert_eq!(
        (log.read_vote().await.unwrap(), log.read_committed().await.unwrap()),
        (Some(vote), Some(id(7, 2)))
    );
    assert_eq!(log.get_log_state().await.unwrap().last_purged_log_id, Some(id(7, 0)));
    close((log, closed));

    let snapshots =
        SnapshotStore::open(&test_env(), &copy.join("snap"), true, Box::new(Fdatasync)).unwrap();
    let found = snapshots.current().unwrap();
    assert_eq!(snapshots.install(&found.meta, &found.snapshot).unwrap(), content);
    assert_eq!(found.meta, snapshot_meta());
}

/// Gives a closed log a WAL with this entry. The generation id is 0 instead of random.
fn replace_wal(log: &Path, entry: &LogEntry) {
    fs::remove_file(log.join("journal")).unwrap();
    // Keep the file short, because further zeros would look like more records of generation 0.
    let mut wal = Wal::open(&SystemDisk, &log.join("journal"), 128).unwrap();
    wal.push(entry);
    wal.write().unwrap();

    // Recovery reads only the records of the generation that sled names.
    let mut disk = SledDatabase::open(&SystemDisk, log, Box::new(Fdatasync)).unwrap();
    let generation = disk.get(WAL_GENERATION).unwrap().unwrap();
    disk.insert(WAL_GENERATION, vec![0; generation.len()]).and_then(|()| disk.commit()).unwrap();
}

/// Returns a key of sled as a label: its letters, and then its numbers in hexadecimal.
fn key_text(key: &[u8]) -> String {
    let (letters, numbers) =
        key.split_at(key.iter().take_while(|byte| byte.is_ascii_graphic()).count());
    String::from_utf8_lossy(letters).into_owned() + &HEXLOWER.encode(numbers)
}
