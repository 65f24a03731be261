//! openraft's connections to its peers: opened when needed, and opened again.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use openraft::entry::RaftEntry;
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest, VoteResponse,
};

use crate::cluster::ClusterMember;
use crate::net::connection::Connection;
use crate::net::fault::{Direction, InjectedFault};
use crate::net::identity::Purpose;
use crate::net::tests::rpc::transport;
use crate::net::transport::PeerTransport;
use crate::raft::election::contacts::Contacts;
use crate::raft::replication::inbox::RequestInbox;
use crate::raft::replication::message::{self, AppendResponse, RaftRequest, RaftResponse};
use crate::raft::replication::network::{NetworkFactory, PeerClient};
use crate::raft::types::{LogEntry, LogId, TypeConfig, Vote};

/// A timeout that only a hanging test reaches, even on a busy machine.
const SOON: Duration = Duration::from_secs(20);

/// Returns a client for node 2, and the factory that must outlive its requests.
async fn client(
    transport: PeerTransport,
    peer: &PeerTransport,
    purpose: Purpose,
) -> (PeerClient, NetworkFactory) {
    let contacts = Arc::new(Contacts::default());
    let mut factory = NetworkFactory::new(transport, contacts, SOON);

    let node = ClusterMember::new(peer.local_addr().to_string());
    let client = match purpose {
        Purpose::Heartbeat => factory.new_heartbeat_client(2, &node).await,
        _ => factory.new_client(2, &node).await,
    };
    (client, factory)
}

/// Responds to up to `count` requests on the next connection, and then closes the connection.
async fn respond(
    accepted: &mut tokio::sync::mpsc::Receiver<Connection>,
    count: usize,
    response: RaftResponse,
) {
    let mut connection = accepted.recv().await.unwrap();
    for _ in 0..count {
        if connection.reader.recv().await.is_err() {
            return;
        }
        connection.writer.send(&message::encode_response(&response)).await.unwrap();
    }
}

/// The connection for elections is kept open, and dies with the peer's process. A leadership
/// transfer is sent only once, so losing it leaves the cluster without a leader for half a second.
#[tokio::test]
async fn a_leadership_transfer_reaches_a_restarted_peer() {
    let one = transport(1).await;
    let two = transport(2).await;
    let mut accepted = two.accept(Purpose::Election);

    // The peer closes its connection after each response, as if it had restarted.
    tokio::spawn(async move {
        for _ in 0..3 {
            respond(&mut accepted, 1, RaftResponse::Transfer(Ok(()))).await;
        }
    });

    let (mut client, _factory) = client(one, &two, Purpose::Election).await;
    for round in 0..3 {
        let request = TransferLeaderRequest::new(Vote::new_committed(1, 1), 2, None);
        let responded = client.transfer_leader(request, RPCOption::new(SOON)).await;
        assert!(matches!(responded, Ok(Ok(()))), "{round}: {responded:?}");
    }
}

#[tokio::test]
async fn c19_a_vote_request_replaces_the_idle_connections_that_a_firewall_has_forgotten() {
    let two = transport(2).await;
    let mut elections = two.accept(Purpose::Election);
    let mut heartbeats = two.accept(Purpose::Heartbeat);
    let mut replications = two.accept(Purpose::Replication);
    let (mut client, factory) = client(transport(1).await, &two, Purpose::Election).await;

    // The peer accepts the connections and never responds on them. To the sender, that looks like a
    // firewall that has lost its state.
    let shared = factory.pool().shared(2, &two.local_addr().to_string());
    shared.open_for_votes_and_heartbeats();
    shared.open_for_replication();
    let _forgotten = [elections.recv().await, heartbeats.recv().await];
    let mut for_entries = replications.recv().await.unwrap();

    // The peer responds only on a new connection.
    let vote = Vote::new(1, 1);
    let granted = RaftResponse::Vote(VoteResponse::new(vote, None, true));
    tokio::spawn(async move { respond(&mut elections, 1, granted).await });
    let response = client.vote(VoteRequest::new(vote, None), RPCOption::new(SOON)).await;
    assert!(response.unwrap().vote_granted);

    // The sender concludes that its other idle connections are dead too.
    assert!(tokio::time::timeout(SOON, heartbeats.recv()).await.is_ok());
    let closed = tokio::time::timeout(SOON, for_entries.reader.recv()).await;
    assert!(closed.expect("the connection for entries is closed").is_err());
}

#[tokio::test]
async fn c13_a_candidate_that_has_yielded_discards_its_pending_pre_vote_but_not_the_next() {
    let two = transport(2).await;
    let mut accepted = two.accept(Purpose::Election);
    let contacts = Arc::new(Contacts::default());
    let mut factory = NetworkFactory::new(transport(1).await, contacts.clone(), SOON);
    let mut client = factory.new_client(2, &ClusterMember::new(two.local_addr().to_string())).await;

    // The peer grants every pre-vote, but the candidate yields while its first one is pending.
    let vote = Vote::new(1, 1);
    tokio::spawn(async move {
        let granted = RaftResponse::Vote(VoteResponse::new(vote, None, true));
        let mut connection = accepted.recv().await.unwrap();
        contacts.yield_to_candidate();
        while connection.reader.recv().await.is_ok() {
            connection.writer.send(&message::encode_response(&granted)).await.unwrap();
        }
    });

    for counts in [false, true] {
        let response = client.pre_vote(VoteRequest::new(vote, None), RPCOption::new(SOON)).await;
        assert_eq!(response.is_ok(), counts, "{response:?}");
    }
}

/// A dial takes several round trips. It was once cancelled and restarted with each heartbeat, and
/// never finished.
#[tokio::test]
async fn a_heartbeat_connection_opens_even_if_the_dial_outlasts_a_heartbeat() {
    const HEARTBEAT: Duration = Duration::from_millis(300);
    let one = transport(1).await;
    let two = transport(2).await;

    // One round trip fits into a heartbeat's timeout, but two do not.
    let late = InjectedFault { delay: HEARTBEAT * 2 / 3, ..InjectedFault::default() };
    one.faults().set([((2, Direction::Incoming), late)]);

    let mut accepted = two.accept(Purpose::Heartbeat);
    tokio::spawn(async move {
        respond(&mut accepted, usize::MAX, RaftResponse::Append(AppendResponse::Success)).await
    });

    // The first heartbeats time out, but a later one must find the connection open.
    let (mut client, _factory) = client(one, &two, Purpose::Heartbeat).await;
    for _ in 0..20 {
        let vote = Vote::new_committed(1, 1);
        let beat = AppendEntriesRequest {
            vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        if let Ok(Ok(_)) = client.append_entries(beat, RPCOption::new(HEARTBEAT)).await {
            return;
        }
    }
    panic!("no heartbeat was ever answered");
}

/// openraft sends a request for each election, and never cancels one.
#[tokio::test]
async fn a_vote_request_times_out_while_it_waits_for_an_earlier_one() {
    let two = transport(2).await;
    let mut accepted = two.accept(Purpose::Election);
    let (mut first, mut factory) = client(transport(1).await, &two, Purpose::Election).await;
    let mut second = factory.new_client(2, &ClusterMember::new(two.local_addr().to_string())).await;
    let request = |term| VoteRequest::new(Vote::new(term, 1), None);

    // The first request occupies the shared connection, and never gets a response.
    tokio::spawn(async move { first.vote(request(1), RPCOption::new(SOON * 2)).await });
    let mut silent = accepted.recv().await.unwrap();
    silent.reader.recv().await.unwrap();

    let later = second.vote(request(2), RPCOption::new(Duration::from_millis(10)));
    let response = tokio::time::timeout(SOON, later).await.expect("the request does not queue");
    assert!(response.is_err());
}

/// openraft lets its requests finish after a shutdown, and their tasks keep the log open.
#[tokio::test]
async fn a_request_to_a_silent_peer_fails_when_openraft_stops() {
    let two = transport(2).await;
    let mut accepted = two.accept(Purpose::Replication);
    let (mut client, factory) = client(transport(1).await, &two, Purpose::Replication).await;

    let request = AppendEntriesRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    let appending =
        tokio::spawn(async move { client.append_entries(request, RPCOption::new(SOON)).await });
    let mut silent = accepted.recv().await.unwrap();
    silent.reader.recv().await.unwrap();

    // openraft drops the factory when it stops.
    drop(factory);
    let error = appending.await.unwrap().unwrap_err().to_string();
    assert!(error.contains("this server is stopping"), "{error}");
}

#[tokio::test]
async fn commit_indexes_piggyback_on_the_next_entry_and_the_last_is_sent_alone() {
    const WRITES: u64 = 200;

    // Each write is two requests: one with the entry, and one with only the new commit index. The
    // stream stays open afterwards, as it does for an idle leader.
    let id = |index| LogId::new_term_index(1, index);
    let request = move |committed, entries| AppendEntriesRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: Some(id(committed)),
        entries,
        leader_commit: Some(id(committed)),
    };
    let write = move |index| {
        [request(index - 1, vec![LogEntry::new_blank(id(index))]), request(index, Vec::new())]
    };
    let requests = stream::iter((1..=WRITES).flat_map(write)).chain(stream::pending());

    let one = transport(1).await;
    let two = transport(2).await;
    let mut accepted = two.accept(Purpose::Replication);
    let (mut client, _factory) = client(one, &two, Purpose::Replication).await;
    let responses = client.stream_append(requests, RPCOption::new(SOON)).await.unwrap();

    // The follower acknowledges everything, and counts the requests without entries.
    let follower = async {
        let mut connection = accepted.recv().await.unwrap();
        let mut entries = Vec::new();
        let mut commits_alone = 0;
        let mut committed = 0;
        while committed < WRITES {
            let request = message::decode_request(connection.reader.recv().await.unwrap()).unwrap();
            let RaftRequest::Append(append) = request else { panic!("not an append") };
            committed = append.leader_commit.unwrap().index();
            commits_alone += u64::from(append.entries.is_empty());
            entries.extend(append.entries.iter().map(|entry| entry.log_id.index()));

            let success = message::encode_response(&RaftResponse::Append(AppendResponse::Success));
            connection.writer.send(&success).await.unwrap();
        }
        (entries, commits_alone)
    };

    let (entries, commits_alone) = tokio::select! {
        received = tokio::time::timeout(SOON, follower) => {
            received.expect("the last commit arrives")
        }
        responses = responses.collect::<Vec<_>>() => {
            panic!("replication ended with {:?}", responses.last())
        }
    };

    assert_eq!(entries, (1..=WRITES).collect::<Vec<_>>());
    assert!(commits_alone < WRITES / 4, "{commits_alone} commits were sent alone");
}

/// Returns a request of the first term with this many entries after an index.
fn append_after(previous: u64, count: u64) -> AppendEntriesRequest<TypeConfig> {
    let id = |index| LogId::new_term_index(1, index);
    AppendEntriesRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: Some(id(previous)),
        entries: (1..=count).map(|offset| LogEntry::new_blank(id(previous + offset))).collect(),
        leader_commit: Some(id(previous)),
    }
}

/// openraft would take such a response as proof that the follower has entries that it lacks.
#[tokio::test]
async fn a_response_is_never_mistaken_for_that_to_a_later_request() {
    let two = transport(2).await;
    let mut accepted = two.accept(Purpose::Replication);
    let (mut client, _factory) = client(transport(1).await, &two, Purpose::Replication).await;

    let follower = async {
        // The follower receives two requests, and responds only to the first.
        let mut connection = accepted.recv().await.unwrap();
        for _ in 0..2 {
            connection.reader.recv().await.unwrap();
        }
        let success = message::encode_response(&RaftResponse::Append(AppendResponse::Success));
        connection.writer.send(&success).await.unwrap();

        // The second response is late: it follows the third request, whose own result is a
        // conflict.
        connection.reader.recv().await.unwrap();
        connection.writer.send(&success).await.unwrap();
        let conflict =
            message::encode_response(&RaftResponse::Append(AppendResponse::Conflict(None)));
        connection.writer.send(&conflict).await.unwrap();
        connection
    };

    // The leader abandons its stream with one response outstanding, and sends another request.
    let leader = async {
        let requests = stream::iter([append_after(1, 0), append_after(1, 1)]);
        let mut replies = client.stream_append(requests, RPCOption::new(SOON)).await.unwrap();
        let acknowledged = replies.next().await.unwrap().unwrap().unwrap();
        assert_eq!(acknowledged, Some(LogId::new_term_index(1, 1)));
        drop(replies);
        client.append_entries(append_after(7, 1), RPCOption::new(SOON)).await
    };

    let (reply, _connection) = tokio::join!(leader, follower);
    assert!(matches!(reply, Ok(Err(AppendError::Conflict { .. }))), "{reply:?}");
}

#[tokio::test]
async fn a_follower_merges_queued_requests_until_one_does_not_continue_them() {
    let two = transport(2).await;
    let mut accepted = two.accept(Purpose::Replication);
    let address = two.local_addr().to_string();
    let mut connection = transport(1).await.dial(2, &address, Purpose::Replication).await.unwrap();

    // Each pair is the previous index and the number of entries. The first three requests continue
    // each other, and the fourth leaves a gap.
    let frames = [(0, 1), (1, 0), (1, 2), (9, 1)]
        .map(|(previous, count)| message::encode_append(&append_after(previous, count)).into());
    connection.writer.send_all(&frames).await.unwrap();

    let mut inbox = RequestInbox::new(accepted.recv().await.unwrap().reader);
    assert_eq!(inbox.recv().await.unwrap(), frames[0]);
    let mut merged = append_after(0, 1);
    assert_eq!(inbox.merge_into(&mut merged), 2);
    assert_eq!((merged.entries.len(), merged.leader_commit.unwrap().index()), (3, 1));

    // The request that could not be merged is not lost.
    assert_eq!(inbox.recv().await.unwrap(), frames[3]);
}

/// The merged request has only one vote, so entries of a later term would pass under an older one.
#[tokio::test]
async fn c20_a_follower_does_not_merge_the_requests_of_different_terms() {
    let two = transport(2).await;
    let mut accepted = two.accept(Purpose::Replication);
    let address = two.local_addr().to_string();
    let mut connection = transport(1).await.dial(2, &address, Purpose::Replication).await.unwrap();

    // The second request continues the first, and differs only in its term.
    let later = AppendEntriesRequest { vote: Vote::new_committed(2, 1), ..append_after(1, 1) };
    let frames = [append_after(0, 1), later].map(|append| message::encode_append(&append).into());
    connection.writer.send_all(&frames).await.unwrap();

    let mut inbox = RequestInbox::new(accepted.recv().await.unwrap().reader);
    assert_eq!(inbox.recv().await.unwrap(), frames[0]);
    assert_eq!(inbox.merge_into(&mut append_after(0, 1)), 0);
    assert_eq!(inbox.recv().await.unwrap(), frames[1]);
}

#[tokio::test]
async fn t2_a_response_is_validated_before_openraft_sees_it() {
    let two = transport(2).await;
    let mut accepted = two.accept(Purpose::Election);
    let (mut client, _factory) = client(transport(1).await, &two, Purpose::Election).await;

    // The peer claims to have voted for this node in a term in which this node never campaigned.
    let lie = RaftResponse::Vote(VoteResponse::new(Vote::new(9, 1), None, false));
    tokio::spawn(async move { respond(&mut accepted, 1, lie).await });

    // Only the term is kept: the vote becomes one for the peer itself.
    let response = client.vote(VoteRequest::new(Vote::new(1, 1), None), RPCOption::new(SOON)).await;
    assert_eq!(response.unwrap().vote, Vote::new(9, 2));
}
