//! A server campaigns neither earlier nor later than protocol C13 and C18 say, and raises the term
//! only with a quorum of pre-votes or as a successor.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use quorate_api::{NodeId, quorum_of};
use quorate_server::internals::net::Purpose;
use quorate_server::internals::raft::{LogId, RaftRequest, RaftResponse, SmallRequest};

use super::Check;
use super::contacts::Heard;
use super::context::{Context, at_least, at_most};
use super::incarnation::{InnerState, SOUND_OPERATION_MS};
use super::transcript::{Call, Message, Reply};
use crate::machines::Passage;
use crate::truth::Truth;

#[derive(Default)]
pub struct Campaigns {
    /// The time of this server's last request for a pre-vote or a vote.
    campaigned_ms: u64,
    /// The connections whose pending pre-vote no longer counts, because a competitor goes first.
    yielded: BTreeSet<usize>,
    /// The members that have granted a pre-vote for each term.
    supporters: BTreeMap<u64, BTreeSet<NodeId>>,
    /// For each term whose leader has chosen this server, the entry that it has to store first.
    transfers: BTreeMap<u64, Option<LogId>>,
    /// The last term for which this server has requested votes.
    term: u64,
}

impl Check for Campaigns {
    fn on_message(&mut self, context: &Context, message: &Message) -> Result<()> {
        match message {
            Message::RequestSent(call) => return self.check_request(context, call),
            Message::RequestBegun(call) => {
                if let RaftRequest::Other(SmallRequest::Transfer(transfer)) = &call.request
                    && *transfer.to_node_id() == call.connection.hello.to
                {
                    let last = transfer.last_log_id().copied();
                    let needed = self.transfers.entry(call.term()).or_insert(last);
                    *needed = last.min(*needed);
                }
            }
            Message::ResponseSent(reply) if goes_first(reply) => {
                let waiting =
                    context.node.connections.values().filter(|open| !open.in_flight.is_empty());
                self.yielded.extend(waiting.map(|open| open.connection.id));
            }
            Message::ResponseReceived(reply) if reply.is_granted() => {
                let connection = &reply.call.connection;
                if !self.yielded.contains(&connection.id) {
                    self.supporters
                        .entry(reply.call.term())
                        .or_default()
                        .insert(connection.hello.to);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn on_tick(&mut self, context: &Context, state: &InnerState) -> Result<()> {
        let Some(leader) = context.followed_leader() else { return Ok(()) };
        let heard_ms = context.node.leader.possible.map_or(0, |heard| heard.ms);
        let silence = context.age(heard_ms);
        if silence < context.timeouts(0.5) || self.campaigned_ms >= leader.ms {
            return Ok(());
        }

        // A probe that began before the leader's last message may still be in progress.
        let window_ms = silence + context.timeouts(2.0);
        let is_able = state.term() <= leader.term
            && state.is_voter(state.member)
            && context.is_settled_for(window_ms)
            && context.has_sound_disk_for(window_ms);
        if is_able
            && let Some(reason) = overdue_campaign(context, state, leader, heard_ms)
            && has_idle_connection(context, state, window_ms)
        {
            bail!("does not campaign, although {reason} for {silence} ms (protocol C13)");
        }
        Ok(())
    }
}

impl Campaigns {
    fn check_request(&mut self, context: &Context, call: &Call) -> Result<()> {
        match &call.request {
            RaftRequest::Other(SmallRequest::PreVote(_)) => {
                self.campaigned_ms = context.now_ms();
                self.yielded.remove(&call.connection.id);
                if call.is_prompt { check_timing(context) } else { Ok(()) }
            }
            RaftRequest::Other(SmallRequest::Vote(candidacy)) if call.term() > self.term => {
                self.campaigned_ms = context.now_ms();
                self.term = call.term();
                match candidacy.is_transfer {
                    true => self.check_succession(context),
                    false => self.check_supporters(context),
                }
            }
            _ => Ok(()),
        }
    }

    fn check_succession(&self, context: &Context) -> Result<()> {
        let term = self.term;
        let Some(needed) = self.transfers.get(&(term - 1)) else {
            bail!("campaigns as a successor in term {term}, but no leader chose it (protocol C18)");
        };
        ensure!(
            *needed <= context.node.storage.durable_last,
            "succeeds its leader before it has stored {needed:?} (protocol C18)"
        );
        Ok(())
    }

    fn check_supporters(&mut self, context: &Context) -> Result<()> {
        let term = self.term;
        self.supporters = self.supporters.split_off(&term);
        // The server that bootstraps the cluster has nobody to ask.
        let Some(state) = context.node.state.as_ref().filter(|state| state.term() > 1) else {
            return Ok(());
        };
        if context.node.members_changed_ms > context.node.vote_changed_ms {
            return Ok(());
        }

        let mut supporters = self.supporters.remove(&term).unwrap_or_default();
        supporters.insert(state.member);
        let is_quorum = |voters: &BTreeSet<NodeId>| {
            voters.intersection(&supporters).count() >= quorum_of(voters.len())
        };
        ensure!(
            term == 1 || state.voter_sets().iter().all(is_quorum),
            "begins term {term} with valid pre-votes of only {supporters:?} (protocol C13)"
        );
        Ok(())
    }
}

/// Returns whether this is a pre-vote for a candidate to which the voter has to yield.
fn goes_first(reply: &Reply) -> bool {
    let (RaftRequest::Other(SmallRequest::PreVote(competitor)), RaftResponse::Vote(own)) =
        (&reply.call.request, &reply.response)
    else {
        return false;
    };
    let hello = &reply.call.connection.hello;
    own.vote_granted && (competitor.last_log_id > own.last_log_id || hello.from.node < hello.to)
}

/// Checks that a server may request pre-votes now.
fn check_timing(context: &Context) -> Result<()> {
    let stall_ms = context.stall_ms_min();
    ensure!(
        stall_ms < at_most(context.timeouts(2.0)),
        "campaigns although its disk has been busy for {stall_ms} ms (protocol C13)"
    );

    // openraft may have postponed a campaign while it saved a vote or truncated the log.
    if !context.has_sound_disk_for(2 * SOUND_OPERATION_MS) {
        return Ok(());
    }
    if let Some(election) = context.open_election() {
        let timeout_ms = election.timeout_ms;
        let wait_ms = if election.is_candidate { timeout_ms } else { timeout_ms * 3 / 2 };
        ensure!(
            election.elapsed_ms == 0 || election.elapsed_ms >= at_least(wait_ms),
            "runs again only {} ms after its vote {}, instead of {wait_ms} ms (protocol C13)",
            election.elapsed_ms,
            election.vote
        );
    }

    let Some(leader) = context.followed_leader() else { return Ok(()) };
    let was_postponed = context.age(context.node.leader.silence_ended_ms) < SOUND_OPERATION_MS;
    if was_postponed || context.may_think_dead(leader) {
        return Ok(());
    }
    let silence = context.age(leader.ms);
    let wait_ms = timeout_ms(context, leader);
    ensure!(
        silence >= at_least(wait_ms),
        "gives up on a running leader after {silence} ms, instead of {wait_ms} ms (protocol C13)"
    );
    Ok(())
}

/// Returns the silence that a follower has to grant a leader whose process has not ended.
fn timeout_ms(context: &Context, leader: Heard) -> u64 {
    let window_ms = context.age(leader.ms) + context.timeouts(3.0);
    let accepts_probes = context.is_linked_for(leader.server, window_ms)
        && context.dial_ms(leader.server) < context.timeouts(1.0);
    if accepts_probes {
        return context.timeouts(3.0);
    }

    // A disconnect begins the probe early. A suspicion from the last silence also still applies.
    let last_trouble_ms = context.disconnected_ms(leader).max(context.node.leader.silence_ended_ms);
    context.timeouts(if context.age(last_trouble_ms) < window_ms { 2.0 } else { 2.5 })
}

/// Returns why a follower should have campaigned by now, if it should.
fn overdue_campaign(
    context: &Context,
    state: &InnerState,
    leader: Heard,
    heard_ms: u64,
) -> Option<&'static str> {
    let silence = context.age(heard_ms);
    let disconnected_ms = context.disconnected_ms(leader);
    let was_disconnected = context.age(disconnected_ms) < silence + context.timeouts(1.0);
    // The voters with lower ids go first.
    let turn_ms = context.heartbeat_ms() / 4 * state.raft.last_membership.nodes().count() as u64;

    let there = (context.node.server, leader.server);
    let back = (leader.server, context.node.server);
    let since = |ms: u64, holds: &dyn Fn(&Truth) -> bool| context.world.truths_since(ms).all(holds);

    if was_disconnected {
        let closed_ms = disconnected_ms.max(heard_ms);
        let process = &context.facts.nodes[&leader.server];
        let is_port_closed = |truth: &Truth| {
            let health = truth.servers[&leader.server];
            let passes = |path| truth.paths[path].passage == Passage::All;
            !health.runs && health.incarnation == process.number && passes(&there) && passes(&back)
        };
        let is_dead = !context.world.servers[&leader.server].machine.is_alive();
        // A dial that began before the links worked again is repeated after 250 ms.
        let limit_ms = at_most(turn_ms + context.dial_ms(leader.server) + 250);
        if is_dead && context.age(closed_ms) > limit_ms && since(closed_ms + 1, &is_port_closed) {
            return Some("its leader has crashed, and has been silent");
        }
    } else if silence > at_most(context.timeouts(2.5) + turn_ms) {
        let is_unreachable = |truth: &Truth| {
            let is_cut = |path| truth.paths[path].passage == Passage::Nothing;
            !truth.runs(leader.server) || is_cut(&there) || is_cut(&back)
        };
        if since(heard_ms + context.timeouts(1.0), &is_unreachable) {
            return Some("its leader is unreachable, and has been silent");
        }
    }

    // No campaign begins during a probe, which a disconnect may have started at any time.
    let limit = if was_disconnected { 5.0 } else { 4.0 };
    (silence > at_most(context.timeouts(limit) + turn_ms)).then_some("its leader has been silent")
}

/// Returns whether a request for a pre-vote would have shown on the wire without delay.
fn has_idle_connection(context: &Context, state: &InnerState, window_ms: u64) -> bool {
    context.node.connections.values().any(|open| {
        open.connection.hello.purpose == Purpose::Election
            && state.is_voter(open.connection.hello.to)
            && open.in_flight.is_empty()
            && context.age(open.opened_ms) > window_ms
            && context.is_linked_for(open.connection.listener, window_ms)
    })
}
