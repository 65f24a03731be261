//! The table of links: which members can work with each other (protocol T15).
//!
//! Networks also fail partially: in one direction, for new connections only, or for large packets
//! only. Heartbeats may then still pass, while log entries do not. To choose a leader that can do
//! its job, each node keeps a table of the links between all members.
//!
//! The *link* from A to B *works* if A can open a new connection to B, and a message of several
//! packets gets through. A tests that with a *probe* (see `link_monitor.rs`). About once a second,
//! each pair of nodes *exchanges* small *reports* of their results. A peer is *heard* while its
//! reports arrive, and *silent* otherwise.
//!
//! A fault on one link may also have hit idle links, whose last success would then mislead. So a
//! node that finds trouble begins a new *round*. The round's number spreads with the reports, and
//! makes all nodes forget their successes and probe again. For example, the network begins to drop
//! large packets from node 1 to node 2:
//!
//! ```text
//!                                       link 1 -> 2    link 3 -> 2
//! round 7                               Works          Works
//! 1's probe hangs, 1 begins round 8     Unknown        Unknown
//! 3's probe succeeds                    Unknown        Works
//! 1's probe fails                       MessageLost    Works
//! ```
//!
//! Two nodes' links are *proven* if both directions work, and *broken* if either has failed. While
//! they are being measured, they can be neither.

use std::collections::BTreeMap;

use quorate_api::{BrokenLink, LostTraffic, NodeId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::fault::Direction;

/// The state of the link from one node to another.
///
/// A probe opens a connection, sends a large message, and waits for its echo. Its result starts as
/// `NoConnection`, and moves on to the next variant with each step that succeeds. A probe that
/// times out is thus left with the name of the step that has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Measurement {
    /// The link has not been measured in the present round.
    Unknown,
    /// Not even small messages pass, whichever node dials.
    Silent,
    /// Reports pass, but no new connection can be opened.
    NoConnection,
    /// A new connection opens, but the large message is not acknowledged.
    MessageLost,
    /// The large message has arrived, but its echo has not. It is therefore the opposite direction
    /// that loses large packets.
    EchoLost,
    Works,
}

impl Measurement {
    pub(super) fn is_failure(self) -> bool {
        !matches!(self, Self::Unknown | Self::Works)
    }

    /// Forgets a success, which proves nothing in a later round. A failure stays.
    fn expire(&mut self) {
        if *self == Self::Works {
            *self = Self::Unknown;
        }
    }
}

/// One node's knowledge of its own links. It takes about three bytes for each member, so it
/// passes a link that drops large packets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkReport {
    pub from: NodeId,
    pub round: u64,
    /// True if the sender is probing the receiver, and so needs frequent exchanges.
    pub is_probing: bool,
    /// For each peer of the sender: `[link to the peer, link from the peer]`.
    pub links: BTreeMap<NodeId, [Measurement; 2]>,
}

impl LinkReport {
    fn expire(&mut self) {
        self.links.values_mut().flatten().for_each(Measurement::expire);
    }
}

/// The two links between a node and its peer, from the node's point of view.
#[derive(Clone, Copy)]
struct LinkPair {
    to_peer: Measurement,
    from_peer: Measurement,
}

/// The end that has dialled a connection for reports. Each end dials one, and reports travel over
/// both connections in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DialledBy {
    ThisNode,
    Peer,
}

/// The traffic with a peer that has passed over other connections since a probe began.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TrafficDuringProbe {
    /// The number of exchanges on each connection, indexed by [`DialledBy`]. They are the clock by
    /// which the probe times out.
    pub exchanges: [u32; 2],
    /// True if a message at least as large as the probe's has passed, indexed by its [`Direction`].
    pub large_messages: [bool; 2],
}

/// This node's knowledge of its links to and from one peer.
#[derive(Debug)]
pub(super) struct PeerLinks {
    pub address: String,
    /// The result of the last probe of the link to the peer.
    pub measured: Measurement,
    /// True if a request has stalled or failed since the last probe began.
    pub is_suspected: bool,
    /// True while the connection that this node has dialled for the reports is open.
    pub is_connected: bool,
    /// Present while this node is probing the link.
    pub probe: Option<TrafficDuringProbe>,
    /// The time of the last exchange, or else the time at which the peer was added.
    pub heard_at: Instant,
    /// False from the time that the peer is found silent until its next report.
    pub is_heard: bool,
    /// The peer's last report.
    report: Option<LinkReport>,
}

impl PeerLinks {
    /// Returns whether either end is probing the other.
    pub fn is_probed(&self) -> bool {
        self.probe.is_some() || self.report.as_ref().is_some_and(|report| report.is_probing)
    }
}

/// One node's copy of the table.
///
/// - Every success in the table belongs to the present round.
/// - A failure outlasts rounds. It stays until another probe ends, or a silent peer is heard again.
/// - Reports are not relayed, and count only while their sender is heard. The table therefore
///   covers the links of which this node hears at least one end.
#[derive(Debug)]
pub struct LinkTable {
    me: NodeId,
    pub(super) round: u64,
    pub(super) peers: BTreeMap<NodeId, PeerLinks>,
    /// Counts the changes that the peers should learn soon. When it grows, the monitor sends its
    /// next reports early.
    pub(super) change_count: u64,
}

/// Reading the table.
impl LinkTable {
    /// Returns whether a link between two nodes is known to fail, in either direction.
    pub fn is_broken(&self, one: NodeId, other: NodeId) -> bool {
        self.link(one, other).is_failure() || self.link(other, one).is_failure()
    }

    /// Returns whether both links between two nodes have worked in the present round.
    pub fn is_proven(&self, one: NodeId, other: NodeId) -> bool {
        [self.link(one, other), self.link(other, one)] == [Measurement::Works; 2]
    }

    /// Returns whether this node receives at least small messages from a member.
    pub fn hears(&self, node: NodeId) -> bool {
        node == self.me || self.heard_peer(node).is_some()
    }

    /// Returns whether a member is silent to this node, but is heard by a peer. Such a member is
    /// partitioned from this node, and not dead.
    pub fn has_hidden_member(&self) -> bool {
        for peer in self.peers.values().filter(|peer| peer.is_heard) {
            let Some(report) = &peer.report else { continue };
            for (&node, &[link_to_node, _]) in &report.links {
                let is_heard_by_peer = link_to_node != Measurement::Silent;
                if is_heard_by_peer && self.peers.contains_key(&node) && !self.hears(node) {
                    return true;
                }
            }
        }
        false
    }

    /// Returns whether the connection that this node has dialled for the reports still works.
    pub fn is_connected(&self, peer: NodeId) -> bool {
        self.heard_peer(peer).is_some_and(|peer| peer.is_connected)
    }

    /// Returns the failures among these nodes.
    pub fn broken_links(&self, nodes: &[NodeId]) -> Vec<BrokenLink> {
        let mut broken = Vec::new();
        for &from in nodes {
            for &to in nodes {
                if let Some(lost) = self.lost_traffic(from, to) {
                    broken.push(BrokenLink { from, to, lost });
                }
            }
        }
        broken
    }

    /// Returns the traffic that the link from one node to another is known to lose.
    fn lost_traffic(&self, from: NodeId, to: NodeId) -> Option<LostTraffic> {
        match (self.link(from, to), self.link(to, from)) {
            (Measurement::Silent, _) => Some(LostTraffic::Everything),
            (Measurement::NoConnection, _) => Some(LostTraffic::NewConnections),
            // The echo of a probe in the opposite direction travels over this link.
            (Measurement::MessageLost, _) | (_, Measurement::EchoLost) => {
                Some(LostTraffic::LargePackets)
            }
            (Measurement::Unknown | Measurement::EchoLost | Measurement::Works, _) => None,
        }
    }

    fn heard_peer(&self, node: NodeId) -> Option<&PeerLinks> {
        self.peers.get(&node).filter(|peer| peer.is_heard)
    }

    /// Returns the state of the link from a sender to a receiver. The sender measures the link, so
    /// its report is preferred. If the sender is not heard, the receiver's report is used, which
    /// repeats what the sender has reported to the receiver.
    fn link(&self, from: NodeId, to: NodeId) -> Measurement {
        if from == to {
            return Measurement::Works;
        }

        let by_sender = self.links_according_to(from, to).map(|links| links.to_peer);
        let by_receiver = self.links_according_to(to, from).map(|links| links.from_peer);
        match (by_sender, by_receiver) {
            // Silence affects both ends. If only the sender reports it, one of the two reports is
            // a moment out of date.
            (Some(Measurement::Silent), Some(other)) if other != Measurement::Silent => {
                Measurement::Unknown
            }
            _ => by_sender.or(by_receiver).unwrap_or(Measurement::Unknown),
        }
    }

    /// Returns the links between `node` and its `peer`, according to `node`. Returns `None` if this
    /// node has no current statement from `node` about them.
    fn links_according_to(&self, node: NodeId, peer: NodeId) -> Option<LinkPair> {
        if node == self.me {
            return self.own_links(peer);
        }

        let report = self.heard_peer(node)?.report.as_ref()?;
        let [to_peer, from_peer] = *report.links.get(&peer)?;
        Some(LinkPair { to_peer, from_peer })
    }

    /// Returns the links between this node and a peer, or `None` if the table lacks that peer.
    fn own_links(&self, node: NodeId) -> Option<LinkPair> {
        let peer = self.peers.get(&node)?;
        if !peer.is_heard {
            return Some(LinkPair { to_peer: Measurement::Silent, from_peer: Measurement::Silent });
        }

        // Only the peer can measure its link to this node. If its report calls this node silent,
        // that is out of date, because the two have just exchanged reports.
        let reported = self.links_according_to(node, self.me).map(|links| links.to_peer);
        let from_peer = match reported {
            None | Some(Measurement::Silent) => Measurement::Unknown,
            Some(measurement) => measurement,
        };
        Some(LinkPair { to_peer: peer.measured, from_peer })
    }
}

/// Writing the table.
impl LinkTable {
    pub(super) fn new(me: NodeId) -> Self {
        Self { me, round: 0, peers: BTreeMap::new(), change_count: 0 }
    }

    /// Keeps entries for exactly these peers. A new peer is presumed to be heard.
    pub(super) fn set_peers(&mut self, addresses: &BTreeMap<NodeId, String>) {
        self.peers.retain(|node, _| addresses.contains_key(node));
        for (node, address) in addresses {
            let peer = self.peers.entry(*node).or_insert_with(|| PeerLinks {
                address: String::new(),
                measured: Measurement::Unknown,
                is_suspected: false,
                is_connected: false,
                probe: None,
                heard_at: Instant::now(),
                is_heard: true,
                report: None,
            });
            peer.address.clone_from(address);
        }
    }

    /// Returns this node's report for a peer.
    pub(super) fn report_for(&self, receiver: NodeId) -> LinkReport {
        let mut links = BTreeMap::new();
        for (&node, peer) in &self.peers {
            // A new peer is presumed to be heard before its first report. Leave it out, or the
            // receiver would take that presumption for evidence that the peer is alive.
            let is_presumed = peer.is_heard && peer.report.is_none();
            if !is_presumed && let Some(pair) = self.own_links(node) {
                links.insert(node, [pair.to_peer, pair.from_peer]);
            }
        }

        LinkReport {
            from: self.me,
            round: self.round,
            is_probing: self.peers.get(&receiver).is_some_and(|peer| peer.probe.is_some()),
            links,
        }
    }

    /// Records a report from `node`. Returns whether to wake the tasks that wait on the table.
    pub(super) fn receive(
        &mut self,
        node: NodeId,
        mut report: LinkReport,
        dialled_by: DialledBy,
    ) -> bool {
        let change_count_before = self.change_count;

        // Rounds spread with the reports of members. A report from an earlier round may contain
        // successes that predate the fault.
        if self.peers.contains_key(&node) {
            self.begin_round(report.round);
        }
        if report.round < self.round {
            report.expire();
        }

        // Keep only what concerns members, so that a peer cannot make the table grow.
        report.links.retain(|other, _| *other == self.me || self.peers.contains_key(other));

        let Some(peer) = self.peers.get_mut(&node) else { return false };
        if !peer.is_heard {
            // The peer may have been restarted or moved, and the network may have been repaired.
            peer.measured = Measurement::Unknown;
            peer.probe = None;
            peer.is_heard = true;
            self.change_count += 1;
        }

        peer.heard_at = Instant::now();
        peer.report = Some(report);
        if dialled_by == DialledBy::ThisNode {
            peer.is_connected = true;
        }
        if let Some(traffic) = &mut peer.probe {
            traffic.exchanges[dialled_by as usize] += 1;
        }

        peer.is_probed() || self.change_count != change_count_before
    }

    /// Records that a peer has gone silent. That begins a new round, because the peer may be dead,
    /// and its links to other members must then not stay proven.
    pub(super) fn record_silence(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.is_heard = false;
            self.begin_round(self.round.saturating_add(1));
        }
    }

    /// Records that a connection has closed on which a peer's reports arrived.
    ///
    /// The peer's process may have ended. Its next process starts without any connections, and
    /// would be a slow successor to a leader (protocol C19). The successes in the last report
    /// therefore expire. If the peer still runs, its next report repeats them.
    pub(super) fn record_closed_connection(&mut self, node: NodeId) {
        if let Some(PeerLinks { report: Some(report), .. }) = self.peers.get_mut(&node) {
            report.expire();
        }
    }

    /// Forgets all successes, if this round is new.
    pub(super) fn begin_round(&mut self, round: u64) {
        if round <= self.round {
            return;
        }

        self.round = round;
        self.change_count += 1;
        for peer in self.peers.values_mut() {
            peer.measured.expire();
            if let Some(report) = &mut peer.report {
                report.expire();
            }
        }
    }

    /// Records the result of a probe that began in `probe_round`. The result is ignored if a silent
    /// peer has returned meanwhile, which discards the probe.
    pub(super) fn end_probe(&mut self, node: NodeId, probe_round: u64, result: Measurement) {
        debug_assert!(probe_round <= self.round, "probed in round {probe_round} of {}", self.round);
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let Some(traffic) = peer.probe.take() else { return };

        let has_passed = |direction: Direction| traffic.large_messages[direction as usize];
        let mut measured = match result {
            // A saturated link can starve a new connection. If other large messages have passed
            // in the same direction meanwhile, the link works.
            Measurement::MessageLost if has_passed(Direction::Outgoing) => Measurement::Works,
            Measurement::EchoLost if has_passed(Direction::Incoming) => Measurement::Works,
            other => other,
        };

        // The probe may have succeeded before the fault that began the present round.
        if probe_round < self.round {
            measured.expire();
        }

        if measured != peer.measured {
            self.change_count += 1;
        }
        peer.measured = measured;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the table of node 1, while it probes node 2.
    fn probing() -> LinkTable {
        let mut table = LinkTable::new(1);
        table.set_peers(&[(2, String::new())].into());
        table.peers.get_mut(&2).unwrap().probe = Some(TrafficDuringProbe::default());
        table
    }

    fn report(round: u64) -> LinkReport {
        let links = [(1, [Measurement::Works; 2])].into();
        LinkReport { from: 2, round, is_probing: false, links }
    }

    #[test]
    fn a_success_of_an_earlier_round_proves_nothing() {
        for (probed_in, reported_in, is_proven) in [(0, 1, false), (1, 0, false), (1, 1, true)] {
            let mut table = probing();
            table.begin_round(1);
            table.end_probe(2, probed_in, Measurement::Works);
            table.receive(2, report(reported_in), DialledBy::Peer);
            assert_eq!((table.is_proven(1, 2), table.is_broken(1, 2)), (is_proven, false));
        }
    }

    #[test]
    fn a_probe_that_a_pause_has_interrupted_fails_no_link() {
        let mut table = probing();
        table.record_silence(2);
        assert!(table.is_broken(1, 2));
        table.receive(2, report(0), DialledBy::Peer);
        table.end_probe(2, 0, Measurement::NoConnection);
        assert!(!table.is_broken(1, 2));
    }

    #[test]
    fn real_traffic_is_evidence_for_large_messages_but_not_for_new_connections() {
        let are_broken = [Measurement::MessageLost, Measurement::NoConnection].map(|reached| {
            let mut table = probing();
            table.peers.get_mut(&2).unwrap().probe.as_mut().unwrap().large_messages = [true; 2];
            table.end_probe(2, 0, reached);
            table.is_broken(1, 2)
        });
        assert_eq!(are_broken, [false, true]);
    }

    #[test]
    fn real_traffic_is_evidence_only_for_its_own_direction() {
        for (reached, passed, is_broken) in [
            (Measurement::MessageLost, Direction::Outgoing, false),
            (Measurement::MessageLost, Direction::Incoming, true),
            (Measurement::EchoLost, Direction::Outgoing, true),
            (Measurement::EchoLost, Direction::Incoming, false),
        ] {
            let mut table = probing();
            let traffic = table.peers.get_mut(&2).unwrap().probe.as_mut().unwrap();
            traffic.large_messages[passed as usize] = true;
            table.end_probe(2, 0, reached);
            assert_eq!(table.is_broken(1, 2), is_broken, "{reached:?} after {passed:?}");
        }
    }

    /// Returns the table of node 1, to which node 2 has reported its links to and from node 3.
    fn with_report_about_third(links: [Measurement; 2]) -> LinkTable {
        let mut table = LinkTable::new(1);
        table.set_peers(&[(2, String::new()), (3, String::new())].into());
        table.receive(2, LinkReport { links: [(3, links)].into(), ..report(0) }, DialledBy::Peer);
        table
    }

    #[test]
    fn a_failure_of_either_direction_breaks_a_link_and_a_proof_needs_both() {
        use Measurement::{MessageLost, NoConnection, Unknown, Works};
        for (links, is_proven, is_broken) in [
            ([Works, Works], true, false),
            ([Works, Unknown], false, false),
            ([Unknown, Works], false, false),
            ([Works, NoConnection], false, true),
            ([MessageLost, Works], false, true),
        ] {
            let table = with_report_about_third(links);
            let found = (table.is_proven(2, 3), table.is_broken(2, 3));
            assert_eq!(found, (is_proven, is_broken), "{links:?}");
        }
    }

    #[test]
    fn a_silent_peer_and_the_round_of_a_report_end_all_proofs_but_no_failure() {
        let causes: [fn(&mut LinkTable); 2] = [
            |table| table.record_silence(3),
            |table| _ = table.receive(3, LinkReport { from: 3, ..report(1) }, DialledBy::Peer),
        ];
        for begin_round in causes {
            let mut proven = with_report_about_third([Measurement::Works; 2]);
            proven.peers.get_mut(&2).unwrap().measured = Measurement::Works;
            begin_round(&mut proven);
            assert!(!proven.is_proven(2, 3));
            assert_eq!(proven.link(1, 2), Measurement::Unknown);

            let mut broken = with_report_about_third([Measurement::NoConnection; 2]);
            begin_round(&mut broken);
            assert!(broken.is_broken(2, 3));
        }
    }

    #[test]
    fn a_closed_connection_ends_the_proofs_of_a_report_but_no_failure() {
        let mut proven = with_report_about_third([Measurement::Works; 2]);
        proven.record_closed_connection(2);
        assert!(!proven.is_proven(2, 3) && !proven.is_broken(2, 3));

        let mut broken = with_report_about_third([Measurement::NoConnection; 2]);
        broken.record_closed_connection(2);
        assert!(broken.is_broken(2, 3));
    }

    #[test]
    fn a_report_counts_only_while_its_sender_is_heard() {
        let mut table = with_report_about_third([Measurement::NoConnection; 2]);
        assert!(!table.has_hidden_member());
        table.record_silence(3);
        assert!(table.is_broken(2, 3) && table.has_hidden_member());
        table.record_silence(2);
        assert!(!table.is_broken(2, 3) && !table.has_hidden_member());
    }
}
