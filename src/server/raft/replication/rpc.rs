//! The server side of Raft's RPCs, and the validation of messages from peers (protocol T2).
//!
//! A connection carries one request at a time. Each purpose has its own connection, so that
//! heartbeats and votes do not wait behind a megabyte of log entries.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use openraft::EntryPayload;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use quorate_api::NodeId;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::message::{
    AppendResponse, CAPACITY_SINCE_VERSION, LeaderReport, RaftRequest, RaftResponse, SmallRequest,
    decode_request, encode_response,
};
use crate::net::link::Link;
use crate::net::links::{Links, choose_history};
use crate::panics::contained;
use crate::raft::election::driver::Elector;
use crate::raft::election::leadership::{Contacts, DISK_TIMEOUT, ElectedLeader, Timing};
use crate::raft::election::machine::PeerProcess;
use crate::raft::state_machine::Raft;
use crate::raft::storage::disk_budget::DiskBudget;
use crate::raft::storage::log::store::LogStore;
use crate::raft::storage::snapshot::{DraftPermit, Snapshot, SnapshotDraft, SnapshotStore};
use crate::raft::storage::snapshot_format::PIECE_LEN_MAX;
use crate::raft::types::{
    LOG_COMMAND_LEN_MAX, LogEntry, LogId, RaftMembership, SnapshotMeta, TypeConfig, Vote,
};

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
    pub links: Links,
    pub contacts: Arc<Contacts>,
    pub timing: Timing,
    /// Receives the leader's snapshots.
    pub snapshots: Arc<SnapshotStore>,
}

impl RpcServer {
    /// Serves every connection of one purpose until the node stops.
    pub async fn serve(self, mut links: mpsc::Receiver<Link>) {
        let mut open = tokio::task::JoinSet::new();
        while let Some(link) = links.recv().await {
            open.spawn(contained(self.clone().serve_until_closed(link)));
            while open.try_join_next().is_some() {}
        }
    }

    async fn serve_until_closed(self, link: Link) {
        let peer = PeerProcess { node: link.peer, incarnation: link.peer_incarnation };
        self.serve_link(link).await;
        if self.contacts.leader().is_some_and(|leader| leader.node == peer.node) {
            self.elector.leader_disconnected(peer);
        }
    }

    async fn serve_link(&self, mut link: Link) {
        let mut incoming = None;
        loop {
            let received = match incoming {
                Some(_) => timeout(PIECE_TIMEOUT, link.reader.recv())
                    .await
                    .unwrap_or_else(|late| Err(late.into())),
                None => link.reader.recv().await,
            };
            let Ok(bytes) = received else { return };
            self.contacts.heard(link.peer);
            let request = match decode_request(bytes) {
                Ok(request) => request,
                Err(e) => return tracing::warn!(peer = link.peer, "{e}"),
            };
            let own = self.progress();
            let reports_capacity = matches!(request, RaftRequest::Heartbeat(..))
                && link.version >= CAPACITY_SINCE_VERSION;
            let response = match check_request(&request, link.peer, own) {
                Ok(()) if self.lacks_committed(&request, own) => {
                    return self
                        .links
                        .reject(link.peer, &lost_writes(link.peer, self.links.identity().node));
                }
                // The leader reads no response before it has sent all pieces, but it notices when
                // the connection closes.
                Ok(()) if self.lacks_room_for_snapshot(&request).await => return,
                Ok(()) => self.respond(request, &mut incoming).await,
                Err(error) => {
                    tracing::warn!(peer = link.peer, "a Raft message was rejected: {error}");
                    Some(RaftResponse::Rejected(error))
                }
            };
            let Some(mut response) = response else { continue };
            if reports_capacity {
                response =
                    RaftResponse::WithCapacity(self.disk.state().capacity, Box::new(response));
            }
            if link.writer.send(&encode_response(&response)).await.is_err() {
                return;
            }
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
            RaftRequest::Other(SmallRequest::Transfer(request)) => self
                .raft
                .handle_transfer_leader(request)
                .await
                .map_or_else(|e| rejected(&e), RaftResponse::Transfer),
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
        if !report.has_majority {
            let term = request.vote.leader_id().term;
            let first_timeout = self.timing.election_limit();
            self.contacts.replication().note_no_quorum(term, first_timeout, Instant::now());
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

/// How far a peer's term may be ahead of this node's term. No real cluster has that many elections.
const TERMS_AHEAD_MAX: u64 = 1 << 40;
/// The highest allowed log index, so that later indexes cannot overflow.
const INDEX_MAX: u64 = 1 << 63;

/// This node's term, and the last entry that it knows to be committed.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogProgress {
    pub term: u64,
    pub committed: Option<LogId>,
}

/// Validates a request from this peer. openraft trusts its peers: a gap in the entries would crash
/// its task, and a term close to `u64::MAX` would prevent all later elections.
pub fn check_request(request: &RaftRequest, peer: NodeId, own: LogProgress) -> Result<(), String> {
    match request {
        RaftRequest::Append(append) | RaftRequest::Heartbeat(append, _) => {
            check_vote(&append.vote, true, peer, own.term)?;
            check_append(append)
        }
        RaftRequest::Other(SmallRequest::Vote(election) | SmallRequest::PreVote(election)) => {
            check_vote(&election.vote, false, peer, own.term)?;
            check_term(election.last_log_id, &election.vote)
        }
        RaftRequest::Other(SmallRequest::Transfer(transfer)) => {
            check_vote(transfer.from_leader(), true, peer, own.term)
        }
        RaftRequest::Other(SmallRequest::Snapshot { vote, meta, .. }) => {
            check_vote(vote, true, peer, own.term)?;
            check_snapshot(vote, meta, own.committed)
        }
        RaftRequest::Piece(_) => Ok(()),
    }
}

/// Validates this peer's response to a request that was sent under this vote, and corrects an
/// impossible vote in it.
pub fn check_response(
    response: &mut RaftResponse,
    peer: NodeId,
    sent: &Vote,
) -> Result<(), String> {
    let vote = match response {
        RaftResponse::Append(AppendResponse::HigherVote(vote)) => vote,
        RaftResponse::Vote(reply) => &mut reply.vote,
        RaftResponse::Snapshot(reply) => &mut reply.vote,
        RaftResponse::WithCapacity(_, response) => return check_response(response, peer, sent),
        RaftResponse::Append(AppendResponse::Success | AppendResponse::Conflict)
        | RaftResponse::Transfer(_)
        | RaftResponse::Alive { .. }
        | RaftResponse::Rejected(_) => return Ok(()),
    };
    let term = vote.leader_id().term;
    let own = sent.leader_id();
    // If the response has a vote for this node in a later term, keep only the term. A leader that
    // adopted that vote would stop leading, while its heartbeats would still prevent an election.
    if vote.leader_id().voted_for == own.voted_for && term > own.term {
        *vote = Vote::new(term, peer);
    }
    check_distance(term, own.term)
}

/// Checks that the entries are consecutive, and that none has a later term than their sender.
pub fn check_append(append: &AppendEntriesRequest<TypeConfig>) -> Result<(), String> {
    // The request of a deposed 0.3.0 leader may carry the commit index of a newer leader (openraft
    // #2245). The follower would then treat its own, different entry at that index as committed.
    check_term(append.leader_commit, &append.vote)?;
    let mut last = append.prev_log_id;
    for entry in &append.entries {
        let next = last.map_or(Some(0), |last| last.index().checked_add(1));
        if Some(entry.log_id.index()) != next || term(entry.log_id) < last.map_or(0, term) {
            return Err(format!(
                "entry {} does not follow the one before it",
                entry.log_id.index()
            ));
        }
        check_payload(entry)?;
        last = Some(entry.log_id);
    }
    check_term(last, &append.vote)
}

fn check_payload(entry: &LogEntry) -> Result<(), String> {
    match &entry.payload {
        EntryPayload::Normal(proposal) if proposal.bytes().len() > LOG_COMMAND_LEN_MAX => {
            Err(format!("entry {} is too long", entry.log_id.index()))
        }
        EntryPayload::Membership(membership) => check_membership(membership),
        EntryPayload::Normal(_) | EntryPayload::Blank => Ok(()),
    }
}

/// Checks that there is a set of voters. Decoding has checked that no set is empty, and that each
/// voter has an address.
fn check_membership(membership: &RaftMembership) -> Result<(), String> {
    if membership.get_joint_config().is_empty() {
        Err("a membership without voters".to_owned())
    } else {
        Ok(())
    }
}

fn check_snapshot(
    vote: &Vote,
    meta: &SnapshotMeta,
    committed: Option<LogId>,
) -> Result<(), String> {
    check_term(meta.last_log_id, vote)?;
    check_membership(meta.last_membership.membership())?;
    let Some(last) = meta.last_log_id else {
        return Err("the snapshot covers no log entries".to_owned());
    };
    let contradicts =
        committed.is_some_and(|committed| last > committed && last.index() <= committed.index());
    if contradicts || last.index() > INDEX_MAX {
        return Err(format!("the snapshot ends at the impossible index {}", last.index()));
    }
    Ok(())
}

/// Checks that a peer presents its own vote, as a leader or as a candidate.
fn check_vote(vote: &Vote, leads: bool, peer: NodeId, own_term: u64) -> Result<(), String> {
    let candidate = vote.leader_id();
    if candidate.voted_for != peer || vote.is_committed() != leads {
        return Err(format!("the peer sent a vote that is not its own: {vote}"));
    }
    check_distance(candidate.term, own_term)
}

fn check_distance(term: u64, own_term: u64) -> Result<(), String> {
    if term > own_term.saturating_add(TERMS_AHEAD_MAX) {
        return Err(format!("its term {term} is too far ahead of {own_term}"));
    }
    Ok(())
}

/// Checks that an entry is not newer than the vote of the peer that mentions it.
fn check_term(entry: Option<LogId>, vote: &Vote) -> Result<(), String> {
    match entry {
        Some(entry) if term(entry) > vote.leader_id().term => {
            Err(format!("entry {} has a later term than {vote}", entry.index()))
        }
        _ => Ok(()),
    }
}

fn term(entry: LogId) -> u64 {
    entry.committed_leader_id().term
}
