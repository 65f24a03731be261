//! Turns a node's status into events for the log, such as "node 3 is down".
//!
//! The monitor passes the status to [`LastCheck::compare`] once a second, which is called a
//! *check*. Logging every problem at every check would flood the log, so only changes are events:
//!
//! ```text
//! check 1      node 3 is down    Down { node: 3, .. }
//! checks 2-5   node 3 is down
//! check 6      node 3 responds   Up { node: 3, seconds: 5 }
//! ```
//!
//! Two terms come from the status. A node is *unsure* while its `ap` table may lack live entries,
//! for example during a partition. The *reserve* is the last fifth of a table's size limit, in
//! which some writes are already rejected.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_api::{
    BrokenLink, ClusterStatus, CpStatus, DiskStatus, LostTraffic, MemoryShare, Mode, NodeId,
    NodeStatus, PeerState, without_reserve,
};

use crate::raft::election::timing::DISK_TIMEOUT;

/// A disk counts as slow when the median of the latest log writes reaches this latency, and as fast
/// again below half of it.
const SLOW_MS: f64 = 100.0;
/// The number of checks before reporting a peer that has never responded.
const CHECKS_UNTIL_DOWN: u32 = 10;
/// The number of checks before reporting a cluster without a leader.
const CHECKS_UNTIL_NO_LEADER: u32 = 10;
/// The number of checks before reporting a node that has been unsure ever since its start. A
/// healthy node may be unsure for its first 10 s.
const CHECKS_UNTIL_UNSURE: u32 = 30;
/// The number of checks between two log lines about rejected requests.
const OVERLOAD_PERIOD: u32 = 60;
/// Low disk space ends when the `cp` table is below this many tenths of the size at which it began.
const LOW_SPACE_END_TENTHS: u64 = 9;
/// A full table has room again when it uses at most this many tenths of its limit.
const FULL_TABLE_END_TENTHS: u64 = 7;

/// The state that the previous checks have seen and reported. It needs no clock, because checks are
/// one second apart, so that a number of checks is a number of seconds. Invariants:
///
/// - A problem is reported when it begins, and not again while it lasts, because nothing else
///   limits the repetition of these log lines. Only overload is repeated, once a minute.
/// - The end of a problem is reported only if its beginning was.
/// - The threshold at which a problem with space or latency ends is lower than the one at which it
///   begins. A value that hovers around one threshold would otherwise cause a line each second.
#[derive(Default)]
pub(super) struct LastCheck {
    /// The last leader that was reported, and its term.
    leader: Option<(NodeId, u64)>,
    /// The number of checks with a majority but without a leader, since the last leader was seen.
    checks_without_leader: u32,
    /// The number of consecutive checks without a majority.
    checks_without_quorum: u32,

    /// The peers that do not respond.
    silent_peers: BTreeMap<NodeId, OngoingProblem>,
    /// The broken links of this node that have been reported.
    broken_links: Vec<BrokenLink>,

    /// True if this node has been sure at any check since its start.
    has_been_sure: bool,
    /// The present period of being unsure. It has zero checks while the node is sure.
    unsure: OngoingProblem,

    disk_is_slow: bool,
    disk_space: SpaceLevel,
    /// The nodes whose disk hangs.
    hanging_disks: BTreeSet<NodeId>,
    /// The last log entry of the snapshot, if there is one.
    snapshot: Option<u64>,
    /// False until the first check has set `snapshot`.
    is_snapshot_known: bool,

    is_cp_table_full: bool,
    is_ap_table_full: bool,
    /// The number of rejected requests and evicted connections that have been reported.
    reported_overloads: u64,
    /// The number of checks since overload was reported. `None` if a report is allowed now.
    checks_since_overload: Option<u32>,
}

/// The space on this node's disk, compared with what `cp` needs.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum SpaceLevel {
    #[default]
    Enough,
    /// The `cp` table has reached the reserve of the largest table that this disk can hold.
    Low,
    /// `cp` has stopped on this node.
    Full,
}

/// The number of checks for which a problem has lasted, and whether it has had its event.
#[derive(Default)]
struct OngoingProblem {
    checks: u32,
    is_reported: bool,
}

/// A change that gets one log line. `seconds` is the duration of a problem that has ended.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Event {
    NewLeader { node: NodeId, term: u64 },
    NoLeader,
    QuorumLost,
    QuorumBack { seconds: u32 },
    Unsure,
    Sure { seconds: u32 },
    Down { node: NodeId, peer: String },
    Up { node: NodeId, seconds: u32 },
    SlowDisk { ms: f64, slowest_ms: f64 },
    FastDisk,
    DiskSpace(SpaceLevel),
    HangingDisk { node: NodeId },
    DiskBack { node: NodeId },
    LinkBroken(BrokenLink),
    LinkRepaired { peer: NodeId },
    Snapshot { entry: u64, bytes: u64 },
    Overload { count: u64 },
    Full { mode: Mode, bytes: u64 },
    HasRoom { mode: Mode },
}

impl LastCheck {
    /// Returns the events since the last check. `overloaded` is the number of rejected requests
    /// and evicted connections so far.
    pub(super) fn compare(&mut self, status: &ClusterStatus, overloaded: u64) -> Vec<Event> {
        let mut events = Vec::new();

        self.compare_peers(&status.nodes, &mut events);
        self.compare_leader(status, &mut events);
        events.extend(self.compare_sureness(status.ap.sure));
        events.extend(self.compare_disk_space(status));
        self.compare_disk_stalls(status, &mut events);
        self.compare_links(status, &mut events);
        events.extend(self.compare_table(Mode::Cp, status.memory.cp_table));
        events.extend(self.compare_table(Mode::Ap, status.memory.ap_table));
        events.extend(self.compare_disk_latency(&status.disk));
        events.extend(self.compare_snapshot(&status.cp));
        events.extend(self.compare_overload(overloaded));

        events
    }

    /// Reports the peers that have stopped responding, and those that respond again.
    fn compare_peers(&mut self, nodes: &[NodeStatus], events: &mut Vec<Event>) {
        for NodeStatus { id, peer, state, rejected, .. } in nodes {
            match state {
                PeerState::Me | PeerState::CatchingUp => {}

                PeerState::Alive => {
                    let silence = self.silent_peers.remove(id);
                    if let Some(OngoingProblem { checks, is_reported: true }) = silence {
                        events.push(Event::Up { node: *id, seconds: checks });
                    }
                }

                PeerState::Down | PeerState::Unknown => {
                    // A peer that has never responded may still be starting, so it gets some time.
                    let silence = self.silent_peers.entry(*id).or_default();
                    silence.checks += 1;
                    let is_down = *state == PeerState::Down || silence.checks >= CHECKS_UNTIL_DOWN;

                    // A rejected peer is logged separately, with the real cause.
                    if is_down && !silence.is_reported && rejected.is_none() {
                        silence.is_reported = true;
                        events.push(Event::Down { node: *id, peer: peer.clone() });
                    }
                }
            }
        }

        // A peer that was removed will never respond again.
        let members = nodes.iter().map(|node| node.id).collect::<BTreeSet<_>>();
        self.silent_peers.retain(|id, _| members.contains(id));
    }

    /// Reports the loss and the return of the majority, a long election, and each new leader.
    fn compare_leader(&mut self, status: &ClusterStatus, events: &mut Vec<Event>) {
        // Without a majority, a missing leader is not worth reporting.
        if !status.quorum {
            self.checks_without_quorum += 1;
            if self.checks_without_quorum == 1 {
                events.push(Event::QuorumLost);
            }
            return;
        }
        if self.checks_without_quorum > 0 {
            events.push(Event::QuorumBack { seconds: self.checks_without_quorum });
            self.checks_without_quorum = 0;
        }

        // Every election leaves the cluster without a leader for a moment.
        let Some(node) = status.leader else {
            self.checks_without_leader += 1;
            if self.checks_without_leader == CHECKS_UNTIL_NO_LEADER {
                events.push(Event::NoLeader);
            }
            return;
        };
        self.checks_without_leader = 0;

        // The term is compared too, so that the re-election of the same node is reported.
        let leader = Some((node, status.term));
        if leader != self.leader {
            self.leader = leader;
            events.push(Event::NewLeader { node, term: status.term });
        }
    }

    /// Reports when this node becomes unsure in `ap`, and when it is sure again.
    fn compare_sureness(&mut self, is_sure: bool) -> Option<Event> {
        if is_sure {
            self.has_been_sure = true;
            let OngoingProblem { checks, is_reported } = std::mem::take(&mut self.unsure);
            return if is_reported { Some(Event::Sure { seconds: checks }) } else { None };
        }

        // A node is unsure after its start, which is a problem only if it lasts.
        self.unsure.checks += 1;
        let is_starting = !self.has_been_sure && self.unsure.checks < CHECKS_UNTIL_UNSURE;
        if is_starting || self.unsure.is_reported {
            return None;
        }

        self.unsure.is_reported = true;
        Some(Event::Unsure)
    }

    /// Reports each change of this node's [`SpaceLevel`].
    fn compare_disk_space(&mut self, status: &ClusterStatus) -> Option<Event> {
        let limit = status.disk.table_limit_bytes.map_or(u64::MAX, without_reserve);
        let threshold = if self.disk_space == SpaceLevel::Enough {
            limit
        } else {
            limit / 10 * LOW_SPACE_END_TENTHS
        };

        let level = if status.disk.full {
            SpaceLevel::Full
        } else if status.memory.cp_table.used_bytes >= threshold {
            SpaceLevel::Low
        } else {
            SpaceLevel::Enough
        };
        if level == self.disk_space {
            return None;
        }

        self.disk_space = level;
        Some(Event::DiskSpace(level))
    }

    /// Reports the nodes whose disk has begun to hang, and those whose disk responds again.
    fn compare_disk_stalls(&mut self, status: &ClusterStatus, events: &mut Vec<Event>) {
        for NodeStatus { id, state, disk_stalled_ms, .. } in &status.nodes {
            let is_me = *state == PeerState::Me;

            if let Some(stall) = disk_stalled_ms.map(Duration::from_millis) {
                // This node's own full disk is reported by `compare_disk_space`.
                let is_hanging = stall >= DISK_TIMEOUT && !(is_me && status.disk.full);
                if is_hanging && !self.hanging_disks.contains(id) {
                    self.hanging_disks.insert(*id);
                    events.push(Event::HangingDisk { node: *id });
                }
                continue;
            }

            // A status without a stall does not prove that the disk works again. This node learns
            // about the disks of other nodes only from the leader, and only while those nodes
            // respond.
            let is_known = is_me || (*state == PeerState::Alive && status.leader.is_some());
            if is_known && self.hanging_disks.contains(id) {
                self.hanging_disks.remove(id);
                events.push(Event::DiskBack { node: *id });
            }
        }
    }

    /// Reports the links of this node that have broken, and those that work again.
    fn compare_links(&mut self, status: &ClusterStatus, events: &mut Vec<Event>) {
        let me = status.node;

        // A link may lose only new connections or large packets. Links that lose all traffic are
        // left out, because every link does so for a moment when a peer starts or stops.
        let mut broken = status.broken_links.clone();
        broken.retain(|link| {
            link.lost != LostTraffic::Everything && (link.from == me || link.to == me)
        });
        let newly_broken = broken.iter().filter(|link| !self.broken_links.contains(link));
        events.extend(newly_broken.copied().map(Event::LinkBroken));

        // A link can also leave the list when its peer goes down, which is not a repair.
        for peer in status.nodes.iter().filter(|node| node.id != me && node.responds()) {
            let is_with_peer = |link: &BrokenLink| {
                (link.from == me && link.to == peer.id) || (link.from == peer.id && link.to == me)
            };
            let was_broken = self.broken_links.iter().any(is_with_peer);
            if was_broken && !status.broken_links.iter().any(is_with_peer) {
                events.push(Event::LinkRepaired { peer: peer.id });
            }
        }

        self.broken_links = broken;
    }

    /// Reports when a table reaches its reserve, and when it has clearly shrunk again.
    fn compare_table(&mut self, mode: Mode, table: MemoryShare) -> Option<Event> {
        let reported_full = match mode {
            Mode::Cp => &mut self.is_cp_table_full,
            Mode::Ap => &mut self.is_ap_table_full,
        };
        let was_full = *reported_full;

        let is_nearly_full = table.used_bytes > table.limit_bytes / 10 * FULL_TABLE_END_TENTHS;
        let is_full = table.has_only_reserve() || (was_full && is_nearly_full);
        *reported_full = is_full;

        match (was_full, is_full) {
            (false, true) => Some(Event::Full { mode, bytes: table.used_bytes }),
            (true, false) => Some(Event::HasRoom { mode }),
            (false, false) | (true, true) => None,
        }
    }

    /// Reports when this node's disk becomes slow, and when it is clearly fast again.
    fn compare_disk_latency(&mut self, disk: &DiskStatus) -> Option<Event> {
        let ms = disk.sync_ms?;
        let slowest_ms = disk.sync_ms_max?;

        let threshold = if self.disk_is_slow { SLOW_MS / 2.0 } else { SLOW_MS };
        let is_slow = ms >= threshold;
        if is_slow == self.disk_is_slow {
            return None;
        }

        self.disk_is_slow = is_slow;
        Some(if is_slow { Event::SlowDisk { ms, slowest_ms } } else { Event::FastDisk })
    }

    /// Reports a new snapshot.
    fn compare_snapshot(&mut self, cp: &CpStatus) -> Option<Event> {
        // A snapshot that the first check finds is usually from before the start.
        let is_new = self.is_snapshot_known && self.snapshot != cp.snapshot;
        self.snapshot = cp.snapshot;
        self.is_snapshot_known = true;

        if !is_new {
            return None;
        }
        Some(Event::Snapshot { entry: cp.snapshot?, bytes: cp.snapshot_bytes })
    }

    /// Reports how much overload there has been since the last report, at most once a minute.
    fn compare_overload(&mut self, overloaded: u64) -> Option<Event> {
        debug_assert!(
            overloaded >= self.reported_overloads,
            "the overload counters fell from {} to {overloaded}",
            self.reported_overloads
        );

        if let Some(checks) = &mut self.checks_since_overload {
            *checks += 1;
            if *checks < OVERLOAD_PERIOD {
                return None;
            }
            self.checks_since_overload = None;
        }

        if overloaded <= self.reported_overloads {
            return None;
        }
        let count = overloaded - self.reported_overloads;
        self.reported_overloads = overloaded;
        self.checks_since_overload = Some(0);
        Some(Event::Overload { count })
    }
}

#[cfg(test)]
mod tests {
    use quorate_api::{ApStatus, MemoryStatus, Role};

    use super::*;

    fn table(used_bytes: u64) -> MemoryShare {
        MemoryShare { used_bytes, limit_bytes: 100 }
    }

    #[test]
    fn a_table_that_stays_near_its_limit_is_logged_once() {
        let mut last = LastCheck::default();
        let events = [79, 80, 75, 101, 70].map(|used| last.compare_table(Mode::Ap, table(used)));
        let mode = Mode::Ap;
        assert_eq!(
            events,
            [
                None,
                Some(Event::Full { mode, bytes: 80 }),
                None,
                None,
                Some(Event::HasRoom { mode })
            ]
        );
    }

    /// Returns the status of node 1 of three, without any trouble.
    fn healthy() -> ClusterStatus {
        let node = |id, state| NodeStatus {
            id,
            name: format!("node-{id}"),
            release: None,
            version: None,
            peer: format!("host-{id}:7501"),
            http: None,
            role: Role::Voter,
            state,
            sure: Some(true),
            behind: None,
            disk_stalled_ms: None,
            replication_stalled_ms: None,
            joining: false,
            rejected: None,
        };
        ClusterStatus {
            cluster: String::new(),
            node: 1,
            release: String::new(),
            cluster_version: 1,
            leader: Some(2),
            quorum: true,
            failure_tolerance: None,
            suspended: None,
            term: 1,
            applied: 1,
            committed: 1,
            cp: CpStatus::default(),
            ap: ApStatus { sure: true, ..ApStatus::default() },
            disk: DiskStatus::default(),
            memory: MemoryStatus {
                cp_table: table(0),
                ap_table: table(0),
                ..MemoryStatus::default()
            },
            nodes: vec![
                node(1, PeerState::Me),
                node(2, PeerState::Alive),
                node(3, PeerState::Alive),
            ],
            ..ClusterStatus::default()
        }
    }

    #[test]
    fn each_event_is_logged_once_and_so_is_its_end() {
        let mut last = LastCheck::default();
        assert_eq!(last.compare(&healthy(), 0), [Event::NewLeader { node: 2, term: 1 }]);
        assert_eq!(last.compare(&healthy(), 0), []);
        let mut isolated = ClusterStatus { quorum: false, leader: None, ..healthy() };
        isolated.nodes[1].state = PeerState::CatchingUp;
        isolated.nodes[2].state = PeerState::Down;
        let down = Event::Down { node: 3, peer: "host-3:7501".to_owned() };
        assert_eq!(last.compare(&isolated, 0), [down, Event::QuorumLost]);
        assert_eq!(last.compare(&isolated, 0), []);
        let healed = ClusterStatus { leader: Some(3), term: 2, ..healthy() };
        let back = [
            Event::Up { node: 3, seconds: 2 },
            Event::QuorumBack { seconds: 2 },
            Event::NewLeader { node: 3, term: 2 },
        ];
        assert_eq!(last.compare(&healed, 0), back);
        assert_eq!(last.compare(&healed, 0), []);
    }

    #[test]
    fn a_peer_that_has_never_responded_is_given_time() {
        let mut last = LastCheck::default();
        let mut starting = healthy();
        starting.nodes[2].state = PeerState::Unknown;
        let events = (0..30).flat_map(|_| last.compare(&starting, 0)).collect::<Vec<_>>();
        assert_eq!(events.len(), 2, "{events:?}");
        assert!(matches!(events[1], Event::Down { node: 3, .. }));
    }

    #[test]
    fn an_unsure_node_is_logged_unless_it_has_just_started() {
        let unsure = ClusterStatus { ap: ApStatus::default(), ..healthy() };
        let events = |checks: &[(&ClusterStatus, usize)]| {
            let mut last = LastCheck { leader: Some((2, 1)), ..LastCheck::default() };
            let statuses =
                checks.iter().flat_map(|(status, times)| std::iter::repeat_n(*status, *times));
            statuses.flat_map(|status| last.compare(status, 0)).collect::<Vec<_>>()
        };
        assert_eq!(events(&[(&unsure, 12), (&healthy(), 2)]), []);
        assert_eq!(
            events(&[(&unsure, 40), (&healthy(), 2)]),
            [Event::Unsure, Event::Sure { seconds: 40 }]
        );
        assert_eq!(
            events(&[(&healthy(), 1), (&unsure, 12), (&healthy(), 2)]),
            [Event::Unsure, Event::Sure { seconds: 12 }]
        );
    }

    #[test]
    fn a_disk_is_slow_until_it_is_clearly_fast() {
        let mut last = LastCheck::default();
        last.compare(&healthy(), 0);
        let mut check = |ms| {
            let disk =
                DiskStatus { sync_ms: Some(ms), sync_ms_max: Some(400.0), ..DiskStatus::default() };
            last.compare(&ClusterStatus { disk, ..healthy() }, 0)
        };
        assert_eq!(check(1.0), []);
        assert_eq!(check(300.0), [Event::SlowDisk { ms: 300.0, slowest_ms: 400.0 }]);
        assert_eq!([check(90.0), check(110.0)].concat(), []);
        assert_eq!(check(10.0), [Event::FastDisk]);
    }

    #[test]
    fn rejected_requests_are_logged_once_a_minute_with_their_number() {
        let mut last = LastCheck::default();
        last.compare(&healthy(), 0);
        let events =
            (1..=100).flat_map(|check| last.compare(&healthy(), 10 * check)).collect::<Vec<_>>();
        assert_eq!(events, [Event::Overload { count: 10 }, Event::Overload { count: 600 }]);
    }

    #[test]
    fn a_snapshot_from_before_the_start_is_not_logged() {
        let mut last = LastCheck::default();
        let with = |entry| {
            let cp = CpStatus { snapshot: Some(entry), snapshot_bytes: 7, ..CpStatus::default() };
            ClusterStatus { cp, ..healthy() }
        };
        last.compare(&with(5), 0);
        assert_eq!(last.compare(&with(5), 0), []);
        assert_eq!(last.compare(&with(9), 0), [Event::Snapshot { entry: 9, bytes: 7 }]);
    }
}
