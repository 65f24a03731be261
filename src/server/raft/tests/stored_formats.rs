//! The bytes of snapshots, backups and data directories, which are compared with
//! `tests/data/golden/cp/`. The cases are those of `formats.rs`.

use std::fs;
use std::path::Path;

use data_encoding::HEXLOWER;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt};
use quorate_api::{EndReason, Token, UnixMillis};
use test_kit::golden::Golden;
use test_kit::variants;
use test_support::temporary;

use super::formats::{
    add_frozen, id, join, log_entries, proposal, snapshot_content, snapshot_meta, table,
    waiter_and_past_holder, with_epoch,
};
use super::log_helpers::{all, close, open, open_with};
use crate::env::system_disk::SystemDisk;
use crate::raft::formats::{v3, v4};
use crate::raft::log_command::LogCommand;
use crate::raft::proposal::Proposal;
use crate::raft::storage::backup::{self, BackupDraft};
use crate::raft::storage::log::durable::{DataOwner, Fdatasync, SledDatabase};
use crate::raft::storage::log::gap_check::{GapCheck, LogEnd};
use crate::raft::storage::log::layout::{DATA_FORMAT, WAL_GENERATION};
use crate::raft::storage::log::wal::Wal;
use crate::raft::storage::snapshot::SnapshotStore;
use crate::raft::storage::snapshot_format::{self, SnapshotContent};
use crate::raft::table::Events;
use crate::raft::types::{LogEntry, Vote};
use crate::tests::clusters::test_env;

#[test]
fn snapshots_and_backups_have_their_golden_bytes() {
    for version in [v3::VERSION, v4::VERSION] {
        let mut content = snapshot_content();
        if version >= v4::VERSION {
            let unchanged = with_epoch(join("m", Some("w1"))).into();
            content.table.apply_log_command(&unchanged, &mut Events::default());
            assert_ne!(content.table, table(), "the epoch is recorded");
            for write in waiter_and_past_holder() {
                content.table.apply_log_command(&write.into(), &mut Events::default());
            }
        }
        let table = content.table.clone();

        let format = snapshot_format::format_at(version);
        let mut golden = Golden::new("cp/snapshot", "SNAPSHOT_VERSION", format);
        golden.values(
            [("an empty table", SnapshotContent::default()), ("a table", content)],
            |content| snapshot_format::encode_to_vec(content, version),
            |bytes| snapshot_format::decode_slice(bytes).ok(),
        );
        if version == v3::VERSION {
            let reasons = variants!(EndReason {
                Given => EndReason::Given,
                LeaseExpired => EndReason::LeaseExpired,
                LeaseRevoked => EndReason::LeaseRevoked,
                Conflict => EndReason::Conflict { winner: Token::Cp(6) },
            });
            add_frozen(&mut golden, reasons);
        }
        golden.check();

        // The backup is a golden file of its own, which must also be readable.
        let mut written = Vec::new();
        let draft =
            BackupDraft::new("0.1.0", "blue", version, table.clone(), 7, UnixMillis(9)).unwrap();
        draft.write(&mut |piece| std::io::Write::write_all(&mut written, &piece)).unwrap();

        let (head, read) = backup::read(&golden.check_file("backup", &written)).unwrap();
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
    snapshots.build(&snapshot_meta(), &snapshot_content()).unwrap();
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
    assert_eq!(snapshots.install(&found.meta, &found.snapshot).unwrap(), snapshot_content());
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

/// A table from a peer or a backup is input. If it passes the check, it must be safe to apply log
/// commands to it.
#[test]
fn t2_a_table_with_a_wrong_number_is_rejected_or_stays_consistent() {
    for version in [v3::VERSION, v4::VERSION] {
        forge_numbers(&snapshot_format::encode_to_vec(&snapshot_content(), version));
    }
}

fn forge_numbers(bytes: &[u8]) {
    let mut accepted = 0;
    let mut broken = Vec::new();

    // Replace each byte with each small number. The table's revisions and counts are at most 10, so
    // the forged values are plausible.
    for at in 0..bytes.len() {
        for number in 0..12 {
            let mut forged = bytes.to_vec();
            forged[at] = number;
            if let Ok(SnapshotContent { mut table, .. }) = snapshot_format::decode_slice(&forged)
                && table.check().is_ok()
            {
                accepted += 1;
                let leases = table.leases().map(|lease| lease.number).collect();
                table.apply_log_command(
                    &LogCommand::Expire { leases, at: None },
                    &mut Events::default(),
                );
                broken.extend(table.check().err().map(|error| (at, number, error)));
            }
        }
    }

    assert!(accepted > 0 && broken.is_empty(), "{broken:?}");
}
