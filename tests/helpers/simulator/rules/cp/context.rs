//! The questions that checks ask about one process.

use quorate_api::{NodeId, quorum_of};
use quorate_server::internals::raft::{LogId, Vote};

use super::contacts::{FollowerContact, Heard};
use super::incarnation::{Incarnation, InnerState, SOUND_OPERATION_MS};
use super::transcript::{candidate_of, term_of};
use super::{Facts, TICK_MS};
use crate::machines::{NameServers, STEP_MS_MAX};
use crate::rules::world::World;
use crate::truth::Truth;

/// The time after which a disk counts as hanging, which also limits an election (protocol C14).
pub const HANG_MS: u64 = 5_000;

/// The time for which a DNS lookup can outlast a fault of the name servers.
const LOOKUP_MS_MAX: u64 = 10_000;
/// An event is dated by the end of its step, and timers are rounded to milliseconds.
const ROUNDING_MS: u64 = STEP_MS_MAX + 4;

/// Returns the shortest time that a check may measure while a server's clock, which may be 2 %
/// fast, measures this time.
pub fn at_least(ms: u64) -> u64 {
    (ms * 98 / 100).saturating_sub(ROUNDING_MS)
}

/// Returns the longest such time.
pub fn at_most(ms: u64) -> u64 {
    ms * 100 / 98 + ROUNDING_MS
}

/// One process, and its surroundings.
pub struct Context<'a> {
    pub world: &'a World,
    pub facts: &'a Facts,
    pub node: &'a Incarnation,
}

/// An election in which a server has voted, and whose winner it has not heard.
pub struct OpenElection {
    pub vote: Vote,
    pub is_candidate: bool,
    /// The time since the vote became durable.
    pub elapsed_ms: u64,
    /// The time that the server has to give this election at least (protocol C13).
    pub timeout_ms: u64,
}

/// Time and disks.
impl Context<'_> {
    pub fn now_ms(&self) -> u64 {
        self.world.now_ms
    }

    pub fn age(&self, then_ms: u64) -> u64 {
        self.world.now_ms.saturating_sub(then_ms)
    }

    /// Returns this many election timeouts.
    pub fn timeouts(&self, count: f64) -> u64 {
        (self.node.timeout_ms as f64 * count) as u64
    }

    /// Returns the shortest suspicion timeout (protocol C13).
    pub fn suspicion_ms_min(&self) -> u64 {
        self.timeouts(0.35).max(140).min(self.node.timeout_ms)
    }

    pub fn heartbeat_ms(&self) -> u64 {
        self.node.timeout_ms / 4
    }

    pub fn has_run_since(&self, then_ms: u64) -> bool {
        self.node.is_running && self.node.resumed_ms < then_ms
    }

    /// Returns whether the process has been running, with the same known members, for this long.
    pub fn is_settled_for(&self, ms: u64) -> bool {
        let since_ms = self.node.resumed_ms.max(self.node.members_changed_ms);
        self.node.is_running && self.node.state.is_some() && self.age(since_ms) > ms
    }

    pub fn has_sound_disk_for(&self, ms: u64) -> bool {
        self.node.disk.sound_since_ms.is_some_and(|since_ms| self.age(since_ms) >= ms)
    }

    /// Returns for how long the log has at least been busy with one write.
    pub fn stall_ms_min(&self) -> u64 {
        self.node.busy_since_ms().map_or(0, |since_ms| self.age(since_ms))
    }

    /// Returns for how long the log has at most been busy with one write, or without room.
    pub fn stall_ms_max(&self) -> u64 {
        at_most(self.age(self.node.disk.last_sound_ms) + SOUND_OPERATION_MS + TICK_MS)
    }
}

/// Peers.
impl Context<'_> {
    /// Returns the last process on the server of a member.
    pub fn process_of(&self, member: NodeId) -> Option<&Incarnation> {
        if self.node.state.as_ref().is_some_and(|state| state.member == member) {
            return Some(self.node);
        }
        self.facts.nodes.get(self.facts.homes.get(&member)?)
    }

    /// Returns the server of a member that has been serving `cp` with the same members for this
    /// long, unless it was paused.
    pub fn settled_server(&self, member: NodeId, ms: u64) -> Option<NodeId> {
        let node = self.process_of(member)?;
        let is_member = node.state.as_ref().is_some_and(|state| state.member == member);
        (is_member && self.of(node).is_settled_for(ms)).then_some(node.server)
    }

    pub fn of<'a>(&'a self, node: &'a Incarnation) -> Context<'a> {
        Context { world: self.world, facts: self.facts, node }
    }

    pub fn round_trip_ms(&self, peer: NodeId) -> u64 {
        let paths = &self.world.truth().paths;
        let server = self.node.server;
        paths[&(server, peer)].latency_ms_max + paths[&(peer, server)].latency_ms_max
    }

    /// Returns the longest time that a dial takes on working links. Its handshake may ask for an
    /// earlier start (protocol T9), and each of its messages may wait for the end of a step.
    pub fn dial_ms(&self, peer: NodeId) -> u64 {
        3 * (self.round_trip_ms(peer) + 2 * STEP_MS_MAX)
    }

    /// Returns whether this server and a peer have been running for this long, and nothing has
    /// disturbed or changed the traffic between them.
    pub fn is_linked_for(&self, peer: NodeId, ms: u64) -> bool {
        let server = self.node.server;
        let present = self.world.truth();
        let is_undisturbed = |truth: &Truth, from, to| {
            let health = &truth.servers[&from];
            let path = truth.paths[&(from, to)];
            path == present.paths[&(from, to)]
                && !path.is_thin
                && !health.has_blocked_connection
                && health.resets == present.servers[&from].resets
                && health.incarnation == present.servers[&from].incarnation
        };
        let since_ms = self.now_ms().saturating_sub(ms);
        let resolves = |truth: &Truth| {
            truth.servers.get(&server).is_none_or(|it| it.name_servers == NameServers::Working)
        };
        if !self.world.truths_since(since_ms.saturating_sub(LOOKUP_MS_MAX)).all(resolves) {
            return false;
        }
        self.world.truths_since(since_ms).all(|truth| {
            truth.are_linked(server, peer)
                && is_undisturbed(truth, server, peer)
                && is_undisturbed(truth, peer, server)
        })
    }
}

/// Quorums.
impl Context<'_> {
    /// Returns the greatest value that a quorum of the voters has. `own` is this server's value.
    pub fn quorum_value<T: Ord + Copy + Default>(
        &self,
        state: &InnerState,
        own: T,
        of_follower: impl Fn(&FollowerContact) -> T,
    ) -> T {
        let value = |member: &NodeId| match self.node.followers.get(member) {
            _ if *member == state.member => own,
            Some(follower) => of_follower(follower),
            None => T::default(),
        };
        let values = state.voter_sets().iter().map(|voters| {
            let mut values = Vec::from_iter(voters.iter().map(value));
            values.sort_unstable();
            values[voters.len() - quorum_of(voters.len())]
        });
        values.min().unwrap_or_default()
    }

    /// Returns the time since a quorum has had the contact that a function selects.
    pub fn quorum_silence(&self, state: &InnerState, heard_ms: fn(&FollowerContact) -> u64) -> u64 {
        match self.quorum_value(state, self.now_ms(), heard_ms) {
            0 => u64::MAX,
            heard_ms => self.age(heard_ms),
        }
    }

    /// Returns whether a quorum of the voters has had an entry on disk.
    pub fn is_on_quorum(&self, state: &InnerState, entry: LogId) -> bool {
        let has_entry = |member: &&NodeId| {
            self.process_of(**member).is_some_and(|node| node.storage.durable_last >= Some(entry))
        };
        let mut voter_sets = state.voter_sets().iter();
        voter_sets.all(|voters| voters.iter().filter(has_entry).count() >= quorum_of(voters.len()))
    }
}

/// Elections.
impl Context<'_> {
    /// Returns the last message of the leader that this server certainly followed before this step.
    pub fn followed_leader(&self) -> Option<Heard> {
        let heard = self.node.leader.certain?;
        let follows = heard.term == self.node.leader.possible_term()
            && self.node.before.as_ref()?.term() <= heard.term;
        follows.then_some(heard)
    }

    /// Returns whether this server could have evidence that the leader's process has ended.
    pub fn may_think_dead(&self, leader: Heard) -> bool {
        let process = &self.facts.nodes[&leader.server];
        let has_ended = process.state.is_none() || process.started_ms > leader.sent_ms;
        // A late disconnect of an earlier process looks like a restart.
        let is_misled = self.node.disconnected_ms.iter().any(|((server, incarnation), ms)| {
            *server == leader.server
                && *incarnation != leader.incarnation
                && *ms > process.vote_changed_ms
        });
        has_ended || is_misled
    }

    pub fn begins_handover(&self) -> bool {
        let (Some(before), Some(state)) = (&self.node.before, &self.node.state) else {
            return false;
        };
        state.raft.handovers > before.raft.handovers
    }

    /// Returns the election whose result this server has certainly been awaiting in this step.
    pub fn open_election(&self) -> Option<OpenElection> {
        let node = self.node;
        let (vote, saved_ms) = node.storage.process.saved_vote?;
        let last_term = node.leader.possible_term().max(node.led_term).max(node.first_term);
        let failures = term_of(vote).checked_sub(last_term + 1)?;
        let state = node.state.as_ref()?;
        if state.gauges.latest_vote != Some(vote) {
            return None;
        }

        let is_candidate = candidate_of(vote) == state.member;
        let first_ms = if is_candidate { self.heartbeat_ms() } else { self.timeouts(2.0) };
        let timeout_ms = doubled(first_ms, failures);
        Some(OpenElection { vote, is_candidate, elapsed_ms: self.age(saved_ms), timeout_ms })
    }
}

/// Returns the delay of an election after this many terms without a leader. A random factor
/// stretches it to the limit of about 5 s (protocol C13).
pub fn doubled(first_ms: u64, failures: u64) -> u64 {
    (first_ms << failures.min(16)).min(HANG_MS / 2)
}
