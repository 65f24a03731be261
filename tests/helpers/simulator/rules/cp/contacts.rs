//! When a server has heard its leader, or its followers.
//!
//! The wire does not show whether a server has used a message. For example, it ignores a response
//! that comes after the timeout. Each time therefore has two bounds: the last message that has
//! *certainly* counted, and the last one that has *possibly* counted. A check of "may only if" uses
//! one of them, and a check of "must when" uses the other.

use std::collections::VecDeque;

use quorate_api::NodeId;
use quorate_server::internals::raft::{DiskCapacity, RaftRequest, SmallRequest};

use super::context::at_least;
use super::transcript::{Call, EventTime, Reply};

/// The stall from which a follower's disk counts as hanging (protocol C15).
pub const FOLLOWER_HANG_MS: u64 = 2_500;
/// The number of heartbeats from which a leader takes the round trip.
const ROUND_TRIPS_KEPT: usize = 8;

/// A message of a leader that has a majority.
#[derive(Clone, Copy, Debug)]
pub struct Heard {
    pub term: u64,
    pub server: NodeId,
    /// The random number of the leader's process.
    pub incarnation: u64,
    pub sent_ms: u64,
    pub ms: u64,
}

/// A server's contact with the leader of the highest term that it has heard.
#[derive(Default)]
pub struct LeaderContact {
    pub possible: Option<Heard>,
    pub certain: Option<Heard>,
}

impl Heard {
    fn of(call: &Call, ms: u64) -> Self {
        let incarnation = call.connection.hello.from.incarnation;
        Self {
            term: call.term(),
            server: call.connection.dialler,
            incarnation,
            sent_ms: call.sent.ms,
            ms,
        }
    }
}

impl LeaderContact {
    pub fn possible_term(&self) -> u64 {
        self.possible.map_or(0, |heard| heard.term)
    }

    pub fn note_request(&mut self, call: &Call, now_ms: u64) {
        if call.suppresses_elections() && call.term() >= self.possible_term() {
            self.possible = Some(Heard::of(call, now_ms));
        }
    }

    pub fn note_response(&mut self, reply: &Reply) {
        let call = &reply.call;
        let counts = call.suppresses_elections() && reply.confirms_leader();
        if !counts || call.term() < self.possible_term() {
            return;
        }

        let heard = Heard::of(call, *call.received_ms.get().expect("it has a response"));
        let last_ms = self.certain.filter(|last| last.term == heard.term).map(|last| last.ms);
        if last_ms <= Some(heard.ms) {
            self.certain = Some(heard);
        }
    }
}

/// A leader's contact with one follower, in any of its terms. Zero means never.
#[derive(Clone, Default)]
pub struct FollowerContact {
    pub possible_ms: u64,
    pub certain_ms: u64,
    /// The same, for the responses that count only with a working disk (protocol C16).
    pub possibly_working_ms: u64,
    pub certainly_working_ms: u64,
    /// The moment at which the leader sent the last request that the follower has confirmed.
    pub confirmed: EventTime,
    /// The stall that the leader knows, or less.
    pub stall_ms: u64,
    /// The time since which the follower has kept reporting a stall of two timeouts or more.
    pub stalled_since_ms: Option<u64>,
    pub capacity: Option<DiskCapacity>,
    round_trips_ms: VecDeque<u64>,
}

impl FollowerContact {
    pub fn note_response(&mut self, reply: &Reply, timeout_ms: u64, now_ms: u64) {
        let call = &reply.call;
        let is_vote = matches!(call.request, RaftRequest::Other(SmallRequest::Vote(_)));
        if reply.confirms_leader() || reply.accepts_snapshot() {
            self.confirmed = self.confirmed.max(call.sent);
        }
        if !(reply.confirms_leader() || (is_vote && reply.is_granted())) {
            return;
        }

        self.possible_ms = now_ms;
        if call.is_heartbeat() {
            self.note_heartbeat(reply, timeout_ms, now_ms);
        }
        if self.stall_ms < FOLLOWER_HANG_MS {
            self.possibly_working_ms = now_ms;
        }
    }

    fn note_heartbeat(&mut self, reply: &Reply, timeout_ms: u64, now_ms: u64) {
        let round_trip_ms = now_ms - reply.call.sent.ms;
        self.round_trips_ms.push_front(round_trip_ms);
        self.round_trips_ms.truncate(ROUND_TRIPS_KEPT);
        self.capacity = reply.capacity;

        // A response may take three timeouts, but a dial uses up a part of them (protocol C14).
        let is_timely = reply.call.is_prompt && round_trip_ms < at_least(3 * timeout_ms);
        let stall_ms = reply.stall_ms();
        self.stall_ms = if is_timely { stall_ms } else { stall_ms.min(self.stall_ms) };
        let is_stalled = self.stall_ms >= 2 * timeout_ms;
        let was_responding = now_ms < self.certain_ms + 2 * timeout_ms;
        let since_ms = if was_responding { self.stalled_since_ms } else { None };
        self.stalled_since_ms = is_stalled.then(|| since_ms.unwrap_or(now_ms));

        if is_timely {
            self.certain_ms = now_ms;
        }
        if stall_ms >= FOLLOWER_HANG_MS {
            self.certainly_working_ms = 0;
        } else if is_timely {
            self.certainly_working_ms = now_ms;
        }
    }

    /// Returns the round trip of the fastest recent heartbeat. The first ones include a dial.
    pub fn round_trip_ms(&self) -> Option<u64> {
        let is_known = self.round_trips_ms.len() == ROUND_TRIPS_KEPT;
        if is_known { self.round_trips_ms.iter().min().copied() } else { None }
    }
}
