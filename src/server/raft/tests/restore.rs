//! A cluster restored from a backup (protocol C11).

use std::fs::File;
use std::io::Write;
use std::path::Path;

use quorate_api::{Action, Condition, Meta, UnixMillis};
use quorate_table::{Command, Events, Lease, Row, Table};
use test_support::temporary;

use super::snapshots::old_registration;
use crate::raft::storage::backup::{self, BackupDraft, BackupError};
use crate::raft::storage::log::durable::Fdatasync;
use crate::raft::storage::snapshot::SnapshotStore;
use crate::tests::clusters::test_env;
use crate::{FIRST_REVISION_MAX, Source, restore};

/// Returns the TTL of each lease, in the order of their creation.
fn ttls(table: &Table) -> Vec<u64> {
    table.leases().map(|facts| facts.ttl_ms).collect()
}

#[tokio::test]
async fn c11_leases_are_restored_from_a_backup() {
    let mut table = Table::default();
    for (lease, ttl_ms) in [("a", 60_000), ("b", 20_000), ("c", 50_000)] {
        let action =
            Action::CreateLease { lease: Some(lease.parse().unwrap()), ttl_ms, credential: None };
        table.apply(&Command::new(action, 1, UnixMillis(0)), &mut Events::default());
    }

    let dir = temporary();
    let file = dir.path().join("backup");
    let data = dir.path().join("data");
    write(&file, table);
    restore(Source::Backup(&file), &data, None, "127.0.0.1:1", None, &Default::default(), &|_| {})
        .await
        .unwrap();

    // A restore puts the table into the snapshot of the new data directory.
    let store =
        SnapshotStore::open(&test_env(), &data.join("snap"), true, Box::new(Fdatasync)).unwrap();
    let found = store.current().unwrap();
    let content = store.install(&found.meta, &found.snapshot).unwrap();
    assert_eq!(ttls(&content.table), [60_000, 20_000, 50_000]);
}

/// Writes a backup of this table.
fn write(file: &Path, table: Table) {
    let mut file = File::create(file).unwrap();
    let draft = BackupDraft::new("0.1.0", "old", table, 3, UnixMillis(0)).unwrap();
    draft.write(&mut |piece| file.write_all(&piece)).unwrap();
}

/// A later release may allow shorter names than the one that wrote the backup.
#[test]
fn a_backup_with_names_that_are_now_invalid_is_still_read() {
    let mut table = Table::default();
    table.apply_log_command(&old_registration().decode().unwrap(), &mut Events::default());

    let dir = temporary();
    let file = dir.path().join("backup");
    write(&file, table.clone());
    assert_eq!(backup::read(&file).unwrap().1, table);
}

/// A backup's checksum shows that it is complete, not that it is consistent. Such a file once gave
/// a cluster whose fencing tokens went backwards, or one that crashed at each start.
#[test]
fn an_inconsistent_backup_is_rejected() {
    // The table has a live lease with a name and a member, and a lease that has ended.
    let mut table = Table::default();
    let name = "n".parse().unwrap();
    let group = "g".parse().unwrap();
    let owner = "a".parse().unwrap();
    let member = "m".parse().unwrap();
    let lease = || Some("l".parse().unwrap());
    for action in [
        Action::CreateLease { lease: lease(), ttl_ms: 60_000, credential: None },
        Action::Register {
            name,
            owner,
            meta: Meta::empty(),
            lease: lease(),
            condition: Condition::Free,
        },
        Action::Join { group, member, meta: Meta::empty(), lease: lease() },
        Action::CreateLease { lease: Some("m".parse().unwrap()), ttl_ms: 60_000, credential: None },
        Action::RevokeLease { lease: "m".parse().unwrap(), by: None },
    ] {
        table.apply(&Command::new(action, 1, UnixMillis(0)), &mut Events::default());
    }

    // Without a change, the backup is valid.
    assert_eq!(table.rebuilt(5, Some), table);
    let dir = temporary();
    let file = dir.path().join("backup");
    let read = |table: Table| {
        write(&file, table);
        backup::read(&file)
    };
    assert_eq!(read(table.clone()).unwrap().1.revision(), 5);

    // Each change makes one field impossible, or contradicts the other fields.
    let without = |is_dropped: fn(&Row) -> bool| {
        table.rebuilt(5, |row| if is_dropped(&row) { None } else { Some(row) })
    };
    let with_lease = |change: fn(Lease) -> Lease| {
        table.rebuilt(5, |row| match row {
            Row::Lease(id, lease) => Some(Row::Lease(id, change(lease))),
            other => Some(other),
        })
    };
    let wrong_tables = [
        table.rebuilt(u64::MAX - 5, Some),
        table.rebuilt(2, Some),
        without(|row| matches!(row, Row::Name(..))),
        without(|row| matches!(row, Row::Member(..))),
        without(|row| matches!(row, Row::Lease(..))),
        without(|row| matches!(row, Row::LeaseId(..))),
        with_lease(|lease| Lease { entries: 1, ..lease }),
        with_lease(|lease| Lease { ttl_ms: u64::MAX, ..lease }),
        without(|row| matches!(row, Row::Binding(..))),
        without(|row| matches!(row, Row::Ended(..))),
    ];
    for (index, wrong) in wrong_tables.into_iter().enumerate() {
        assert!(matches!(read(wrong), Err(BackupError::Damaged { .. })), "table {index}");
    }
}

/// The revisions of the old cluster's earlier restores may be ahead of this machine's clock.
#[tokio::test]
async fn c11_a_backup_from_the_future_is_restored_only_with_a_given_revision() {
    let dir = temporary();
    let file = dir.path().join("backup");
    let in_the_year_2200 = UnixMillis(7_260_000_000_000);
    let draft = BackupDraft::new("0.1.0", "old", Table::default(), 3, in_the_year_2200).unwrap();
    let mut written = File::create(&file).unwrap();
    draft.write(&mut |piece| written.write_all(&piece)).unwrap();

    let data = dir.path().join("data");
    let no_tokens = Default::default();
    let attempt = |above| {
        restore(Source::Backup(&file), &data, None, "127.0.0.1:1", above, &no_tokens, &|_| {})
    };
    assert!(attempt(None).await.unwrap_err().to_string().contains("clock is behind"));

    // Even the highest revision that may be given leaves a result that is exact as a double.
    let highest = attempt(Some(FIRST_REVISION_MAX)).await.unwrap().revision;
    assert!((FIRST_REVISION_MAX..1 << 53).contains(&highest));
}
