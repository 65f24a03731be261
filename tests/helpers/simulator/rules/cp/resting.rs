//! Once faults and clients have long been gone, nothing is counted, reserved or queued any more.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use openraft::EntryPayload;
use quorate_server::internals::net::Purpose;
use quorate_server::internals::raft::RaftNode;

use super::context::{Context, HANG_MS, at_most};
use super::incarnation::InnerState;

/// The time for which a server, its disk and its links must have worked.
const REST_MS: u64 = 10_000;
const SNAPSHOT_TIMEOUT_MS: u64 = 60_000;
/// The memory that a cached entry is charged in addition to its command.
const ENTRY_OVERHEAD_BYTES: usize = 96;

pub fn check(context: &Context) -> Result<()> {
    let Some(state) = &context.node.state else { return Ok(()) };
    let node = context.world.servers[&context.node.server].node();
    let checked = node.and_then(|node| {
        node.inspect_raft(|raft| {
            check_counts(raft)?;
            check_connections(context, state)?;
            check_resources(context, state, raft)
        })
    });
    checked.unwrap_or(Ok(()))
}

/// Compares the running totals with a recount.
fn check_counts(raft: &RaftNode) -> Result<()> {
    let insight = raft.insight();
    let recounted = raft.recounted_table();
    ensure!(
        insight.table.bytes() == recounted.bytes() && insight.table == recounted,
        "counts {} bytes in its table, or other charges than a recount with {} (protocol M2)",
        insight.table.bytes(),
        recounted.bytes()
    );

    let mut log_bytes = 0;
    for entry in raft.cached_entries(0) {
        log_bytes += ENTRY_OVERHEAD_BYTES;
        if let EntryPayload::Normal(proposal) = entry.payload {
            log_bytes += proposal.bytes().len();
        }
    }
    ensure!(
        insight.log_bytes == log_bytes,
        "counts {} bytes in its log cache, which has {log_bytes} (protocol M1)",
        insight.log_bytes
    );
    Ok(())
}

/// Checks that no connection is spare or stuck. [`connections`](super::connections) checks all the
/// time that none is missing.
fn check_connections(context: &Context, state: &InnerState) -> Result<()> {
    let mut seen = BTreeSet::new();
    for open in context.node.connections.values() {
        let member = open.connection.hello.to;
        let purpose = open.connection.hello.purpose;
        if purpose == Purpose::Probe || !context.is_linked_for(open.connection.listener, REST_MS) {
            continue;
        }

        let is_member = state.raft.last_membership.membership().get_node(&member).is_some();
        // A leader does not read its connection for the next term, which the peer may have closed.
        let is_only = seen.insert((member, purpose))
            || (purpose == Purpose::Replication && state.raft.leads.is_some());
        // The simulated network has no TCP keep-alives, which would close a forgotten connection.
        let is_needed =
            is_member || context.facts.nodes[&open.connection.listener].started_ms > open.opened_ms;
        ensure!(
            is_only && is_needed,
            "keeps a spare connection for {purpose:?} to member {member} (protocol C19)"
        );
        let is_sound =
            context.of(&context.facts.nodes[&open.connection.listener]).has_sound_disk_for(REST_MS);
        // The response to an abandoned request stays unread until the connection is used again.
        let is_awaited = |term| purpose != Purpose::Election && Some(term) == state.raft.leads;
        let awaited = open.in_flight.iter().find(|call| is_awaited(call.term()));
        let waited_ms = awaited.map_or(0, |call| context.age(call.sent.ms));
        // Without TCP keep-alives, only its own timeout ends the wait for a snapshot whose response
        // was lost in a partition.
        let limit_ms = if purpose == Purpose::Snapshot { SNAPSHOT_TIMEOUT_MS } else { HANG_MS };
        ensure!(
            waited_ms <= at_most(limit_ms) || !is_sound,
            "has been waiting for {waited_ms} ms for a response of member {member} (protocol C20)"
        );
    }
    Ok(())
}

fn check_resources(context: &Context, state: &InnerState, raft: &RaftNode) -> Result<()> {
    // Entries stay in the backlog while a quorum is missing, and expiries may be in progress.
    let is_idle = context.node.pending.iter().all(|entry| !entry.is_from_clients());
    // A snapshot is offered again and again to a member that cannot take it.
    let are_all_sound = state.raft.last_membership.nodes().all(|(member, _)| {
        context.settled_server(*member, REST_MS).is_some_and(|server| {
            context.is_linked_for(server, REST_MS)
                && context.of(&context.facts.nodes[&server]).has_sound_disk_for(REST_MS)
        })
    });
    // Expiries can make a snapshot due at any time.
    let has_quiet_disk = context.age(context.node.storage.process.snapshot_written_ms) > HANG_MS;
    // `check_connections` limits this wait.
    let mut connections = context.node.connections.values();
    let awaits_snapshot_response = connections.any(|open| {
        open.connection.hello.purpose == Purpose::Snapshot && !open.in_flight.is_empty()
    });
    let are_snapshots_at_rest = are_all_sound && has_quiet_disk && !awaits_snapshot_response;

    for (name, value) in raft.resources_in_use() {
        let is_at_rest =
            if name.starts_with("snapshots") { are_snapshots_at_rest } else { is_idle };
        ensure!(value == 0 || !is_at_rest, "still has {value} {name} (protocol C17)");
    }
    if are_all_sound {
        ensure!(is_idle, "has never applied some commands that it has proposed (protocol C17)");
        let term = state.gauges.lease_timers.map(|(term, _)| term);
        ensure!(
            term == state.raft.leads,
            "leads in term {:?}, but has lease timers for {term:?} (protocol C4)",
            state.raft.leads
        );
    }
    Ok(())
}
