//! What one incarnation knows, as far as several checks need it.
//!
//! The liveness of the peers is the node's own opinion, which [`liveness`](super::liveness)
//! compares with the heartbeats. All other checks can then rely on it.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::{Name, NodeId};
use quorate_gossip::insight::{ContactsInsight, Observation, PeerInsight, ReplicaInsight};
use quorate_gossip::{Incarnation, Message, VersionVector};

use super::arbiter::Reservations;
use super::heard::Heard;
use super::own_messages;

pub struct NodeFacts {
    pub me: Incarnation,
    /// The time of the current or last step, by the node's own clocks.
    pub now_ms: u64,
    pub wall_ms: u64,
    /// The version vector before the operation that is being applied.
    pub version: VersionVector,
    pub contacts: ContactsInsight,
    /// The peers whose liveness or incarnation the current observation has changed.
    pub changed_peers: Vec<PeerChange>,
    pub heard: Heard,
    pub reservations: Reservations,
    pub is_serving: bool,
    pub is_ticking: bool,
    /// True while the tables are ahead of the version vector, because of a state transfer.
    pub is_merging: bool,
    /// The last page of the last pull from each peer since that peer has returned.
    pub pull_ends: BTreeMap<NodeId, PullEnd>,
    /// The peer and the id of the pull request that awaits its response.
    pull: Option<(NodeId, u64)>,
    /// What each peer has reported to have applied, with the time of arrival.
    reports: BTreeMap<NodeId, Vec<(u64, VersionVector)>>,
    learners: BTreeSet<NodeId>,
}

pub struct PeerChange {
    pub before: PeerInsight,
    pub after: PeerInsight,
}

impl PeerChange {
    /// Returns whether the peer has come, gone or restarted, rather than just been caught up with.
    pub fn is_coming_or_going(&self) -> bool {
        !self.after.is_alive
    }
}

pub struct PullEnd {
    pub version: VersionVector,
    pub is_sure: bool,
}

impl NodeFacts {
    pub fn new(me: Incarnation) -> Self {
        Self {
            me,
            now_ms: 0,
            wall_ms: 0,
            version: VersionVector::default(),
            contacts: ContactsInsight::default(),
            changed_peers: Vec::new(),
            heard: Heard::default(),
            reservations: Reservations::default(),
            is_serving: false,
            is_ticking: false,
            is_merging: false,
            pull_ends: BTreeMap::new(),
            pull: None,
            reports: BTreeMap::new(),
            learners: BTreeSet::new(),
        }
    }

    /// Takes in an observation before the checks see it.
    pub fn learn(&mut self, table: ReplicaInsight, observation: &Observation) {
        match observation {
            Observation::Launched { contacts, is_serving } => {
                self.contacts = contacts.clone();
                self.is_serving = *is_serving;
            }
            Observation::Stepping(now) => {
                self.now_ms = now.ms;
                self.wall_ms = now.wall_ms;
            }
            Observation::Ticking => self.is_ticking = true,
            Observation::Started => self.is_serving = true,
            Observation::Merging => self.is_merging = true,
            Observation::Updated { contacts, .. } => self.update_contacts(contacts),
            Observation::Received(from, message) => self.receive(table, *from, message),
            Observation::Stepped(step) if *step.learners != self.learners => {
                self.learners = step.learners.clone();
            }
            _ => {}
        }
        self.reservations.learn(table, observation, self.now_ms);
    }

    /// Takes in the rest of an observation, after the checks have seen it.
    pub fn conclude(&mut self, table: ReplicaInsight, observation: &Observation) {
        match observation {
            Observation::Updated { .. } => self.changed_peers.clear(),
            Observation::Applied(operation) => {
                let id = operation.id();
                self.version.raise(id.incarnation, id.number);
            }
            Observation::Ticked { .. } => {
                self.is_ticking = false;
                self.heard.forget(|incarnation| table.has_timers(incarnation), self.now_ms);
            }
            Observation::Stepped(step) => {
                if std::mem::replace(&mut self.is_merging, step.is_merging) {
                    self.version = table.version().clone();
                }
                for (to, message) in own_messages(step.effects, self.me.node) {
                    if let Message::Pull { id, .. } = message {
                        self.pull = Some((to, *id));
                    }
                }
            }
            _ => {}
        }
    }

    fn update_contacts(&mut self, contacts: &ContactsInsight) {
        if *contacts == self.contacts {
            return;
        }
        for after in contacts.peers.iter().copied() {
            let unknown =
                PeerInsight { incarnation: None, is_reachable: false, is_alive: false, ..after };
            let before = self.peer(after.node).copied().unwrap_or(unknown);
            if after == (PeerInsight { is_member: after.is_member, ..before }) {
                continue;
            }

            let change = PeerChange { before, after };
            if change.is_coming_or_going() {
                self.pull_ends.remove(&after.node);
                if before.is_reachable && !before.is_alive {
                    self.heard.await_all();
                }
            }
            self.changed_peers.push(change);
        }
        self.contacts = contacts.clone();
    }

    fn receive(&mut self, table: ReplicaInsight, from: NodeId, message: &Message) {
        match message {
            Message::Pong { .. } => self.heard.add(self.me, from, message, self.now_ms),
            Message::State(page) if self.pull == Some((from, page.id)) => self.pull = None,
            Message::Operations(page) if self.pull == Some((from, page.id)) => {
                self.pull = None;
                if !page.more {
                    let end = PullEnd { version: page.version.clone(), is_sure: page.is_sure };
                    self.pull_ends.insert(from, end);
                }
            }
            Message::Applied { read: None, version, .. } => {
                // A later report that the node covers completes every round that these would.
                let reports = self.reports.entry(from).or_default();
                let is_covered = |(_, theirs): &&(u64, _)| table.version().covers_all(theirs);
                if let Some((latest_ms, latest)) = reports.iter().rfind(is_covered).cloned() {
                    reports.retain(|(ms, theirs)| *ms >= latest_ms || !latest.covers_all(theirs));
                }
                reports.push((self.now_ms, version.clone()));
            }
            _ => {}
        }
    }

    pub fn peer(&self, node: NodeId) -> Option<&PeerInsight> {
        self.contacts.peers.iter().find(|peer| peer.node == node)
    }

    pub fn members(&self) -> impl Iterator<Item = &PeerInsight> {
        self.contacts.peers.iter().filter(|peer| peer.is_member)
    }

    pub fn reachable(&self) -> impl Iterator<Item = NodeId> {
        self.contacts.peers.iter().filter(|peer| peer.is_reachable).map(|peer| peer.node)
    }

    /// Returns whether a node is this one, or a peer that is not down.
    pub fn reaches(&self, node: NodeId) -> bool {
        node == self.me.node || self.peer(node).is_some_and(|peer| peer.is_reachable)
    }

    pub fn is_alive(&self, incarnation: Incarnation) -> bool {
        let is_that = |peer: &PeerInsight| peer.is_alive && peer.incarnation == Some(incarnation);
        incarnation == self.me || self.peer(incarnation.node).is_some_and(is_that)
    }

    pub fn are_all_alive(&self) -> bool {
        self.members().all(|peer| peer.is_alive)
    }

    pub fn is_catching_up(&self) -> bool {
        self.members().any(|peer| peer.is_reachable && !peer.is_alive)
    }

    pub fn is_lowest(&self) -> bool {
        self.reachable().all(|node| self.me.node < node)
    }

    /// Returns how many of the other voters are alive, and their number.
    pub fn alive_voters(&self) -> (usize, usize) {
        let mut alive = 0;
        let mut all = 0;
        for peer in &self.contacts.peers {
            if peer.is_member && !self.learners.contains(&peer.node) {
                alive += usize::from(peer.is_alive);
                all += 1;
            }
        }
        (alive, all)
    }

    pub fn has_majority(&self) -> bool {
        self.has_majority_without(|_| false)
    }

    /// Returns whether a majority of the voters is alive, even if some peers do not count.
    pub fn has_majority_without(&self, is_excluded: impl Fn(NodeId) -> bool) -> bool {
        let (mut alive, all) = self.alive_voters();
        for peer in &self.contacts.peers {
            let is_voter = peer.is_member && !self.learners.contains(&peer.node);
            alive -= usize::from(is_voter && peer.is_alive && is_excluded(peer.node));
        }

        let own = usize::from(!self.learners.contains(&self.me.node));
        alive + own > (all + own) / 2
    }

    /// Returns a reachable peer with which this node has not exchanged all operations since some
    /// time: the peer has to report that it has `mark`, and this node has to have what it reports.
    pub fn peer_without_round(
        &self,
        since_ms: u64,
        mark: &VersionVector,
        own: &VersionVector,
    ) -> Option<NodeId> {
        let completes = |(ms, theirs): &(u64, VersionVector)| {
            *ms >= since_ms && theirs.covers_all(mark) && own.covers_all(theirs)
        };
        self.reachable().find(|peer| !self.reports.get(peer).into_iter().flatten().any(completes))
    }

    /// Returns the longest of the last round trips to the reachable peers.
    pub fn round_trip_ms(&self) -> u64 {
        let pongs = self.reachable().filter_map(|peer| self.heard.pongs.get(&peer));
        pongs.map(|(_, round_trip_ms)| *round_trip_ms).max().unwrap_or(0)
    }

    pub fn has_reserved(&self, table: ReplicaInsight, name: &Name) -> bool {
        self.reservations.contains(table, name)
    }
}
