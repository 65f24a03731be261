//! The bytes of the messages of `cp`. Each case is encoded and compared with
//! `tests/data/golden/cp/`, and its golden bytes are decoded.
//!
//! The fields of a case have different values, so that two fields cannot change places unnoticed.

use std::collections::BTreeMap;
use std::fmt::Debug;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    VoteRequest, VoteResponse,
};
use quorate_api::{
    ConflictRecord, Contender, DeleteOutcome, Entry, FailureReason, Holder, KeepAliveReply,
    Outcome, Rejection, Revision, Role, Token, UnixMillis,
};
use quorate_table::{Admission, CommandResult, Proposal, Rights};
use test_kit::golden::Golden;
use test_kit::{text, variants};

use crate::cluster::{ClusterMember, MembershipOutcome, MembershipRejection};
use crate::raft::replication::message::{
    self, AppendResponse, Candidacy, LeaderReport, RaftRequest, RaftResponse, SmallRequest,
};
use crate::raft::requests::forward::{self, ForwardReply, ForwardRequest};
use crate::raft::requests::frozen::{Freeze, Frozen, Thaw};
use crate::raft::storage::disk_budget::DiskCapacity;
use crate::raft::types::{LogEntry, LogId, RaftMembership, SnapshotMeta, StoredMembership, Vote};
use crate::registry::{CommandFailure, KeepAlive};

pub(super) fn id(term: u64, index: u64) -> LogId {
    LogId::new_term_index(term, index)
}

/// Returns a registration of version 3. The formats around a proposal treat it as bytes.
pub(super) fn proposal() -> Proposal {
    let bytes = b"\x04\0\0\x07billing\x01a\x0b{\"port\":80}\0\0\x03\x80\xd0\x95\xff\xbc\x31";
    Proposal::from_bytes(Bytes::from_static(bytes))
}

/// Returns a snapshot from the golden file of a format.
pub(super) fn snapshot(format: u8, label: &str) -> Vec<u8> {
    Golden::new("cp/snapshot", "SNAPSHOT_VERSION", format).sample(label)
}

/// Returns a membership during a change, with a learner.
fn membership() -> RaftMembership {
    let member = |node: u64| {
        (
            node,
            ClusterMember {
                name: format!("n{node}"),
                addr: format!("h:{node}"),
                disk: node + 500,
                stays_learner: node == 3,
                version: 1,
            },
        )
    };

    RaftMembership::new(vec![[1].into(), [1, 2].into()], BTreeMap::from([1, 2, 3].map(member)))
        .unwrap()
}

/// Returns an entry of each kind, from index 0 on.
pub(super) fn log_entries() -> Vec<LogEntry> {
    type Payload = EntryPayload<Proposal, RaftMembership>;
    let payloads = variants!(Payload {
        Membership => Payload::Membership(membership()),
        Blank => Payload::Blank,
        Normal => Payload::Normal(proposal()),
    });
    (0..).zip(payloads).map(|(index, (_, payload))| LogEntry::new(id(7, index), payload)).collect()
}

pub(super) fn snapshot_meta() -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: Some(id(7, 300)),
        last_membership: StoredMembership::new(Some(id(6, 200)), membership()),
    }
}

fn add_frozen<T: Debug + Frozen>(golden: &mut Golden, cases: Vec<(&'static str, T)>) {
    let encode = |value: &T| postcard::to_stdvec(&Freeze(value)).unwrap();
    golden.values(cases, encode, |bytes| postcard::from_bytes(bytes).ok().map(|Thaw(it)| it));
}

#[test]
fn results_of_version_4_have_their_golden_bytes() {
    let mut golden = Golden::new("cp/protocol", "PROTOCOL_VERSION", 4);
    let rejections = rejections()
        .into_iter()
        .filter(|(_, it)| !matches!(it, Rejection::LeaseYielded | Rejection::PrefixChanged));
    let rejections = rejections.map(|(label, it)| (label, Outcome::Rejected(it)));
    let member = Entry { holder: Holder::Member(text("workers"), text("m")), ..entry() };
    let cases = outcomes()
        .into_iter()
        .chain(rejections)
        .chain([("a member", Outcome::Held { entry: member })])
        .map(|(label, outcome)| (label, vec![CommandResult { outcome, revision: 8 }]));

    let encode = |results: &Vec<CommandResult>| {
        forward::encode_results(&[Ok(ForwardReply::Applied(results.clone()))]).to_vec()
    };
    golden.values(cases, encode, |bytes| match forward::decode_results(bytes)?.pop()? {
        Ok(ForwardReply::Applied(results)) => Some(results),
        _ => None,
    });
    golden.check();
}

/// All other messages are as version 3 has introduced them.
#[test]
fn admissions_of_version_5_have_their_golden_bytes_where_version_4_ignores_them() {
    let rights = Rights::none(text("team")).digest();
    let admission = Admission { generation: 2, token: Some(*b"abcdef"), rights: Some(rights) };
    let requests = vec![ForwardRequest::ReadIndex; 3];
    let clients = vec![Some(admission), None, Some(Admission::default())];
    let encode = |(budget_ms, requests, clients): &(u64, Vec<ForwardRequest>, Vec<_>)| {
        forward::encode_requests(*budget_ms, &Vec::from_iter(requests), clients).to_vec()
    };
    let message = (2_000, requests, clients);

    let (_, requests): (u64, Vec<ForwardRequest>) =
        postcard::from_bytes(&encode(&message)).unwrap();
    assert_eq!(requests.len(), 3);

    let mut golden = Golden::new("cp/protocol", "PROTOCOL_VERSION", 5);
    golden.values([("requests with admissions", message)], encode, forward::decode_requests);
    add_frozen(&mut golden, vec![("Rejection::LeaseYielded", Rejection::LeaseYielded)]);
    golden.check();
}

#[test]
fn messages_have_their_golden_bytes() {
    let mut golden = Golden::new("cp/protocol", "PROTOCOL_VERSION", 3);
    add_raft_requests(&mut golden);
    add_raft_responses(&mut golden);
    add_forwarded_requests(&mut golden);
    add_rejections(&mut golden);
    for results_of_version_3 in ["ForwardReply::Applied", "Outcome::", "EndTime::"] {
        golden.retire(results_of_version_3);
    }
    add_failures(&mut golden);
    add_membership_results(&mut golden);
    golden.check();
}

/// Adds each kind of request that one Raft node sends to another.
fn add_raft_requests(golden: &mut Golden) {
    let vote = Vote::new_committed(7, 2);
    let candidacy = |is_transfer| Candidacy {
        vote: Vote::new(8, 3),
        last_log_id: Some(id(7, 300)),
        is_transfer,
    };
    let first_candidacy = VoteRequest::new(Vote::new(1, 3), None).into();
    let append = |prev_log_id, entries| {
        RaftRequest::Append(AppendEntriesRequest {
            vote,
            prev_log_id,
            entries,
            leader_commit: Some(id(6, 1)),
        })
    };

    let empty_snapshot = snapshot(6, "an empty table");
    let mut requests = variants!(RaftRequest {
        Append => append(None, log_entries()),
        Heartbeat => RaftRequest::Heartbeat(
            AppendEntriesRequest {
                vote,
                prev_log_id: Some(id(7, 300)),
                entries: Vec::new(),
                leader_commit: Some(id(6, 1)),
            },
            LeaderReport { has_majority: true, stalls_ms: [(3, 900)].into() },
        ),
        Other => RaftRequest::Other(SmallRequest::Vote(first_candidacy)),
        Piece => RaftRequest::Piece(empty_snapshot.into()),
    });
    requests.push(("a later entry", append(Some(id(5, 1)), log_entries().split_off(2))));
    requests.push(("a commit index alone", append(Some(id(7, 300)), Vec::new())));

    let small = variants!(SmallRequest {
        Vote => SmallRequest::Vote(candidacy(true)),
        PreVote => SmallRequest::PreVote(candidacy(false)),
        Transfer => SmallRequest::Transfer(TransferLeaderRequest::new(vote, 3, Some(id(7, 300)))),
        Snapshot => SmallRequest::Snapshot { vote, meta: snapshot_meta(), pieces: 9 },
    });
    requests.extend(small.into_iter().map(|(label, request)| (label, RaftRequest::Other(request))));

    let encode = |request: &RaftRequest| match request {
        RaftRequest::Append(append) => message::encode_append(append),
        RaftRequest::Heartbeat(append, report) => message::encode_heartbeat(append, report.clone()),
        RaftRequest::Other(small) => message::encode_small(small),
        RaftRequest::Piece(piece) => message::encode_piece(piece),
    };
    golden.values(requests, encode, |bytes| {
        message::decode_request(Bytes::copy_from_slice(bytes)).ok()
    });
}

/// Adds each kind of response to those requests.
fn add_raft_responses(golden: &mut Golden) {
    let vote = Vote::new_committed(7, 2);
    let later = Vote::new(8, 3);

    let mut responses = variants!(RaftResponse {
        Append => RaftResponse::Append(AppendResponse::Success),
        Vote => RaftResponse::Vote(VoteResponse::new(later, Some(id(7, 300)), true)),
        Transfer => RaftResponse::Transfer(Ok(())),
        Snapshot => RaftResponse::Snapshot(SnapshotResponse::new(vote)),
        Rejected => RaftResponse::Rejected("why".to_owned()),
        Alive => RaftResponse::Alive { stall_ms: 900 },
        WithCapacity => RaftResponse::WithCapacity(
            DiskCapacity::Table(300),
            Box::new(RaftResponse::Alive { stall_ms: 900 }),
        ),
    });

    golden.parts(variants!(DiskCapacity {
        Full => DiskCapacity::Full,
        Deletes => DiskCapacity::Deletes,
        Table => DiskCapacity::Table(300),
    }));

    // These are the remaining results of an append and of a transfer.
    let behind =
        TransferLeaderError::LogNotFlushed { expected: Some(id(7, 300)), actual: Some(id(6, 200)) };
    let changed = TransferLeaderError::VoteChanged { expected: vote, actual: later };
    responses.extend([
        ("entries that do not follow", RaftResponse::Append(AppendResponse::Conflict(None))),
        ("entries of a former leader", RaftResponse::Append(AppendResponse::HigherVote(later))),
        ("a transfer by a former leader", RaftResponse::Transfer(Err(changed))),
        ("a transfer to a node that is behind", RaftResponse::Transfer(Err(behind))),
    ]);

    golden
        .values(responses, message::encode_response, |bytes| message::decode_response(bytes).ok());
}

/// Adds the requests that a node forwards to the leader, and the leader's replies.
fn add_forwarded_requests(golden: &mut Golden) {
    let keep = KeepAlive {
        leases: vec![text("w1")],
        tokens: vec![Token::Cp(4)],
        seen: vec![text("5-6")],
        by: Some(text("team")),
    };
    let requests = variants!(ForwardRequest {
        Command => ForwardRequest::Command { proposal: proposal() },
        ReadIndex => ForwardRequest::ReadIndex,
        TransferLead => ForwardRequest::TransferLead { to: Some(3) },
        KeepAlive => ForwardRequest::KeepAlive(keep),
        Lease => ForwardRequest::Lease(text("w1")),
    });

    // Each case is a message with one request and a time budget of two seconds.
    let requests =
        requests.into_iter().map(|(label, request)| (label, (2_000, vec![request], vec![None])));
    let encode = |(budget_ms, requests, clients): &(u64, Vec<ForwardRequest>, Vec<_>)| {
        forward::encode_requests(*budget_ms, &requests.iter().collect::<Vec<_>>(), clients).to_vec()
    };
    golden.values(requests, encode, forward::decode_requests);

    let contender =
        |owner, token, node| Contender { owner: text(owner), token: Token::Cp(token), node };
    let lost = ConflictRecord {
        id: text("5-6"),
        name: text("taken"),
        loser: contender("c", 6, 1),
        winner: contender("d", 7, 2),
        at: UnixMillis(9),
        acknowledged: true,
    };
    let renewed = KeepAliveReply {
        expires_in_ms: 5_000,
        digest: [2].into_iter().collect(),
        meta_digest: None,
        ended: vec![Token::Cp(4)],
        unconfirmed: vec![Token::Cp(3)],
        lost: vec![lost],
    };

    let mut replies = variants!(ForwardReply {
        Unused => ForwardReply::Unused,
        Index => ForwardReply::Index(300),
        LeadDecided => ForwardReply::LeadDecided(Ok(MembershipOutcome::Leads { node: 3 })),
        KeptAlive => ForwardReply::KeptAlive {
            leases: vec![Ok(renewed), Err(Rejection::LeaseExpired)],
            revision: 8,
        },
        Lease => ForwardReply::Lease { index: 300, left_ms: Some(4_000) },
        Applied => ForwardReply::Applied(Vec::new()),
    });
    replies.retain(|(_, reply)| !matches!(reply, ForwardReply::Unused | ForwardReply::Applied(_)));
    replies.push((
        "a refused transfer",
        ForwardReply::LeadDecided(Err(MembershipRejection::UnderWay)),
    ));

    // A result is a reply or a failure, and each case is a message with one result.
    let failures = variants!(CommandFailure {
        NotApplied => CommandFailure::NotApplied(FailureReason::NoQuorum),
        Unknown => CommandFailure::Unknown(FailureReason::Timeout),
    });
    let replies = replies.into_iter().map(|(label, reply)| (label, vec![Ok(reply)]));
    let results =
        replies.chain(failures.into_iter().map(|(label, failure)| (label, vec![Err(failure)])));
    golden.values(
        results,
        |results| forward::encode_results(results).to_vec(),
        forward::decode_results,
    );
}

fn entry() -> Entry {
    Entry {
        holder: Holder::Owner(text("billing"), text("a")),
        meta: text(r#"{"port":80}"#),
        lease: Some(text("w1")),
        token: Token::Cp(6),
        revision: Revision::Cp(7),
        node: 3,
        since: UnixMillis(9),
        hidden: false,
        lingering: false,
        counters: None,
    }
}

fn outcomes() -> Vec<(&'static str, Outcome)> {
    variants!(Outcome {
        Granted => Outcome::Granted { entry: entry(), hides: None },
        Held => Outcome::Held { entry: entry() },
        Ended => Outcome::Ended(DeleteOutcome::Before),
        LeaseCreated => Outcome::LeaseCreated { lease: text("w1"), ttl_ms: 5_000 },
        LeaseHeld => Outcome::LeaseHeld { lease: text("w1"), ttl_ms: 5_000 },
        Rejected => Outcome::Rejected(Rejection::NotFound),
    })
}

fn rejections() -> Vec<(&'static str, Rejection)> {
    variants!(Rejection {
        NameTaken => Rejection::NameTaken { current: entry() },
        NotFound => Rejection::NotFound,
        TokenStale => Rejection::TokenStale { current: Some(entry()) },
        RevisionStale => Rejection::RevisionStale { current: Some(entry()) },
        NameExists => Rejection::NameExists { current: entry() },
        LeaseUnknown => Rejection::LeaseUnknown,
        LeaseExpired => Rejection::LeaseExpired,
        LeaseTaken => Rejection::LeaseTaken,
        LeaseForeign => Rejection::LeaseForeign,
        MemberLeased => Rejection::MemberLeased { current: entry() },
        EpochStale => Rejection::EpochStale { epoch: 5 },
        Queued => Rejection::Queued { current: entry() },
        GuardFailed => Rejection::GuardFailed { name: text("billing"), current: Some(entry()) },
        Aborted => Rejection::Aborted,
        PrefixChanged => Rejection::PrefixChanged,
        LeaseFull => Rejection::LeaseFull,
        LeaseYielded => Rejection::LeaseYielded,
    })
}

/// Adds the rejections, which are part of the reply to a forwarded keep-alive.
fn add_rejections(golden: &mut Golden) {
    let mut rejections = rejections();
    rejections.retain(|(_, rejection)| {
        !matches!(
            rejection,
            Rejection::EpochStale { .. }
                | Rejection::Queued { .. }
                | Rejection::GuardFailed { .. }
                | Rejection::Aborted
                | Rejection::PrefixChanged
                | Rejection::LeaseFull
                | Rejection::LeaseYielded
        )
    });
    add_frozen(golden, rejections);

    let member = Holder::Member(text("workers"), text("m"));
    golden.parts(variants!(Holder { Owner => entry().holder, Member => member }));
}

fn add_failures(golden: &mut Golden) {
    let reasons = variants!(FailureReason {
        NoLeader => FailureReason::NoLeader,
        NoQuorum => FailureReason::NoQuorum,
        Starting => FailureReason::Starting,
        Behind => FailureReason::Behind { applied: Revision::Cp(7) },
        Overloaded => FailureReason::Overloaded,
        Full => FailureReason::Full,
        Timeout => FailureReason::Timeout,
        NotLeader => FailureReason::NotLeader { leader: Some(3) },
        Internal => FailureReason::Internal("why".to_owned()),
    });
    add_frozen(golden, reasons);
}

fn add_membership_results(golden: &mut Golden) {
    let node = 3;
    let peer = || "h:3".to_owned();

    let outcomes = variants!(MembershipOutcome {
        Member => MembershipOutcome::Member { node, peer: peer(), role: Role::Learner, now: true },
        Removed => MembershipOutcome::Removed { node, now: true },
        Leads => MembershipOutcome::Leads { node },
        Version => MembershipOutcome::Version { version: 2, now: true },
    });
    golden.parts(outcomes);

    let rejections = variants!(MembershipRejection {
        Unknown => MembershipRejection::Unknown { node },
        Removed => MembershipRejection::Removed { node },
        Unfit => MembershipRejection::Unfit { reason: "why".to_owned() },
        Behind => MembershipRejection::Behind { node, entries: 2_000 },
        QuorumAtRisk => MembershipRejection::QuorumAtRisk { voters: 4, in_reach: 2 },
        CannotLead => MembershipRejection::CannotLead { node: Some(node) },
        UnderWay => MembershipRejection::UnderWay,
    });
    golden.parts(rejections);

    golden.parts(
        variants!(Role { Leader => Role::Leader, Voter => Role::Voter, Learner => Role::Learner }),
    );
}
