//! No linearizable read and no keep-alive succeeds without a quorum round that began after it
//! arrived (protocol C4 and C8). Stale reads and watches tell the truth about their age (C8, C10).

use std::collections::{BTreeMap, VecDeque};

use anyhow::{Result, ensure};
use quorate_api::Mode;
use quorate_server::internals::raft::forward::ForwardReply;

use super::context::{Context, at_least, at_most};
use super::incarnation::InnerState;
use super::transcript::{Call, EventTime, ForwardResults, Message, Reply};
use super::{Check, TICK_MS};
use crate::rules::wire::http::{Response, StreamEvent};

/// The staleness that a server reports before it has caught up once.
const UNKNOWN_MS: u64 = i32::MAX as u64;
/// A stream that has carried more may have waited for its reader, so its events can be old.
const UNBLOCKED_STREAM_LEN: usize = 128 * 1024;

#[derive(Default)]
pub struct Reads {
    /// The moment at which this server sent the last request that a leader's round has confirmed.
    confirmed: EventTime,
    /// For each forwarded request in progress, the commit index at its arrival.
    committed_at_arrival: BTreeMap<EventTime, Option<u64>>,
    freshness: Freshness,
    watches: BTreeMap<(usize, usize), Watch>,
}

/// The bounds of the last time at which a server had all committed entries.
#[derive(Default)]
struct Freshness {
    /// The commit indexes that the server has received and not applied, with their times.
    unapplied: VecDeque<(u64, u64)>,
    highest_index: u64,
    latest_ms: Option<u64>,
    earliest_ms: Option<u64>,
    /// The last times at which the server may have been stalled, and certainly was.
    possible_stall_ms: u64,
    certain_stall_ms: u64,
}

#[derive(Default)]
struct Watch {
    len: usize,
    /// The time of the last event, unless that was a part of the initial state.
    last_event_ms: Option<u64>,
    is_stalled: bool,
}

impl Check for Reads {
    fn on_message(&mut self, context: &Context, message: &Message) -> Result<()> {
        match message {
            Message::RequestBegun(call) | Message::RequestQueued(call) => {
                self.freshness.note_commit(context, call);
            }
            Message::ResponseSent(reply) => self.freshness.note_heartbeat(context, reply),
            Message::ForwardReceived(forward) => {
                self.committed_at_arrival.insert(forward.sent, context.facts.committed);
            }
            Message::ResultsSent(results) => return self.check_results(context, results),
            Message::ResultsReceived(results) if needs_round(results) => {
                self.confirmed = self.confirmed.max(results.forward.sent);
            }
            Message::HttpResponded(response, arrival) if response.status == 200 => {
                return self.check_response(context, response, *arrival);
            }
            Message::StreamEventSent(event) if event.response.mode() == Some(Mode::Cp) => {
                return self.check_event(context, event);
            }
            _ => {}
        }
        Ok(())
    }

    fn on_tick(&mut self, context: &Context, state: &InnerState) -> Result<()> {
        // A server examines its staleness twice in each timeout.
        let period_ms = at_most(context.timeouts(0.5));
        let freshness = &mut self.freshness;
        let fresh_ms =
            freshness.latest_ms(context, state).unwrap_or(context.node.members_changed_ms);
        if context.age(fresh_ms) > at_most(context.timeouts(4.0)) + period_ms
            && context.is_settled_for(period_ms)
        {
            freshness.certain_stall_ms = context.now_ms();
        }
        freshness.note_possible_stall(context);
        Ok(())
    }
}

impl Reads {
    fn check_results(&mut self, context: &Context, results: &ForwardResults) -> Result<()> {
        let committed = self.committed_at_arrival.remove(&results.forward.sent).flatten();
        if let [Ok(ForwardReply::Index(index) | ForwardReply::Lease { index, .. })] =
            results.results[..]
        {
            ensure!(
                Some(index) >= committed,
                "returns the read index {index}, but {committed:?} was committed (protocol C8)"
            );
        }
        let arrival = *results.forward.received.get().expect("it has a response");
        ensure!(
            !needs_round(results) || has_held_round(context, arrival),
            "confirms a forwarded read or keep-alive without a quorum round that began after its \
             arrival (protocol C8)"
        );
        Ok(())
    }

    fn check_response(
        &mut self,
        context: &Context,
        response: &Response,
        arrival: EventTime,
    ) -> Result<()> {
        let request = &response.request;
        let route = request.route();
        let is_read = route == ["lookup"]
            || (request.method == "GET"
                && matches!(route[..], ["names" | "groups" | "leases", ..]));
        let is_keep_alive = request.method == "POST" && matches!(route[..], [_, .., "keepalive"]);
        if !(is_read || is_keep_alive) || response.mode() != Some(Mode::Cp) {
            return Ok(());
        }

        if is_read && request.parameter("consistency") == Some("stale") {
            return self.check_stale_read(context, response, arrival.ms);
        }
        ensure!(
            self.confirmed > arrival || has_held_round(context, arrival),
            "responds without a quorum round that began after the request: {response} \
             (protocol C8)"
        );
        Ok(())
    }

    fn check_stale_read(
        &mut self,
        context: &Context,
        response: &Response,
        asked_ms: u64,
    ) -> Result<()> {
        let Some(state) = &context.node.state else { return Ok(()) };
        ensure!(
            state.raft.applied >= context.node.memory.applied,
            "serves a stale read at {:?}, but had applied {:?} before its restart (protocol C8)",
            state.raft.applied,
            context.node.memory.applied
        );

        let header = response.content.header("quorate-staleness-ms");
        let Some(staleness_ms) = header.and_then(|it| it.parse::<u64>().ok()) else {
            return Ok(());
        };
        // The server measures the staleness when the request arrives.
        let latest_ms = self.freshness.latest_ms(context, state);
        let least_ms = latest_ms.map_or(UNKNOWN_MS, |ms| at_least(asked_ms.saturating_sub(ms)));
        ensure!(
            staleness_ms >= least_ms,
            "claims a staleness of {staleness_ms} ms, instead of {least_ms} or more (protocol C8)"
        );
        if let Some(earliest_ms) = self.freshness.earliest_ms.filter(|ms| *ms < asked_ms) {
            let most_ms = staleness_ms_max(context, earliest_ms);
            ensure!(
                staleness_ms <= most_ms || context.age(asked_ms) > 0,
                "admits a staleness of {staleness_ms} ms, instead of {most_ms} or less \
                 (protocol C8)"
            );
        }
        Ok(())
    }

    fn check_event(&mut self, context: &Context, event: &StreamEvent) -> Result<()> {
        let request = &event.response.request;
        if request.path.last().is_none_or(|last| last != "watch") {
            return Ok(());
        }
        let watch = self.watches.entry(request.id).or_default();
        watch.len += event.data.len();
        let event_ms = (event.name != "state").then(|| context.now_ms());
        let previous_ms = std::mem::replace(&mut watch.last_event_ms, event_ms);
        if watch.len > UNBLOCKED_STREAM_LEN {
            return Ok(());
        }

        let is_progress = event.name == "progress";
        let has_quorum = is_progress && event.data.contains(r#""quorum":true"#);
        // The server's last examination may be half a timeout old.
        let recent_ms = at_most(context.timeouts(0.5)) + TICK_MS;
        if event.name == "stalled" || (is_progress && !has_quorum) {
            self.freshness.note_possible_stall(context);
            ensure!(
                context.age(self.freshness.possible_stall_ms) <= recent_ms
                    || !context.is_settled_for(recent_ms),
                "sends the event {} {} although it has just caught up with a leader (protocol C10)",
                event.name,
                event.data
            );
        }

        let stall_ms = self.freshness.certain_stall_ms;
        ensure!(
            watch.is_stalled || previous_ms.is_none_or(|previous_ms| previous_ms >= stall_ms),
            "had not reported its stall to a watcher by {stall_ms} ms (protocol C10)"
        );
        watch.is_stalled |= event.name == "stalled";
        if has_quorum {
            watch.is_stalled = false;
            let latest_ms =
                context.node.state.as_ref().and_then(|it| self.freshness.latest_ms(context, it));
            ensure!(
                latest_ms.is_none_or(|ms| ms + context.timeouts(4.0) > stall_ms),
                "tells a watcher that it has a quorum while it is stalled (protocol C10)"
            );
        }
        Ok(())
    }
}

impl Freshness {
    fn note_commit(&mut self, context: &Context, call: &Call) {
        let Some(index) = current_commit(call) else { return };
        self.highest_index = self.highest_index.max(index);
        self.unapplied.push_back((index, context.now_ms()));
        if let Some(state) = &context.node.state {
            self.note_applied(state);
        }
    }

    /// Notes a heartbeat that has found this server with nothing to apply.
    fn note_heartbeat(&mut self, context: &Context, reply: &Reply) {
        let call = &reply.call;
        let counts = reply.confirms_leader() && call.term() >= context.node.leader.possible_term();
        let applied = context.node.before.as_ref().and_then(|before| before.raft.applied);
        if counts
            && let Some(index) = current_commit(call)
            && index >= self.highest_index
            && context.node.led_term == 0
            && applied.is_some_and(|applied| applied.index() >= index)
        {
            self.note_possible_stall(context);
            self.earliest_ms = self.earliest_ms.max(call.received_ms.get().copied());
        }
    }

    fn note_applied(&mut self, state: &InnerState) {
        let Some(applied) = state.raft.applied.map(|applied| applied.index()) else { return };
        // Heartbeats overtake entries, so the indexes are not quite in order.
        self.unapplied.retain(|(index, received_ms)| {
            if *index <= applied {
                self.latest_ms = self.latest_ms.max(Some(*received_ms));
            }
            *index > applied
        });
    }

    fn note_possible_stall(&mut self, context: &Context) {
        let staleness_ms = self.earliest_ms.map_or(u64::MAX, |ms| staleness_ms_max(context, ms));
        if staleness_ms >= context.timeouts(4.0) {
            self.possible_stall_ms = context.now_ms();
        }
    }

    /// Returns a time after which the server has certainly not been up to date.
    fn latest_ms(&mut self, context: &Context, state: &InnerState) -> Option<u64> {
        self.note_applied(state);
        // A leader's commit index is as old as the last response of a majority.
        if context.node.led_term > 0 {
            let heard_ms = context.quorum_value(state, context.now_ms(), |it| it.possible_ms);
            self.latest_ms = self.latest_ms.max(Some(heard_ms));
        }
        self.latest_ms
    }
}

/// Returns the staleness that a server may report if it was up to date at this time. It keeps only
/// some of the commit indexes between two examinations.
fn staleness_ms_max(context: &Context, fresh_ms: u64) -> u64 {
    at_most(context.age(fresh_ms) + context.timeouts(0.5))
}

/// Returns the commit index in a request, if its leader has committed an entry of its own term.
fn current_commit(call: &Call) -> Option<u64> {
    let committed = call.committed()?;
    let is_current = committed.committed_leader_id().term == call.term();
    (is_current && call.suppresses_elections()).then(|| committed.index())
}

fn needs_round(results: &ForwardResults) -> bool {
    use ForwardReply::{Index, KeptAlive, Lease};
    results.results.iter().any(|it| matches!(it, Ok(Index(_) | Lease { .. } | KeptAlive { .. })))
}

/// Returns whether a quorum may have confirmed requests that this server sent after a moment.
fn has_held_round(context: &Context, after: EventTime) -> bool {
    let Some(state) = &context.node.state else { return true };
    context.node.members_changed_ms >= after.ms
        || context.quorum_value(state, true, |follower| follower.confirmed > after)
}
