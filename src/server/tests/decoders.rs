//! No decoder trusts a length field: its allocations are bounded by the bytes actually received
//! (protocol T2).

use std::hint::black_box;

use bytes::{Bytes, BytesMut};
use mimalloc::MiMalloc;
use quorate_api::{Action, Condition, LeaseId, Meta, UnixMillis};
use quorate_gossip::Envelope;
use quorate_table::{Command, Events, LogCommand, Proposal, SnapshotContent, Table, snapshot};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use test_kit::allocations::{LARGEST, Recording, largest_allocation};
use test_kit::golden::Golden;

use crate::net::connection::{FRAME_LEN_MAX, read_frame};
use crate::raft::replication::message::{self, SmallRequest};
use crate::raft::types::{LogId, SnapshotMeta, Vote};

#[global_allocator]
static ALLOCATOR: Recording<MiMalloc> = Recording(MiMalloc);

/// The maximum that serde and the maps preallocate, regardless of the claimed length: about a
/// megabyte.
const AHEAD_MAX: usize = 2 << 20;
/// The largest ratio of an element's size in memory to its size in the message.
const GROWTH_MAX: usize = 64;

/// Decodes damaged and invented messages, and returns the first allocation that is too large.
fn excess(samples: &[Vec<u8>], decode: impl Fn(&[u8])) -> Option<String> {
    let mut rng = StdRng::seed_from_u64(1);
    for round in 0..4_000 {
        // Of four rounds, one truncates a sample, one invents bytes, and two inflate a length.
        let mut bytes = samples[round / 4 % samples.len()].clone();
        match round % 4 {
            0 => bytes.truncate(rng.random_range(0..=bytes.len())),
            1 => bytes = (0..rng.random_range(2..200)).map(|_| rng.random()).collect(),
            // The longest varint, at any place.
            _ => {
                let at = rng.random_range(0..bytes.len());
                bytes.splice(
                    at..(at + 1).min(bytes.len()),
                    [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f],
                );
            }
        }

        // With a valid prefix, more of the invented messages get past the first byte.
        if round % 8 == 1 {
            let head = samples[0].len().min(2);
            bytes[..head].copy_from_slice(&samples[0][..head]);
        }

        let ((), largest) = largest_allocation(|| decode(&bytes));
        let allowed = AHEAD_MAX + GROWTH_MAX * bytes.len();
        if largest > allowed {
            return Some(format!(
                "{largest} bytes at once for a message of {}: {bytes:?}",
                bytes.len()
            ));
        }
    }
    None
}

fn commands(count: usize) -> Vec<Command> {
    let command = |at: usize| {
        let name = format!("name-{at}").parse().unwrap();
        let owner = "owner".parse().unwrap();
        let meta = "{\"k\":[1,2,3]}".parse::<Meta>().unwrap();
        let action =
            Action::Register { name, owner, meta, lease: None, condition: Condition::Free };
        Command::new(action, 1, UnixMillis(7))
    };
    (0..count).map(command).collect()
}

/// Returns an encoded `ap` message of each kind.
fn gossip() -> Vec<Vec<u8>> {
    Golden::new("ap/protocol", "PROTOCOL_VERSION", 3).samples("Message::")
}

#[test]
fn no_decoder_allocates_more_than_the_bytes_of_its_message_allow() {
    assert_eq!(excess(&gossip(), |bytes| drop(black_box(Envelope::decode(bytes)))), None, "gossip");

    let entry = |at: u64| {
        let proposal = Proposal::encode(&LogCommand::from(commands(3))).unwrap();
        openraft::entry::RaftEntry::new(
            LogId::new_term_index(1, at),
            openraft::EntryPayload::Normal(proposal),
        )
    };
    let entries = (0..5).map(entry).collect();
    let append = openraft::raft::AppendEntriesRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: None,
        entries,
        leader_commit: None,
    };
    let meta = SnapshotMeta::default();
    let snapshot = SmallRequest::Snapshot { vote: Vote::new_committed(1, 1), meta, pieces: 7 };
    let requests = [message::encode_append(&append), message::encode_small(&snapshot)];

    let decode = |bytes: &[u8]| {
        black_box(message::decode_request(Bytes::copy_from_slice(bytes)).is_ok());
    };
    assert_eq!(excess(&requests, decode), None, "Raft's requests");
    let decode = |bytes: &[u8]| {
        black_box(message::decode_response(bytes).is_ok());
    };
    assert_eq!(excess(&requests, decode), None, "Raft's answers");

    let steps =
        [LogCommand::from(commands(5)), LogCommand::Expire { leases: vec![3; 40], at: None }];
    let mut steps = steps.map(|step| Proposal::encode(&step).unwrap().bytes().to_vec()).to_vec();
    steps.extend(Golden::new("cp/step", "cluster version", 4).samples("Step::"));

    let decode = |bytes: &[u8]| {
        black_box(Proposal::from_bytes(Bytes::copy_from_slice(bytes)).decode().is_ok());
    };
    assert_eq!(excess(&steps, decode), None, "log entries");

    let decode = |bytes: &[u8]| {
        black_box(snapshot::decode_slice(bytes).is_ok());
    };
    assert_eq!(excess(&tables(), decode), None, "snapshots");
}

/// Returns an encoded table with names, groups, leases and ended leases.
fn tables() -> Vec<Vec<u8>> {
    let mut table = Table::default();
    let mut take = |action| {
        let command = Command::new(action, 1, UnixMillis(7));
        table.apply_log_command(&LogCommand::from(vec![command]), &mut Events::default());
    };

    for at in 0..20 {
        let lease: LeaseId = format!("lease-{at}").parse().unwrap();
        take(Action::CreateLease { lease: Some(lease.clone()), ttl_ms: 5_000, credential: None });
        let name = format!("name-{at}").parse().unwrap();
        let owner = "owner".parse().unwrap();
        let meta = Meta::empty();
        take(Action::Register {
            name,
            owner,
            meta,
            lease: Some(lease.clone()),
            condition: Condition::Free,
        });
        let group = "group".parse().unwrap();
        let member = format!("member-{at}").parse().unwrap();
        take(Action::Join { group, member, meta: Meta::empty(), lease: Some(lease.clone()) });
        if at % 2 == 0 {
            take(Action::RevokeLease { lease, by: None });
        }
    }
    let content = SnapshotContent { table, ..SnapshotContent::default() };
    let of_version_3 = Golden::new("cp/snapshot", "SNAPSHOT_VERSION", 6).sample("a table");
    vec![snapshot::encode_to_vec(&content), of_version_3]
}

#[test]
fn a_decoder_that_trusts_a_length_is_detected() {
    // This decoder takes the number after the first byte for a length, and allocates that much.
    let trusting = |bytes: &[u8]| {
        if let Ok((claimed, _)) =
            postcard::take_from_bytes::<u64>(bytes.get(1..).unwrap_or_default())
        {
            black_box(Vec::<u8>::with_capacity(claimed.min(1 << 31) as usize));
        }
    };

    assert!(excess(&gossip(), trusting).is_some());
}

#[tokio::test]
async fn a_frame_is_allocated_as_its_bytes_come_and_a_length_beyond_the_limit_is_rejected() {
    for (len, max) in [(30_000_000_u32, FRAME_LEN_MAX), (u32::MAX, FRAME_LEN_MAX), (1_000, 999)] {
        // The header claims `len` bytes, but only 100 follow.
        let bytes = [&len.to_le_bytes()[..], &[0; 4], &[7; 100]].concat();
        LARGEST.set(0);
        let read = read_frame(&mut &bytes[..], &mut BytesMut::new(), max).await;

        assert!(read.is_err(), "{len}");
        assert!(LARGEST.get() <= 256 * 1024, "{} bytes at once", LARGEST.get());
    }
}
