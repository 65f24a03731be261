//! A leader keeps to the limits of an entry, of its backlog, and of the requests in flight to a
//! follower (protocol C9, C17 and C20).

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use quorate_api::FailureReason;
use quorate_server::internals::CommandFailure;
use quorate_server::internals::raft::{ForwardRequest, RaftRequest};
use quorate_table::LogCommand;

use super::Check;
use super::context::{Context, at_least, at_most};
use super::incarnation::{InnerState, OwnEntry};
use super::transcript::{Call, Forward, ForwardResults, Message};

const KIB: usize = 1024;
const COMMANDS_MAX: usize = 1_000;
const SHARED_ENTRY_LEN_MAX: usize = 256 * KIB;
const EXPIRIES_MAX: usize = 1_000;
const SMALL_COMMAND_LEN_MAX: usize = 2 * KIB;
const BACKLOG_LEN_MAX: usize = 2_048 * KIB;
const LARGE_BACKLOG_LEN_MAX: usize = 512 * KIB;
const IN_FLIGHT_MAX: usize = 64;
const IN_FLIGHT_LEN_MAX: usize = 2_048 * KIB;

#[derive(Default)]
pub struct Proposals {
    /// The round trip that each connection's last response has left the leader with.
    round_trips_ms: BTreeMap<usize, u64>,
}

impl Check for Proposals {
    fn on_message(&mut self, context: &Context, message: &Message) -> Result<()> {
        match message {
            Message::RequestSent(call) if matches!(call.request, RaftRequest::Append(_)) => {
                return self.check_window(context, call);
            }
            Message::ResponseReceived(reply) if reply.call.has_entries() => {
                let connection = &reply.call.connection;
                let follower = context.node.followers.get(&connection.hello.to);
                if let Some(round_trip_ms) = follower.and_then(|it| it.round_trip_ms()) {
                    self.round_trips_ms.insert(connection.id, round_trip_ms);
                }
            }
            Message::ForwardSent(forward) => return check_separation(forward),
            Message::ResultsSent(results) => return check_timeout(context, results),
            _ => {}
        }
        Ok(())
    }

    fn on_change(&mut self, context: &Context, state: &InnerState) -> Result<()> {
        context.node.appended.iter().try_for_each(|entry| check_entry(entry))?;

        let mut len = 0;
        let mut large_len = 0;
        let mut large_count = 0;
        for entry in context.node.pending.iter().filter(|entry| entry.is_from_clients()) {
            len += entry.len;
            if is_large(entry) {
                large_len += entry.len;
                large_count += 1;
            }
        }
        ensure!(
            len <= BACKLOG_LEN_MAX && (large_len <= LARGE_BACKLOG_LEN_MAX || large_count == 1),
            "has {len} bytes of unapplied commands, {large_len} of them in large ones \
             (protocol C17)"
        );
        // A leader learns that it is deposed only after it has discarded its entries.
        ensure!(
            state.gauges.backlog_bytes >= len || state.raft.leads != Some(state.term()),
            "counts {} bytes in its backlog, but has {len} bytes of unapplied commands \
             (protocol C17)",
            state.gauges.backlog_bytes
        );
        Ok(())
    }
}

impl Proposals {
    fn check_window(&self, context: &Context, call: &Call) -> Result<()> {
        let Some(open) = context.node.connections.get(&call.connection.id) else { return Ok(()) };
        // The oldest request may have been abandoned, and then no longer counts.
        let in_flight = || open.in_flight.iter().skip(1);
        let count = in_flight().count();
        if count == 0 {
            return Ok(());
        }
        let len = in_flight().map(|call| call.len).sum::<usize>();
        ensure!(
            count < IN_FLIGHT_MAX && len < IN_FLIGHT_LEN_MAX,
            "sends entries behind {count} requests with {len} bytes (protocol C20)"
        );

        let mut with_entries = in_flight().filter(|call| call.has_entries());
        let (Some(oldest), Some(newest)) = (with_entries.next(), with_entries.next_back()) else {
            return Ok(());
        };
        let follower = context.node.followers.get(&call.connection.hello.to);
        let latest_ms = follower.and_then(|follower| follower.round_trip_ms());
        let (Some(earlier_ms), Some(latest_ms)) =
            (self.round_trips_ms.get(&call.connection.id), latest_ms)
        else {
            return Ok(());
        };
        // The leader decides before the first byte, however long the rest waits for the socket.
        // Both the span and the round trip are measured with a tolerance.
        let span_ms = newest.begun_ms - oldest.begun_ms;
        ensure!(
            span_ms <= at_most(at_most(latest_ms.max(*earlier_ms))),
            "has sent entries for {span_ms} ms without a response, at a round trip of \
             {latest_ms} ms (protocol C20)"
        );
        Ok(())
    }
}

fn check_entry(entry: &OwnEntry) -> Result<()> {
    let Some(command) = &entry.command else { return Ok(()) };
    if let LogCommand::Expire { leases, .. } = command {
        let count = leases.len();
        ensure!(count <= EXPIRIES_MAX, "expires {count} leases in one entry (protocol C5)");
    }

    // The commands of a user's batch have the same origin, and may be larger.
    let commands = Vec::from_iter(command.commands());
    let is_shared = commands.windows(2).any(|it| (it[0].node, it[0].at) != (it[1].node, it[1].at));
    ensure!(
        commands.len() <= COMMANDS_MAX && (entry.len <= SHARED_ENTRY_LEN_MAX || !is_shared),
        "collects {} commands with {} bytes in one entry (protocol C9)",
        commands.len(),
        entry.len
    );
    Ok(())
}

/// Returns whether an entry certainly consists of one large command or batch.
fn is_large(entry: &OwnEntry) -> bool {
    let is_single = entry.command.as_ref().is_some_and(|it| it.commands().count() == 1);
    entry.len > if is_single { SMALL_COMMAND_LEN_MAX } else { SHARED_ENTRY_LEN_MAX }
}

fn check_separation(forward: &Forward) -> Result<()> {
    let is_large = |request: &ForwardRequest| match request {
        ForwardRequest::Command { proposal } => proposal.bytes().len() > SMALL_COMMAND_LEN_MAX,
        _ => false,
    };
    ensure!(
        forward.requests.iter().all(is_large) || !forward.requests.iter().any(is_large),
        "forwards a small command together with a large one (protocol C17)"
    );
    Ok(())
}

/// Checks how long a forwarded command has waited for room in the backlog.
fn check_timeout(context: &Context, results: &ForwardResults) -> Result<()> {
    let forward = &results.forward;
    let ([ForwardRequest::Command { .. }], [Err(CommandFailure::NotApplied(reason))]) =
        (&forward.requests[..], &results.results[..])
    else {
        return Ok(());
    };
    let arrived_ms = forward.received.get().expect("it has a response").ms;
    let waited_ms = context.age(arrived_ms);
    let limit_ms = forward.timeout_ms / 2;
    // The response can queue behind large results, which need a round trip to leave.
    let follower = forward.connection.dialler;
    let is_late = waited_ms > at_most(limit_ms) + context.round_trip_ms(follower)
        && context.is_linked_for(follower, waited_ms);
    ensure!(
        *reason != FailureReason::Overloaded
            || (waited_ms >= at_least(limit_ms) && !is_late)
            || !context.has_run_since(arrived_ms),
        "rejects a command as overloaded after {waited_ms} ms, instead of {limit_ms} ms \
         (protocol C17)"
    );
    Ok(())
}
