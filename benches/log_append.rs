//! Measures durable appends: the Raft log's group commits, compared with a plain write + fdatasync.
//!
//! Run it with `cargo bench --bench log_append`. Entries have 200 bytes. The baseline writes as
//! many bytes to a growing file, and to a file that was filled with zeros first.

use std::fs::File;
use std::hint::black_box;
use std::io::{Seek, Write};

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use quorate_server::internals::raft::{Fdatasync, LogEntry, LogId, LogLimits, LogStore, Proposal};
use tempfile::TempDir;
use test_support::temporary;
use test_support::test_world;

const ENTRY_LEN: usize = 200;
const GROUPS: [u64; 3] = [1, 16, 128];
/// The number of entries between two purges. A long run then measures a bounded log, like a node's.
const PURGE_EVERY: u64 = 20_000;
/// Writes wrap around at this length.
const FILLED_LEN: usize = 1024 * 1024;

/// Returns a directory on the build disk, because the system's temporary directory may be in RAM.
fn directory() -> TempDir {
    temporary()
}

fn entry(index: u64) -> LogEntry {
    let proposal = Proposal::from_bytes(vec![index as u8; ENTRY_LEN].into());
    LogEntry::new(LogId::new_term_index(1, index), EntryPayload::Normal(proposal))
}

fn log_append(c: &mut Criterion) {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    let mut group = c.benchmark_group("log_append");
    for size in GROUPS {
        group.throughput(Throughput::Elements(size));
        group.bench_function(BenchmarkId::new("raft_log", size), |b| {
            let data = directory();
            let (mut store, _closed) =
                LogStore::open(&test_world(), data.path(), false, Box::new(Fdatasync), LogLimits::default())
                    .expect("it opens");
            let mut next = 0;
            b.iter(|| {
                let entries = (next..next + size).map(entry).collect::<Vec<_>>();
                next += size;
                runtime.block_on(store.blocking_append(entries)).expect("it is durable");
                if next % PURGE_EVERY < size && next > PURGE_EVERY {
                    let upto = LogId::new_term_index(1, next - PURGE_EVERY);
                    runtime.block_on(store.purge(upto)).expect("it is purged");
                }
            });
        });
        group.bench_function(BenchmarkId::new("raw_append_fdatasync", size), |b| {
            let data = directory();
            let mut file = File::create(data.path().join("raw")).expect("the target directory is writable");
            let bytes = vec![7; ENTRY_LEN * size as usize];
            b.iter(|| {
                file.write_all(black_box(&bytes)).expect("it is written");
                file.sync_data().expect("it is durable");
            });
        });
        group.bench_function(BenchmarkId::new("raw_overwrite_fdatasync", size), |b| {
            let data = directory();
            let mut file = File::create(data.path().join("raw")).expect("the target directory is writable");
            file.write_all(&vec![0; FILLED_LEN]).and_then(|()| file.sync_all()).expect("there is room");
            let bytes = vec![7; ENTRY_LEN * size as usize];
            let mut at = FILLED_LEN;
            b.iter(|| {
                if at + bytes.len() > FILLED_LEN {
                    file.rewind().expect("a file has a beginning");
                    at = 0;
                }
                file.write_all(black_box(&bytes)).expect("it is written");
                at += bytes.len();
                file.sync_data().expect("it is durable");
            });
        });
    }
    group.finish();
}

criterion_group!(benches, log_append);
criterion_main!(benches);
