//! Compares a node's status with the previous one, and turns the differences into events.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_api::{
    BrokenLink, ClusterStatus, LostTraffic, MemoryShare, Mode, NodeId, NodeStatus, PeerState,
    without_reserve,
};

use crate::raft::election::leadership::DISK_TIMEOUT;

/// A disk counts as slow when the median of the latest log writes reaches this latency, and as fast
/// again below half of it.
const SLOW_MS: f64 = 100.0;
/// The number of checks before logging a peer that has never responded, or a cluster without a
/// leader.
const CHECKS_UNTIL_DOWN: u32 = 10;
/// Checks after which a node that has not been sure since its start is logged. A healthy start
/// takes 10 s.
const CHECKS_UNTIL_UNSURE: u32 = 30;
/// Checks between two log lines about rejected requests.
const OVERLOAD_PERIOD: u32 = 60;

/// The state at the last check. It needs no clock, because checks are one second apart.
#[derive(Default)]
pub(super) struct LastCheck {
    leader: Option<(NodeId, u64)>,
    leaderless: u32,
    /// The number of checks without a majority.
    without_quorum: u32,
    silent: BTreeMap<NodeId, Trouble>,
    has_been_sure: bool,
    unsure: Trouble,
    disk_is_slow: bool,
    disk_space: SpaceLevel,
    /// The nodes whose disk hangs.
    hanging: BTreeSet<NodeId>,
    broken_links: Vec<BrokenLink>,
    /// None before the first check.
    snapshot: Option<Option<u64>>,
    /// For `cp` and `ap`: whether the table was last logged as full.
    is_full: [bool; 2],
    overloaded: u64,
    overload_logged: Option<u32>,
}

/// The space on this node's disk, compared with what `cp` needs.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum SpaceLevel {
    #[default]
    Enough,
    Low,
    Full,
}

/// A problem that has lasted for several consecutive checks.
#[derive(Default)]
struct Trouble {
    checks: u32,
    is_logged: bool,
}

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
        self.compare_certainty(status.ap.sure, &mut events);
        events.extend(self.compare_disk_space(status));
        self.compare_disks(status, &mut events);
        self.compare_links(status, &mut events);
        events.extend(self.compare_table(Mode::Cp, status.memory.cp_table));
        events.extend(self.compare_table(Mode::Ap, status.memory.ap_table));
        if let (Some(ms), Some(slowest_ms)) = (status.disk.sync_ms, status.disk.sync_ms_max) {
            match self.disk_is_slow {
                false if ms >= SLOW_MS => events.push(Event::SlowDisk { ms, slowest_ms }),
                true if ms < SLOW_MS / 2.0 => events.push(Event::FastDisk),
                _ => {}
            }
            self.disk_is_slow = ms >= SLOW_MS || (self.disk_is_slow && ms >= SLOW_MS / 2.0);
        }
        let snapshot = status.cp.snapshot;
        if let (Some(former), Some(entry)) = (self.snapshot.replace(snapshot), snapshot)
            && former != snapshot
        {
            events.push(Event::Snapshot { entry, bytes: status.cp.snapshot_bytes });
        }
        self.overload_logged = self
            .overload_logged
            .map(|checks| checks + 1)
            .filter(|checks| *checks < OVERLOAD_PERIOD);
        if overloaded > self.overloaded && self.overload_logged.is_none() {
            events.push(Event::Overload { count: overloaded - self.overloaded });
            self.overloaded = overloaded;
            self.overload_logged = Some(0);
        }
        events
    }

    fn compare_table(&mut self, mode: Mode, table: MemoryShare) -> Option<Event> {
        let was_full = &mut self.is_full[mode as usize];
        // A table that stays near its limit would otherwise get a line each second.
        let is_full = table.has_only_reserve()
            || (*was_full && table.used_bytes > table.limit_bytes / 10 * 7);
        let event = if is_full {
            Event::Full { mode, bytes: table.used_bytes }
        } else {
            Event::HasRoom { mode }
        };
        (std::mem::replace(was_full, is_full) != is_full).then_some(event)
    }

    fn compare_disk_space(&mut self, status: &ClusterStatus) -> Option<Event> {
        let limit = status.disk.table_limit_bytes.map_or(u64::MAX, without_reserve);
        // Use hysteresis, as in `compare_table`.
        let limit = if self.disk_space == SpaceLevel::Enough { limit } else { limit / 10 * 9 };
        let level = match status.memory.cp_table.used_bytes >= limit {
            _ if status.disk.full => SpaceLevel::Full,
            true => SpaceLevel::Low,
            false => SpaceLevel::Enough,
        };
        (std::mem::replace(&mut self.disk_space, level) != level).then_some(Event::DiskSpace(level))
    }

    fn compare_peers(&mut self, nodes: &[NodeStatus], events: &mut Vec<Event>) {
        for NodeStatus { id, peer, state, rejected, .. } in nodes {
            match state {
                PeerState::Me | PeerState::CatchingUp => {}
                PeerState::Alive => {
                    if let Some(Trouble { checks, is_logged: true }) = self.silent.remove(id) {
                        events.push(Event::Up { node: *id, seconds: checks });
                    }
                }
                PeerState::Down | PeerState::Unknown => {
                    let silence = self.silent.entry(*id).or_default();
                    silence.checks += 1;
                    let is_down = *state == PeerState::Down || silence.checks >= CHECKS_UNTIL_DOWN;
                    // A rejected peer is logged separately, with the real cause.
                    if is_down && !silence.is_logged && rejected.is_none() {
                        silence.is_logged = true;
                        events.push(Event::Down { node: *id, peer: peer.clone() });
                    }
                }
            }
        }
        let known = nodes.iter().map(|node| node.id).collect::<BTreeSet<_>>();
        self.silent.retain(|id, _| known.contains(id));
    }

    fn compare_certainty(&mut self, is_sure: bool, events: &mut Vec<Event>) {
        if is_sure {
            self.has_been_sure = true;
            if let Trouble { checks, is_logged: true } = std::mem::take(&mut self.unsure) {
                events.push(Event::Sure { seconds: checks });
            }
            return;
        }
        self.unsure.checks += 1;
        if !self.unsure.is_logged
            && (self.has_been_sure || self.unsure.checks >= CHECKS_UNTIL_UNSURE)
        {
            self.unsure.is_logged = true;
            events.push(Event::Unsure);
        }
    }

    fn compare_disks(&mut self, status: &ClusterStatus, events: &mut Vec<Event>) {
        for NodeStatus { id, state, disk_stalled_ms, .. } in &status.nodes {
            // Only the leader reports the disks of other nodes, and only while they respond.
            let is_known =
                *state == PeerState::Me || (*state == PeerState::Alive && status.leader.is_some());
            match disk_stalled_ms.map(Duration::from_millis) {
                // A full disk is logged separately.
                Some(_) if *state == PeerState::Me && status.disk.full => {}
                Some(stall) if stall >= DISK_TIMEOUT && self.hanging.insert(*id) => {
                    events.push(Event::HangingDisk { node: *id });
                }
                None if is_known && self.hanging.remove(id) => {
                    events.push(Event::DiskBack { node: *id })
                }
                Some(_) | None => {}
            }
        }
    }

    fn compare_links(&mut self, status: &ClusterStatus, events: &mut Vec<Event>) {
        // A link also loses everything for a moment whenever a peer comes or goes.
        let mut broken = status.broken_links.clone();
        broken.retain(|it| {
            it.lost != LostTraffic::Everything && [it.from, it.to].contains(&status.node)
        });
        let new = broken.iter().filter(|link| !self.broken_links.contains(link));
        events.extend(new.copied().map(Event::LinkBroken));

        for peer in status.nodes.iter().filter(|it| it.id != status.node && it.responds()) {
            let connects = |link: &BrokenLink| {
                [(link.from, link.to), (link.to, link.from)].contains(&(status.node, peer.id))
            };
            if self.broken_links.iter().any(connects) && !status.broken_links.iter().any(connects) {
                events.push(Event::LinkRepaired { peer: peer.id });
            }
        }
        self.broken_links = broken;
    }

    fn compare_leader(&mut self, status: &ClusterStatus, events: &mut Vec<Event>) {
        if !status.quorum {
            self.without_quorum += 1;
            if self.without_quorum == 1 {
                events.push(Event::QuorumLost);
            }
            return;
        }
        if self.without_quorum > 0 {
            events.push(Event::QuorumBack { seconds: std::mem::take(&mut self.without_quorum) });
        }
        let Some(node) = status.leader else {
            self.leaderless += 1;
            if self.leaderless == CHECKS_UNTIL_DOWN {
                events.push(Event::NoLeader);
            }
            return;
        };
        self.leaderless = 0;
        let leader = Some((node, status.term));
        if std::mem::replace(&mut self.leader, leader) != leader {
            events.push(Event::NewLeader { node, term: status.term });
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_api::{ApStatus, CpStatus, DiskStatus, MemoryStatus, Role};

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
