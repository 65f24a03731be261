//! The server side of Raft's RPCs: handles the requests that peers send to this node.
//!
//! Each connection has a task that handles its requests in order. Votes, heartbeats, entries and
//! snapshots use separate connections, so that a heartbeat does not wait behind a megabyte of
//! entries. A request passes through three steps:
//!
//! - `serve_connection` decodes it, and merges it with any entries that have queued up behind it.
//! - `screen` stops it if it is invalid, if its sender leads without committed entries, or if it
//!   announces a snapshot that does not fit on the disk.
//! - `respond` passes it to openraft, or to the [`Elector`] if it asks for a vote.
//!
//! Two requests are special. A heartbeat gets a response even if the disk hangs and openraft with
//! it. A snapshot arrives as an announcement followed by pieces, and gets one response, after it
//! has been installed.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use quorate_api::NodeId;
use quorate_table::PIECE_LEN_MAX;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::inbox::RequestInbox;
use super::message::{
    AppendResponse, LeaderReport, RaftRequest, RaftResponse, SmallRequest, decode_request,
    encode_response,
};
use super::validate::{LogProgress, check_request, term};
use crate::net::advice::choose_history;
use crate::net::connection::Connection;
use crate::net::fault::Direction;
use crate::net::transport::PeerTransport;
use crate::panics::contained;
use crate::raft::election::contacts::Contacts;
use crate::raft::election::driver::Elector;
use crate::raft::election::machine::PeerProcess;
use crate::raft::election::timing::{DISK_TIMEOUT, Timing};
use crate::raft::handles::RaftHandles;
use crate::raft::state_machine::Raft;
use crate::raft::storage::disk_budget::DiskBudget;
use crate::raft::storage::log::store::LogStore;
use crate::raft::storage::snapshot::{DraftPermit, Snapshot, SnapshotDraft, SnapshotStore};
use crate::raft::types::{LogId, SnapshotMeta, TypeConfig, Vote};

/// The time that a heartbeat waits for openraft, which blocks while it saves a vote.
const HEARTBEAT_WAIT: Duration = Duration::from_millis(20);
/// The time that a node waits for the next piece of a snapshot. It cannot write another snapshot
/// meanwhile.
const PIECE_TIMEOUT: Duration = Duration::from_secs(5);

/// Handles Raft requests from peers.
#[derive(Clone)]
pub struct RpcServer {
    raft: Raft,
    log: LogStore,
    disk: DiskBudget,
    elector: Arc<Elector>,
    transport: PeerTransport,
    contacts: Arc<Contacts>,
    timing: Timing,
    /// Receives the leader's snapshots.
    snapshots: Arc<SnapshotStore>,
}

/// The handling of a request before it can reach openraft.
enum Screening {
    Handle,
    Reject(String),
    /// Close the connection without a response.
    Disconnect,
}

/// A snapshot of which pieces are still missing.
struct IncomingSnapshot {
    vote: Vote,
    meta: SnapshotMeta,
    /// The number of pieces that have not arrived yet.
    missing: u32,
    draft: SnapshotDraft,
    /// Keeps the node from writing another snapshot, until this one is installed or dropped.
    permit: DraftPermit,
}

impl RpcServer {
    pub fn new(
        handles: &RaftHandles,
        elector: Arc<Elector>,
        snapshots: Arc<SnapshotStore>,
    ) -> Self {
        Self {
            raft: handles.raft.clone(),
            log: handles.log.clone(),
            disk: handles.disk.clone(),
            elector,
            transport: handles.transport.clone(),
            contacts: handles.contacts.clone(),
            timing: handles.timing,
            snapshots,
        }
    }

    /// Serves every connection of one purpose until the node stops.
    pub async fn serve(self, mut accepted: mpsc::Receiver<Connection>) {
        let mut tasks = tokio::task::JoinSet::new();
        while let Some(connection) = accepted.recv().await {
            tasks.spawn(contained(self.clone().serve_until_closed(connection)));
            while tasks.try_join_next().is_some() {}
        }
    }

    /// Serves a connection, and notifies the elector afterwards if it was the leader's.
    async fn serve_until_closed(self, connection: Connection) {
        let peer = PeerProcess { node: connection.peer, incarnation: connection.peer_incarnation };
        self.serve_connection(connection).await;

        // The leader's process may have exited, which a probe finds out sooner than a timeout.
        if self.contacts.leader().is_some_and(|leader| leader.node == peer.node) {
            self.elector.leader_disconnected(peer);
        }
    }

    /// Handles one connection's requests, until the connection fails or has to be closed.
    async fn serve_connection(&self, mut connection: Connection) {
        let peer = connection.peer;
        let mut inbox = RequestInbox::new(connection.reader);
        let mut incoming = None;
        loop {
            let received = match incoming {
                Some(IncomingSnapshot { vote, .. }) => self.next_piece(&mut inbox, vote).await,
                None => inbox.recv().await.ok(),
            };
            let Some(bytes) = received else { return };
            self.contacts.heard(peer);
            self.transport.note_message(peer, Direction::Incoming, bytes.len());

            let mut request = match decode_request(bytes) {
                Ok(request) => request,
                Err(e) => return tracing::warn!(peer, "{e}"),
            };
            let is_heartbeat = matches!(request, RaftRequest::Heartbeat(..));

            // Entries that have queued up behind these share their sync (protocol C20).
            let mut request_count = 1;
            if let RaftRequest::Append(append) = &mut request {
                request_count += inbox.merge_into(append);
            }

            let response = match self.screen(&request, peer).await {
                Screening::Handle => self.respond(request, &mut incoming).await,
                Screening::Reject(reason) => Some(RaftResponse::Rejected(reason)),
                Screening::Disconnect => return,
            };
            let Some(mut response) = response else { continue };
            if is_heartbeat {
                response =
                    RaftResponse::WithCapacity(self.disk.state().capacity, Box::new(response));
            }

            // The leader matches responses by counting, so each merged request needs its own.
            let responses = vec![encode_response(&response).into(); request_count];
            if connection.writer.send_all(&responses).await.is_err() {
                return;
            }
        }
    }

    /// Waits for the next piece of a snapshot. Returns `None` if the sender has disconnected,
    /// stalled or been deposed. Giving up matters, because an unfinished snapshot blocks that of
    /// the next leader (protocol S4).
    async fn next_piece(&self, inbox: &mut RequestInbox, sender: Vote) -> Option<Bytes> {
        let mut metrics = self.raft.server_metrics();
        let deposed = metrics.wait_until(|own| own.vote.leader_id().term > sender.leader_id().term);
        tokio::select! {
            biased;
            _ = deposed => None,
            piece = timeout(PIECE_TIMEOUT, inbox.recv()) => piece.ok()?.ok(),
        }
    }

    /// Decides whether a request may be handled.
    async fn screen(&self, request: &RaftRequest, peer: NodeId) -> Screening {
        let own = self.own_progress();
        if let Err(error) = check_request(request, peer, own) {
            tracing::warn!(peer, "a Raft message was rejected: {error}");
            return Screening::Reject(error);
        }

        // To follow this leader would lose acknowledged writes, so it is rejected permanently.
        if self.leader_lacks_committed(request, own) {
            self.transport.reject(peer, &lost_writes_message(peer, self.transport.identity().node));
            return Screening::Disconnect;
        }

        // A rejection would not stop the snapshot, because the leader reads no response before it
        // has sent all pieces. It does notice a closed connection.
        if self.lacks_room_for_snapshot(request).await {
            return Screening::Disconnect;
        }

        Screening::Handle
    }

    fn own_progress(&self) -> LogProgress {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        LogProgress { term: metrics.current_term, committed: metrics.local_committed }
    }

    /// Returns whether a leader's log lacks an entry that this node knows to be committed. Raft
    /// rules that out, unless some node runs on an older copy of its data directory (protocol T9).
    /// openraft would not notice, and would assume that the two logs match.
    fn leader_lacks_committed(&self, request: &RaftRequest, own: LogProgress) -> bool {
        let (RaftRequest::Append(append) | RaftRequest::Heartbeat(append, _)) = request else {
            return false;
        };
        let Some(committed) = own.committed else { return false };

        // Every entry that the request mentions is in the leader's log.
        let entries = append.entries.iter().map(|entry| entry.log_id);
        let mut mentioned = entries.chain(append.prev_log_id).chain(append.leader_commit);
        if !mentioned.any(|entry| contradicts(entry, committed)) {
            return false;
        }

        // A deposed leader may legitimately lack entries. Check the contacts as well as the stored
        // vote, because this node hears from a new leader before that leader's vote is on disk.
        let sender_term = append.vote.leader_id().term;
        let is_deposed = self.contacts.leader().is_some_and(|leader| leader.term > sender_term)
            || self.later_vote(&append.vote).is_some();
        !is_deposed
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
        let response = match request {
            RaftRequest::Heartbeat(request, report) => self.heartbeat(request, report).await,

            // While its disk hangs, a node rejects everything but heartbeats. Otherwise each
            // request would hold its connection and its entries until the disk recovers.
            _ if self.log.sync_times().stall() >= DISK_TIMEOUT => {
                rejected("this server's disk hangs")
            }

            RaftRequest::Append(request) => self.append(request).await,
            RaftRequest::Other(SmallRequest::Vote(request)) => {
                match self.elector.vote(request).await {
                    Ok(response) => RaftResponse::Vote(response),
                    Err(e) => rejected(e),
                }
            }
            RaftRequest::Other(SmallRequest::PreVote(request)) => {
                RaftResponse::Vote(self.elector.pre_vote(request))
            }
            RaftRequest::Other(SmallRequest::Transfer(request)) => {
                self.elector.note_transfer(&request);
                match self.raft.handle_transfer_leader(request).await {
                    Ok(response) => RaftResponse::Transfer(response),
                    Err(e) => rejected(e),
                }
            }
            RaftRequest::Other(SmallRequest::Snapshot { vote, meta, pieces }) => {
                self.begin_snapshot(incoming, vote, meta, pieces).await?
            }
            RaftRequest::Piece(piece) => self.add_piece(incoming, piece).await?,
        };
        Some(response)
    }

    /// Responds to a leader's entries, once they are on disk.
    async fn append(&self, request: AppendEntriesRequest<TypeConfig>) -> RaftResponse {
        // A deposed leader's request must not postpone an election. It still goes to openraft,
        // which responds with the later vote.
        if self.later_vote(&request.vote).is_none() {
            self.record_leader_contact(&request);
        }

        // Wait for room on the disk, but respond well before the leader's request times out.
        if !request.entries.is_empty()
            && !self.disk.may_append()
            && timeout(DISK_TIMEOUT / 2, self.disk.wait_to_append()).await.is_err()
        {
            return rejected("this server's disk has no room for more entries");
        }

        match self.raft.append_entries(request).await {
            Ok(result) => RaftResponse::Append(result.into()),
            Err(e) => rejected(e),
        }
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
        if !report.has_majority {
            return self.alive_response();
        }

        // This node may have heard a later leader whose vote is not on its disk yet.
        let is_latest_leader = self.record_leader_contact(&request);
        if !is_latest_leader {
            return self.alive_response();
        }
        self.contacts.set_report(report);

        // If the disk hangs, heartbeats would pile up in openraft's queue.
        if self.log.stall() >= self.timing.election_max {
            return self.alive_response();
        }

        match timeout(HEARTBEAT_WAIT, self.raft.append_entries(request)).await {
            Ok(Ok(result)) => RaftResponse::Append(result.into()),
            Ok(Err(e)) => rejected(e),
            Err(_elapsed) => self.alive_response(),
        }
    }

    /// Returns the response to a heartbeat that openraft has not processed.
    fn alive_response(&self) -> RaftResponse {
        RaftResponse::Alive { stall_ms: self.log.stall().as_millis() as u64 }
    }

    /// Returns this node's stored vote, if its term is later than that of `vote`.
    fn later_vote(&self, vote: &Vote) -> Option<Vote> {
        self.log.stored_vote().filter(|stored| stored.leader_id().term > vote.leader_id().term)
    }

    /// Records contact with a leader, and its commit index. Returns false, and records neither, if
    /// a later leader is known.
    fn record_leader_contact(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        if !self.contacts.heard_leader(&request.vote) {
            return false;
        }

        let leader_term = request.vote.leader_id().term;
        let age = Duration::ZERO;
        self.contacts.heard_commit(leader_term, request.leader_commit, age);
        true
    }
}

/// Receiving a snapshot. Each step returns `None` while pieces are missing, and a failed step
/// discards the snapshot.
impl RpcServer {
    /// Handles the announcement of a snapshot.
    async fn begin_snapshot(
        &self,
        incoming: &mut Option<IncomingSnapshot>,
        vote: Vote,
        meta: SnapshotMeta,
        pieces: u32,
    ) -> Option<RaftResponse> {
        // An incomplete snapshot on this connection holds the permit that the new one waits for.
        *incoming = None;
        let permit = self.snapshots.reserve().await;

        let draft = match self.snapshots.receive(|store| store.draft()).await {
            Ok(draft) => draft,
            Err(e) => return Some(rejected(e)),
        };
        let snapshot = IncomingSnapshot { vote, meta, missing: pieces, draft, permit };
        self.install_if_complete(incoming, snapshot).await
    }

    /// Writes the next piece of the announced snapshot to disk.
    async fn add_piece(
        &self,
        incoming: &mut Option<IncomingSnapshot>,
        piece: Bytes,
    ) -> Option<RaftResponse> {
        let Some(IncomingSnapshot { vote, meta, missing, mut draft, permit }) = incoming.take()
        else {
            return Some(rejected("no snapshot was announced"));
        };
        debug_assert!(missing > 0, "the complete snapshot {meta:?} awaits another piece");

        let writing = self.snapshots.receive(move |_| {
            draft.push(&piece)?;
            Ok(draft)
        });
        let draft = match writing.await {
            Ok(draft) => draft,
            Err(e) => return Some(rejected(e)),
        };
        let snapshot = IncomingSnapshot { vote, meta, missing: missing - 1, draft, permit };
        self.install_if_complete(incoming, snapshot).await
    }

    /// Installs a snapshot that is complete, or else keeps it in `incoming` for the next piece.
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
            Err(e) => return Some(rejected(format!("the snapshot cannot be read: {e}"))),
        };

        let response = match self.raft.install_full_snapshot(arrived.vote, snapshot).await {
            Ok(response) => response,
            Err(e) => return Some(rejected(e)),
        };

        // Dropping the future leaves the deletion running, so the leader does not wait for it.
        drop(self.snapshots.on_disk(|store| store.delete_garbage()));
        Some(RaftResponse::Snapshot(response))
    }
}

fn rejected(reason: impl ToString) -> RaftResponse {
    RaftResponse::Rejected(reason.to_string())
}

/// Returns whether no log can have both entries. In one log, each index has one term, and the terms
/// never decrease.
fn contradicts(entry: LogId, committed: LogId) -> bool {
    match entry.index().cmp(&committed.index()) {
        Ordering::Less => term(entry) > term(committed),
        Ordering::Equal => term(entry) != term(committed),
        Ordering::Greater => term(entry) < term(committed),
    }
}

/// Returns the message that both nodes log when a leader lacks committed entries.
fn lost_writes_message(leader: NodeId, me: NodeId) -> String {
    format!(
        "server {leader} was elected without writes that server {me} knows to be committed, so \
         some server runs on an older copy of its data directory. {}",
        choose_history(me)
    )
}
