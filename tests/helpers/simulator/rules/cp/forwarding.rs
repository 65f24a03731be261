//! A server forwards a command again only after an explicit "not leader", and only so often and so
//! long. A command waits for a replaced leader for the grace period (protocol C3).

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Result, ensure};
use bytes::Bytes;
use quorate_api::{FailureReason, Mode};
use quorate_server::internals::CommandFailure;
use quorate_server::internals::net::Purpose;
use quorate_server::internals::raft::ForwardRequest;

use super::Check;
use super::context::{Context, at_least, at_most};
use super::incarnation::InnerState;
use super::transcript::{Forward, ForwardResults, Message};
use crate::rules::wire::http::{Request, Response};

const FORWARDS_MAX: u32 = 10;
const REQUEST_MS_MAX: u64 = 30_000;
/// The time for which a command waits for those before it (protocol C9).
const BATCH_MS_MAX: u64 = 20;

#[derive(Default)]
pub struct Forwarding {
    /// The commands that have been forwarded and not applied, by their encoding.
    commands: BTreeMap<Bytes, ForwardedCommand>,
    /// The writes that clients have sent in the last steps.
    recent_writes: Vec<Arc<Request>>,
    /// The last time at which two equal writes arrived together. Their commands are equal too.
    twins_ms: Option<u64>,
    /// The times at which this server may have learned of a new leader.
    new_leaders_ms: Vec<u64>,
    /// The last of those times at which the old leader may have failed a probe.
    suspected_ms: Option<u64>,
    /// The time and the error of a command that was abandoned too early, unless the server has just
    /// won an election. That shows only at the end of the step.
    abandoned: Option<(u64, anyhow::Error)>,
    leader_term: u64,
    /// The last time at which a command may have become `unknown` for another reason.
    lost_ms: u64,
}

struct ForwardedCommand {
    first_ms: u64,
    /// The time that was left at the first attempt, if the command travelled alone.
    timeout_ms: Option<u64>,
    /// The term of the leader that the last attempt was meant for.
    term: u64,
    attempts: u32,
    may_repeat: bool,
}

impl Check for Forwarding {
    fn on_message(&mut self, context: &Context, message: &Message) -> Result<()> {
        match message {
            Message::HttpReceived(request) if request.method != "GET" => {
                self.note_write(context, request);
            }
            Message::RequestBegun(call) if call.suppresses_elections() => {
                self.note_leader(context, call.term());
            }
            Message::Closed(connection)
                if connection.hello.purpose == Purpose::Forward
                    && connection.dialler == context.node.server =>
            {
                self.lost_ms = context.now_ms();
            }
            Message::ForwardSent(forward) => return self.check_attempts(context, forward),
            Message::ResultsReceived(results) => self.note_results(context, results),
            Message::HttpResponded(response, _) if response.status == 504 => {
                if let Err(error) = self.check_grace(context, response) {
                    self.abandoned.get_or_insert((context.now_ms(), error));
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn on_change(&mut self, context: &Context, state: &InnerState) -> Result<()> {
        self.note_leader(context, state.raft.leads.unwrap_or(0));
        Ok(())
    }

    fn on_tick(&mut self, context: &Context, _: &InnerState) -> Result<()> {
        let overdue = self.abandoned.take_if(|(ms, _)| context.age(*ms) > BATCH_MS_MAX);
        overdue.map_or(Ok(()), |(_, error)| Err(error))
    }
}

impl Forwarding {
    fn note_write(&mut self, context: &Context, request: &Arc<Request>) {
        let is_recent =
            |it: &Arc<Request>| it.received_ms.get().is_some_and(|ms| context.age(*ms) < 2);
        self.recent_writes.retain(is_recent);
        if self.recent_writes.iter().any(|it| it.path == request.path && is_alike(it, request)) {
            self.twins_ms = Some(context.now_ms());
        }
        self.recent_writes.push(request.clone());
    }

    fn note_leader(&mut self, context: &Context, term: u64) {
        // The first message of a leader does not count if the disk hangs.
        let is_certain = context.node.leader.certain.is_some_and(|heard| heard.term == term);
        let is_doubtful = term == self.leader_term && term > context.node.led_term && !is_certain;
        if term > self.leader_term || is_doubtful {
            self.leader_term = term;
            self.new_leaders_ms.retain(|ms| context.age(*ms) < REQUEST_MS_MAX);
            self.new_leaders_ms.push(context.now_ms());

            let silence_min = at_least(2 * context.suspicion_ms_min());
            if context.node.leader.certain.is_none_or(|it| context.age(it.ms) >= silence_min) {
                self.suspected_ms = Some(context.now_ms());
                self.abandoned.take_if(|(ms, _)| context.age(*ms) <= BATCH_MS_MAX);
            }
        }
    }

    fn check_attempts(&mut self, context: &Context, forward: &Forward) -> Result<()> {
        let timeout_ms = (forward.requests.len() == 1).then_some(forward.timeout_ms);
        for request in &forward.requests {
            let ForwardRequest::Command { proposal } = request else { continue };
            let first = ForwardedCommand {
                first_ms: context.now_ms(),
                timeout_ms,
                term: self.leader_term,
                attempts: 0,
                may_repeat: true,
            };
            let command = self.commands.entry(proposal.bytes().clone()).or_insert(first);
            if self.twins_ms.is_none_or(|ms| ms + REQUEST_MS_MAX < command.first_ms) {
                command.check_attempt(context, self.leader_term, forward.timeout_ms)?;
            }
        }
        Ok(())
    }

    fn note_results(&mut self, context: &Context, results: &ForwardResults) {
        for (request, result) in results.forward.requests.iter().zip(&results.results) {
            let ForwardRequest::Command { proposal } = request else { continue };
            let Some(command) = self.commands.get_mut(proposal.bytes()) else { continue };
            match result {
                Ok(_) => _ = self.commands.remove(proposal.bytes()),
                Err(CommandFailure::NotApplied(reason)) => {
                    command.may_repeat = matches!(reason, FailureReason::NotLeader { .. });
                }
                Err(CommandFailure::Unknown(_)) => self.lost_ms = context.now_ms(),
            }
        }
    }

    /// Checks the time at which a server gives up on a command because its leader was replaced.
    fn check_grace(&self, context: &Context, response: &Response) -> Result<()> {
        let request = &response.request;
        let is_command = matches!(request.route()[..], ["names" | "groups", ..])
            && matches!(request.method.as_str(), "PUT" | "DELETE");
        // Such a request waits for the revocation of its lease before it responds (protocol H7).
        let creates_lease = !request.content.json()["ttl_ms"].is_null();
        let is_abandoned = is_command
            && !creates_lease
            && response.mode() == Some(Mode::Cp)
            && response.content.json()["code"] == "no_leader";
        if !is_abandoned || context.age(self.lost_ms) <= at_most(BATCH_MS_MAX) {
            return Ok(());
        }

        let grace_ms = context.timeouts(0.5);
        let ends_grace =
            |ms: &u64| (at_least(grace_ms)..=at_most(grace_ms)).contains(&context.age(*ms));
        ensure!(
            self.new_leaders_ms.iter().any(ends_grace)
                || self.suspected_ms.is_some_and(|ms| context.age(ms) <= at_most(BATCH_MS_MAX))
                || !context.is_settled_for(at_most(grace_ms)),
            "abandons a command at {} ms, although it has lost a connection at {} ms, and has \
             learned of a new leader at {:?} ms: {response} (protocol C3)",
            context.now_ms(),
            self.lost_ms,
            self.new_leaders_ms.last()
        );
        Ok(())
    }
}

impl ForwardedCommand {
    fn check_attempt(&mut self, context: &Context, term: u64, left_ms: u64) -> Result<()> {
        ensure!(
            std::mem::take(&mut self.may_repeat),
            "forwards a command again, although no leader has said \"not leader\" (protocol C3)"
        );
        self.attempts += 1;
        ensure!(
            self.attempts <= FORWARDS_MAX,
            "has forwarded one command more than {FORWARDS_MAX} times (protocol C3)"
        );

        let is_same_leader = std::mem::replace(&mut self.term, term) == term;
        if let Some(timeout_ms) = self.timeout_ms {
            ensure!(
                at_most(left_ms + BATCH_MS_MAX) >= timeout_ms / 2
                    || !is_same_leader
                    || !context.has_run_since(self.first_ms),
                "tries the same leader again with {left_ms} of {timeout_ms} ms left (protocol C3)"
            );
        }
        Ok(())
    }
}

fn is_alike(one: &Request, other: &Request) -> bool {
    one.method == other.method && one.content.body == other.content.body
}
