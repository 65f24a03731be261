//! Replication: how peers get the operations that they are missing.
//!
//! New operations are pushed to every reachable peer. Every second one random peer gets a hash of
//! the version vector; the vectors follow only if the hashes differ. A node that is behind pulls
//! from one peer at a time: operations if the peer still has them, otherwise its state. The
//! receiver requests each page, so a slow receiver blocks nobody.
//!
//! The peer's [window](crate::window) limits how much is sent before a response. However much
//! arrives, one step applies only one batch.

use std::collections::{BTreeMap, VecDeque};

use quorate_api::NodeId;

use crate::clock::Now;
use crate::contacts::{Liveness, Peer, PeerContacts};
use crate::crdt::operation::Operation;
use crate::crdt::state::MapDelta;
use crate::crdt::version_vector::{OpId, VersionVector};
use crate::effects::{Effect, Effects};
use crate::message::{BATCH_BYTES_MAX, Message, OperationsPage, PullPart, StatePage};
use crate::replica::Replica;

/// A longer backlog is not pushed. The peer pulls it anyway when contact returns.
const RESUME_MAX: u64 = 1_000;
/// How often version vectors are compared with a random peer.
const COMPARE_PERIOD_MS: u64 = 1_000;
/// The time allowed for pushed operations to arrive before they are pulled.
const PUSH_TIME_MS: u64 = 200;
/// Maximum number of attempts for a pull, and for a later page of a state transfer.
const TRIES_MAX: u32 = 2;
const STATE_TRIES_MAX: u32 = 5;
/// The most operations that may wait at the peer while its state is transferred, and the longest
/// time. Both are far below what a peer keeps (protocol M1).
const LAG_LEN_MAX: usize = 64;
const LAG_MS_MAX: u64 = 10_000;
/// The maximum size of a peer's state. A page counts as at least one batch.
const STATE_BYTES_MAX: u64 = 4 << 30;

/// The pulls from peers that are running or due.
#[derive(Debug, Default)]
pub struct Exchange {
    pull: Option<Pull>,
    /// Peers to pull from next.
    wanted: VecDeque<NodeId>,
    /// Peers that are ahead, and when to pull from them if the operations have not arrived.
    behind: BTreeMap<NodeId, (u64, VersionVector)>,
    next_compare_ms: u64,
    /// How many pulls were made.
    pulls: u64,
    page_bytes: usize,
}

impl Exchange {
    pub fn new(page_bytes: usize) -> Self {
        Self { page_bytes, ..Self::default() }
    }

    #[cfg(any(test, feature = "injected-bugs"))]
    pub fn pull_id(&self) -> Option<u64> {
        self.pull.as_ref().map(|pull| pull.id)
    }

    /// Returns whether a state is being merged.
    pub fn is_merging(&self) -> bool {
        self.pull.as_ref().is_some_and(Pull::is_merging)
    }
}

#[derive(Debug)]
struct Pull {
    from: NodeId,
    id: u64,
    begun_ms: u64,
    /// When to ask again.
    due_ms: u64,
    /// The part that was last asked for, and the number of failed tries.
    part: PullPart,
    tries: u32,
    /// The peer's version vector in its first response, and finally also in its last one.
    announced: Option<VersionVector>,
    /// True if the peer was sure in its last response.
    is_sure: bool,
    state: Option<PulledState>,
}

/// A peer's state, buffered until it is complete. If the peer is lost, half a state must not remain
/// in the map.
#[derive(Debug, Default)]
struct PulledState {
    pages: VecDeque<MapDelta>,
    bytes: u64,
    /// The peer's version vector before it made the first page.
    version: VersionVector,
    /// The operations that the peer has applied since.
    operations: VecDeque<Operation>,
    /// This node's version vector after those operations.
    covered: VersionVector,
    /// When to fetch more operations at the latest.
    fetch_due_ms: u64,
    is_complete: bool,
}

impl Pull {
    fn is_merging(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.is_complete)
    }
}

/// The result of one part of a pull.
pub enum PullProgress {
    /// The response belongs to an abandoned pull.
    Stale,
    /// The peer has sent some of what it announced.
    Some,
    /// The peer has sent everything that it announced after contact was restored.
    CaughtUp { is_sure: bool },
    /// The pull has finished, but does not prove that this node has caught up.
    Ended,
}

pub struct SyncHandler<'a> {
    pub replica: &'a mut Replica,
    pub contacts: &'a mut PeerContacts,
    pub exchange: &'a mut Exchange,
    pub now: Now,
}

/// Pushes.
impl SyncHandler<'_> {
    /// Pushes new operations to every peer that has no push in flight.
    pub fn push_to_all(&mut self, effects: &mut Effects) {
        let last = self.replica.own_number();
        let waits = |peer: &Peer| {
            peer.pushed < last && peer.push_due_ms.is_none() && peer.liveness != Liveness::Down
        };
        let waiting =
            self.contacts.peers.iter().filter(|(_, peer)| waits(peer)).map(|(node, _)| *node);
        for node in waiting.collect::<Vec<_>>() {
            self.push_to(node, effects);
        }
    }

    /// Sends a peer as many of this process's next operations as fit into its window, with one
    /// push for each batch. Operations that arrive meanwhile wait for the peer's responses.
    pub fn push_to(&mut self, node: NodeId, effects: &mut Effects) {
        let incarnation = self.replica.incarnation;
        let last = self.replica.own_number();
        let due_ms = self.now.ms + self.contacts.response_timeout_ms(node);
        let Some(peer) = self.contacts.peers.get_mut(&node) else { return };
        if peer.pushed >= last || peer.push_due_ms.is_some() || peer.liveness == Liveness::Down {
            return;
        }

        let own = VersionVector::from_iter([(incarnation, last)]);
        let mut pushes = Vec::new();
        while peer.pushed < last && pushes.len() < peer.window.batches(self.now) {
            let lacking = VersionVector::from_iter([(incarnation, peer.pushed)]);
            let missing = self.replica.log.missing(&own, &lacking, BATCH_BYTES_MAX);
            // Skip operations that are no longer kept. The peer notices the gap and pulls.
            let newest = missing.as_ref().and_then(|(operations, _)| operations.last());
            peer.pushed = newest.map_or(last, |newest| newest.id().number);
            pushes.extend(missing.map(|(operations, _)| operations));
        }
        peer.unconfirmed = pushes.len();
        peer.push_due_ms = (!pushes.is_empty()).then_some(due_ms);
        if !pushes.is_empty() {
            peer.progress.on_pushed(self.now);
        }
        peer.window.on_pushed(peer.pushed < last, self.now);
        for operations in pushes {
            self.contacts.post_by_any_route(node, Message::Push { operations }, effects);
        }
    }

    /// Continues after the last confirmed operation, or lets the peer pull a long backlog.
    pub fn resume_pushes(&mut self, node: NodeId, effects: &mut Effects) {
        let incarnation = self.replica.incarnation;
        let last = self.replica.own_number();
        if let Some(peer) = self.contacts.peers.get_mut(&node) {
            let confirmed = peer.applied.get(incarnation);
            peer.pushed =
                if last.saturating_sub(confirmed) > RESUME_MAX { last } else { confirmed };
            peer.push_due_ms = None;
            self.push_to(node, effects);
        }
    }

    /// Finds out which peers are catching up with this process's operations.
    fn update_progress(&mut self) {
        let last = self.replica.own_number();
        for peer in self.contacts.peers.values_mut() {
            let lacking = peer.applied.get(self.replica.incarnation)..last;
            let is_alive = peer.liveness == Liveness::Alive;
            // A peer that has pulled the pushes in flight will never confirm them.
            if lacking.is_empty() {
                peer.progress.on_confirmed();
            }
            peer.progress.update(lacking, is_alive, peer.window.round_trip_ms(), self.now);
        }
    }

    /// Repeats pushes that were not confirmed in time.
    fn push_again(&mut self, effects: &mut Effects) {
        let is_late = |peer: &Peer| peer.push_due_ms.is_some_and(|due_ms| due_ms <= self.now.ms);
        let late =
            self.contacts.peers.iter().filter(|(_, peer)| is_late(peer)).map(|(node, _)| *node);
        for node in late.collect::<Vec<_>>() {
            self.contacts.has_not_responded(node);
            self.resume_pushes(node, effects);
        }
    }

    pub fn on_push(&mut self, from: NodeId, operations: Vec<Operation>, effects: &mut Effects) {
        let Some(pushed @ OpId { incarnation, .. }) = operations.last().map(Operation::id) else {
            return;
        };
        // When a partition heals, a push can arrive before the pong. Its grants must not win
        // conflicts before this node has caught up (protocol A5), and the pull will deliver them
        // anyway.
        if self
            .contacts
            .members()
            .any(|(node, peer)| node == from && peer.liveness == Liveness::Down)
        {
            return;
        }
        self.replica.apply_all(operations, self.now);
        if !self.replica.map.version.covers(pushed) {
            // An earlier operation was lost, or never pushed to this node.
            self.want(from);
            self.start_pull(effects);
        }
        let last = OpId { incarnation, number: self.replica.map.version.get(incarnation) };
        effects.push(self.contacts.post(from, Message::Confirmed { last }));
    }

    pub fn on_confirmed(&mut self, from: NodeId, last: OpId, effects: &mut Effects) {
        if last.incarnation != self.replica.incarnation {
            return;
        }
        if let Some(peer) = self.contacts.peers.get_mut(&from) {
            if last.number >= peer.pushed {
                peer.window.on_confirmed(self.now);
                peer.progress.on_confirmed();
            } else if last.number > peer.applied.get(last.incarnation) {
                peer.progress.on_advanced(self.now);
            }
            peer.applied.raise(last.incarnation, last.number);
            // Count the responses, because a peer that lacks an earlier operation confirms nothing.
            peer.unconfirmed = peer.unconfirmed.saturating_sub(1);
            if peer.unconfirmed == 0 {
                peer.push_due_ms = None;
            }
            effects.push(Effect::Confirmed);
        }
        self.contacts.has_responded(from);
        self.push_to(from, effects);
    }
}

/// Anti-entropy.
impl SyncHandler<'_> {
    pub fn on_compare(&mut self, from: NodeId, hash: u64, effects: &mut Effects) {
        let version = self.replica.map.version.clone();
        if hash == version.hash() {
            self.contacts.set_applied(from, &version, effects);
        } else {
            effects.push(self.contacts.post(from, Message::Vector { version, wants_reply: true }));
        }
    }

    pub fn on_vector(
        &mut self,
        from: NodeId,
        theirs: VersionVector,
        wants_reply: bool,
        effects: &mut Effects,
    ) {
        self.contacts.set_applied(from, &theirs, effects);
        let ours = &self.replica.map.version;
        if wants_reply && !theirs.covers_all(ours) {
            effects.push(
                self.contacts
                    .post(from, Message::Vector { version: ours.clone(), wants_reply: false }),
            );
        }
        if !ours.covers_all(&theirs) {
            self.exchange.behind.entry(from).or_insert((self.now.ms + PUSH_TIME_MS, theirs));
        }
    }

    pub fn tick(&mut self, effects: &mut Effects) {
        self.update_progress();
        self.push_again(effects);
        if let Some(mut pull) =
            self.exchange.pull.take_if(|pull| self.now.ms >= pull.due_ms && !pull.is_merging())
        {
            self.contacts.has_not_responded(pull.from);
            pull.tries += 1;
            // Pages that have already arrived need not be sent again.
            if pull.tries < if pull.state.is_some() { STATE_TRIES_MAX } else { TRIES_MAX } {
                self.ask(pull, effects);
            }
        }
        let is_due = |(_, (due_ms, _)): &(&NodeId, &(u64, VersionVector))| self.now.ms >= *due_ms;
        let due =
            self.exchange.behind.iter().filter(is_due).map(|(node, _)| *node).collect::<Vec<_>>();
        for node in due {
            if let Some((_, theirs)) = self.exchange.behind.remove(&node)
                && !self.replica.map.version.covers_all(&theirs)
            {
                self.want(node);
            }
        }
        let returning =
            self.contacts.peers.iter().filter(|(_, peer)| peer.liveness == Liveness::CatchingUp);
        for node in returning.map(|(node, _)| *node).collect::<Vec<_>>() {
            self.want(node);
        }
        self.start_pull(effects);
        if self.now.ms >= self.exchange.next_compare_ms {
            self.exchange.next_compare_ms = self.now.ms + COMPARE_PERIOD_MS;
            if let Some(to) = self.contacts.random_peer_in_reach() {
                let hash = self.replica.map.version.hash();
                effects.push(self.contacts.post(to, Message::Compare { hash }));
            }
        }
    }
}

/// Pulls.
impl SyncHandler<'_> {
    /// Notes that there is something to pull from the peer.
    pub fn want(&mut self, node: NodeId) {
        let is_asked = self
            .exchange
            .pull
            .as_ref()
            .is_some_and(|pull| pull.from == node && pull.announced.is_none());
        if !is_asked && !self.exchange.wanted.contains(&node) {
            self.exchange.wanted.push_back(node);
        }
    }

    /// Begins the next pull, unless one is under way.
    pub fn start_pull(&mut self, effects: &mut Effects) {
        if self.exchange.pull.is_some() {
            return;
        }
        let Some(from) = self.exchange.wanted.pop_front() else { return };
        let pull = Pull {
            from,
            id: 0,
            begun_ms: self.now.ms,
            due_ms: 0,
            part: PullPart::Beginning,
            tries: 0,
            announced: None,
            is_sure: false,
            state: None,
        };
        self.ask_for(pull, PullPart::Beginning, effects);
    }

    /// Requests the next part of a pull under a new id, so that duplicate responses are ignored.
    fn ask_for(&mut self, mut pull: Pull, part: PullPart, effects: &mut Effects) {
        // A few lost pages must not slow down all the rest.
        if pull.announced.is_some() && pull.tries == 0 {
            self.contacts.has_responded(pull.from);
        }
        pull.id = self.next_pull_id();
        pull.part = part;
        pull.tries = 0;
        self.ask(pull, effects);
    }

    fn ask(&mut self, mut pull: Pull, effects: &mut Effects) {
        pull.due_ms = self.now.ms + self.contacts.response_timeout_ms(pull.from);
        let version = self.replica.map.version.clone();
        let message = Message::Pull { id: pull.id, version, part: pull.part.clone() };
        self.contacts.post_by_any_route(pull.from, message, effects);
        self.exchange.pull = Some(pull);
    }

    /// Cancels the pulls from a process that is gone.
    pub fn drop_pull(&mut self, node: NodeId) {
        self.exchange.wanted.retain(|wanted| *wanted != node);
        self.exchange.behind.remove(&node);
        // A complete state is merged to the end, regardless of what happens to the peer.
        self.exchange.pull.take_if(|pull| pull.from == node && !pull.is_merging());
    }

    /// Returns an id that no other pull of any process has.
    fn next_pull_id(&mut self) -> u64 {
        self.exchange.pulls += 1;
        self.replica
            .incarnation
            .bits
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .wrapping_add(self.exchange.pulls)
    }

    /// Takes the pull that a response belongs to. Abandons the pull if the peer's version vector
    /// has gone backwards since its last page: the peer has restarted, and the operations that it
    /// lost would otherwise count as applied here.
    fn take_pull(&mut self, from: NodeId, id: u64, theirs: &VersionVector) -> Option<Pull> {
        let has_response = |pull: &Pull| pull.from == from && pull.id == id;
        let pull = self.exchange.pull.take_if(|pull| has_response(pull) && !pull.is_merging())?;
        let last = pull.state.as_ref().and_then(|state| state.pages.back());
        last.is_none_or(|page| theirs.covers_all(&page.version)).then_some(pull)
    }

    pub fn on_pull(
        &mut self,
        from: NodeId,
        id: u64,
        receiver: VersionVector,
        part: PullPart,
        effects: &mut Effects,
    ) {
        self.contacts.set_applied(from, &receiver, effects);
        let Some(peer) = self.contacts.peers.get_mut(&from) else { return };
        peer.window.on_pull(id, self.now);
        let batches = peer.window.batches(self.now);
        let batch_bytes = self.exchange.page_bytes;
        let window_bytes = batch_bytes.saturating_mul(batches);

        let (mut pages, after) = match part {
            // The receiver applies these operations on arrival, so each batch is a message.
            PullPart::Beginning => {
                (self.operation_pages(id, &receiver, batch_bytes, batches), None)
            }
            PullPart::Since(since) => (self.operation_pages(id, &since, window_bytes, 1), None),
            PullPart::After(key) => (Vec::new(), Some(key)),
        };
        let (is_full, response) = match pages.pop() {
            Some(last) => (last.more, Message::Operations(last)),
            // A partial merge has removed grants on behalf of operations that the vector does not
            // cover yet.
            None if self.exchange.is_merging() => return,
            None => {
                let delta = Box::new(self.replica.map.page_for(&receiver, after, window_bytes));
                let hlc = self.replica.clock.last();
                (delta.upto.is_some(), Message::State(StatePage { id, delta, hlc }))
            }
        };
        // Only the last page responds to the request. The others have the id of the previous
        // request, so the receiver applies them without asking for more.
        for page in pages {
            let page = OperationsPage { id: id.wrapping_sub(1), ..page };
            effects.push(self.contacts.post(from, Message::Operations(page)));
        }
        effects.push(self.contacts.post(from, response));
        if is_full && let Some(peer) = self.contacts.peers.get_mut(&from) {
            peer.window.on_full_page(self.now);
        }
    }

    /// Returns the next pages of the operations that a vector lacks, or no page if some of those
    /// operations have been dropped.
    fn operation_pages(
        &self,
        id: u64,
        lacking: &VersionVector,
        page_bytes: usize,
        pages_max: usize,
    ) -> Vec<OperationsPage> {
        let version = &self.replica.map.version;
        let mut lacking = lacking.clone();
        let mut pages = Vec::new();
        let mut more = true;
        while more
            && pages.len() < pages_max
            && let Some((operations, all)) = self.replica.log.missing(version, &lacking, page_bytes)
        {
            for id in operations.iter().map(Operation::id) {
                lacking.raise(id.incarnation, id.number);
            }
            more = !all;
            pages.push(OperationsPage {
                id,
                version: version.clone(),
                operations,
                more,
                is_sure: self.contacts.certainty.is_sure(self.now),
                hlc: self.replica.clock.last(),
            });
        }
        pages
    }

    pub fn on_operations(
        &mut self,
        from: NodeId,
        page: OperationsPage,
        effects: &mut Effects,
    ) -> PullProgress {
        let OperationsPage { id, version, mut operations, more, is_sure, hlc } = page;
        self.replica.clock.observe(hlc, self.now);
        self.contacts.set_applied(from, &version, effects);
        let Some(mut pull) = self.take_pull(from, id, &version) else {
            // Operations are always valid, even if they arrive late for an abandoned pull.
            operations.truncate(batch_len(&operations));
            self.replica.apply_all(operations, self.now);
            return PullProgress::Stale;
        };
        let announced = pull.announced.get_or_insert_with(|| version.clone());
        pull.is_sure = is_sure;
        let part = match &mut pull.state {
            None => {
                self.replica.apply_all(operations, self.now);
                more.then_some(PullPart::Beginning)
            }
            // These operations are newer than the pages, so they are applied after the merge.
            Some(state) => {
                for id in operations.iter().map(Operation::id) {
                    state.covered.raise(id.incarnation, id.number);
                }
                state.operations.extend(operations);
                state.fetch_due_ms = self.now.ms + LAG_MS_MAX;
                let next_page =
                    state.pages.back().and_then(|page| page.upto.clone()).map(PullPart::After);
                state.is_complete = !more && next_page.is_none();
                if more { Some(PullPart::Since(state.covered.clone())) } else { next_page }
            }
        };
        if let Some(part) = part {
            self.ask_for(pull, part, effects);
            return PullProgress::Some;
        }
        // The other batches of this window may be lost, or be late on another route.
        announced.merge(&version);
        let is_merging = pull.is_merging();
        self.exchange.pull = Some(pull);
        if is_merging { PullProgress::Some } else { self.end_pull() }
    }

    pub fn on_state(
        &mut self,
        from: NodeId,
        page: StatePage,
        effects: &mut Effects,
    ) -> PullProgress {
        let StatePage { id, delta, hlc } = page;
        self.replica.clock.observe(hlc, self.now);
        let Some(mut pull) = self.take_pull(from, id, &delta.version) else {
            return PullProgress::Stale;
        };
        // The page omits known entries, which would look removed to a node that lacks them.
        let is_for_me = self.replica.map.version.covers_all(&delta.receiver);
        if !is_for_me || pull.state.as_ref().is_some_and(|state| state.bytes >= STATE_BYTES_MAX) {
            tracing::warn!(
                peer = from,
                "dropped a state transfer that was built for another version vector or is too large"
            );
            return PullProgress::Some;
        }
        if delta.after.is_none() {
            let version = delta.version.clone();
            pull.announced.get_or_insert_with(|| version.clone());
            let mut covered = self.replica.map.version.clone();
            covered.merge(&version);
            let fetch_due_ms = self.now.ms + LAG_MS_MAX;
            pull.state =
                Some(PulledState { version, covered, fetch_due_ms, ..PulledState::default() });
        }
        let Some(state) = &mut pull.state else { return PullProgress::Some };
        // New operations are fetched between the pages, because the peer may not keep them until
        // the end. That costs a round trip, so a few of them wait.
        let lags =
            delta.version.iter().map(|(of, last)| last.saturating_sub(state.covered.get(of)));
        let lag = lags.fold(0, u64::saturating_add);
        let lag_max = LAG_LEN_MAX.min(self.replica.log.len_max() / 16) as u64;
        let can_wait = lag == 0 || (lag <= lag_max && self.now.ms < state.fetch_due_ms);
        let upto = if can_wait { delta.upto.clone() } else { None };
        state.bytes += delta.weight().max(BATCH_BYTES_MAX) as u64;
        state.pages.push_back(*delta);
        let part = upto.map_or_else(|| PullPart::Since(state.covered.clone()), PullPart::After);
        self.ask_for(pull, part, effects);
        PullProgress::Some
    }

    /// Merges the next part of a complete state. Returns the peer that sent it.
    pub fn merge_some(&mut self, effects: &mut Effects) -> Option<(NodeId, PullProgress)> {
        let pull = self.exchange.pull.as_mut().filter(|pull| pull.is_merging())?;
        let from = pull.from;
        let state = pull.state.as_mut()?;
        if let Some(mut page) = state.pages.pop_front() {
            if let Some(rest) = self.replica.map.split_page(&mut page, self.exchange.page_bytes) {
                state.pages.push_front(rest);
            }
            self.replica.merge_page(page);
            if !state.pages.is_empty() {
                return Some((from, PullProgress::Some));
            }
            // Finish in the same step, or the map would hold grants that its version vector does
            // not cover.
            let version = state.version.clone();
            self.replica.finish_merge(&version, self.now);
            self.contacts.set_applied(from, &version, effects);
        }
        let state = self.exchange.pull.as_mut()?.state.as_mut()?;
        let operations = state.operations.drain(..batch_len(&state.operations)).collect();
        let is_over = state.operations.is_empty();
        self.replica.apply_all(operations, self.now);
        Some((from, if is_over { self.end_pull() } else { PullProgress::Some }))
    }

    fn end_pull(&mut self) -> PullProgress {
        let Some(pull) = self.exchange.pull.take() else { return PullProgress::Stale };
        self.contacts.has_responded(pull.from);
        let is_covered =
            pull.announced.is_some_and(|announced| self.replica.map.version.covers_all(&announced));
        let is_new = self
            .contacts
            .peers
            .get(&pull.from)
            .is_some_and(|peer| pull.begun_ms >= peer.returned_ms);
        if is_covered && is_new {
            PullProgress::CaughtUp { is_sure: pull.is_sure }
        } else {
            PullProgress::Ended
        }
    }
}

/// Returns how many of the first operations fit into a batch. The first one always fits.
fn batch_len<'a>(operations: impl IntoIterator<Item = &'a Operation>) -> usize {
    let mut bytes = 0;
    let fitting = operations.into_iter().enumerate().take_while(|(at, operation)| {
        bytes += operation.cost();
        *at == 0 || bytes <= BATCH_BYTES_MAX
    });
    fitting.count()
}
