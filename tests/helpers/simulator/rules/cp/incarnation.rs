//! What is known about one process of a server. Times are those of the steps, in milliseconds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use openraft::EntryPayload;
use quorate_api::NodeId;
use quorate_server::internals::net::Purpose;
use quorate_server::internals::raft::{
    LogEntry, LogId, RaftGauges, RaftInsight, RaftNode, RaftRequest, SmallRequest, Vote,
};
use quorate_table::LogCommand;

use super::TICK_MS;
use super::contacts::{FollowerContact, LeaderContact};
use super::context::at_most;
use super::storage::{ProcessWrites, Storage};
use super::transcript::{Call, Message, term_of};
use crate::machines::Health;
use crate::rules::wire::frames::PeerConnection;
use crate::rules::world::Server;

const MIB: u64 = 1 << 20;
/// A disk is *sound* if it has room, and its syncs take at most this long.
const SOUND_SYNC_MS: u64 = 50;
/// The time that one operation of the log takes on a sound disk, with all its syncs.
pub const SOUND_OPERATION_MS: u64 = 6 * SOUND_SYNC_MS;

/// The inner state of a process at the end of a step.
pub struct InnerState {
    pub member: NodeId,
    pub raft: RaftInsight,
    pub gauges: RaftGauges,
}

pub struct Incarnation {
    pub server: NodeId,
    pub number: u32,
    /// The election timeout.
    pub timeout_ms: u64,
    pub started_ms: u64,
    /// A term that the vote did not exceed at the start.
    pub first_term: u64,
    pub is_running: bool,
    /// The beginning and the end of the last pause. The start counts as an empty pause.
    pub paused_ms: u64,
    pub resumed_ms: u64,

    /// The state after the present step, and before it. A process has none while it starts or
    /// stops.
    pub state: Option<Arc<InnerState>>,
    pub before: Option<Arc<InnerState>>,
    pub has_changed: bool,
    /// The last change of the membership in the log, or of whether it is known.
    pub members_changed_ms: u64,
    pub vote_changed_ms: u64,
    /// The last term in which the process has led.
    pub led_term: u64,
    /// The entries that this leader has appended and not applied, and those of the present step.
    pub pending: VecDeque<Arc<OwnEntry>>,
    pub appended: Vec<Arc<OwnEntry>>,

    pub storage: Storage,
    pub disk: DiskCondition,
    pub memory: MemberMemory,
    pub leader: LeaderContact,
    /// The contacts by member.
    pub followers: BTreeMap<NodeId, FollowerContact>,
    /// The open connections that the process has dialled.
    pub connections: BTreeMap<usize, OpenConnection>,
    /// The last time at which a connection of each peer's process was closed here.
    pub disconnected_ms: BTreeMap<(NodeId, u64), u64>,
}

/// What a member must remember across its restarts.
#[derive(Default)]
pub struct MemberMemory {
    disk_replacements: u32,
    /// The last vote that it has granted, or has requested for itself.
    pub vote: Option<Vote>,
    pub applied: Option<LogId>,
}

#[derive(Default)]
pub struct DiskCondition {
    hangs: bool,
    is_quick: bool,
    /// The last time at which the space may have been short.
    cramped_ms: Option<u64>,
    /// True if the server must know that every command and a snapshot fit.
    pub has_room: bool,
    /// The longest delay of work that another thread does.
    thread_delay_ms: u64,
    /// The time since which the log has had something to write to a hanging disk.
    blocked_since_ms: Option<u64>,
    /// The time since which the process has been running on a sound disk.
    pub sound_since_ms: Option<u64>,
    /// The last time at which that had lasted for a whole operation.
    pub last_sound_ms: u64,
    /// The time since which less than 1 MiB has been free.
    pub full_since_ms: Option<u64>,
}

/// An entry that a leader has appended in its own term.
pub struct OwnEntry {
    pub id: LogId,
    pub appended_ms: u64,
    pub command: Option<LogCommand>,
    pub len: usize,
}

pub struct OpenConnection {
    pub connection: Arc<PeerConnection>,
    pub opened_ms: u64,
    pub in_flight: VecDeque<Arc<Call>>,
}

impl InnerState {
    /// Returns the term of the vote that is stored, or is being saved.
    pub fn term(&self) -> u64 {
        self.gauges.latest_vote.map_or(0, term_of)
    }

    /// Returns the voters in the log, which are two sets during a change.
    pub fn voter_sets(&self) -> &[BTreeSet<NodeId>] {
        self.raft.last_membership.membership().get_joint_config()
    }

    /// Returns the term in which this server leads, once it has applied an entry of that term.
    pub fn established_term(&self) -> Option<u64> {
        let applied_term = self.raft.applied.map(|applied| applied.committed_leader_id().term);
        if self.raft.leads == applied_term { applied_term } else { None }
    }

    fn is_same(&self, raft: &RaftInsight, gauges: RaftGauges) -> bool {
        let own = &self.raft;
        self.gauges == gauges
            && (own.last, own.applied) == (raft.last, raft.applied)
            && (own.leads, own.handovers) == (raft.leads, raft.handovers)
            && own.membership_index == raft.membership_index
    }
}

impl DiskCondition {
    /// Returns the time within which the server measures its free space. It does so once a second,
    /// on another thread.
    pub fn measured_within_ms(&self) -> u64 {
        at_most(1_000 + 2 * self.thread_delay_ms) + TICK_MS
    }
}

impl OwnEntry {
    fn of(entry: &LogEntry, appended_ms: u64) -> Self {
        let (command, len) = match &entry.payload {
            EntryPayload::Normal(proposal) => (proposal.decode().ok(), proposal.bytes().len()),
            EntryPayload::Blank | EntryPayload::Membership(_) => (None, 0),
        };
        Self { id: entry.log_id, appended_ms, command, len }
    }

    pub fn is_from_clients(&self) -> bool {
        matches!(self.command, Some(LogCommand::Writes(_)))
    }
}

impl Incarnation {
    pub fn new(id: NodeId, server: &Server, previous: Option<Self>, now_ms: u64) -> Self {
        let (mut storage, mut memory) =
            previous.map(|previous| (previous.storage, previous.memory)).unwrap_or_default();
        storage.process = ProcessWrites::default();
        let disk_replacements = server.machine.disk_replacements();
        if memory.disk_replacements != disk_replacements {
            memory = MemberMemory { disk_replacements, ..MemberMemory::default() };
        }

        let config = server.process.config.as_ref();
        Self {
            server: id,
            number: server.machine.incarnation(),
            timeout_ms: config.map_or(0, |config| config.election_timeout.as_millis() as u64),
            started_ms: now_ms,
            first_term: storage.term_max(),
            is_running: false,
            paused_ms: now_ms,
            resumed_ms: now_ms,
            state: None,
            before: None,
            has_changed: false,
            members_changed_ms: now_ms,
            vote_changed_ms: now_ms,
            led_term: 0,
            pending: VecDeque::new(),
            appended: Vec::new(),
            storage,
            disk: DiskCondition { last_sound_ms: now_ms, ..DiskCondition::default() },
            memory,
            leader: LeaderContact::default(),
            followers: BTreeMap::new(),
            connections: BTreeMap::new(),
            disconnected_ms: BTreeMap::new(),
        }
    }

    pub fn set_health(&mut self, health: Health, server: &Server, now_ms: u64) {
        match (std::mem::replace(&mut self.is_running, health.runs), health.runs) {
            (true, false) => self.paused_ms = now_ms,
            (false, true) => self.resumed_ms = now_ms,
            (true, true) | (false, false) => {}
        }

        let disk = health.disk;
        self.disk.hangs = disk.hangs;
        self.disk.thread_delay_ms = disk.sync_ms_max.max(disk.thread_delay_ms_max);
        self.disk.is_quick = !health.disk_hangs
            && disk.hanging_file.is_none()
            && disk.sync_ms_max + disk.sync_delay_ms <= SOUND_SYNC_MS;
        self.examine_disk(server, now_ms);
    }

    pub fn examine_disk(&mut self, server: &Server, now_ms: u64) {
        let since = |holds: bool, since_ms: Option<u64>| holds.then(|| since_ms.unwrap_or(now_ms));
        let disk = &mut self.disk;

        let has_work = self.state.as_ref().is_some_and(|state| {
            state.raft.last > self.storage.durable_last || state.term() > self.storage.durable_term
        });
        disk.blocked_since_ms = since(disk.hangs && has_work, disk.blocked_since_ms);

        let free = server.machine.disk_space().free;
        disk.full_since_ms = since(self.is_running && free < MIB, disk.full_since_ms);

        // No row of the table in protocol S4 needs more, and a snapshot triples in sled.
        let table_bytes = self.state.as_ref().map_or(0, |state| state.raft.table.bytes() as u64);
        let was_cramped = !disk.has_room && disk.cramped_ms.is_some();
        if free < 24 * MIB + 3 * table_bytes || (was_cramped && !self.is_running) {
            disk.cramped_ms = Some(now_ms);
        }
        let noticed_ms = now_ms.saturating_sub(disk.measured_within_ms());
        disk.has_room = disk.cramped_ms.is_none_or(|ms| ms < noticed_ms);
        let is_sound = self.is_running && disk.is_quick && disk.has_room;
        disk.sound_since_ms = since(is_sound, disk.sound_since_ms);
        if disk.sound_since_ms.is_some_and(|since_ms| now_ms >= since_ms + SOUND_OPERATION_MS) {
            disk.last_sound_ms = now_ms;
        }
    }

    /// Returns a time since which the log has certainly been busy with one write.
    pub fn busy_since_ms(&self) -> Option<u64> {
        let times = [self.disk.blocked_since_ms, self.storage.process.unsynced_record_ms];
        times.into_iter().flatten().min()
    }

    pub fn begin_step(&mut self, server: &Server, has_changed_machines: bool, now_ms: u64) {
        if self.has_changed {
            self.has_changed = false;
            self.before = self.state.clone();
            self.appended.clear();
        }
        if !server.was_active && !has_changed_machines {
            return;
        }

        let node = server.node();
        let gauges = node.as_ref().and_then(|node| node.inspect_raft(RaftNode::gauges));
        let state = match (&server.raft, gauges, &self.state) {
            (Some(raft), Some(gauges), Some(state)) if state.is_same(raft, gauges) => return,
            (Some(raft), Some(gauges), _) => {
                let member = server.process.member;
                Some(Arc::new(InnerState { member, raft: raft.clone(), gauges }))
            }
            (_, _, Some(_)) => None,
            (_, _, None) => return,
        };
        self.set_state(state, now_ms);
        self.follow_log(server, now_ms);
    }

    fn set_state(&mut self, state: Option<Arc<InnerState>>, now_ms: u64) {
        let membership = |it: &Arc<InnerState>| *it.raft.last_membership.log_id();
        if self.state.as_ref().map(membership) != state.as_ref().map(membership) {
            self.members_changed_ms = now_ms;
        }
        let vote = |it: &Arc<InnerState>| it.gauges.latest_vote;
        if self.state.as_ref().map(vote) != state.as_ref().map(vote) {
            self.vote_changed_ms = now_ms;
        }
        if let Some(state) = &state {
            self.led_term = state.raft.leads.unwrap_or(self.led_term);
            self.memory.applied = self.memory.applied.max(state.raft.applied);
        }
        self.state = state;
        self.has_changed = true;
    }

    /// Finds the entries that this server has appended as the leader in the present step.
    fn follow_log(&mut self, server: &Server, now_ms: u64) {
        let (Some(before), Some(state)) = (&self.before, &self.state) else {
            return self.pending.clear();
        };
        if state.raft.leads != before.raft.leads {
            self.pending.clear();
        }

        if state.raft.leads.is_some() && state.raft.last != before.raft.last {
            let first = before.raft.last.map_or(0, |last| last.index() + 1);
            let read = |raft: &RaftNode| raft.cached_entries(first);
            let entries = server.node().and_then(|node| node.inspect_raft(read));
            for entry in entries.unwrap_or_default() {
                if Some(entry.log_id.committed_leader_id().term) == state.raft.leads {
                    self.appended.push(Arc::new(OwnEntry::of(&entry, now_ms)));
                }
            }
            self.pending.extend(self.appended.iter().cloned());
        }
        while self.pending.pop_front_if(|entry| Some(entry.id) <= state.raft.applied).is_some() {}
    }

    pub fn note_message(&mut self, message: &Message, now_ms: u64) {
        match message {
            Message::Opened(connection) => {
                let in_flight = VecDeque::new();
                let open =
                    OpenConnection { connection: connection.clone(), opened_ms: now_ms, in_flight };
                self.connections.insert(connection.id, open);
            }
            Message::Closed(connection) if connection.dialler == self.server => {
                _ = self.connections.remove(&connection.id)
            }
            Message::Closed(connection) if connection.hello.purpose != Purpose::Probe => {
                let process = (connection.dialler, connection.hello.from.incarnation);
                self.disconnected_ms.insert(process, now_ms);
            }
            Message::RequestSent(call) => {
                self.note_vote(call);
                if let Some(open) = self.connections.get_mut(&call.connection.id) {
                    open.in_flight.push_back(call.clone());
                }
            }
            Message::RequestBegun(call) => self.leader.note_request(call, now_ms),
            Message::ResponseSent(reply) => {
                self.leader.note_response(reply);
                if reply.is_granted() {
                    self.note_vote(&reply.call);
                }
            }
            Message::ResponseReceived(reply) => {
                let connection = &reply.call.connection;
                if let Some(open) = self.connections.get_mut(&connection.id) {
                    open.in_flight.pop_front();
                }
                let follower = self.followers.entry(connection.hello.to).or_default();
                follower.note_response(reply, self.timeout_ms, now_ms);
            }
            _ => {}
        }
    }

    fn note_vote(&mut self, call: &Call) {
        if let RaftRequest::Other(SmallRequest::Vote(candidacy)) = &call.request
            && self.memory.vote.is_none_or(|last| term_of(last) < call.term())
        {
            self.memory.vote = Some(candidacy.vote);
        }
    }
}
