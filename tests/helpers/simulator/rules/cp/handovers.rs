//! A leader resigns only for a true fault of its disk or its links, and does so when its disk holds
//! the cluster back. Its successor is able to lead (protocol C15 and C18).

use std::collections::VecDeque;

use anyhow::{Result, ensure};
use quorate_api::{NodeId, quorum_of};
use quorate_server::internals::raft::{
    DiskCapacity, ForwardRequest, LogId, RaftRequest, SmallRequest,
};

use super::Check;
use super::contacts::FOLLOWER_HANG_MS;
use super::context::{Context, HANG_MS, at_least, at_most};
use super::incarnation::{InnerState, OwnEntry};
use super::transcript::{Call, Message};

/// The time for which a leader must have lost on reach, and the pause after a transfer.
const BETTER_FOR_MS: u64 = 10_000;
const TRANSFER_SPACING_MS: u64 = 60_000;
/// The time after which all tables know that a link works again, or that a server has died. A peer
/// is silent after 3 s, and a report about it may be as old (protocol T15).
const LINKS_KNOWN_AFTER_MS: u64 = 8_000;
/// The longest timeout of an operator's request.
const REQUEST_MS_MAX: u64 = 30_000;

#[derive(Default)]
pub struct Handovers {
    /// The last time at which an operator has asked for a transfer or a removal.
    requested_ms: Option<u64>,
    /// The last transfer to this server: the term that it ended, and its time.
    succession: Option<(u64, u64)>,
    leadership: Option<Leadership>,
}

struct Leadership {
    term: u64,
    began_ms: u64,
    has_handed_over: bool,
    /// The entries that are not on this leader's disk yet.
    unstored: VecDeque<UnstoredEntry>,
    /// True if the disk may have been late with the last entry that it has stored.
    was_late: bool,
    /// The last time at which the leader may have graded its own disk below good.
    bad_disk_ms: Option<u64>,
}

struct UnstoredEntry {
    id: LogId,
    appended_ms: u64,
    committed_ms: Option<u64>,
}

impl Check for Handovers {
    fn on_message(&mut self, context: &Context, message: &Message) -> Result<()> {
        let is_requested = match message {
            Message::HttpReceived(request) => {
                request.method != "GET" && request.path.get(1).is_some_and(|it| it == "cluster")
            }
            Message::ForwardReceived(forward) => {
                matches!(forward.requests[..], [ForwardRequest::TransferLead { .. }])
            }
            Message::RequestBegun(call) => {
                if successor_in(call) == Some(call.connection.hello.to) {
                    self.succession = Some((call.term(), context.now_ms()));
                }
                false
            }
            Message::RequestSent(call) => return self.check_transfer(context, call),
            _ => false,
        };
        if is_requested {
            self.requested_ms = Some(context.now_ms());
        }
        Ok(())
    }

    fn on_change(&mut self, context: &Context, state: &InnerState) -> Result<()> {
        if self.leadership.as_ref().map(|it| it.term) != state.raft.leads {
            self.leadership = state.raft.leads.map(|term| Leadership::new(term, context.now_ms()));
        }
        let Some(leadership) = &mut self.leadership else { return Ok(()) };
        leadership.has_handed_over |= context.begins_handover();
        for entry in &context.node.appended {
            let OwnEntry { id, appended_ms, .. } = **entry;
            leadership.unstored.push_back(UnstoredEntry { id, appended_ms, committed_ms: None });
        }
        Ok(())
    }

    fn on_tick(&mut self, context: &Context, state: &InnerState) -> Result<()> {
        let Some(leadership) = &mut self.leadership else { return Ok(()) };
        leadership.follow_disk(context);
        // A leader whose disk hangs cannot record that it has been deposed.
        if state.term().max(context.node.leader.possible_term()) > leadership.term {
            return Ok(());
        }
        let Some(problem) = leadership.overdue_problem(context) else { return Ok(()) };
        ensure!(
            leadership.has_handed_over || !has_better_quorum(context, state, leadership.began_ms),
            "keeps the leadership, although its disk {problem} and a quorum has sound disks \
             (protocol C15)"
        );
        Ok(())
    }
}

impl Handovers {
    fn check_transfer(&mut self, context: &Context, call: &Call) -> Result<()> {
        let Some(successor) = successor_in(call) else { return Ok(()) };
        check_awaited_entry(context, call, successor)?;
        let Some(state) = &context.node.state else {
            // The server is stopping.
            return if call.is_prompt { check_successor(context, successor) } else { Ok(()) };
        };
        let is_requested = self.requested_ms.is_some_and(|ms| context.age(ms) < REQUEST_MS_MAX);
        let Some(leadership) = &mut self.leadership else { return Ok(()) };
        if is_requested || !context.begins_handover() {
            return Ok(());
        }

        check_successor(context, successor)?;
        leadership.follow_disk(context);
        let may_have_bad_disk =
            leadership.bad_disk_ms.is_some_and(|ms| context.age(ms) < context.timeouts(1.0));
        if may_have_bad_disk || !context.is_settled_for(LINKS_KNOWN_AFTER_MS) {
            return Ok(());
        }
        let Leadership { term, began_ms, .. } = *leadership;
        self.check_links(context, state, term, began_ms)
    }

    /// Checks a resignation that only the links can justify.
    fn check_links(
        &self,
        context: &Context,
        state: &InnerState,
        term: u64,
        began_ms: u64,
    ) -> Result<()> {
        let voters = Vec::from_iter(state.raft.last_membership.voter_ids());
        let reach = |ms: u64| {
            let is_reached = |member: &&NodeId| is_sound_peer(context, **member, ms);
            1 + voters.iter().filter(|it| **it != state.member).filter(is_reached).count()
        };
        ensure!(
            reach(LINKS_KNOWN_AFTER_MS) < voters.len(),
            "resigns although its disk is good and it reaches every voter (protocol C18)"
        );
        if reach(LINKS_KNOWN_AFTER_MS) < quorum_of(voters.len()) {
            return Ok(());
        }

        // The leader is fit, so it can lose only on reach.
        ensure!(
            context.age(began_ms) >= at_least(BETTER_FOR_MS - context.heartbeat_ms()),
            "is fit, but resigns after leading for {} ms (protocol C18)",
            context.age(began_ms)
        );
        let onset_ms = context.now_ms() - at_least(BETTER_FOR_MS - context.heartbeat_ms());
        let servers = voters.iter().filter_map(|member| context.facts.homes.get(member).copied());
        let servers = Vec::from_iter(servers);
        let was_faultless = context.world.held_until(onset_ms, LINKS_KNOWN_AFTER_MS, |truth| {
            truth.is_faultless(&servers) && truth.paths.values().all(|path| !path.is_thin)
        });
        ensure!(
            !was_faultless || !context.is_settled_for(BETTER_FOR_MS + LINKS_KNOWN_AFTER_MS),
            "is fit, but resigns for a fault that has not lasted for 10 s (protocol C18)"
        );
        if let Some((ended_term, transferred_ms)) = self.succession {
            // A successor forgets the transfer if it has missed its predecessor meanwhile.
            let was_prompt = began_ms < transferred_ms + context.timeouts(1.0);
            ensure!(
                !(was_prompt && ended_term + 1 == term)
                    || context.age(transferred_ms) >= at_least(TRANSFER_SPACING_MS),
                "is fit, but resigns {} ms after the last transfer (protocol C18)",
                context.age(transferred_ms)
            );
        }
        Ok(())
    }
}

impl Leadership {
    fn new(term: u64, began_ms: u64) -> Self {
        let unstored = VecDeque::new();
        Self {
            term,
            began_ms,
            has_handed_over: false,
            unstored,
            was_late: false,
            bad_disk_ms: None,
        }
    }

    fn follow_disk(&mut self, context: &Context) {
        let late_ms = at_least(context.timeouts(2.0));
        let is_late = |entry: &UnstoredEntry| context.age(entry.appended_ms) >= late_ms;
        let durable = context.node.storage.durable_last;
        while let Some(entry) = self.unstored.pop_front_if(|entry| Some(entry.id) <= durable) {
            self.was_late = is_late(&entry);
        }
        for entry in self.unstored.iter_mut().take_while(|it| it.is_committed(context)) {
            entry.committed_ms.get_or_insert(context.now_ms());
        }

        let may_be_slow = self.was_late || self.unstored.front().is_some_and(is_late);
        if may_be_slow || context.stall_ms_max() >= HANG_MS || !context.node.disk.has_room {
            self.bad_disk_ms = Some(context.now_ms());
        }
    }

    /// Returns the problem of the disk for which the leader should have resigned by now, if any.
    fn overdue_problem(&self, context: &Context) -> Option<&'static str> {
        let noticed_ms = at_most(context.heartbeat_ms());
        if context.stall_ms_min() > at_most(HANG_MS) + noticed_ms {
            return Some("hangs");
        }
        let full_since_ms = context.node.disk.full_since_ms;
        if full_since_ms
            .is_some_and(|ms| context.age(ms) > context.node.disk.measured_within_ms() + noticed_ms)
        {
            return Some("is full");
        }

        // The leader times the entry that is its last at the next interval, and sees the commit of
        // that entry an interval late. Both delays also lengthen the grace period.
        let oldest = self.unstored.front()?;
        let sampled_ms = oldest.appended_ms + noticed_ms;
        let sample = self.unstored.iter().take_while(|it| it.appended_ms <= sampled_ms).last()?;
        let committed_ms = sample.committed_ms? + noticed_ms;
        let grace_ms = at_most(committed_ms - oldest.appended_ms + context.timeouts(2.0));
        (context.age(committed_ms) > grace_ms + noticed_ms).then_some("is slow")
    }
}

impl UnstoredEntry {
    fn is_committed(&self, context: &Context) -> bool {
        Some(self.id.index()) <= context.facts.committed
    }
}

fn successor_in(call: &Call) -> Option<NodeId> {
    match &call.request {
        RaftRequest::Other(SmallRequest::Transfer(transfer)) => Some(*transfer.to_node_id()),
        _ => None,
    }
}

/// Checks that a successor is asked to wait for the leader's entries, if those can reach it.
fn check_awaited_entry(context: &Context, call: &Call, successor: NodeId) -> Result<()> {
    let RaftRequest::Other(SmallRequest::Transfer(transfer)) = &call.request else { return Ok(()) };
    let ms = LINKS_KNOWN_AFTER_MS;
    let is_reached = || {
        context
            .settled_server(successor, ms)
            .is_some_and(|server| context.is_linked_for(server, ms))
    };
    ensure!(
        transfer.last_log_id().is_some() || !call.is_prompt || !is_reached(),
        "lets member {successor} campaign without the leader's entries (protocol C18)"
    );
    Ok(())
}

/// Checks a successor that the leader itself has chosen.
fn check_successor(context: &Context, successor: NodeId) -> Result<()> {
    let Some(process) = context.process_of(successor) else { return Ok(()) };
    ensure!(
        process.is_running || context.age(process.paused_ms) < LINKS_KNOWN_AFTER_MS,
        "hands over to member {successor}, which has long been down (protocol C18)"
    );
    if let (Some(follower), Some(_)) = (context.node.followers.get(&successor), &context.node.state)
    {
        let is_stalled =
            follower.stall_ms >= FOLLOWER_HANG_MS || follower.capacity == Some(DiskCapacity::Full);
        ensure!(
            !is_stalled || follower.certain_ms < context.node.vote_changed_ms,
            "resigns to member {successor}, whose disk is stalled (protocol C18)"
        );
    }
    Ok(())
}

/// Returns whether a member has had a sound disk and working links to this server for this long.
fn is_sound_peer(context: &Context, member: NodeId, ms: u64) -> bool {
    context.settled_server(member, ms).is_some_and(|server| {
        context.is_linked_for(server, ms)
            && context.of(&context.facts.nodes[&server]).has_sound_disk_for(ms)
    })
}

/// Returns whether the leader must know that the other voters would do better without its disk.
fn has_better_quorum(context: &Context, state: &InnerState, began_ms: u64) -> bool {
    let ms = LINKS_KNOWN_AFTER_MS;
    let members = Vec::from_iter(state.raft.last_membership.nodes().map(|(member, _)| *member));
    let is_sound = |member: &NodeId| {
        let Some(process) = context.process_of(*member) else { return false };
        let mut peers = members.iter().filter(|peer| ![*member, state.member].contains(peer));
        let context_of_member = context.of(process);
        peers.all(|peer| is_sound_peer(&context_of_member, *peer, ms))
    };
    let voters = state.raft.last_membership.voter_ids().count();
    // Any fault among the members can begin a round, which puts all links in doubt.
    voters > quorum_of(voters)
        && context.is_settled_for(ms)
        && context.age(began_ms) > context.timeouts(2.0)
        && members.iter().all(is_sound)
}
