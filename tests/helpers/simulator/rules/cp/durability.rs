//! A server never says more than its disk has stored. These are Raft's own rules (Ongaro 2014,
//! figure 3.1), under the failure model of protocol S1, and the rules S3 and S4.
//! [`storage`](super::storage) checks the order of the writes themselves.

use anyhow::{Result, ensure};
use quorate_server::internals::raft::{
    AppendResponse, DiskCapacity, LogId, RaftRequest, RaftResponse, SmallRequest, Vote,
};

use super::Check;
use super::context::Context;
use super::incarnation::InnerState;
use super::storage::{LOG_DATABASE, SNAPSHOT_DATABASE};
use super::transcript::{Call, Message, Reply, candidate_of, term_of};

/// The files and directories that a killed predecessor may have left unsynced.
const SYNCED_AT_START: [&str; 6] =
    ["/data", "/data/raft", "/data/snap", "/data/raft/log-end", LOG_DATABASE, SNAPSHOT_DATABASE];

pub struct Durability;

impl Check for Durability {
    fn on_message(&mut self, context: &Context, message: &Message) -> Result<()> {
        match message {
            Message::RequestSent(call) => check_request(context, call),
            Message::ResponseSent(reply) => check_response(context, reply),
            _ => Ok(()),
        }
    }

    fn on_change(&mut self, context: &Context, state: &InnerState) -> Result<()> {
        let storage = &context.node.storage;
        if context.node.before.is_none() {
            for path in SYNCED_AT_START {
                ensure!(
                    storage.process.synced_paths.contains(path),
                    "serves cp without having synced {path} (protocol S3)"
                );
            }
        }

        let Some(applied) = state.raft.applied else { return Ok(()) };
        ensure!(
            Some(applied) <= storage.durable_last,
            "has applied {applied}, which is not on its own disk (protocol C8)"
        );
        check_commit(context, applied)
    }
}

fn check_request(context: &Context, call: &Call) -> Result<()> {
    match &call.request {
        RaftRequest::Other(SmallRequest::Vote(candidacy)) => check_vote(context, candidacy.vote),
        _ => call.committed().map_or(Ok(()), |committed| check_commit(context, committed)),
    }
}

fn check_response(context: &Context, reply: &Reply) -> Result<()> {
    let storage = &context.node.storage;
    match (&reply.call.request, &reply.response) {
        (RaftRequest::Other(SmallRequest::Vote(candidacy)), _) if reply.is_granted() => {
            check_vote(context, candidacy.vote)?;
        }
        (RaftRequest::Append(append), RaftResponse::Append(AppendResponse::Success)) => {
            let last = append.entries.last().map(|entry| entry.log_id).or(append.prev_log_id);
            ensure!(
                last <= storage.durable_last && term_of(append.vote) <= storage.durable_term,
                "acknowledges {last:?} before that and its term are durable (protocol S1)"
            );
            let received_ms = *reply.call.received_ms.get().expect("it has a response");
            ensure!(
                !reply.call.has_entries()
                    || !has_noticed(context, context.node.disk.full_since_ms, received_ms),
                "accepts entries although less than 1 MiB is free (protocol S4)"
            );
        }
        (RaftRequest::Other(SmallRequest::Snapshot { meta, .. }), RaftResponse::Snapshot(own)) => {
            ensure!(
                meta.last_log_id <= storage.durable_last || term_of(own.vote) > reply.call.term(),
                "acknowledges a snapshot before it is durable (protocol S1)"
            );
        }
        _ => {}
    }
    reply.capacity.map_or(Ok(()), |capacity| check_capacity(context, capacity))
}

/// Checks a vote that a server grants, or requests for itself.
fn check_vote(context: &Context, vote: Vote) -> Result<()> {
    let term = term_of(vote);
    ensure!(
        term <= context.node.storage.durable_term,
        "lets its vote {vote} count before it is durable (protocol C14)"
    );
    if let Some(earlier) = context.node.memory.vote {
        ensure!(
            term_of(earlier) != term || candidate_of(earlier) == candidate_of(vote),
            "casts two votes in one term, {earlier} and {vote} (protocol C13)"
        );
    }
    Ok(())
}

/// Checks an entry that a server treats as committed, if it is the first to do so.
fn check_commit(context: &Context, entry: LogId) -> Result<()> {
    let (Some(before), Some(state)) = (&context.node.before, &context.node.state) else {
        return Ok(());
    };
    ensure!(
        Some(entry.index()) <= context.facts.committed
            || context.is_on_quorum(state, entry)
            || context.is_on_quorum(before, entry),
        "commits {entry} before a quorum has it on disk (protocol S1)"
    );
    Ok(())
}

/// Checks the room that a follower reports with a heartbeat.
fn check_capacity(context: &Context, capacity: DiskCapacity) -> Result<()> {
    let disk = &context.node.disk;
    ensure!(
        capacity == DiskCapacity::Full
            || !has_noticed(context, disk.full_since_ms, context.now_ms()),
        "reports room for entries although less than 1 MiB is free (protocol S4)"
    );
    ensure!(
        matches!(capacity, DiskCapacity::Table(_))
            || !has_noticed(context, disk.sound_since_ms, context.now_ms()),
        "reports no room for a snapshot although one fits (protocol S4)"
    );
    Ok(())
}

/// Returns whether a server had to have measured a state of its disk by a time.
fn has_noticed(context: &Context, since_ms: Option<u64>, by_ms: u64) -> bool {
    let delay_ms = context.node.disk.measured_within_ms();
    since_ms.is_some_and(|since_ms| since_ms + delay_ms < by_ms)
}
