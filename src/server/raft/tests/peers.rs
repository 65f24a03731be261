//! Messages from a faulty or hostile peer are rejected without any lasting effect (protocol T2).

use std::sync::Arc;
use std::time::Duration;

use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest, VoteResponse};
use quorate_api::{Consistency, LeaseId, NodeId, UnixMillis};
use quorate_table::{Command, LOG_COMMAND_LEN_MAX, LogCommand, Proposal};

use crate::cluster::ClusterMember;
use crate::net::connection::FRAME_LEN_MAX;
use crate::net::identity::Purpose;
use crate::net::tests::rpc::transport;
use crate::net::transport::PeerTransport;
use crate::raft::election::contacts::Contacts;
use crate::raft::replication::message::{
    self, AppendResponse, LeaderReport, RaftRequest, RaftResponse, SmallRequest,
};
use crate::raft::replication::validate::{
    LogProgress, check_append, check_request, check_response,
};
use crate::raft::requests::forward::{self, ForwardReply, ForwardRequest, Forwarder};
use crate::raft::storage::disk_budget::DiskCapacity;
use crate::raft::storage::encoding::Encodable;
use crate::raft::types::{
    LogEntry, LogId, RaftMembership, SnapshotMeta, StoredMembership, TypeConfig, Vote,
};
use crate::registry::{CommandFailure, KeepAlive};
use crate::tests::clusters::raft::Cluster;
use crate::tests::clusters::register;

/// A timeout that only a hanging test reaches, even on a busy machine.
const SOON: Duration = Duration::from_secs(20);

fn id(term: u64, index: u64) -> LogId {
    LogId::new_term_index(term, index)
}

fn blank(term: u64, index: u64) -> LogEntry {
    LogEntry::new(id(term, index), EntryPayload::Blank)
}

/// Returns a request that appends these entries after `prev`, without a commit index.
fn append(
    vote: Vote,
    prev: Option<LogId>,
    entries: Vec<LogEntry>,
) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest { vote, prev_log_id: prev, entries, leader_commit: None }
}

/// Returns a membership of these voters, as stored at the first entry of the log.
fn members(ids: &[NodeId]) -> StoredMembership {
    let nodes = ids
        .iter()
        .map(|id| (*id, ClusterMember::new(format!("h:{id}"))))
        .collect::<std::collections::BTreeMap<_, _>>();
    StoredMembership::new(
        Some(id(1, 0)),
        RaftMembership::new(vec![ids.iter().copied().collect()], nodes).unwrap(),
    )
}

#[test]
fn impossible_messages_are_rejected_and_valid_ones_are_accepted() {
    // Every request comes from node 2, which leads in this node's current term.
    let own = LogProgress { term: 7, committed: Some(id(6, 20)) };
    let check = |request: RaftRequest| check_request(&request, 2, own).is_ok();
    let leads = Vote::new_committed(7, 2);

    // Entries may begin the log, or continue it.
    assert!(check(RaftRequest::Append(append(
        leads,
        None,
        vec![blank(1, 0), blank(1, 1), blank(7, 2)]
    ))));
    assert!(check(RaftRequest::Append(append(leads, Some(id(6, 20)), vec![blank(7, 21)]))));

    // Indexes must be consecutive, and terms must neither fall nor exceed the leader's.
    let hole = append(leads, Some(id(6, 20)), vec![blank(7, 22)]);
    let no_beginning = append(leads, None, vec![blank(1, 5)]);
    let back = append(leads, Some(id(6, 20)), vec![blank(5, 21)]);
    let ahead = append(leads, Some(id(6, 20)), vec![blank(8, 21)]);
    let last = append(leads, Some(id(6, u64::MAX)), vec![blank(7, 0)]);
    // openraft #2245: the commit index of a later leadership with an old leader's vote.
    let newer_commit =
        AppendEntriesRequest { leader_commit: Some(id(9, 20)), ..append(leads, None, Vec::new()) };
    for wrong in [hole, no_beginning, back, ahead, last, newer_commit] {
        assert!(check_append(&wrong).is_err(), "{wrong}");
        assert!(!check(RaftRequest::Append(wrong)));
    }

    // Only a leader sends entries, and only under its own vote.
    assert!(
        !check(RaftRequest::Append(append(Vote::new_committed(7, 3), None, Vec::new()))),
        "another's vote"
    );
    assert!(!check(RaftRequest::Append(append(Vote::new(7, 2), None, Vec::new()))), "no leader");

    // A candidate needs a plausible term, a vote for itself that is not committed yet, and a log
    // that is not newer than its term.
    let elect = |vote, last| {
        check(RaftRequest::Other(SmallRequest::Vote(VoteRequest::new(vote, last).into())))
    };
    assert!(elect(Vote::new(8, 2), Some(id(7, 90))) && elect(Vote::new(1 << 40, 2), None));
    assert!(!elect(Vote::new(u64::MAX, 2), None) && !elect(Vote::new(8, 3), None));
    assert!(!elect(Vote::new_committed(8, 2), None) && !elect(Vote::new(8, 2), Some(id(9, 90))));

    // A snapshot needs voters, and a last entry that is possible.
    let snapshot = |last, last_membership| {
        let meta = SnapshotMeta { last_log_id: last, last_membership };
        check(RaftRequest::Other(SmallRequest::Snapshot { vote: leads, meta, pieces: 1 }))
    };
    assert!(snapshot(Some(id(7, 30)), members(&[1, 2])));
    assert!(!snapshot(Some(id(8, 30)), members(&[1, 2])), "of a later term than its leader");
    assert!(
        !snapshot(Some(id(7, 20)), members(&[1, 2])),
        "another entry than the one committed here"
    );
    assert!(
        !snapshot(Some(id(7, u64::MAX)), members(&[1, 2])) && !snapshot(None, members(&[1, 2]))
    );
    assert!(!snapshot(Some(id(7, 30)), StoredMembership::default()), "nobody votes");
}

#[test]
fn t2_every_kind_of_request_needs_the_senders_own_vote_in_a_plausible_term() {
    let own = LogProgress { term: 7, committed: None };

    // A peer's term may be at most 2^40 ahead. The sender is node 2.
    for (term, voted_for, is_valid) in
        [(7 + (1 << 40), 2, true), (8 + (1 << 40), 2, false), (8, 3, false)]
    {
        let vote = Vote::new_committed(term, voted_for);
        let election = || VoteRequest::new(Vote::new(term, voted_for), None).into();
        let meta = SnapshotMeta { last_log_id: Some(id(7, 30)), last_membership: members(&[1, 2]) };
        let requests = [
            RaftRequest::Append(append(vote, None, Vec::new())),
            RaftRequest::Heartbeat(append(vote, None, Vec::new()), LeaderReport::default()),
            RaftRequest::Other(SmallRequest::Vote(election())),
            RaftRequest::Other(SmallRequest::PreVote(election())),
            RaftRequest::Other(SmallRequest::Transfer(TransferLeaderRequest::new(vote, 1, None))),
            RaftRequest::Other(SmallRequest::Snapshot { vote, meta, pieces: 1 }),
        ];

        let accepted = requests.map(|request| check_request(&request, 2, own).is_ok());
        assert_eq!(accepted, [is_valid; 6], "{vote}");
    }
}

#[test]
fn t2_an_entry_that_is_too_long_or_has_no_voters_is_rejected() {
    let too_long = Proposal::from_bytes(vec![0; LOG_COMMAND_LEN_MAX + 1].into());
    let no_voters = RaftMembership::default();

    for payload in [EntryPayload::Normal(too_long), EntryPayload::Membership(no_voters)] {
        let entries = vec![LogEntry::new(id(7, 0), payload)];
        assert!(check_append(&append(Vote::new_committed(7, 2), None, entries)).is_err());
    }
}

#[test]
fn a_membership_with_an_empty_set_of_voters_or_a_voter_without_an_address_is_not_decoded() {
    // The bytes are built by hand, because the constructor validates a membership. Only node 1 has
    // an address.
    let decode = |voters: &[&[NodeId]]| {
        let members = [(1_u64, ClusterMember::new("h:1"))];
        RaftMembership::decode(&postcard::to_stdvec(&(voters, &members[..])).unwrap())
    };

    assert_eq!(decode(&[&[1]]).as_ref(), Ok(members(&[1]).membership()));
    assert!(decode(&[&[1], &[]]).is_err() && decode(&[&[1, 2]]).is_err());
}

#[test]
fn a_response_with_an_absurd_term_is_rejected() {
    let sent = Vote::new(7, 1);
    let later = Vote::new(9, 2);
    let absurd = Vote::new(u64::MAX, 2);

    // The list has each kind of response that carries a vote.
    for (vote, fits) in [(later, true), (absurd, false)] {
        let mut responses = [
            RaftResponse::Append(AppendResponse::HigherVote(vote)),
            RaftResponse::WithCapacity(
                DiskCapacity::UNLIMITED,
                Box::new(RaftResponse::Append(AppendResponse::HigherVote(vote))),
            ),
            RaftResponse::Vote(VoteResponse::new(vote, None, false)),
            RaftResponse::Snapshot(openraft::raft::SnapshotResponse::new(vote)),
        ];

        assert!(
            responses.iter_mut().all(|response| check_response(response, 2, &sent).is_ok() == fits),
            "{vote}"
        );
    }
}

/// The response is not rejected, because an honest peer may have got the vote from a hostile one,
/// and the leader has to catch up with that term.
#[test]
fn a_vote_for_the_asking_node_in_a_later_term_only_raises_the_term() {
    let sent = Vote::new_committed(7, 1);
    let for_peer = Vote::new(9, 2);
    let for_other = Vote::new(9, 3);

    // Node 1 asks, and node 2 responds. A vote for a third node, or of the same term, is unchanged.
    for (shown, taken) in [
        (Vote::new(9, 1), for_peer),
        (Vote::new_committed(9, 1), for_peer),
        (for_other, for_other),
        (sent, sent),
    ] {
        let mut response = RaftResponse::Append(AppendResponse::HigherVote(shown));
        check_response(&mut response, 2, &sent).unwrap();
        assert!(matches!(
            response,
            RaftResponse::Append(AppendResponse::HigherVote(vote)) if vote == taken
        ));
    }
}

/// Sends these frames to a node, and returns its response.
async fn exchange(
    transport: &PeerTransport,
    to: NodeId,
    at: &str,
    purpose: Purpose,
    frames: &[Vec<u8>],
) -> RaftResponse {
    let mut connection = transport.dial(to, at, purpose).await.unwrap();
    for frame in frames {
        connection.writer.send(frame).await.unwrap();
    }

    let response = tokio::time::timeout(SOON, connection.reader.recv()).await.unwrap().unwrap();
    message::decode_response(&response).unwrap()
}

/// Each of these messages once crashed a node, and most of them did so again at every restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_keeps_serving_and_restarts_after_hostile_messages() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    cluster.register(leader, "before", "a").await.unwrap();

    // The test takes the place of one follower, and attacks the other one.
    let hostile = leader % 3 + 1;
    let victim = (leader + 1) % 3 + 1;
    cluster.stop(hostile).await;
    let transport = cluster.outsider(hostile).await;
    let at = cluster.address(victim);

    let term = cluster.nodes[&victim].status().term;
    let vote = Vote::new_committed(term + 1, hostile);
    let meta =
        SnapshotMeta { last_log_id: Some(id(term, 1_000)), last_membership: members(&[1, 2, 3]) };
    let announced = |pieces| {
        message::encode_small(&SmallRequest::Snapshot { vote, meta: meta.clone(), pieces })
    };

    let attacks = [
        // A term that would leave no room for another election.
        (
            Purpose::Election,
            vec![message::encode_small(&SmallRequest::Vote(
                VoteRequest::new(Vote::new(u64::MAX, hostile), None).into(),
            ))],
        ),
        // Entries with a gap.
        (
            Purpose::Replication,
            vec![message::encode_append(&append(vote, Some(id(term, 1)), vec![blank(term, 900)]))],
        ),
        // Snapshots without pieces, or with pieces that are not a table.
        (Purpose::Snapshot, vec![announced(0)]),
        (Purpose::Snapshot, vec![announced(1), message::encode_piece(b"no table")]),
        (Purpose::Snapshot, vec![announced(1), message::encode_piece(&[0; 100_000])]),
    ];

    for (index, (purpose, frames)) in attacks.iter().enumerate() {
        let response = exchange(&transport, victim, &at, *purpose, frames).await;
        assert!(matches!(response, RaftResponse::Rejected(_)), "{index} was taken in");
    }

    // Next, forward commands to the leader that must never reach its log.
    let contacts = Arc::new(Contacts::default());
    let address = cluster.address(leader);
    let forwarder = Forwarder::new(transport.clone(), contacts, move |_| Some(address.clone()));
    // The first bytes are those of a client's command.
    let malformed = Proposal::from_bytes(vec![5, 4, 0, 1, 9, 9].into());
    // No member could apply a command of a later cluster version (protocol V2).
    let command = Command::new(register("next", "a"), hostile, UnixMillis(0));
    let valid = Proposal::encode(&LogCommand::from(vec![command])).unwrap();
    let mut too_new = valid.bytes().to_vec();
    too_new[1] = quorate_table::VERSION_MAX as u8 + 1;
    for proposal in [malformed, Proposal::from_bytes(too_new.into())] {
        let request = ForwardRequest::Command { proposal };
        let reply = forwarder.ask(leader, &request, tokio::time::Instant::now() + SOON).await;
        assert!(matches!(reply, Ok(Err(CommandFailure::NotApplied(_)))), "{reply:?}");
    }

    // The cluster still accepts writes, and nothing that the victim has stored prevents its
    // restart.
    transport.close();
    drop((transport, forwarder));
    cluster.register(victim, "after", "a").await.unwrap();
    cluster.stop(victim).await;
    cluster.restart(victim).await;
    cluster.restart(hostile).await;
    for (node, name) in [(victim, "before"), (hostile, "after"), (leader, "after")] {
        assert_eq!(
            cluster.whereis(node, name, Consistency::Linearizable).await,
            Ok(Some("a".into()))
        );
    }
}

/// A leader whose disk hangs keeps sending its snapshot after it has been replaced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s4_a_deposed_leaders_snapshot_does_not_block_that_of_its_successor() {
    let mut cluster = Cluster::start(3).await;
    cluster.register(3, "before", "a").await.unwrap();

    // The test plays nodes 1 and 2, and node 3 receives their snapshots.
    cluster.stop(1).await;
    cluster.stop(2).await;
    let deposed = cluster.outsider(1).await;
    let successor = cluster.outsider(2).await;
    let at = cluster.address(3);
    let term = cluster.nodes[&3].status().term;
    let meta =
        SnapshotMeta { last_log_id: Some(id(term, 1_000)), last_membership: members(&[1, 2, 3]) };
    let announced = |vote, pieces| {
        message::encode_small(&SmallRequest::Snapshot { vote, meta: meta.clone(), pieces })
    };

    // The old leader begins a transfer that would take 100 seconds.
    let mut connection = deposed.dial(3, &at, Purpose::Snapshot).await.unwrap();
    connection.writer.send(&announced(Vote::new_committed(term + 1, 1), 1_000)).await.unwrap();
    let sending = tokio::spawn(async move {
        while connection.writer.send(&message::encode_piece(b"slow")).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });

    // The new leader makes itself known, which must end that transfer.
    let vote = Vote::new_committed(term + 2, 2);
    let first_append = message::encode_append(&append(vote, None, Vec::new()));
    exchange(&successor, 3, &at, Purpose::Replication, &[first_append]).await;
    tokio::time::timeout(SOON, sending).await.expect("the old transfer must end").unwrap();

    // The node finds that this snapshot is empty only after it has got the permit to write it.
    let response = exchange(&successor, 3, &at, Purpose::Snapshot, &[announced(vote, 0)]).await;
    assert!(matches!(response, RaftResponse::Rejected(why) if why.contains("cannot be read")));
}

/// Keep-alives of many clients go to the leader in one RPC. With very many records, that RPC once
/// exceeded a frame, and all requests through this node failed.
#[tokio::test]
async fn keep_alives_that_name_very_many_records_go_to_the_leader_in_several_requests() {
    let one = transport(1).await;
    let two = transport(2).await;

    // The leader replies with the number of leases that it has received, in place of a revision.
    let response = |ask: ForwardRequest, _, _| {
        let ForwardRequest::KeepAlive(keep) = ask else { panic!("{ask:?}") };
        std::future::ready(Ok(ForwardReply::KeptAlive {
            leases: Vec::new(),
            revision: keep.leases.len() as u64,
        }))
    };
    let contacts = Arc::new(Contacts::default());
    tokio::spawn(forward::serve(two.accept(Purpose::Forward), contacts.clone(), response));
    let at = two.local_addr().to_string();
    let forwarder = Forwarder::new(one, contacts, move |_| Some(at.clone()));

    // Each keep-alive has over 120,000 bytes of lease ids, so together they exceed a frame.
    let leases =
        (0..1_000).map(|at| format!("1-{at:0>120}").parse().unwrap()).collect::<Vec<LeaseId>>();
    let until = tokio::time::Instant::now() + SOON;
    let ask = ForwardRequest::KeepAlive(KeepAlive { leases, ..KeepAlive::default() });
    let calls = (0..FRAME_LEN_MAX / 120_000 + 20).map(|_| forwarder.ask(2, &ask, until));

    for responded in futures_util::future::join_all(calls).await {
        assert!(
            matches!(responded, Ok(Ok(ForwardReply::KeptAlive { revision: 1_000, .. }))),
            "{responded:?}"
        );
    }
}
