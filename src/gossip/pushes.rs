//! Pushes this process's new operations to every reachable peer, and tracks their confirmations.
//!
//! A write is pushed as soon as it is made. Further writes wait until the peer has responded, and
//! then travel together, so a busy node sends few large messages:
//!
//! ```text
//! write 1           Push [1] ────────▶
//! writes 2 and 3
//!                   ◀──── Confirmed 1
//!                   Push [2, 3] ─────▶     lost
//! timeout           Push [2, 3] ─────▶
//!                   ◀──── Confirmed 3
//! ```
//!
//! Each push carries one batch of operations, and the peer's [window](crate::window) limits how
//! many pushes are sent together. Pushes are only the fast path. A peer [pulls](crate::sync)
//! whatever they fail to deliver.

use quorate_api::NodeId;

use crate::clock::Now;
use crate::contacts::{Liveness, Peer, PeerContacts};
use crate::crdt::operation::Operation;
use crate::crdt::version_vector::{OpId, VersionVector};
use crate::effects::{Effect, Effects};
use crate::message::{BATCH_BYTES_MAX, Message};
use crate::replica::Replica;

/// Maximum number of unconfirmed operations that are pushed again. A peer pulls a longer backlog.
const RESUME_MAX: u64 = 1_000;

/// The sender of pushes. Its state is in each [`Peer`].
///
/// `Peer::pushed` is the number of the last operation that was sent or skipped, and
/// `Peer::push_due_ms` is when the pushes in flight time out. Regardless of what the peer sends:
/// - `pushed` never exceeds this process's last operation, or later operations would be skipped.
///   [`crate::validate`] drops a message that confirms more.
/// - `push_due_ms` is set while pushes are in flight, and nothing more is pushed meanwhile. A slow
///   peer thus gets one [window](crate::window) at a time.
/// - `pushed` moves back only in [`PushSender::resume`], to the last confirmed operation.
pub struct PushSender<'a> {
    pub replica: &'a Replica,
    pub contacts: &'a mut PeerContacts,
    pub now: Now,
}

impl PushSender<'_> {
    /// Pushes new operations to every peer that has no push in flight.
    pub fn push_to_all(&mut self, effects: &mut Effects) {
        let last = self.replica.own_number();
        let ready = self.contacts.peers.iter().filter(|(_, peer)| is_ready(peer, last));
        for node in ready.map(|(node, _)| *node).collect::<Vec<_>>() {
            self.push_to(node, effects);
        }
    }

    /// Sends a peer as many of this process's next operations as fit into its window, with one
    /// push for each batch. Operations that are created meanwhile wait for the peer's responses.
    fn push_to(&mut self, node: NodeId, effects: &mut Effects) {
        let last = self.replica.own_number();
        let due_ms = self.now.ms + self.contacts.response_timeout_ms(node);
        let Some(peer) = self.contacts.peers.get_mut(&node) else { return };
        if !is_ready(peer, last) {
            return;
        }

        let batches = fill_window(peer, self.replica, self.now);
        peer.unconfirmed = batches.len();
        if !batches.is_empty() {
            peer.push_due_ms = Some(due_ms);
            peer.progress.on_pushed(self.now);
        }
        let is_full = peer.pushed < last;
        peer.window.on_pushed(is_full, self.now);

        for operations in batches {
            self.contacts.post_by_any_route(node, Message::Push { operations }, self.now, effects);
        }
    }

    /// Handles a peer's response to one push, which names the last operation that the peer has
    /// applied. Once all pushes in flight have had a response, the next ones are sent.
    pub fn on_confirmed(&mut self, from: NodeId, confirmed: OpId, effects: &mut Effects) {
        // The response may be to a push of this node's previous incarnation.
        if confirmed.incarnation != self.replica.incarnation {
            return;
        }
        let Some(peer) = self.contacts.peers.get_mut(&from) else { return };

        // The peer has applied either everything that was pushed, or at least something new.
        if confirmed.number >= peer.pushed {
            peer.window.on_confirmed(self.now);
            peer.progress.on_confirmed();
        } else if confirmed.number > peer.applied.get(confirmed.incarnation) {
            peer.progress.on_advanced(self.now);
        }
        peer.applied.raise(confirmed.incarnation, confirmed.number);
        effects.push(Effect::Confirmed);

        // The window is over when each push has had a response, whatever its number. A peer that
        // lacks an earlier operation keeps responding with the same number until it has pulled that
        // operation.
        peer.unconfirmed = peer.unconfirmed.saturating_sub(1);
        if peer.unconfirmed == 0 {
            peer.push_due_ms = None;
        }

        self.contacts.note_response(from);
        self.push_to(from, effects);
    }

    /// Treats the pushes in flight as lost, and continues after the last confirmed operation.
    pub fn resume(&mut self, node: NodeId, effects: &mut Effects) {
        let Some(peer) = self.contacts.peers.get_mut(&node) else { return };

        // A long backlog is skipped, because the peer pulls it anyway.
        let last = self.replica.own_number();
        let confirmed = peer.applied.get(self.replica.incarnation);
        let backlog = last.saturating_sub(confirmed);
        peer.pushed = if backlog > RESUME_MAX { last } else { confirmed };
        peer.push_due_ms = None;

        self.push_to(node, effects);
    }

    /// Updates each peer's progress, and repeats the pushes that were not confirmed in time.
    pub fn tick(&mut self, effects: &mut Effects) {
        self.update_progress();

        let is_late = |peer: &Peer| peer.push_due_ms.is_some_and(|due_ms| due_ms <= self.now.ms);
        let late = self.contacts.peers.iter().filter(|(_, peer)| is_late(peer));
        for node in late.map(|(node, _)| *node).collect::<Vec<_>>() {
            self.contacts.note_timeout(node, self.now);
            self.resume(node, effects);
        }
    }

    /// Finds out which peers are catching up with this process's operations.
    fn update_progress(&mut self) {
        let last = self.replica.own_number();
        for peer in self.contacts.peers.values_mut() {
            // A peer that has pulled the pushes in flight may never confirm them.
            let backlog = peer.applied.get(self.replica.incarnation)..last;
            if backlog.is_empty() {
                peer.progress.on_confirmed();
            }

            let is_alive = peer.liveness == Liveness::Alive;
            peer.progress.update(backlog, is_alive, peer.window.round_trip_ms(), self.now);
        }
    }
}

/// Returns whether a peer can be sent a push now, if this process has made `last` operations.
fn is_ready(peer: &Peer, last: u64) -> bool {
    peer.pushed < last && peer.push_due_ms.is_none() && peer.liveness != Liveness::Down
}

/// Returns the next batches for a peer, up to its window, and advances `pushed` past them.
fn fill_window(peer: &mut Peer, replica: &Replica, now: Now) -> Vec<Vec<Operation>> {
    let last = replica.own_number();

    // The log returns the operations that one version vector covers and another does not. A process
    // pushes only its own operations, so both vectors name only its incarnation.
    let own_up_to = |number| VersionVector::from_iter([(replica.incarnation, number)]);
    let created = own_up_to(last);

    let batches_max = peer.window.update_size(now);
    let mut batches = Vec::new();
    while peer.pushed < last && batches.len() < batches_max {
        let pushed = own_up_to(peer.pushed);
        let Some(batch) = replica.log.next_batch(&created, &pushed, BATCH_BYTES_MAX) else {
            // Skip operations that are no longer kept. The peer notices the gap and pulls.
            peer.pushed = last;
            break;
        };

        let newest = batch.operations.last().map_or(last, |operation| operation.id().number);
        debug_assert!(
            peer.pushed < newest && newest <= last,
            "the batch after {} ends at {newest} of {last} operations",
            peer.pushed
        );
        peer.pushed = newest;
        batches.push(batch.operations);
    }
    batches
}
