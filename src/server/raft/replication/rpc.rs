//! The server side of Raft's RPCs.
//!
//! A connection's requests are handled in order. Each purpose has its own connection, so that
//! heartbeats and votes do not wait behind a megabyte of log entries.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use quorate_api::NodeId;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::inbox::RequestInbox;
use super::message::{
    AppendResponse, LeaderReport, RaftRequest, RaftResponse, SmallRequest, decode_request,
    encode_response,
};
use super::validate::{LogProgress, check_request, term};
use crate::net::connection::Connection;
use crate::net::fault::Direction;
use crate::net::transport::{PeerTransport, choose_history};
use crate::panics::contained;
use crate::raft::election::contacts::{Contacts, ElectedLeader};
use crate::raft::election::driver::Elector;
use crate::raft::election::leadership::{DISK_TIMEOUT, Timing};
use crate::raft::election::machine::PeerProcess;
use crate::raft::state_machine::Raft;
use crate::raft::storage::disk_budget::DiskBudget;
use crate::raft::storage::log::store::LogStore;
use crate::raft::storage::snapshot::{DraftPermit, Snapshot, SnapshotDraft, SnapshotStore};
use crate::raft::storage::snapshot_format::PIECE_LEN_MAX;
use crate::raft::types::{LogId, SnapshotMeta, TypeConfig, Vote};

/// How long a heartbeat waits for openraft, which blocks while it saves a vote.
const HEARTBEAT_WAIT: Duration = Duration::from_millis(20);
/// How long a node waits for the next piece of a snapshot. It cannot write another snapshot
/// meanwhile.
const PIECE_TIMEOUT: Duration = Duration::from_secs(5);

/// Handles Raft requests from peers.
#[derive(Clone)]
pub struct RpcServer {
    pub raft: Raft,
    pub log: LogStore,
    pub disk: DiskBudget,
    pub elector: Arc<Elector>,
    pub transport: PeerTransport,
    pub contacts: Arc<Contacts>,
    pub timing: Timing,
    /// Receives the leader's snapshots.
    pub snapshots: Arc<SnapshotStore>,
}

impl RpcServer {
    /// Serves every connection of one purpose until the node stops.
    pub async fn serve(self, mut accepted: mpsc::Receiver<Connection>) {
        let mut open = tokio::task::JoinSet::new();
        while let Some(connection) = accepted.recv().await {
            open.spawn(contained(self.clone().serve_until_closed(connection)));
            while open.try_join_next().is_some() {}
        }
    }

    async fn serve_until_closed(self, connection: Connection) {
        let peer = PeerProcess { node: connection.peer, incarnation: connection.peer_incarnation };
        self.serve_connection(connection).await;
        if self.contacts.leader().is_some_and(|leader| leader.node == peer.node) {
            self.elector.leader_disconnected(peer);
        }
    }

    async fn serve_connection(&self, mut connection: Connection) {
        let mut inbox = RequestInbox::new(connection.reader);
        let mut incoming = None;
        loop {
            let received = match incoming {
                Some(IncomingSnapshot { vote, .. }) => self.next_piece(&mut inbox, vote).await,
                None => inbox.recv().await.ok(),
            };
            let Some(bytes) = received else { return };
            self.contacts.heard(connection.peer);
            self.transport.note_message(connection.peer, Direction::Incoming, bytes.len());
            let mut request = match decode_request(bytes) {
                Ok(request) => request,
                Err(e) => return tracing::warn!(peer = connection.peer, "{e}"),
            };
            let mut request_count = 1;
            if let RaftRequest::Append(append) = &mut request {
                request_count += inbox.merge_into(append);
            }
            let own = self.progress();
            let reports_capacity = matches!(request, RaftRequest::Heartbeat(..));
            let response = match check_request(&request, connection.peer, own) {
                Ok(()) if self.lacks_committed(&request, own) => {
                    return self.transport.reject(
                        connection.peer,
                        &lost_writes(connection.peer, self.transport.identity().node),
                    );
                }
                // The leader reads no response before it has sent all pieces, but it notices when
                // the connection closes.
                Ok(()) if self.lacks_room_for_snapshot(&request).await => return,
                Ok(()) => self.respond(request, &mut incoming).await,
                Err(error) => {
                    tracing::warn!(peer = connection.peer, "a Raft message was rejected: {error}");
                    Some(RaftResponse::Rejected(error))
                }
            };
            let Some(mut response) = response else { continue };
            if reports_capacity {
                response =
                    RaftResponse::WithCapacity(self.disk.state().capacity, Box::new(response));
            }
            let responses = vec![encode_response(&response).into(); request_count];
            if connection.writer.send_all(&responses).await.is_err() {
                return;
            }
        }
    }

    /// Waits for the next piece of a snapshot. Returns `None` if its sender has disconnected,
    /// stalled or been deposed, because the next leader's snapshot has to wait for this one
    /// (protocol S4).
    async fn next_piece(&self, inbox: &mut RequestInbox, sender: Vote) -> Option<Bytes> {
        let mut metrics = self.raft.server_metrics();
        let deposed = metrics.wait_until(|own| own.vote.leader_id().term > sender.leader_id().term);
        tokio::select! {
            biased;
            _ = deposed => None,
            piece = timeout(PIECE_TIMEOUT, inbox.recv()) => piece.ok()?.ok(),
        }
    }

    fn progress(&self) -> LogProgress {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        LogProgress { term: metrics.current_term, committed: metrics.local_committed }
    }

    /// Returns whether a leader's log lacks an entry that this node knows to be committed (protocol
    /// T9). openraft would assume that the two logs match.
    fn lacks_committed(&self, request: &RaftRequest, own: LogProgress) -> bool {
        let (RaftRequest::Append(append) | RaftRequest::Heartbeat(append, _), Some(committed)) =
            (request, own.committed)
        else {
            return false;
        };
        let entries = append.entries.iter().map(|entry| entry.log_id);
        let mut named = entries.chain(append.prev_log_id).chain(append.leader_commit);
        // A deposed leader may legitimately lack entries. Check the contacts as well as the stored
        // vote, because this node hears from a new leader before that leader's vote is on disk.
        let is_deposed = || {
            let is_later = |leader: ElectedLeader| leader.term > append.vote.leader_id().term;
            self.contacts.leader().is_some_and(is_later) || self.later_vote(&append.vote).is_some()
        };
        named.any(|entry| contradicts(entry, committed)) && !is_deposed()
    }

    /// Returns whether a request announces a snapshot that does not fit on this node's disk.
    async fn lacks_room_for_snapshot(&self, request: &RaftRequest) -> bool {
        let RaftRequest::Other(SmallRequest::Snapshot { pieces, .. }) = request else {
            return false;
        };
        let bytes = u64::from(*pieces) * PIECE_LEN_MAX as u64;
        let has_room =
            self.snapshots.on_disk(move |store| Ok(store.has_room(bytes))).await.unwrap_or(false);
        if !has_room {
            tracing::warn!(
                bytes,
                "this server cannot catch up in cp: make room on its disk for the leader's snapshot"
            );
        }
        !has_room
    }

    /// Handles a request. Returns `None` if no response is due yet, as in the middle of a snapshot.
    async fn respond(
        &self,
        request: RaftRequest,
        incoming: &mut Option<IncomingSnapshot>,
    ) -> Option<RaftResponse> {
        let rejected = |e: &dyn std::fmt::Display| RaftResponse::Rejected(e.to_string());
        Some(match request {
            RaftRequest::Heartbeat(request, report) => self.heartbeat(request, report).await,
            // Otherwise each request would hold its connection and its entries until the disk
            // recovers.
            _ if self.log.sync_times().stall() >= DISK_TIMEOUT => {
                rejected(&"this server's disk hangs")
            }
            RaftRequest::Append(request) => {
                if self.later_vote(&request.vote).is_none() {
                    self.heard_leader(&request);
                }
                if !request.entries.is_empty()
                    && !self.disk.may_append()
                    && timeout(DISK_TIMEOUT / 2, self.disk.wait_to_append()).await.is_err()
                {
                    return Some(rejected(&"this server's disk has no room for more entries"));
                }
                self.raft
                    .append_entries(request)
                    .await
                    .map_or_else(|e| rejected(&e), |result| RaftResponse::Append(result.into()))
            }
            RaftRequest::Other(SmallRequest::Vote(request)) => {
                self.elector.vote(request).await.map_or_else(|e| rejected(&e), RaftResponse::Vote)
            }
            RaftRequest::Other(SmallRequest::PreVote(request)) => {
                RaftResponse::Vote(self.elector.pre_vote(request))
            }
            RaftRequest::Other(SmallRequest::Transfer(request)) => {
                self.elector.note_transfer(&request);
                let result = self.raft.handle_transfer_leader(request).await;
                result.map_or_else(|e| rejected(&e), RaftResponse::Transfer)
            }
            RaftRequest::Other(SmallRequest::Snapshot { vote, meta, pieces }) => {
                // Discard any incomplete snapshot on this connection.
                *incoming = None;
                let permit = self.snapshots.reserve().await;
                match self.snapshots.receive(|store| store.draft()).await {
                    Ok(draft) => {
                        let snapshot =
                            IncomingSnapshot { vote, meta, missing: pieces, draft, permit };
                        self.install_if_complete(incoming, snapshot).await?
                    }
                    Err(e) => rejected(&e),
                }
            }
            RaftRequest::Piece(piece) => {
                let Some(IncomingSnapshot { vote, meta, missing, mut draft, permit }) =
                    incoming.take()
                else {
                    return Some(RaftResponse::Rejected("no snapshot was announced".into()));
                };
                match self.snapshots.receive(move |_| draft.push(&piece).map(|()| draft)).await {
                    Ok(draft) => {
                        let snapshot =
                            IncomingSnapshot { vote, meta, missing: missing - 1, draft, permit };
                        self.install_if_complete(incoming, snapshot).await?
                    }
                    Err(e) => rejected(&e),
                }
            }
        })
    }

    /// Responds to a heartbeat without waiting for the disk (protocol C14).
    async fn heartbeat(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
        report: LeaderReport,
    ) -> RaftResponse {
        // Linearizable reads rely on this check. A vote is granted only once it is stored, so if no
        // later vote is stored, this node has not helped to elect a later leader.
        if let Some(later) = self.later_vote(&request.vote) {
            return RaftResponse::Append(AppendResponse::HigherVote(later));
        }
        // Hide the heartbeats of a leader without a majority from openraft, which would abandon
        // this node's campaign at each of them.
        if report.has_majority && self.heard_leader(&request) {
            self.contacts.set_report(report);
            // If the disk hangs, heartbeats would pile up in openraft's queue.
            if self.log.stall() < self.timing.election_max
                && let Ok(response) =
                    timeout(HEARTBEAT_WAIT, self.raft.append_entries(request)).await
            {
                return match response {
                    Ok(result) => RaftResponse::Append(result.into()),
                    Err(e) => RaftResponse::Rejected(e.to_string()),
                };
            }
        }
        RaftResponse::Alive { stall_ms: self.log.stall().as_millis() as u64 }
    }

    /// Returns this node's stored vote, if it is of a later term than this one.
    fn later_vote(&self, vote: &Vote) -> Option<Vote> {
        self.log.stored_vote().filter(|stored| stored.leader_id().term > vote.leader_id().term)
    }

    /// Records contact with a leader. Returns false if a later leader is known.
    fn heard_leader(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        let is_latest = self.contacts.heard_leader(&request.vote);
        if is_latest {
            self.contacts.heard_commit(
                request.vote.leader_id().term,
                request.leader_commit,
                Duration::ZERO,
            );
        }
        is_latest
    }

    /// Installs a snapshot that is complete. Returns none if pieces are missing.
    async fn install_if_complete(
        &self,
        incoming: &mut Option<IncomingSnapshot>,
        arrived: IncomingSnapshot,
    ) -> Option<RaftResponse> {
        if arrived.missing > 0 {
            *incoming = Some(arrived);
            return None;
        }
        let _permit = arrived.permit;
        // Validate the snapshot first, because an error in the state machine would stop this node.
        let snapshot = match self.snapshots.receive(move |_| arrived.draft.finish()).await {
            Ok(snapshot) => Snapshot { meta: arrived.meta, snapshot },
            Err(e) => {
                return Some(RaftResponse::Rejected(format!("the snapshot cannot be read: {e}")));
            }
        };
        Some(match self.raft.install_full_snapshot(arrived.vote, snapshot).await {
            Ok(response) => {
                // The leader need not wait until the old snapshot is deleted.
                drop(self.snapshots.on_disk(|store| store.delete_garbage()));
                RaftResponse::Snapshot(response)
            }
            Err(e) => RaftResponse::Rejected(e.to_string()),
        })
    }
}

/// Returns whether no log can have both entries.
fn contradicts(entry: LogId, committed: LogId) -> bool {
    match entry.index().cmp(&committed.index()) {
        Ordering::Less => term(entry) > term(committed),
        Ordering::Equal => term(entry) != term(committed),
        Ordering::Greater => term(entry) < term(committed),
    }
}

/// Returns the message that both nodes log when a leader lacks committed entries.
fn lost_writes(leader: NodeId, me: NodeId) -> String {
    format!(
        "server {leader} was elected without writes that server {me} knows to be committed, so \
         some server runs on an older copy of its data directory. {}",
        choose_history(me)
    )
}

/// A partially received snapshot.
struct IncomingSnapshot {
    vote: Vote,
    meta: SnapshotMeta,
    missing: u32,
    draft: SnapshotDraft,
    permit: DraftPermit,
}
