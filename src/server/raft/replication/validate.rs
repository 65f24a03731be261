//! Validates Raft's messages from peers (protocol T2).
//!
//! openraft trusts its peers, so one faulty message could do lasting damage. Messages are therefore
//! checked before openraft sees them. For example:
//!
//! | message                                | what it would cause                 |
//! |----------------------------------------|-------------------------------------|
//! | entries 5, 6 and 8                     | a crash of openraft's task          |
//! | a term close to `u64::MAX`             | no term left for later elections    |
//! | a later term's snapshot at a low index | the loss of committed entries       |
//!
//! A [`Vote`] is a term together with the node that was voted for, and a [`LogId`] is the term and
//! the index of an entry. Each check returns the reason for a rejection as text.

use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use quorate_api::NodeId;
use quorate_table::LOG_COMMAND_LEN_MAX;

use super::message::{AppendResponse, RaftRequest, RaftResponse, SmallRequest};
use crate::raft::types::{LogEntry, LogId, RaftMembership, SnapshotMeta, TypeConfig, Vote};

/// Maximum lead of a peer's term over this node's term. No real cluster has that many elections.
const TERMS_AHEAD_MAX: u64 = 1 << 40;
/// The highest allowed log index, so that later indexes cannot overflow.
const INDEX_MAX: u64 = 1 << 63;
/// Maximum number of entries in the hint of a conflict. openraft sends up to 8.
const HINT_LEN_MAX: usize = 64;

/// This node's term, and the last entry that it knows to be committed.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogProgress {
    pub term: u64,
    pub committed: Option<LogId>,
}

/// The role in which a peer sends a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sender {
    Leader,
    Candidate,
}

/// Validates a request from `peer`, given this node's `own` term and commit index.
pub fn check_request(request: &RaftRequest, peer: NodeId, own: LogProgress) -> Result<(), String> {
    match request {
        RaftRequest::Append(append) | RaftRequest::Heartbeat(append, _) => {
            check_vote(&append.vote, Sender::Leader, peer, own.term)?;
            check_append(append)
        }
        RaftRequest::Other(SmallRequest::Vote(candidacy) | SmallRequest::PreVote(candidacy)) => {
            check_vote(&candidacy.vote, Sender::Candidate, peer, own.term)?;
            check_entry_term(candidacy.last_log_id, &candidacy.vote)
        }
        RaftRequest::Other(SmallRequest::Transfer(transfer)) => {
            check_vote(transfer.from_leader(), Sender::Leader, peer, own.term)
        }
        RaftRequest::Other(SmallRequest::Snapshot { vote, meta, .. }) => {
            check_vote(vote, Sender::Leader, peer, own.term)?;
            check_snapshot(vote, meta, own.committed)
        }
        RaftRequest::Piece(_) => Ok(()),
    }
}

/// Validates the response to a request that this node sent under the vote `sent`. It also rewrites
/// a vote that names this node in a term that the request did not have yet.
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
        RaftResponse::Append(AppendResponse::Conflict(Some(hint))) => return check_hint(hint),
        RaftResponse::Append(AppendResponse::Success | AppendResponse::Conflict(None))
        | RaftResponse::Transfer(_)
        | RaftResponse::Alive { .. }
        | RaftResponse::Rejected(_) => return Ok(()),
    };
    let term = vote.leader_id().term;
    let own = sent.leader_id();

    // This node sent the request in term 5, say, and the peer claims to have voted for it in term
    // 6. A leader that adopted that vote would stop leading, while its heartbeats would still
    // prevent an election. Keep the term, but make it the peer's vote for itself.
    if vote.leader_id().voted_for == own.voted_for && term > own.term {
        *vote = Vote::new(term, peer);
    }

    check_term_distance(term, own.term)
}

/// Checks that a conflict's hint has a few entries of a possible log, in order.
fn check_hint(hint: &[LogId]) -> Result<(), String> {
    let is_ordered = hint.is_sorted_by(|one, next| one.index() < next.index() && one < next);
    let has_valid_end = hint.last().is_none_or(|last| last.index() <= INDEX_MAX);
    if hint.len() > HINT_LEN_MAX || !is_ordered || !has_valid_end {
        return Err("the hint of a conflict describes no possible log".to_owned());
    }
    Ok(())
}

/// Checks that the entries are consecutive, and that none has a later term than their sender.
pub fn check_append(append: &AppendEntriesRequest<TypeConfig>) -> Result<(), String> {
    // The request of a deposed leader must not carry the commit index of a newer leader (openraft
    // #2245). The follower would then treat its own, different entry at that index as committed.
    check_entry_term(append.leader_commit, &append.vote)?;

    let mut last = append.prev_log_id;
    for entry in &append.entries {
        if !follows(entry.log_id, last) {
            return Err(format!(
                "entry {} does not follow the one before it",
                entry.log_id.index()
            ));
        }
        check_payload(entry)?;
        last = Some(entry.log_id);
    }

    // The terms never decrease, so the last entry has the latest one.
    check_entry_term(last, &append.vote)
}

/// Returns whether an entry can come directly after `previous` in a log, or first if there is none.
fn follows(entry: LogId, previous: Option<LogId>) -> bool {
    let Some(previous) = previous else { return entry.index() == 0 };
    previous.index().checked_add(1) == Some(entry.index()) && term(entry) >= term(previous)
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

/// Checks that a snapshot could be a prefix of its sender's log.
fn check_snapshot(
    vote: &Vote,
    meta: &SnapshotMeta,
    committed: Option<LogId>,
) -> Result<(), String> {
    check_entry_term(meta.last_log_id, vote)?;
    check_membership(meta.last_membership.membership())?;
    let Some(last) = meta.last_log_id else {
        return Err("the snapshot covers no log entries".to_owned());
    };

    // Log ids are ordered by their terms first. If entry 20 of term 6 is committed, a snapshot that
    // ends at entry 15 of term 7 counts as later, and would replace committed entries.
    let contradicts =
        committed.is_some_and(|committed| last > committed && last.index() <= committed.index());
    if contradicts || last.index() > INDEX_MAX {
        return Err(format!("the snapshot ends at the impossible index {}", last.index()));
    }
    Ok(())
}

/// Checks that a peer presents its own vote, as a leader or as a candidate.
fn check_vote(vote: &Vote, sender: Sender, peer: NodeId, own_term: u64) -> Result<(), String> {
    // openraft marks a vote as committed once a quorum has granted it, so only a leader's vote is.
    let candidate = vote.leader_id();
    let fits_role = vote.is_committed() == (sender == Sender::Leader);
    if candidate.voted_for != peer || !fits_role {
        return Err(format!("the peer sent a vote that is not its own: {vote}"));
    }

    check_term_distance(candidate.term, own_term)
}

/// Checks that a peer's term leaves room for later elections.
fn check_term_distance(term: u64, own_term: u64) -> Result<(), String> {
    if term > own_term.saturating_add(TERMS_AHEAD_MAX) {
        return Err(format!("its term {term} is too far ahead of {own_term}"));
    }
    Ok(())
}

/// Checks that an entry is not newer than the vote of the peer that mentions it.
fn check_entry_term(entry: Option<LogId>, vote: &Vote) -> Result<(), String> {
    match entry {
        Some(entry) if term(entry) > vote.leader_id().term => {
            Err(format!("entry {} has a later term than {vote}", entry.index()))
        }
        _ => Ok(()),
    }
}

/// Returns the term in which an entry was appended.
pub fn term(entry: LogId) -> u64 {
    entry.committed_leader_id().term
}
