//! Reacts to the other nodes: dispatches their messages, and follows their liveness and membership.
//!
//! This node sees each peer in one of three states (protocol A1, A5):
//!
//! ```text
//!         heartbeat                 complete pull
//! Down ──────────────▶ CatchingUp ─────────────────▶ Alive
//!   ▲                      │                           │
//!   └──────────────────────┴───────────────────────────┘
//!                        silence
//! ```
//!
//! A heartbeat alone does not make a peer alive, because this node may still show grants that the
//! peer removed while the two were apart. This node first has to [pull](crate::sync) what it has
//! missed. A change of state also updates the leases, because a lease is hidden once the processes
//! that run its timers have been silent for too long.
//!
//! Several messages only pass through here, on their way to other parts of the protocol:
//!
//! - A node is [*sure*](crate::certainty) unless it may be missing live entries, because it has
//!   recently started, paused or lost the majority.
//! - A *report* says which operations a node has applied, and names its *side*: the set of nodes
//!   that it reaches. A [*round*](crate::round) collects reports until every reachable peer has
//!   seen some change, such as the expiry of a lease.
//! - The [*arbiter*](crate::reservations) of a name is the node that the others ask for a
//!   reservation before they grant the name, so that two of them do not grant it simultaneously.
//!
//! A new process is empty, and serves no clients until it has its peers' state. [`Startup`] decides
//! when that is, from what this file tells it about each peer:
//!
//! 1. The peer's process exists (`note_process`), so it is asked for its *phase* (`ask_phase`).
//! 2. The peer is either starting too (`note_report`), or is serving (`note_serving`).
//! 3. Pages of the peer's state arrive (`note_progress`) until the pull ends (`stop_waiting_for`).
//!
//! `update` then ends the startup (`is_over`) if nothing is left to wait for, or on a timeout. For
//! a node that joins a cluster, the timeouts begin only when it has become a member (`admit`).

use std::collections::BTreeSet;

use quorate_api::NodeId;

use crate::clock::Now;
use crate::contacts::{Liveness, Peer, PeerContacts, PeerReport};
use crate::crdt::version_vector::VersionVector;
use crate::effects::{Effect, Effects};
use crate::leases::{LeaseHandler, OwnDeadlines};
use crate::message::{Message, SideId};
use crate::pushes::PushSender;
use crate::replica::Replica;
use crate::reservations::Claims;
use crate::startup::{STARTUP_READ, Startup};
use crate::sync::{Exchange, PullProgress, SyncHandler};

/// The parts of a node that its peers can affect, borrowed within one step.
pub struct PeerHandler<'a> {
    pub replica: &'a mut Replica,
    pub contacts: &'a mut PeerContacts,
    pub exchange: &'a mut Exchange,
    pub leases: &'a mut OwnDeadlines,
    /// This node's requests for reservations.
    pub claims: &'a mut Claims,
    pub startup: &'a mut Startup,
    /// Set if work is left over for the next step.
    pub is_unfinished: &'a mut bool,
    pub now: Now,
}

/// Messages.
impl PeerHandler<'_> {
    /// Handles a message that has been validated. `via` is the node that relayed it.
    pub fn handle(
        &mut self,
        from: NodeId,
        via: Option<NodeId>,
        message: Message,
        effects: &mut Effects,
    ) {
        // Pings and pongs are also exchanged with peers that are down. They carry no operations, so
        // they do not count as contact across a partition.
        if !matches!(message, Message::Ping(_) | Message::Pong { .. }) {
            self.contacts.note_contact(from);
            self.contacts.set_route(from, via);
        }

        let now = self.now;
        match message {
            // Heartbeats (protocol A1).
            Message::Ping(ping) => {
                self.startup.note_process(from);
                effects.push(self.contacts.pong(from, ping, &self.replica.map, now));
            }
            Message::Pong { ping, is_sure, heartbeats } => {
                self.contacts.on_pong(from, ping, is_sure, &heartbeats, now);
                self.update_liveness(effects);
            }

            // New operations.
            Message::Push { operations } => self.sync().on_push(from, operations, effects),
            Message::Confirmed { last } => self.pushes().on_confirmed(from, last, effects),

            // Anti-entropy, and the pulls that repair what it finds.
            Message::Compare { hash } => self.sync().on_compare(from, hash, effects),
            Message::Vector { version, wants_reply } => {
                self.sync().on_vector(from, version, wants_reply, effects);
            }
            Message::Pull { id, version, part } => {
                self.sync().pages().on_pull(from, id, version, part, effects);
            }
            Message::Operations(page) => {
                let progress = self.sync().on_operations(from, page, effects);
                self.after_pull(from, progress, effects);
            }
            Message::State(page) => {
                let progress = self.sync().on_state(from, page, effects);
                self.after_pull(from, progress, effects);
            }

            // What a node has applied. A quorum read asks with its id (protocol A8). A request
            // without an id asks for a *report*, which rounds and starting processes need.
            Message::AskApplied { read } => self.on_ask_applied(from, read, effects),
            Message::Applied { read: Some(read), version, .. } => {
                self.on_read_response(from, read, version, effects);
            }
            Message::Applied { read: None, version, side } => {
                self.on_report(from, version, side, effects);
            }

            // Reservations (protocol A16).
            Message::Reserve { wanted, withdrawn } => {
                let Replica { reservations, map, .. } = &mut *self.replica;
                let response =
                    reservations.respond(from, wanted, withdrawn, map, self.contacts, now);
                effects.push(self.contacts.post(from, response));
            }
            Message::Reserved { granted, deferred, removed } => {
                self.claims.on_reserved(from, &granted, &deferred, &removed, effects);
                // An arbiter that has deferred a request may know of a grant that this node lacks.
                if !deferred.is_empty() {
                    self.pull_from(from, effects);
                }
            }

            Message::Unused => {}
        }
    }

    /// Reports this node's version vector to a peer.
    fn on_ask_applied(&self, from: NodeId, read: Option<u64>, effects: &mut Effects) {
        // A starting process may lack writes that its previous incarnation confirmed, so it must
        // not count towards a quorum.
        if read.is_some() && !self.startup.is_over() {
            return;
        }

        let version = self.replica.map.version.clone();
        let side = self.contacts.side();
        effects.push(self.contacts.post(from, Message::Applied { read, version, side }));
    }

    /// Handles a response to a quorum read, which only a peer that has finished starting sends.
    fn on_read_response(
        &mut self,
        from: NodeId,
        read: u64,
        version: VersionVector,
        effects: &mut Effects,
    ) {
        // The reader waits until this node covers the vector, which may take a pull.
        let wants_reply = false;
        self.sync().on_vector(from, version.clone(), wants_reply, effects);

        // The read is either this process's question about the peer's phase, or a client's.
        if read == STARTUP_READ {
            self.startup.note_serving(from, version, self.now);
        } else {
            effects.push(Effect::Applied { from, read, version });
        }
    }

    /// Stores a peer's report of what it has applied, which each [round](crate::round) then reads.
    fn on_report(
        &mut self,
        from: NodeId,
        version: VersionVector,
        side: SideId,
        effects: &mut Effects,
    ) {
        self.contacts.set_applied(from, &version, effects);
        if let Some(peer) = self.contacts.peers.get_mut(&from) {
            peer.report = Some(PeerReport { version, side, at_ms: self.now.ms });
        }

        self.startup.note_report(from);
        self.startup.update(self.contacts, self.replica, self.now.ms);
    }
}

/// Catching up.
impl PeerHandler<'_> {
    /// Pulls from a peer as soon as possible, unless it is down.
    pub fn pull_from(&mut self, node: NodeId, effects: &mut Effects) {
        if self.contacts.peers_in_reach().contains(&node) {
            self.sync().queue_pull(node);
            self.sync().start_pull(effects);
        }
    }

    /// Runs the periodic tasks of replication, and merges the next part of a pulled state.
    pub fn replicate(&mut self, effects: &mut Effects) {
        self.pushes().tick(effects);
        self.sync().tick(effects);

        if let Some((from, progress)) = self.sync().merge_some(effects) {
            self.after_pull(from, progress, effects);
        }
    }

    /// Passes the progress of a pull on to what waits for it: the start of this process, the next
    /// pull, and the peer's liveness.
    fn after_pull(&mut self, from: NodeId, progress: PullProgress, effects: &mut Effects) {
        match progress {
            PullProgress::Unrelated => {}
            PullProgress::Partial => self.startup.note_progress(from, self.contacts, self.now),
            PullProgress::Ended | PullProgress::CaughtUp { .. } => {
                self.startup.note_progress(from, self.contacts, self.now);
                self.startup.stop_waiting_for(from, self.contacts, self.replica, self.now.ms);
                self.sync().start_pull(effects);
            }
        }

        if let PullProgress::CaughtUp { is_sure } = progress {
            self.finish_catch_up(from, is_sure);
        }
    }

    /// Makes a returning peer alive after a complete pull (protocol A5). `is_sure` is true if the
    /// peer was sure when it sent its last page.
    fn finish_catch_up(&mut self, node: NodeId, is_sure: bool) {
        let Some(peer) = self.contacts.peers.get_mut(&node) else { return };
        if peer.liveness != Liveness::CatchingUp {
            return;
        }

        // The heartbeats may show that the peer has created operations that this node still lacks.
        // For example, the peer has lost them in a restart, and its new process has served the
        // pull. The peer then stays `CatchingUp`. Each tick queues another pull from such a peer,
        // and the check is repeated when that pull is complete.
        if let Some(incarnation) = peer.incarnation
            && self
                .contacts
                .heartbeats
                .lacks_awaited_operations(incarnation, &self.replica.map.version)
        {
            return;
        }

        peer.liveness = Liveness::Alive;

        // A starting process that has the state of a sure peer need not wait to become sure itself.
        if is_sure {
            self.contacts.certainty.note_sure_state();
        }

        self.update_leases();
    }
}

/// Liveness and membership.
impl PeerHandler<'_> {
    /// Marks silent peers as down and returning peers as catching up, and updates the leases
    /// accordingly (protocol A1).
    pub fn update_liveness(&mut self, effects: &mut Effects) {
        for node in self.contacts.update_liveness(self.now) {
            // The process that a pull was addressed to may be gone.
            self.sync().cancel_pulls(node);

            // A returning peer and this node may each have operations that the other lacks.
            if self.contacts.liveness(node) == Liveness::CatchingUp {
                self.sync().queue_pull(node);
                self.pushes().resume(node, effects);
                self.startup.note_process(node);
                self.startup.ask_phase(node, self.contacts, effects);
            }

            // Wake the writes that wait for confirmations, so that none waits for a peer that is
            // down.
            effects.push(Effect::Confirmed);
        }

        self.sync().start_pull(effects);
        self.update_leases();
    }

    /// Hides or reactivates lease timers according to the liveness of their processes.
    fn update_leases(&mut self) {
        let mut leases = LeaseHandler {
            replica: self.replica,
            contacts: self.contacts,
            own: self.leases,
            now: self.now,
        };
        let has_more = leases.update_hidden_timers(self.startup.is_over());
        *self.is_unfinished |= has_more;

        observe!(
            self.replica,
            Updated {
                contacts: ContactsInsight::capture(self.contacts),
                is_unfinished: *self.is_unfinished,
            }
        );
    }

    /// Sets the members of the cluster, and adds to the nodes that were permanently removed.
    pub fn set_members(
        &mut self,
        members: &BTreeSet<NodeId>,
        removed: &BTreeSet<NodeId>,
        effects: &mut Effects,
    ) {
        let me = self.replica.incarnation.node;
        self.contacts.removed.extend(removed);
        for node in members.iter().filter(|node| **node != me) {
            self.contacts.peers.entry(*node).or_insert_with(|| Peer::new(self.now));
        }
        for (node, peer) in &mut self.contacts.peers {
            peer.is_member = members.contains(node);
        }

        if members.contains(&me) {
            self.startup.admit(self.contacts, self.now);
        }

        // A former member counts as down immediately, and startup no longer waits for its state.
        self.update_liveness(effects);
        self.startup.update(self.contacts, self.replica, self.now.ms);
    }

    fn sync(&mut self) -> SyncHandler<'_> {
        SyncHandler {
            replica: self.replica,
            contacts: self.contacts,
            exchange: self.exchange,
            now: self.now,
        }
    }

    fn pushes(&mut self) -> PushSender<'_> {
        PushSender { replica: self.replica, contacts: self.contacts, now: self.now }
    }
}
