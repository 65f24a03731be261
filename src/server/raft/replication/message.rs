//! The messages between Raft nodes, and their encoding.
//!
//! Each message has two forms. The node works with [`RaftRequest`] and [`RaftResponse`], which
//! contain openraft's types. The wire has the private [`RequestHead`] and [`ResponseRecord`],
//! encoded with postcard, so that a change in openraft cannot change the format. One frame holds
//! one of these:
//!
//! ```text
//! entries              RequestHead::Append | length, entry | length, entry | ...
//! snapshot piece       RequestHead::Piece | bytes
//! any other request    RequestHead
//! heartbeat response   ResponseRecord::Capacity | ResponseRecord
//! any other response   ResponseRecord
//! ```
//!
//! Entries and pieces follow the header, so that the receiver can use the frame's bytes without
//! copying them. Messages carry no version, because the handshake has negotiated it.
//!
//! As in openraft, a [`Vote`] is a term together with the node that was voted for. A leader sends
//! its own vote where the Raft paper sends its term and id.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use quorate_api::NodeId;
use quorate_table::Damage;
use serde::{Deserialize, Serialize};

use crate::raft::storage::disk_budget::DiskCapacity;
use crate::raft::storage::encoding::as_record;
use crate::raft::storage::log::layout;
use crate::raft::types::{LogId, SnapshotMeta, TypeConfig, Vote};

/// A request from one node's Raft to another's.
#[derive(Debug)]
pub enum RaftRequest {
    Append(AppendEntriesRequest<TypeConfig>),
    /// A request without entries. The follower responds to it even if its disk hangs.
    Heartbeat(AppendEntriesRequest<TypeConfig>, LeaderReport),
    Other(SmallRequest),
    /// The next piece of the snapshot that was announced on this connection. Only the last piece
    /// gets a response.
    Piece(Bytes),
}

/// The leader's view of the cluster, which each heartbeat carries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderReport {
    /// True if a majority responds to the leader. If not, its heartbeats must not prevent an
    /// election.
    pub has_majority: bool,
    /// The members whose disk has long been busy with one write, and for how many milliseconds.
    pub stalls_ms: BTreeMap<NodeId, u64>,
}

/// An election request, or the announcement of a snapshot.
#[derive(Debug)]
pub enum SmallRequest {
    Vote(Candidacy),
    PreVote(Candidacy),
    Transfer(TransferLeaderRequest<TypeConfig>),
    /// Announces a snapshot of this many pieces.
    Snapshot {
        vote: Vote,
        meta: SnapshotMeta,
        pieces: u32,
    },
}

/// A request for a vote or a pre-vote.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Candidacy {
    #[serde(with = "as_record")]
    pub vote: Vote,
    #[serde(with = "as_record")]
    pub last_log_id: Option<LogId>,
    /// True if a leader is transferring the leadership to the candidate.
    pub is_transfer: bool,
}

impl From<VoteRequest<TypeConfig>> for Candidacy {
    fn from(request: VoteRequest<TypeConfig>) -> Self {
        // Avoid `..`, so that a field that openraft adds causes a compile error instead of being
        // dropped.
        let VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        Self { vote, last_log_id, is_transfer: leadership_transfer_from.is_some() }
    }
}

/// The response to AppendEntries. A follower accepts all entries of a request or none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AppendResponse {
    Success,
    /// The follower does not have the entry before the first one. Its hint has a few entries of its
    /// log, which spare the leader a binary search for the last entry that both have.
    Conflict(Option<Vec<LogId>>),
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for AppendResponse {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { log_id: _, hint }) => {
                Self::Conflict(hint.map(|hint| hint.log_ids))
            }
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

/// A response from one node's Raft to another's.
#[derive(Debug)]
pub enum RaftResponse {
    Append(AppendResponse),
    Vote(VoteResponse<TypeConfig>),
    Transfer(TransferLeaderResponse<TypeConfig>),
    Snapshot(SnapshotResponse<TypeConfig>),
    /// The request was rejected, for this reason.
    Rejected(String),
    /// The response to a heartbeat that openraft has not processed. It confirms that the follower
    /// has not voted in a later term, and says how long its disk has been busy with one write.
    Alive {
        stall_ms: u64,
    },
    /// The response to a heartbeat, together with the follower's disk capacity.
    WithCapacity(DiskCapacity, Box<RaftResponse>),
}

/// The header of an encoded request. postcard writes a variant's position instead of its name, so
/// the order of the variants is part of the wire format.
#[derive(Serialize, Deserialize)]
enum RequestHead {
    /// The entries from index `first` on follow, laid out as on disk. `previous` is the entry
    /// before them, and `committed` is the leader's last committed entry.
    Append {
        #[serde(with = "as_record")]
        vote: Vote,
        #[serde(with = "as_record")]
        previous: Option<LogId>,
        #[serde(with = "as_record")]
        committed: Option<LogId>,
        first: u64,
    },
    Vote(Candidacy),
    PreVote(Candidacy),
    Transfer {
        #[serde(with = "as_record")]
        from: Vote,
        to: NodeId,
        #[serde(with = "as_record")]
        last: Option<LogId>,
    },
    Snapshot {
        #[serde(with = "as_record")]
        vote: Vote,
        #[serde(with = "as_record")]
        meta: SnapshotMeta,
        pieces: u32,
    },
    /// The piece follows.
    Piece,
    Heartbeat {
        #[serde(with = "as_record")]
        vote: Vote,
        #[serde(with = "as_record")]
        previous: Option<LogId>,
        #[serde(with = "as_record")]
        committed: Option<LogId>,
        report: LeaderReport,
    },
}

/// An encoded response. The order of its variants is part of the wire format too.
#[derive(Serialize, Deserialize)]
enum ResponseRecord {
    Appended,
    /// A list of [`HintRecord`]s may follow.
    Conflict,
    HigherVote(#[serde(with = "as_record")] Vote),
    Voted {
        #[serde(with = "as_record")]
        vote: Vote,
        is_granted: bool,
        #[serde(with = "as_record")]
        last: Option<LogId>,
    },
    Transferred,
    /// A transfer has failed, because the successor's vote is no longer that of the sender.
    TransferVoteChanged {
        #[serde(with = "as_record")]
        expected: Vote,
        #[serde(with = "as_record")]
        actual: Vote,
    },
    /// A transfer has failed, because the successor's disk lacks entries.
    TransferLogBehind {
        #[serde(with = "as_record")]
        expected: Option<LogId>,
        #[serde(with = "as_record")]
        actual: Option<LogId>,
    },
    SnapshotInstalled(#[serde(with = "as_record")] Vote),
    Rejected(String),
    Alive {
        stall_ms: u64,
    },
    /// One of the other records follows.
    Capacity(DiskCapacity),
}

#[derive(Serialize, Deserialize)]
struct HintRecord(#[serde(with = "as_record")] LogId);

pub fn encode_heartbeat(
    request: &AppendEntriesRequest<TypeConfig>,
    report: LeaderReport,
) -> Vec<u8> {
    let AppendEntriesRequest { vote, prev_log_id: previous, entries: _, leader_commit: committed } =
        *request;
    encode(&RequestHead::Heartbeat { vote, previous, committed, report })
}

/// Encodes a request with its entries. Without entries, the index of the first one is written as 0.
pub fn encode_append(request: &AppendEntriesRequest<TypeConfig>) -> Vec<u8> {
    let AppendEntriesRequest { vote, prev_log_id, ref entries, leader_commit } = *request;
    let first = entries.first().map_or(0, |entry| entry.log_id.index());
    let head = RequestHead::Append { vote, previous: prev_log_id, committed: leader_commit, first };

    let mut bytes = encode(&head);
    for entry in entries {
        layout::put_with_length(entry, &mut bytes);
    }
    bytes
}

pub fn encode_small(request: &SmallRequest) -> Vec<u8> {
    encode(&match request {
        SmallRequest::Vote(candidacy) => RequestHead::Vote(*candidacy),
        SmallRequest::PreVote(candidacy) => RequestHead::PreVote(*candidacy),
        SmallRequest::Transfer(request) => RequestHead::Transfer {
            from: *request.from_leader(),
            to: *request.to_node_id(),
            last: request.last_log_id().copied(),
        },
        SmallRequest::Snapshot { vote, meta, pieces } => {
            RequestHead::Snapshot { vote: *vote, meta: meta.clone(), pieces: *pieces }
        }
    })
}

pub fn encode_piece(piece: &[u8]) -> Vec<u8> {
    [&encode(&RequestHead::Piece), piece].concat()
}

/// Decodes a request, whose entries or piece keep referring to `bytes`. This checks only the
/// encoding: `validate.rs` checks the contents.
pub fn decode_request(mut bytes: Bytes) -> Result<RaftRequest, Damage> {
    let unreadable = |e| Damage(format!("a Raft message cannot be read: {e}"));
    let (head, rest) = postcard::take_from_bytes(&bytes).map_err(unreadable)?;
    bytes.advance(bytes.len() - rest.len());

    Ok(match head {
        RequestHead::Append { vote, previous, committed, first } => {
            let entries = layout::get_entries(first, bytes)?;
            RaftRequest::Append(AppendEntriesRequest {
                vote,
                prev_log_id: previous,
                entries,
                leader_commit: committed,
            })
        }
        RequestHead::Heartbeat { vote, previous, committed, report } => {
            let request = AppendEntriesRequest {
                vote,
                prev_log_id: previous,
                entries: Vec::new(),
                leader_commit: committed,
            };
            RaftRequest::Heartbeat(request, report)
        }
        RequestHead::Vote(candidacy) => RaftRequest::Other(SmallRequest::Vote(candidacy)),
        RequestHead::PreVote(candidacy) => RaftRequest::Other(SmallRequest::PreVote(candidacy)),
        RequestHead::Transfer { from, to, last } => {
            RaftRequest::Other(SmallRequest::Transfer(TransferLeaderRequest::new(from, to, last)))
        }
        RequestHead::Snapshot { vote, meta, pieces } => {
            RaftRequest::Other(SmallRequest::Snapshot { vote, meta, pieces })
        }
        RequestHead::Piece => RaftRequest::Piece(bytes),
    })
}

pub fn encode_response(response: &RaftResponse) -> Vec<u8> {
    encode(&match *response {
        RaftResponse::Append(AppendResponse::Success) => ResponseRecord::Appended,
        RaftResponse::Append(AppendResponse::Conflict(None)) => ResponseRecord::Conflict,
        RaftResponse::Append(AppendResponse::Conflict(Some(ref hint))) => {
            let hint = Vec::from_iter(hint.iter().copied().map(HintRecord));
            return encode(&(ResponseRecord::Conflict, hint));
        }
        RaftResponse::Append(AppendResponse::HigherVote(vote)) => ResponseRecord::HigherVote(vote),
        RaftResponse::Vote(VoteResponse { vote, vote_granted, last_log_id }) => {
            ResponseRecord::Voted { vote, is_granted: vote_granted, last: last_log_id }
        }
        RaftResponse::Transfer(Ok(())) => ResponseRecord::Transferred,
        RaftResponse::Transfer(Err(TransferLeaderError::VoteChanged { expected, actual })) => {
            ResponseRecord::TransferVoteChanged { expected, actual }
        }
        RaftResponse::Transfer(Err(TransferLeaderError::LogNotFlushed { expected, actual })) => {
            ResponseRecord::TransferLogBehind { expected, actual }
        }
        RaftResponse::Snapshot(SnapshotResponse { vote }) => {
            ResponseRecord::SnapshotInstalled(vote)
        }
        RaftResponse::Rejected(ref reason) => ResponseRecord::Rejected(reason.clone()),
        RaftResponse::Alive { stall_ms } => ResponseRecord::Alive { stall_ms },
        RaftResponse::WithCapacity(capacity, ref response) => {
            return [encode(&ResponseRecord::Capacity(capacity)), encode_response(response)]
                .concat();
        }
    })
}

/// Decodes a response. A capacity can wrap only one other record, so a peer cannot make this
/// function recurse.
pub fn decode_response(bytes: &[u8]) -> Result<RaftResponse, Damage> {
    let unreadable = |e| Damage(format!("a Raft response cannot be read: {e}"));
    match postcard::take_from_bytes(bytes).map_err(unreadable)? {
        (ResponseRecord::Capacity(capacity), rest) => {
            let response = to_response(postcard::from_bytes(rest).map_err(unreadable)?)?;
            Ok(RaftResponse::WithCapacity(capacity, Box::new(response)))
        }
        (ResponseRecord::Conflict, rest @ [_, ..]) => {
            let hint = postcard::from_bytes::<Vec<HintRecord>>(rest).map_err(unreadable)?;
            let hint = hint.into_iter().map(|HintRecord(entry)| entry).collect();
            Ok(RaftResponse::Append(AppendResponse::Conflict(Some(hint))))
        }
        (record, _) => to_response(record),
    }
}

fn to_response(record: ResponseRecord) -> Result<RaftResponse, Damage> {
    Ok(match record {
        ResponseRecord::Appended => RaftResponse::Append(AppendResponse::Success),
        ResponseRecord::Conflict => RaftResponse::Append(AppendResponse::Conflict(None)),
        ResponseRecord::HigherVote(vote) => RaftResponse::Append(AppendResponse::HigherVote(vote)),
        ResponseRecord::Voted { vote, is_granted, last } => {
            RaftResponse::Vote(VoteResponse { vote, vote_granted: is_granted, last_log_id: last })
        }
        ResponseRecord::Transferred => RaftResponse::Transfer(Ok(())),
        ResponseRecord::TransferVoteChanged { expected, actual } => {
            RaftResponse::Transfer(Err(TransferLeaderError::VoteChanged { expected, actual }))
        }
        ResponseRecord::TransferLogBehind { expected, actual } => {
            RaftResponse::Transfer(Err(TransferLeaderError::LogNotFlushed { expected, actual }))
        }
        ResponseRecord::SnapshotInstalled(vote) => {
            RaftResponse::Snapshot(SnapshotResponse { vote })
        }
        ResponseRecord::Rejected(reason) => RaftResponse::Rejected(reason),
        ResponseRecord::Alive { stall_ms } => RaftResponse::Alive { stall_ms },
        ResponseRecord::Capacity(_) => {
            return Err(Damage("a Raft response reports the disk capacity twice".to_owned()));
        }
    })
}

fn encode(record: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(record).expect("a record is plain data")
}
