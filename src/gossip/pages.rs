//! Responds to a peer's [pull](crate::sync), its request for the operations that it lacks.
//!
//! A response is made of *pages*, and is limited to the peer's [window](crate::window), which is a
//! number of batches. Each request names the part that the peer wants:
//!
//! | part | response |
//! |---|---|
//! | `Beginning` | the missing operations, in one page for each batch |
//! | `After(key)` | one page of the state, with the keys that follow `key` |
//! | `Since(vector)` | one page of the operations that were applied during a state transfer |
//!
//! If the log no longer has the requested operations, the response is the first page of the state.
//! That begins a *state transfer*, in which the peer fetches the whole map in key order. This node
//! keeps accepting writes meanwhile, so each page shows a different moment. The peer therefore also
//! fetches the operations since the first page, which bring all pages up to the same moment:
//!
//! ```text
//! request           response
//! Beginning         the state up to the key "f", because the log has dropped some operations
//! After("f")        the rest of the state
//! Since(vector)     the operations that the first page's version vector does not cover
//! ```

use quorate_api::NodeId;

use crate::clock::Now;
use crate::contacts::PeerContacts;
use crate::crdt::operation::Operation;
use crate::crdt::state::StateKey;
use crate::crdt::version_vector::VersionVector;
use crate::effects::Effects;
use crate::message::{Message, OperationsPage, PullPart, StatePage};
use crate::operation_log::OperationBatch;
use crate::replica::Replica;

/// The serving side of pulls. It keeps no cursor or snapshot, because each request says where to
/// continue. A peer that abandons its pull therefore leaves nothing to clean up.
pub struct PageSender<'a> {
    pub replica: &'a Replica,
    pub contacts: &'a mut PeerContacts,
    /// The approximate size of one batch.
    pub batch_bytes: usize,
    /// True while this node is merging another node's state.
    pub is_merging: bool,
    pub now: Now,
}

impl PageSender<'_> {
    /// Responds to the request `id` of a peer whose version vector is `receiver`.
    pub fn on_pull(
        &mut self,
        from: NodeId,
        id: u64,
        receiver: VersionVector,
        part: PullPart,
        effects: &mut Effects,
    ) {
        self.contacts.set_applied(from, &receiver, effects);

        // A new request acknowledges the previous response, which may change the window.
        let Some(peer) = self.contacts.peers.get_mut(&from) else { return };
        peer.window.on_pull(id, self.now);
        let batches = peer.window.update_size(self.now);
        let window_bytes = self.batch_bytes.saturating_mul(batches);

        let pages = match part {
            PullPart::After(key) => {
                self.send_state(from, id, &receiver, Some(key), window_bytes, effects);
                return;
            }
            // The receiver applies these operations on arrival, so each batch is a message.
            PullPart::Beginning => self.operation_pages(id, &receiver, self.batch_bytes, batches),
            // The receiver buffers these operations, so one message can fill the window.
            PullPart::Since(since) => {
                let pages_max = 1;
                self.operation_pages(id, &since, window_bytes, pages_max)
            }
        };

        // Without a page, the log has dropped operations that the peer needs. A state transfer
        // begins, or begins again.
        let Some(last) = pages.last() else {
            let after = None;
            self.send_state(from, id, &receiver, after, window_bytes, effects);
            return;
        };

        let has_more = last.more;
        self.send_operations(from, pages, effects);
        if has_more {
            self.note_full_window(from);
        }
    }

    /// Sends the page of the state that follows the key `after`, or else the first page.
    fn send_state(
        &mut self,
        to: NodeId,
        id: u64,
        receiver: &VersionVector,
        after: Option<StateKey>,
        page_bytes: usize,
        effects: &mut Effects,
    ) {
        // In the middle of a merge, this node has removed grants on behalf of operations that its
        // version vector does not cover yet. Such a state must not spread, so the request is left
        // to time out.
        if self.is_merging {
            return;
        }

        // A page names the key up to which it reaches, unless it is the last page.
        let delta = Box::new(self.replica.map.page_for(receiver, after, page_bytes));
        let is_last_page = delta.upto.is_none();

        let page = StatePage { id, delta, hlc: self.replica.clock.reading(self.now) };
        effects.push(self.contacts.post(to, Message::State(page)));
        if !is_last_page {
            self.note_full_window(to);
        }
    }

    /// Begins to time a response that has filled the peer's window.
    fn note_full_window(&mut self, node: NodeId) {
        if let Some(peer) = self.contacts.peers.get_mut(&node) {
            peer.window.on_full_page(self.now);
        }
    }

    /// Sends pages of operations, which all respond to one request.
    ///
    /// The receiver applies the operations of a page regardless of its id. But a page with the id
    /// of the current request also makes the receiver send its next request, or end the pull. Only
    /// the last page may have that effect, so the others are given the id minus one. Request ids
    /// count upwards, so the receiver treats those pages as late responses.
    fn send_operations(&self, to: NodeId, pages: Vec<OperationsPage>, effects: &mut Effects) {
        let count = pages.len();
        for (index, mut page) in pages.into_iter().enumerate() {
            let is_last = index + 1 == count;
            if !is_last {
                page.id = page.id.wrapping_sub(1);
            }
            effects.push(self.contacts.post(to, Message::Operations(page)));
        }
    }

    /// Returns the next pages of the operations that `known` does not cover. Returns no page if the
    /// log lacks some of those operations, and one empty page if `known` covers everything.
    fn operation_pages(
        &self,
        id: u64,
        known: &VersionVector,
        page_bytes: usize,
        pages_max: usize,
    ) -> Vec<OperationsPage> {
        let version = &self.replica.map.version;
        let mut known = known.clone();
        let mut pages = Vec::new();

        while pages.len() < pages_max
            && let Some(OperationBatch { operations, has_more }) =
                self.replica.log.next_batch(version, &known, page_bytes)
        {
            for sent in operations.iter().map(Operation::id) {
                known.raise(sent.incarnation, sent.number);
            }

            pages.push(OperationsPage {
                id,
                version: version.clone(),
                operations,
                more: has_more,
                is_sure: self.contacts.certainty.is_sure(self.now),
                hlc: self.replica.clock.reading(self.now),
            });
            if !has_more {
                break;
            }
        }
        pages
    }
}
