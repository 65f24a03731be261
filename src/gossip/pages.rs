//! Responds to a peer's [pull](crate::sync) with pages of operations, or with a page of the state
//! if the log no longer has those operations.

use quorate_api::NodeId;

use crate::clock::Now;
use crate::contacts::PeerContacts;
use crate::crdt::operation::Operation;
use crate::crdt::state::StateKey;
use crate::crdt::version_vector::VersionVector;
use crate::effects::Effects;
use crate::message::{Message, OperationsPage, PullPart, StatePage};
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
    /// Sends one window of the part that a peer asks for. `receiver` is the peer's version vector.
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
        let batches = peer.window.batches(self.now);
        let window_bytes = self.batch_bytes.saturating_mul(batches);

        let (pages, after) = match part {
            // The receiver applies these operations on arrival, so each batch is a message.
            PullPart::Beginning => {
                (self.operation_pages(id, &receiver, self.batch_bytes, batches), None)
            }
            // The receiver buffers these operations, so one message can fill the window.
            PullPart::Since(since) => (self.operation_pages(id, &since, window_bytes, 1), None),
            PullPart::After(key) => (Vec::new(), Some(key)),
        };

        let is_full = if let Some(last) = pages.last() {
            let has_more = last.more;
            self.send_operations(from, pages, effects);
            has_more
        } else if self.is_merging {
            // A partial merge has removed grants on behalf of operations that the version vector
            // does not cover yet, so this state must not spread. The peer's request times out.
            return;
        } else {
            let page = self.state_page(id, &receiver, after, window_bytes);
            let has_more = page.delta.upto.is_some();
            effects.push(self.contacts.post(from, Message::State(page)));
            has_more
        };

        if is_full && let Some(peer) = self.contacts.peers.get_mut(&from) {
            peer.window.on_full_page(self.now);
        }
    }

    /// Sends pages of operations, of which only the last responds to the request. The others get
    /// the id of the previous request, so the receiver applies them without asking for more.
    fn send_operations(&self, to: NodeId, pages: Vec<OperationsPage>, effects: &mut Effects) {
        let count = pages.len();
        for (index, mut page) in pages.into_iter().enumerate() {
            if index + 1 < count {
                page.id = page.id.wrapping_sub(1);
            }
            effects.push(self.contacts.post(to, Message::Operations(page)));
        }
    }

    /// Returns the next pages of the operations that `known` does not cover, or no page if some of
    /// those operations have been dropped. If nothing is missing, the only page is empty.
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
            && let Some((operations, is_last)) =
                self.replica.log.missing(version, &known, page_bytes)
        {
            for sent in operations.iter().map(Operation::id) {
                known.raise(sent.incarnation, sent.number);
            }

            pages.push(OperationsPage {
                id,
                version: version.clone(),
                operations,
                more: !is_last,
                is_sure: self.contacts.certainty.is_sure(self.now),
                hlc: self.replica.clock.last(),
            });
            if is_last {
                break;
            }
        }
        pages
    }

    /// Returns the page of the state that follows the key `after`, or else the first page.
    fn state_page(
        &self,
        id: u64,
        receiver: &VersionVector,
        after: Option<StateKey>,
        page_bytes: usize,
    ) -> StatePage {
        let delta = Box::new(self.replica.map.page_for(receiver, after, page_bytes));
        StatePage { id, delta, hlc: self.replica.clock.last() }
    }
}
