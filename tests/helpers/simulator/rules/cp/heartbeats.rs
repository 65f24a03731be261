//! Heartbeats never wait for a disk, and tell the truth about disks and majorities. A server whose
//! disk hangs, or a leader without a majority, takes no more work (protocol C14).

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use quorate_server::internals::raft::{AppendResponse, RaftRequest, RaftResponse, SmallRequest};

use super::context::{Context, HANG_MS, at_least, at_most};
use super::incarnation::InnerState;
use super::transcript::{Call, Message, Reply, term_of};
use super::{Check, TICK_MS};
use crate::rules::wire::http::Response;

/// The time for which a follower tries to show a heartbeat to openraft.
const RESPONSE_MS_MAX: u64 = 20;

#[derive(Default)]
pub struct Heartbeats {
    /// For the heartbeat in progress on each connection: when it began, and the last term in which
    /// this server had voted by then.
    begun: BTreeMap<usize, (u64, u64)>,
    /// The connections whose present request has arrived while the disk hung.
    must_reject: BTreeSet<usize>,
    /// The time since which this leader has certainly had a majority.
    majority_since_ms: Option<u64>,
    /// The last time at which this server has applied an entry.
    applied_ms: u64,
}

impl Check for Heartbeats {
    fn on_message(&mut self, context: &Context, message: &Message) -> Result<()> {
        match message {
            Message::RequestSent(call) => return self.check_report(context, call),
            Message::RequestBegun(call) if call.is_heartbeat() => {
                let voted_term = context.node.memory.vote.map_or(0, term_of);
                self.begun.insert(call.connection.id, (context.now_ms(), voted_term));
            }
            // A snapshot first waits for the disk to report its room.
            Message::RequestBegun(call) if !is_snapshot(call) => {
                // A request that has waited may have been merged with its predecessor.
                let has_waited = call.received_ms.get() != Some(&context.now_ms());
                if !has_waited && context.stall_ms_min() > at_most(HANG_MS) {
                    self.must_reject.insert(call.connection.id);
                }
            }
            Message::ResponseSent(reply) if reply.call.is_heartbeat() => {
                return self.check_acknowledgement(context, reply);
            }
            Message::ResponseSent(reply) => return self.check_rejection(context, reply),
            Message::HttpResponded(response, arrival) => {
                return self.check_readiness(context, response, arrival.ms);
            }
            _ => {}
        }
        Ok(())
    }

    fn on_change(&mut self, context: &Context, state: &InnerState) -> Result<()> {
        if context.node.before.as_ref().is_none_or(|it| it.raft.applied != state.raft.applied) {
            self.applied_ms = context.now_ms();
        }
        if context.node.appended.iter().any(|entry| entry.is_from_clients()) {
            let silence = context.quorum_silence(state, |follower| follower.possible_ms);
            ensure!(
                silence < at_most(context.timeouts(2.0))
                    || context.node.members_changed_ms == context.now_ms(),
                "appends a command {silence} ms after it last heard a majority (protocol C14)"
            );
        }
        Ok(())
    }

    fn on_tick(&mut self, context: &Context, state: &InnerState) -> Result<()> {
        // The majority has to last until the next tick, which may come with the next heartbeat.
        let until_tick_ms = TICK_MS + at_most(context.heartbeat_ms());
        let lasts_ms = at_least(context.timeouts(2.0)).saturating_sub(until_tick_ms);
        let has_majority = state.raft.leads.is_some()
            && context.quorum_silence(state, |follower| follower.certain_ms) < lasts_ms;
        let since_ms = self.majority_since_ms.unwrap_or(context.now_ms());
        self.majority_since_ms = has_majority.then_some(since_ms);
        Ok(())
    }
}

impl Heartbeats {
    fn check_acknowledgement(&mut self, context: &Context, reply: &Reply) -> Result<()> {
        let term = reply.call.term();
        let (begun_ms, voted_term) =
            self.begun.remove(&reply.call.connection.id).expect("it has begun");
        let took_ms = context.age(begun_ms);
        ensure!(
            took_ms <= at_most(RESPONSE_MS_MAX) || !context.has_run_since(begun_ms),
            "takes {took_ms} ms to respond to a heartbeat (protocol C14)"
        );

        if let RaftResponse::Append(AppendResponse::HigherVote(vote)) = reply.response {
            ensure!(
                term < context.node.storage.durable_term,
                "rejects a heartbeat of term {term} before its vote {vote} is durable \
                 (protocol C14)"
            );
        }
        if !reply.confirms_leader() {
            return Ok(());
        }
        ensure!(
            term >= voted_term,
            "acknowledges a heartbeat of term {term} after voting in term {voted_term} \
             (protocol C14)"
        );

        // A stall below two timeouts may go unreported.
        let stall_ms = reply.stall_ms();
        let true_ms = at_least(context.stall_ms_min());
        ensure!(
            (stall_ms >= true_ms || true_ms < at_most(context.timeouts(2.0) + RESPONSE_MS_MAX))
                && stall_ms <= context.stall_ms_max(),
            "reports that its disk has been busy for {stall_ms} ms, instead of {true_ms} to {} ms \
             (protocol C14)",
            context.stall_ms_max()
        );
        Ok(())
    }

    /// Checks a response to anything but a heartbeat.
    fn check_rejection(&mut self, context: &Context, reply: &Reply) -> Result<()> {
        let is_rejected = matches!(reply.response, RaftResponse::Rejected(_));
        let must_reject = self.must_reject.remove(&reply.call.connection.id);
        ensure!(
            is_rejected || !must_reject,
            "takes a request although its disk has hung for over 5 s (protocol C14)"
        );

        // Entries can also be rejected for a lack of room, but only after they have waited.
        let is_immediate = reply.call.received_ms.get() == Some(&context.now_ms());
        if is_rejected && is_immediate && !is_snapshot(&reply.call) && context.node.state.is_some()
        {
            ensure!(
                context.stall_ms_max() >= HANG_MS,
                "rejects a request although its disk has not hung for 5 s (protocol C14)"
            );
        }
        Ok(())
    }

    /// Checks what a leader says in a heartbeat. It writes that report once in each interval.
    fn check_report(&self, context: &Context, call: &Call) -> Result<()> {
        let RaftRequest::Heartbeat(_, report) = &call.request else { return Ok(()) };
        let Some(state) = &context.node.state else { return Ok(()) };
        let report_age_ms = at_most(context.heartbeat_ms());
        let is_current = call.is_prompt
            && state.raft.leads == Some(call.term())
            && context.node.leader.possible_term() < call.term()
            && context.is_settled_for(report_age_ms)
            && context.age(context.node.vote_changed_ms) > report_age_ms;
        if !is_current {
            return Ok(());
        }

        let is_certain = self.majority_since_ms.is_some_and(|ms| context.age(ms) > report_age_ms);
        if is_certain {
            ensure!(
                report.has_majority,
                "says that it has no majority, but has one (protocol C14)"
            );
        } else if report.has_majority {
            let silence = context.quorum_silence(state, |follower| follower.possible_ms);
            ensure!(
                silence < at_most(context.timeouts(2.0)) + report_age_ms,
                "claims a majority {silence} ms after it last heard one (protocol C14)"
            );
        }

        for (member, follower) in &context.node.followers {
            let Some(since_ms) = follower.stalled_since_ms else { continue };
            let is_known = context.age(since_ms) > report_age_ms
                && context.age(follower.certain_ms) < context.timeouts(2.0);
            ensure!(
                !is_known || report.stalls_ms.contains_key(member),
                "does not pass on that the disk of member {member} is busy (protocol C14)"
            );
        }
        Ok(())
    }

    fn check_readiness(
        &self,
        context: &Context,
        response: &Response,
        arrived_ms: u64,
    ) -> Result<()> {
        let request = &response.request;
        let is_ready = response.status == 200
            && request.path == ["readyz"]
            && request.parameter("mode") != Some("ap");
        if !is_ready {
            return Ok(());
        }

        let is_overdue = |since_ms: u64| arrived_ms > since_ms + at_most(HANG_MS);
        ensure!(
            !context.node.busy_since_ms().is_some_and(is_overdue),
            "is ready although its disk has hung for over 5 s (protocol C14)"
        );
        if let (Some(state), Some(oldest)) = (&context.node.state, context.node.pending.front()) {
            // A leader samples its progress once in each interval.
            let since_ms = oldest.appended_ms.max(self.applied_ms).max(context.node.resumed_ms);
            ensure!(
                !is_overdue(since_ms + 2 * context.heartbeat_ms())
                    || context.is_on_quorum(state, oldest.id)
                    || context.node.leader.possible_term() > context.node.led_term,
                "is ready although it has committed nothing for over 5 s (protocol C18)"
            );
        }
        Ok(())
    }
}

fn is_snapshot(call: &Call) -> bool {
    matches!(call.request, RaftRequest::Other(SmallRequest::Snapshot { .. }))
}
