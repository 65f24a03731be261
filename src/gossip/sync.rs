//! Replication: how this node receives pushes, finds the operations that it lacks, and pulls them.
//!
//! Most operations arrive in [pushes](crate::pushes), but a push can be lost, or its sender can
//! die. *Anti-entropy* finds such gaps: every second, one random peer gets a hash of this node's
//! version vector, and the two exchange their vectors if the hashes differ.
//!
//! The node that is behind then *pulls*. It asks one peer at a time, and requests each
//! [page](crate::pages) separately, so that a slow receiver blocks nobody. If the peer still has
//! the missing operations, they are applied as they arrive. Otherwise the peer sends its whole
//! state in key order, in a *state transfer*:
//!
//! ```text
//! request           response
//! Beginning         state, up to the key "f"
//! After("f")        state, up to the key "p"
//! Since(vector)     operations that the peer has applied meanwhile, if many have piled up
//! After("p")        the rest of the state
//! Since(vector)     the remaining operations
//! ```
//!
//! The peer keeps accepting writes, so each page shows a different moment. This node buffers
//! everything until the transfer is complete. It then merges the pages, a part in each tick, and
//! applies the operations, which bring all pages up to the same moment.

use std::collections::{BTreeMap, VecDeque};

use quorate_api::NodeId;

use crate::clock::Now;
use crate::contacts::{Liveness, PeerContacts};
use crate::crdt::operation::Operation;
use crate::crdt::state::MapDelta;
use crate::crdt::version_vector::{OpId, VersionVector};
use crate::effects::Effects;
use crate::message::{BATCH_BYTES_MAX, Message, OperationsPage, PullPart, StatePage};
use crate::pages::PageSender;
use crate::replica::Replica;

/// The interval at which version vectors are compared with a random peer.
const COMPARE_PERIOD_MS: u64 = 1_000;
/// The time that pushes get to deliver the operations that a peer has reported, before a pull.
const PUSH_TIME_MS: u64 = 200;
/// Maximum number of attempts for one request of a pull.
const TRIES_MAX: u32 = 2;
/// Maximum number of attempts during a state transfer, where giving up discards the pages received.
const STATE_TRIES_MAX: u32 = 5;
/// During a state transfer, the peer's new operations are fetched once there are more than this
/// many. Both this limit and the next are far below what the peer's log keeps (protocol M1).
const UNFETCHED_LEN_MAX: usize = 64;
/// Fewer new operations are fetched once this time has passed since the last fetch.
const UNFETCHED_MS_MAX: u64 = 10_000;
/// The unfetched operations may fill at most one part in this many of the peer's log.
const UNFETCHED_LOG_DIVISOR: usize = 16;
/// The maximum size of a peer's state. A page counts as at least one batch.
const STATE_BYTES_MAX: u64 = 4 << 30;

/// The pulls from peers that are running or due, and the schedule of anti-entropy.
///
/// Invariants, regardless of what peers send:
/// - At most one pull runs, so the pages of two states are never mixed.
/// - Only a response with the peer and the id of the last request advances the pull. Requests are
///   repeated and sent over several routes, so responses can arrive late or twice.
/// - A state reaches the map only when it is complete, and is then merged to the end. Otherwise the
///   death of the peer would leave this node with half a state permanently.
/// - A peer is in `queue` at most once, so its messages cannot make the queue grow.
#[derive(Debug, Default)]
pub struct Exchange {
    pull: Option<Pull>,
    /// Peers to pull from next.
    queue: VecDeque<NodeId>,
    /// Peers that have reported operations that this node lacks.
    deferred: BTreeMap<NodeId, DeferredPull>,
    /// The time at which anti-entropy next sends a hash.
    next_compare_ms: u64,
    /// The number of request ids that this process has issued.
    request_count: u64,
    /// The approximate size of one batch of a pull.
    batch_bytes: usize,
}

impl Exchange {
    pub fn new(batch_bytes: usize) -> Self {
        Self { batch_bytes, ..Self::default() }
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

/// A pull that is needed only if pushes have not delivered the operations by a deadline.
#[derive(Debug)]
struct DeferredPull {
    due_ms: u64,
    /// The version vector that the peer has reported.
    version: VersionVector,
}

/// The running pull.
#[derive(Debug)]
struct Pull {
    from: NodeId,
    begun_ms: u64,
    /// The id of the last request.
    id: u64,
    /// The part that the last request asked for.
    part: PullPart,
    /// The time at which the last request times out.
    due_ms: u64,
    /// The number of times that the last request has timed out.
    timeouts: u32,
    /// The operations that this node must apply to have caught up: the peer's version vector in its
    /// first response, merged at the end with the vector in its last response.
    target: Option<VersionVector>,
    /// True if the peer said in its last response that it is *sure* to know all live entries
    /// (protocol A15).
    is_sure: bool,
    /// `None` while the peer sends only operations.
    state: Option<PulledState>,
}

impl Pull {
    fn is_merging(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.is_complete)
    }
}

/// A peer's state, buffered until it is complete.
#[derive(Debug, Default)]
struct PulledState {
    pages: VecDeque<MapDelta>,
    /// The size of the pages and operations received, for [`STATE_BYTES_MAX`].
    bytes: u64,
    /// The peer's version vector before it made the first page.
    version: VersionVector,
    /// The operations that the peer has applied since.
    operations: VecDeque<Operation>,
    /// The operations that this node will have applied once it has merged the pages and
    /// `operations`.
    covered: VersionVector,
    /// The time at which the peer's new operations are fetched, even if there are only a few.
    fetch_due_ms: u64,
    /// True once the last page has arrived, and the operations that were applied until then.
    is_complete: bool,
}

impl PulledState {
    /// Begins a transfer from a peer with this version vector, at a node that has applied `own`.
    fn new(version: VersionVector, own: &VersionVector, now: Now) -> Self {
        let mut covered = own.clone();
        covered.merge(&version);
        Self { version, covered, fetch_due_ms: now.ms + UNFETCHED_MS_MAX, ..Self::default() }
    }

    /// Buffers a page, and returns the part to request next: the next page, or the peer's new
    /// operations. Up to `unfetched_max` of those may wait for a later request.
    fn add_page(&mut self, page: MapDelta, unfetched_max: u64, now: Now) -> PullPart {
        // New operations are fetched between the pages, because the peer's log may drop them before
        // the transfer ends. Each fetch costs a round trip, so it is put off while there are few.
        let unfetched = self.count_unfetched(&page.version);
        let can_wait = unfetched == 0 || (unfetched <= unfetched_max && now.ms < self.fetch_due_ms);
        let next = match &page.upto {
            Some(key) if can_wait => PullPart::After(key.clone()),
            Some(_) | None => PullPart::Since(self.covered.clone()),
        };

        self.bytes += page.weight().max(BATCH_BYTES_MAX) as u64;
        self.pages.push_back(page);
        next
    }

    /// Returns how many operations of the peer's version vector this transfer does not cover yet.
    fn count_unfetched(&self, version: &VersionVector) -> u64 {
        version
            .iter()
            .map(|(incarnation, last)| last.saturating_sub(self.covered.get(incarnation)))
            .fold(0, u64::saturating_add)
    }

    /// Buffers operations that are newer than the first page. Returns the part to request next, or
    /// `None` if the state is now complete.
    fn add_operations(
        &mut self,
        operations: Vec<Operation>,
        has_more: bool,
        now: Now,
    ) -> Option<PullPart> {
        for operation in &operations {
            let id = operation.id();
            self.covered.raise(id.incarnation, id.number);
            self.bytes += operation.cost() as u64;
        }
        self.operations.extend(operations);
        self.fetch_due_ms = now.ms + UNFETCHED_MS_MAX;

        if has_more {
            return Some(PullPart::Since(self.covered.clone()));
        }

        // Continue with the pages. Only the last page of a state has no `upto` key.
        let last_key = self.pages.back().and_then(|page| page.upto.clone());
        self.is_complete = last_key.is_none();
        last_key.map(PullPart::After)
    }
}

/// The state of a pull after one response, or after one step of its merge.
pub enum PullProgress {
    /// The response does not belong to the running pull.
    Unrelated,
    /// The pull has not delivered everything: it continues, or was abandoned after an unusable
    /// page.
    Partial,
    /// The pull has finished, and this node has everything that the peer had when it last came
    /// back.
    CaughtUp { is_sure: bool },
    /// The pull has finished, but does not prove that this node has caught up.
    Ended,
}

/// The parts of a node that replication changes, borrowed for one call.
pub struct SyncHandler<'a> {
    pub replica: &'a mut Replica,
    pub contacts: &'a mut PeerContacts,
    pub exchange: &'a mut Exchange,
    pub now: Now,
}

/// Pushes and anti-entropy, which reveal what this node is missing.
impl SyncHandler<'_> {
    /// Applies a peer's new operations, and responds with the last one that this node has applied.
    pub fn on_push(&mut self, from: NodeId, operations: Vec<Operation>, effects: &mut Effects) {
        let Some(pushed) = operations.last().map(Operation::id) else { return };

        // When a partition heals, a push can arrive before the pong. Its grants must not win
        // conflicts before this node has caught up (protocol A5), and the pull will deliver them
        // anyway.
        let sender = self.contacts.peers.get(&from);
        if sender.is_some_and(|peer| peer.is_member && peer.liveness == Liveness::Down) {
            return;
        }

        self.replica.apply_all(operations, self.now);
        if !self.replica.map.version.covers(pushed) {
            // An earlier operation was lost, or never pushed to this node.
            self.queue_pull(from);
            self.start_pull(effects);
        }

        let incarnation = pushed.incarnation;
        let last = OpId { incarnation, number: self.replica.map.version.get(incarnation) };
        effects.push(self.contacts.post(from, Message::Confirmed { last }));
    }

    /// Handles the hash of a peer's version vector. If it equals this node's hash, so does the
    /// vector.
    pub fn on_compare(&mut self, from: NodeId, hash: u64, effects: &mut Effects) {
        let version = self.replica.map.version.clone();
        if hash == version.hash() {
            self.contacts.set_applied(from, &version, effects);
        } else {
            effects.push(self.contacts.post(from, Message::Vector { version, wants_reply: true }));
        }
    }

    /// Handles a peer's version vector. Whichever of the two nodes lacks operations will pull them.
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
            let reply = Message::Vector { version: ours.clone(), wants_reply: false };
            effects.push(self.contacts.post(from, reply));
        }

        // While clients write, some pushes are always in flight, so they get time to arrive. The
        // first deadline stays, or a stream of vectors would postpone the pull forever.
        if !ours.covers_all(&theirs) {
            let pull = DeferredPull { due_ms: self.now.ms + PUSH_TIME_MS, version: theirs };
            self.exchange.deferred.entry(from).or_insert(pull);
        }
    }

    /// Repeats a request that has timed out, begins the next pull, and runs anti-entropy.
    pub fn tick(&mut self, effects: &mut Effects) {
        self.retry_late_pull(effects);

        self.queue_overdue_pulls();
        self.queue_catch_up_pulls();
        self.start_pull(effects);

        self.compare_if_due(effects);
    }

    /// Queues the deferred pulls whose operations have not arrived in time.
    fn queue_overdue_pulls(&mut self) {
        let due = self.exchange.deferred.iter().filter(|(_, pull)| self.now.ms >= pull.due_ms);
        for node in due.map(|(node, _)| *node).collect::<Vec<_>>() {
            if let Some(pull) = self.exchange.deferred.remove(&node)
                && !self.replica.map.version.covers_all(&pull.version)
            {
                self.queue_pull(node);
            }
        }
    }

    /// Queues a pull from each peer that is catching up. Only a pull can make such a peer alive
    /// (protocol A5), and the previous pull may have failed.
    fn queue_catch_up_pulls(&mut self) {
        let returning =
            self.contacts.peers.iter().filter(|(_, peer)| peer.liveness == Liveness::CatchingUp);
        for node in returning.map(|(node, _)| *node).collect::<Vec<_>>() {
            self.queue_pull(node);
        }
    }

    fn compare_if_due(&mut self, effects: &mut Effects) {
        if self.now.ms < self.exchange.next_compare_ms {
            return;
        }
        self.exchange.next_compare_ms = self.now.ms + COMPARE_PERIOD_MS;

        if let Some(to) = self.contacts.random_peer_in_reach() {
            let hash = self.replica.map.version.hash();
            effects.push(self.contacts.post(to, Message::Compare { hash }));
        }
    }

    /// Returns the sender of the responses to peers' pulls.
    pub fn pages(&mut self) -> PageSender<'_> {
        PageSender {
            replica: self.replica,
            contacts: self.contacts,
            batch_bytes: self.exchange.batch_bytes,
            is_merging: self.exchange.is_merging(),
            now: self.now,
        }
    }
}

/// The requests of a pull.
impl SyncHandler<'_> {
    /// Queues a pull from the peer, unless one is queued or still awaits its first response.
    pub fn queue_pull(&mut self, node: NodeId) {
        let running = self.exchange.pull.as_ref();
        let is_asked = running.is_some_and(|pull| pull.from == node && pull.target.is_none());
        if !is_asked && !self.exchange.queue.contains(&node) {
            self.exchange.queue.push_back(node);
        }
    }

    /// Begins the next pull, unless one is under way.
    pub fn start_pull(&mut self, effects: &mut Effects) {
        if self.exchange.pull.is_some() {
            return;
        }
        let Some(from) = self.exchange.queue.pop_front() else { return };

        let pull = Pull {
            from,
            begun_ms: self.now.ms,
            id: 0,
            part: PullPart::Beginning,
            due_ms: 0,
            timeouts: 0,
            target: None,
            is_sure: false,
            state: None,
        };
        self.request_part(pull, PullPart::Beginning, effects);
    }

    /// Requests the next part of a pull under a new id, so that duplicate responses are ignored.
    fn request_part(&mut self, mut pull: Pull, part: PullPart, effects: &mut Effects) {
        // The previous request has had a response without a timeout. That resets the backoff of the
        // timeouts, so that a few lost pages do not slow down all the rest.
        if pull.target.is_some() && pull.timeouts == 0 {
            self.contacts.note_response(pull.from);
        }

        pull.id = self.next_request_id();
        pull.part = part;
        pull.timeouts = 0;
        self.send_request(pull, effects);
    }

    /// Sends the pull's current request, and makes it the running pull.
    fn send_request(&mut self, mut pull: Pull, effects: &mut Effects) {
        let from = pull.from;
        debug_assert!(self.exchange.pull.is_none(), "the pull from {from} replaces another");
        debug_assert!(!pull.is_merging(), "{:?} is requested for a complete state", pull.part);

        pull.due_ms = self.now.ms + self.contacts.response_timeout_ms(from);
        let version = self.replica.map.version.clone();
        let message = Message::Pull { id: pull.id, version, part: pull.part.clone() };
        self.contacts.post_by_any_route(from, message, self.now, effects);
        self.exchange.pull = Some(pull);
    }

    /// Repeats a request that has timed out, or abandons the pull after too many attempts.
    fn retry_late_pull(&mut self, effects: &mut Effects) {
        let is_late = |pull: &mut Pull| self.now.ms >= pull.due_ms && !pull.is_merging();
        let Some(mut pull) = self.exchange.pull.take_if(is_late) else { return };
        self.contacts.note_timeout(pull.from, self.now);

        // The id stays the same, so a response that is merely slow still counts.
        pull.timeouts += 1;
        let tries_max = if pull.state.is_some() { STATE_TRIES_MAX } else { TRIES_MAX };
        if pull.timeouts < tries_max {
            self.send_request(pull, effects);
        }
    }

    /// Cancels the pulls from a peer that has gone down, come back or restarted.
    pub fn cancel_pulls(&mut self, node: NodeId) {
        self.exchange.queue.retain(|queued| *queued != node);
        self.exchange.deferred.remove(&node);

        // A complete state is merged to the end, regardless of what happens to the peer.
        if let Some(pull) = &self.exchange.pull
            && pull.from == node
            && !pull.is_merging()
        {
            self.exchange.pull = None;
        }
    }

    /// Returns a new request id. Each incarnation counts from its own pseudo-random start, so that
    /// a response to the previous process does not match a request of this one.
    fn next_request_id(&mut self) -> u64 {
        /// 2^64 divided by the golden ratio. Multiplying by it moves similar numbers far apart.
        const SCATTER: u64 = 0x9e37_79b9_7f4a_7c15;

        self.exchange.request_count += 1;
        let start = self.replica.incarnation.bits.wrapping_mul(SCATTER);
        start.wrapping_add(self.exchange.request_count)
    }
}

/// The responses to a pull.
impl SyncHandler<'_> {
    /// Takes the running pull if a response belongs to it. The pull is abandoned unless the caller
    /// puts it back. Also abandons the pull, and returns `None`, if its state transfer cannot go
    /// on.
    fn take_pull(&mut self, from: NodeId, id: u64, theirs: &VersionVector) -> Option<Pull> {
        let is_awaited = |pull: &mut Pull| pull.from == from && pull.id == id && !pull.is_merging();
        let pull = self.exchange.pull.take_if(is_awaited)?;

        // A version vector that has gone backwards shows that the peer has restarted. The
        // operations that it has lost would count as applied here if the transfer went on.
        if let Some(state) = &pull.state
            && let Some(previous) = state.pages.back()
            && !theirs.covers_all(&previous.version)
        {
            return None;
        }

        // A peer that never ends its transfer must not exhaust this node's memory (protocol T7).
        if pull.state.as_ref().is_some_and(|state| state.bytes >= STATE_BYTES_MAX) {
            tracing::warn!(peer = from, "dropped a state transfer that is too large");
            return None;
        }
        Some(pull)
    }

    /// Handles a page of operations, and requests the next part if there is one.
    pub fn on_operations(
        &mut self,
        from: NodeId,
        page: OperationsPage,
        effects: &mut Effects,
    ) -> PullProgress {
        let OperationsPage { id, version, mut operations, more, is_sure, hlc } = page;
        self.replica.clock.observe(hlc, self.now);
        self.contacts.set_applied(from, &version, effects);

        // A page with another id is late, or is one of the earlier pages of a window. Its
        // operations are valid anyway. Only one batch of them is applied, to keep the step short,
        // because a late response may be as large as a whole window.
        let Some(mut pull) = self.take_pull(from, id, &version) else {
            operations.truncate(batch_len(&operations));
            self.replica.apply_all(operations, self.now);
            return PullProgress::Unrelated;
        };
        let target = pull.target.get_or_insert_with(|| version.clone());
        pull.is_sure = is_sure;

        // During a state transfer, the operations build on the pages, and so wait for the merge.
        let next_part = match &mut pull.state {
            Some(state) => state.add_operations(operations, more, self.now),
            None => {
                self.replica.apply_all(operations, self.now);
                more.then_some(PullPart::Beginning)
            }
        };
        if let Some(part) = next_part {
            self.request_part(pull, part, effects);
            return PullProgress::Partial;
        }

        // This is the last page, but earlier pages of its window may be lost, or be late on another
        // route. Adding its vector to the target lets `end_pull` notice that (protocol A5).
        target.merge(&version);

        let is_merging = pull.is_merging();
        self.exchange.pull = Some(pull);
        if is_merging { PullProgress::Partial } else { self.end_pull() }
    }

    /// Buffers a page of a peer's state, and requests the next part. Even the last page is followed
    /// by a request, for the operations that the peer has applied since the first page.
    pub fn on_state(
        &mut self,
        from: NodeId,
        page: StatePage,
        effects: &mut Effects,
    ) -> PullProgress {
        let StatePage { id, delta, hlc } = page;
        self.replica.clock.observe(hlc, self.now);
        let Some(mut pull) = self.take_pull(from, id, &delta.version) else {
            return PullProgress::Unrelated;
        };

        // A page omits the grants that its receiver already has. If it was built for a vector that
        // this node does not cover, some of those grants would never arrive.
        if !self.replica.map.version.covers_all(&delta.receiver) {
            tracing::warn!(
                peer = from,
                "dropped a state transfer that was built for another version vector"
            );
            return PullProgress::Partial;
        }

        // A first page begins the transfer, or begins it again if the peer has meanwhile dropped
        // operations that the transfer needs. A later page without a first one ends the pull.
        if delta.after.is_none() {
            let version = delta.version.clone();
            pull.target.get_or_insert_with(|| version.clone());
            pull.state = Some(PulledState::new(version, &self.replica.map.version, self.now));
        }
        let Some(state) = &mut pull.state else { return PullProgress::Partial };

        // This node's own limit serves as an estimate of how many operations the peer keeps.
        let unfetched_max =
            UNFETCHED_LEN_MAX.min(self.replica.log.len_max() / UNFETCHED_LOG_DIVISOR) as u64;
        let next_part = state.add_page(*delta, unfetched_max, self.now);
        self.request_part(pull, next_part, effects);
        PullProgress::Partial
    }

    /// Merges the next part of a complete state. Returns the peer that sent the state and the
    /// progress, or `None` if there is nothing to merge.
    pub fn merge_some(&mut self, effects: &mut Effects) -> Option<(NodeId, PullProgress)> {
        let pull = self.exchange.pull.as_mut()?;
        if !pull.is_merging() {
            return None;
        }
        let from = pull.from;
        let state = pull.state.as_mut()?;

        // The pages come first. A page that is too much for one step is merged in parts.
        if let Some(mut page) = state.pages.pop_front() {
            if let Some(rest) = self.replica.map.split_page(&mut page, self.exchange.batch_bytes) {
                state.pages.push_front(rest);
            }
            self.replica.merge_page(page);
            if !state.pages.is_empty() {
                return Some((from, PullProgress::Partial));
            }

            // Finish in the same step as the last page, or the map would hold grants that its
            // version vector does not cover.
            self.replica.finish_merge(&state.version, self.now);
            self.contacts.set_applied(from, &state.version, effects);
        }

        // The operations since the first page bring all pages up to the same moment.
        let batch = state.operations.drain(..batch_len(&state.operations)).collect();
        let is_over = state.operations.is_empty();
        self.replica.apply_all(batch, self.now);

        let progress = if is_over { self.end_pull() } else { PullProgress::Partial };
        Some((from, progress))
    }

    /// Ends a pull that has delivered its last part, and decides whether this node has caught up.
    fn end_pull(&mut self) -> PullProgress {
        let Some(pull) = self.exchange.pull.take() else { return PullProgress::Unrelated };
        if let Some(PulledState { pages, operations, .. }) = &pull.state {
            debug_assert!(
                pages.is_empty() && operations.is_empty(),
                "a pull ends with {} pages and {} operations left to merge",
                pages.len(),
                operations.len()
            );
        }
        self.contacts.note_response(pull.from);

        // A pull that began before the peer last came or went says nothing about the operations
        // that the peer has made since.
        let peer = self.contacts.peers.get(&pull.from);
        let is_recent = peer.is_some_and(|peer| pull.begun_ms >= peer.liveness_changed_ms);
        let is_covered =
            pull.target.is_some_and(|target| self.replica.map.version.covers_all(&target));
        if is_recent && is_covered {
            PullProgress::CaughtUp { is_sure: pull.is_sure }
        } else {
            PullProgress::Ended
        }
    }
}

/// Returns how many of the first operations fit into a batch. The first one always fits.
fn batch_len<'a>(operations: impl IntoIterator<Item = &'a Operation>) -> usize {
    let mut len = 0;
    let mut bytes = 0;
    for operation in operations {
        bytes += operation.cost();
        if len > 0 && bytes > BATCH_BYTES_MAX {
            break;
        }
        len += 1;
    }
    len
}
