//! The messages between Raft nodes: their bytes, the checks of what a peer says, and the server
//! that answers them (protocol T2).
//!
//! A connection carries one request after the other. Each purpose has its own connection, so that
//! heartbeats and votes do not wait behind a megabyte of log.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use openraft::EntryPayload;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use quorate_api::NodeId;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};

use super::leadership::{Contacts, PeerProcess};
use super::log::layout::{self, Damage};
use super::snapshot::{Snapshot, SnapshotDraft, SnapshotStore, on_disk};
use super::state_machine::Raft;
use super::types::{LogEntry, LogId, RaftMembership, STEP_LEN_MAX, SnapshotMeta, TypeConfig, Vote};
use crate::net::link::Link;
use crate::panics::contained;

/// Version of the encoding. Messages of other versions are refused.
pub const RPC_VERSION: u8 = 1;

const KIND_APPEND: u8 = 1;
const KIND_OTHER: u8 = 2;
const KIND_PIECE: u8 = 3;

/// A request from one node's Raft to another's.
pub enum RaftRequest {
    Append(AppendEntriesRequest<TypeConfig>),
    Other(SmallRequest),
    /// The next piece of the snapshot that was announced on this connection. Only the last piece is
    /// answered.
    Piece(Bytes),
}

/// A request without entries.
#[derive(Serialize, Deserialize)]
pub enum SmallRequest {
    Vote(VoteRequest<TypeConfig>),
    PreVote(VoteRequest<TypeConfig>),
    Transfer(TransferLeaderRequest<TypeConfig>),
    /// Announces a snapshot of this many pieces.
    Snapshot {
        vote: Vote,
        meta: SnapshotMeta,
        pieces: u32,
    },
}

#[derive(Serialize, Deserialize)]
pub enum RaftResponse {
    Append(AppendEntriesResponse<TypeConfig>),
    Vote(VoteResponse<TypeConfig>),
    Transfer(TransferLeaderResponse<TypeConfig>),
    Snapshot(SnapshotResponse<TypeConfig>),
    /// There is no answer, for this reason.
    Refused(String),
}

#[derive(Serialize, Deserialize)]
struct AppendHead {
    vote: Vote,
    prev: Option<LogId>,
    commit: Option<LogId>,
    first: u64,
    count: u32,
}

/// Encodes an AppendEntries request. Entries are laid out as on disk, so that a follower's entries
/// share the bytes of the frame.
pub fn encode_append(request: &AppendEntriesRequest<TypeConfig>) -> Vec<u8> {
    let head = AppendHead {
        vote: request.vote,
        prev: request.prev_log_id,
        commit: request.leader_commit,
        first: request.entries.first().map_or(0, |entry| entry.log_id.index()),
        count: request.entries.len() as u32,
    };
    let mut bytes = postcard::to_extend(&head, vec![RPC_VERSION, KIND_APPEND]).expect("it can be encoded");
    for entry in &request.entries {
        let at = bytes.len();
        bytes.put_u32_le(0);
        layout::put_entry(entry, &mut bytes);
        let len = (bytes.len() - at - 4) as u32;
        bytes[at..at + 4].copy_from_slice(&len.to_le_bytes());
    }
    bytes
}

pub fn encode_small(request: &SmallRequest) -> Vec<u8> {
    postcard::to_extend(request, vec![RPC_VERSION, KIND_OTHER]).expect("it can be encoded")
}

pub fn encode_piece(piece: &[u8]) -> Vec<u8> {
    [&[RPC_VERSION, KIND_PIECE], piece].concat()
}

pub fn decode_request(mut bytes: Bytes) -> Result<RaftRequest, Damage> {
    let damage = |e: postcard::Error| Damage(format!("a Raft message cannot be read: {e}"));
    if bytes.len() < 2 || bytes[0] != RPC_VERSION {
        return Err(Damage("a Raft message is of another version".into()));
    }
    let kind = bytes[1];
    bytes.advance(2);
    match kind {
        KIND_APPEND => {
            let (head, rest) = postcard::take_from_bytes::<AppendHead>(&bytes).map_err(damage)?;
            let mut rest = bytes.slice(bytes.len() - rest.len()..);
            let mut entries = Vec::with_capacity((head.count as usize).min(rest.len() / 13 + 1));
            for at in 0..u64::from(head.count) {
                let short = || Damage("a Raft message is cut short".into());
                let len = if rest.len() < 4 { return Err(short()) } else { rest.get_u32_le() as usize };
                if rest.len() < len {
                    return Err(short());
                }
                // [`check_append`] notices wrong indexes.
                entries.push(layout::get_entry(head.first.wrapping_add(at), rest.split_to(len))?);
            }
            Ok(RaftRequest::Append(AppendEntriesRequest {
                vote: head.vote,
                prev_log_id: head.prev,
                entries,
                leader_commit: head.commit,
            }))
        }
        KIND_OTHER => postcard::from_bytes(&bytes).map(RaftRequest::Other).map_err(damage),
        KIND_PIECE => Ok(RaftRequest::Piece(bytes)),
        kind => Err(Damage(format!("a Raft message is of an unknown kind, {kind}"))),
    }
}

pub fn encode_response(response: &RaftResponse) -> Vec<u8> {
    postcard::to_extend(response, vec![RPC_VERSION]).expect("it can be encoded")
}

pub fn decode_response(bytes: &[u8]) -> Result<RaftResponse, Damage> {
    match bytes.split_first() {
        Some((&RPC_VERSION, rest)) => {
            postcard::from_bytes(rest).map_err(|e| Damage(format!("a Raft answer cannot be read: {e}")))
        }
        _ => Err(Damage("a Raft answer is of another version".into())),
    }
}

/// Answers the Raft messages of peers.
#[derive(Clone)]
pub struct RpcServer {
    pub raft: Raft,
    pub contacts: Arc<Contacts>,
    /// Receives the leader's snapshots.
    pub snapshots: Arc<SnapshotStore>,
    /// The leader that closed a connection last.
    pub disconnected: watch::Sender<Option<PeerProcess>>,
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
        let peer = PeerProcess { node: link.peer, run: link.peer_run };
        self.serve_link(link).await;
        if self.raft.server_metrics().borrow_watched().current_leader == Some(peer.node) {
            self.disconnected.send_replace(Some(peer));
        }
    }

    async fn serve_link(&self, mut link: Link) {
        let mut incoming = None;
        loop {
            let Ok(bytes) = link.reader.recv().await else { return };
            self.contacts.heard(link.peer);
            let request = match decode_request(bytes) {
                Ok(request) => request,
                Err(e) => return tracing::warn!(peer = link.peer, "{e}"),
            };
            let response = match check_request(&request, link.peer, self.progress()) {
                Ok(()) => self.answer(request, &mut incoming).await,
                Err(why) => {
                    tracing::warn!(peer = link.peer, "a Raft message is refused: {why}");
                    Some(RaftResponse::Refused(why))
                }
            };
            let Some(response) = response else { continue };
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

    /// Returns none if there is nothing to answer yet.
    async fn answer(&self, request: RaftRequest, incoming: &mut Option<IncomingSnapshot>) -> Option<RaftResponse> {
        let refused = |e: &dyn std::fmt::Display| RaftResponse::Refused(e.to_string());
        Some(match request {
            RaftRequest::Append(request) => match self.raft.append_entries(request).await {
                Ok(response) => {
                    if !matches!(response, AppendEntriesResponse::HigherVote(_)) {
                        self.contacts.heard_leader();
                    }
                    RaftResponse::Append(response)
                }
                Err(e) => refused(&e),
            },
            RaftRequest::Other(SmallRequest::Vote(request)) => {
                self.raft.vote(request).await.map_or_else(|e| refused(&e), RaftResponse::Vote)
            }
            RaftRequest::Other(SmallRequest::PreVote(request)) => {
                self.raft.pre_vote(request).await.map_or_else(|e| refused(&e), RaftResponse::Vote)
            }
            RaftRequest::Other(SmallRequest::Transfer(request)) => {
                self.raft.handle_transfer_leader(request).await.map_or_else(|e| refused(&e), RaftResponse::Transfer)
            }
            RaftRequest::Other(SmallRequest::Snapshot { vote, meta, pieces }) => {
                // An incomplete snapshot on this connection is given up.
                *incoming = None;
                let snapshots = self.snapshots.clone();
                match on_disk(move || snapshots.draft()).await {
                    Ok(draft) => {
                        let snapshot = IncomingSnapshot { vote, meta, missing: pieces, draft };
                        self.install_if_complete(incoming, snapshot).await?
                    }
                    Err(e) => refused(&e),
                }
            }
            RaftRequest::Piece(piece) => {
                let Some(IncomingSnapshot { vote, meta, missing, mut draft }) = incoming.take() else {
                    return Some(RaftResponse::Refused("no snapshot was announced".into()));
                };
                match on_disk(move || draft.receive(&piece).map(|()| draft)).await {
                    Ok(draft) => {
                        let snapshot = IncomingSnapshot { vote, meta, missing: missing - 1, draft };
                        self.install_if_complete(incoming, snapshot).await?
                    }
                    Err(e) => refused(&e),
                }
            }
        })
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
        // Checked before openraft has it: an error in the state machine would end this node.
        let snapshot = match on_disk(move || arrived.draft.finish()).await {
            Ok(snapshot) => Snapshot { meta: arrived.meta, snapshot },
            Err(e) => return Some(RaftResponse::Refused(format!("the snapshot cannot be read: {e}"))),
        };
        Some(match self.raft.install_full_snapshot(arrived.vote, snapshot).await {
            Ok(response) => {
                self.contacts.heard_leader();
                // The leader need not wait until the old snapshot is deleted.
                let snapshots = self.snapshots.clone();
                drop(tokio::task::spawn_blocking(move || snapshots.delete_garbage()));
                RaftResponse::Snapshot(response)
            }
            Err(e) => RaftResponse::Refused(e.to_string()),
        })
    }
}

/// A snapshot of which pieces are still to come.
struct IncomingSnapshot {
    vote: Vote,
    meta: SnapshotMeta,
    missing: u32,
    draft: SnapshotDraft,
}

/// How far a peer's term may be ahead of this node's. No cluster has so many elections.
const TERMS_AHEAD_MAX: u64 = 1 << 40;
/// Highest index of a log. The last index of all would have no next one.
const INDEX_MAX: u64 = 1 << 63;

/// This node's term, and the last entry that it knows to be committed.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogProgress {
    pub term: u64,
    pub committed: Option<LogId>,
}

/// Checks a request from this peer. openraft trusts its peers: a gap in the entries would end its
/// task, and a term near the end of the numbers would prevent all later elections.
pub fn check_request(request: &RaftRequest, peer: NodeId, own: LogProgress) -> Result<(), String> {
    match request {
        RaftRequest::Append(append) => {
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

/// Checks this peer's answer to a request that was sent under this vote, and corrects a false vote.
pub fn check_response(response: &mut RaftResponse, peer: NodeId, sent: &Vote) -> Result<(), String> {
    let vote = match response {
        RaftResponse::Append(AppendEntriesResponse::HigherVote(vote)) => vote,
        // Our followers take all entries or none.
        RaftResponse::Append(AppendEntriesResponse::PartialSuccess(_)) => {
            return Err("it has taken a part of the entries".to_owned());
        }
        RaftResponse::Vote(answer) => &mut answer.vote,
        RaftResponse::Snapshot(answer) => &mut answer.vote,
        RaftResponse::Append(AppendEntriesResponse::Success | AppendEntriesResponse::Conflict)
        | RaftResponse::Transfer(_)
        | RaftResponse::Refused(_) => return Ok(()),
    };
    let (term, own) = (vote.leader_id().term, sent.leader_id());
    // Of a vote for this node in a later term, only the term counts. A leader that took the vote
    // would stop leading, while its heartbeats would still prevent an election.
    if vote.leader_id().voted_for == own.voted_for && term > own.term {
        *vote = Vote::new(term, peer);
    }
    check_distance(term, own.term)
}

/// Checks that the entries follow each other, and that none of them is newer than the leader that
/// sends them.
pub fn check_append(append: &AppendEntriesRequest<TypeConfig>) -> Result<(), String> {
    // openraft #2245: the request of an old leader may carry the commit index of a newer one. The
    // follower would take its own, different entry at that index for committed.
    check_term(append.leader_commit, &append.vote)?;
    let mut last = append.prev_log_id;
    for entry in &append.entries {
        let next = last.map_or(Some(0), |last| last.index().checked_add(1));
        if Some(entry.log_id.index()) != next || term(entry.log_id) < last.map_or(0, term) {
            return Err(format!("entry {} does not follow the one before it", entry.log_id.index()));
        }
        check_payload(entry)?;
        last = Some(entry.log_id);
    }
    check_term(last, &append.vote)
}

fn check_payload(entry: &LogEntry) -> Result<(), String> {
    match &entry.payload {
        EntryPayload::Normal(proposal) if proposal.bytes().len() > STEP_LEN_MAX => {
            Err(format!("entry {} is too long", entry.log_id.index()))
        }
        EntryPayload::Membership(membership) => check_membership(membership),
        EntryPayload::Normal(_) | EntryPayload::Blank => Ok(()),
    }
}

/// Checks that each configuration has a voter, and each voter an address.
fn check_membership(membership: &RaftMembership) -> Result<(), String> {
    let voters = membership.get_joint_config().clone();
    let nodes = membership.nodes().map(|(id, node)| (*id, node.clone())).collect::<BTreeMap<_, _>>();
    if voters.is_empty() {
        return Err("a membership without voters".to_owned());
    }
    RaftMembership::new(voters, nodes).map(drop).map_err(|e| e.to_string())
}

fn check_snapshot(vote: &Vote, meta: &SnapshotMeta, committed: Option<LogId>) -> Result<(), String> {
    check_term(meta.last_log_id, vote)?;
    check_membership(meta.last_membership.membership())?;
    let Some(last) = meta.last_log_id else { return Err("a snapshot of nothing".to_owned()) };
    let contradicts = committed.is_some_and(|committed| last > committed && last.index() <= committed.index());
    if contradicts || last.index() > INDEX_MAX {
        return Err(format!("a snapshot up to entry {}, which cannot be", last.index()));
    }
    Ok(())
}

/// Checks that a peer shows its own vote, as a leader or as a candidate.
fn check_vote(vote: &Vote, leads: bool, peer: NodeId, own_term: u64) -> Result<(), String> {
    let candidate = vote.leader_id();
    if candidate.voted_for != peer || vote.is_committed() != leads {
        return Err(format!("it shows a vote that is not its own: {vote}"));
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
            Err(format!("entry {} is of a later term than {vote}", entry.index()))
        }
        _ => Ok(()),
    }
}

fn term(entry: LogId) -> u64 {
    entry.committed_leader_id().term
}
