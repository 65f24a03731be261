//! Asks a name's arbiter for a reservation before the name is granted (protocol A16).
//!
//! Any node may grant a name that looks free, so two nodes could grant it at the same moment. To
//! avoid that conflict while the network works, the nodes choose one *arbiter* for each name by
//! hashing. A node first sends the arbiter a *claim*, which is a request to reserve the name:
//!
//! ```text
//! node 1 (Alice)          node 3 (arbiter of x)          node 2 (Bob)
//! claims x ─────────────▶ reserves x for node 1
//!                         defers node 2 ◀─────────────── claims x
//! grants x to Alice ────▶ ends the reservation           sees the grant, and rejects Bob
//! ```
//!
//! Reservations are only advice. They are not replicated, and a node that gets no response in time
//! grants the name anyway. Neither the CRDT nor the conflict rules depend on them.
//!
//! - [`Reservations`] is the arbiter's table of reserved names.
//! - An [`Inquiry`] is the state of one registration while it waits, over one or more claims.
//! - [`Claims`] decides the next step of each inquiry, and batches the claims for each arbiter.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_api::{Holder, Name, NodeId, Owner};

use crate::clock::Now;
use crate::competitors::Competitors;
use crate::contacts::{Liveness, PeerContacts};
use crate::crdt::map::ReplicatedMap;
use crate::crdt::operation::{Grant, GrantKey};
use crate::crdt::version_vector::{OpId, VersionVector};
use crate::effects::{ArbiterResponse, Effect, Effects, Executed};
use crate::message::{CLAIMS_MAX, Claim, Message};
use crate::round::Round;

/// The lifetime of a reservation if its grant never arrives. This is much longer than a request
/// waits, so that a late push does not let the arbiter reserve the name a second time.
const RESERVATION_MS: u64 = 5_000;
/// A request neither waits longer than this, nor trusts an older reservation. That leaves half of
/// [`RESERVATION_MS`] for its grant to reach the arbiter.
const INQUIRY_MS_MAX: u64 = RESERVATION_MS / 2;
/// A request waits for this many round trips, plus [`WAIT_EXTRA_MS`].
const WAIT_ROUND_TRIPS: u64 = 3;
/// The allowance for scheduling delays in that wait.
const WAIT_EXTRA_MS: u64 = 300;
/// The interval at which a request that awaits a response checks whether its name has a new
/// arbiter.
const ARBITER_CHECK_MS: u64 = 50;
/// A deferred request pauses for the time that it has already waited, divided by this number.
const BACKOFF_DIVISOR: u64 = 8;
/// The number of times in each round trip that the peers are asked for reports while a round is
/// incomplete.
const REPORTS_PER_ROUND_TRIP: u64 = 4;
/// Maximum number of reservations at one arbiter. Further requests have to wait.
const RESERVATIONS_MAX: usize = 10_000;

/// The names that this node has reserved as their arbiter.
///
/// Invariants, regardless of what peers send:
/// - A name is reserved for at most one inquiry. Another inquiry gets the name only after that
///   reservation was withdrawn, has expired, or was replaced by a grant.
/// - Only the inquiry that has a reservation can withdraw it. A deferred competitor may send a
///   withdrawal when it gives up, which must not free the name.
/// - There are at most [`RESERVATIONS_MAX`] reservations, and each expires, so a peer that dies or
///   floods the arbiter blocks no name permanently.
#[derive(Debug, Default)]
pub struct Reservations {
    by_name: BTreeMap<Name, Reservation>,
}

/// The reservation of one name for one inquiry of a peer.
#[derive(Debug)]
struct Reservation {
    node: NodeId,
    inquiry: u64,
    /// The time at which the reservation expires.
    expires_ms: u64,
    /// The grant of the name that `node` has made, once it has arrived here.
    grant: Option<OpId>,
}

impl Reservation {
    /// Returns whether the reservation still has to block its name. It does until its grant has
    /// arrived and is active or removed. A grant that arrives before its lease is inactive, and
    /// leaves the name looking free.
    fn is_needed(&self, map: &ReplicatedMap) -> bool {
        let Some(id) = self.grant else { return true };
        map.grants.get(id).is_some_and(|grant| !map.grants.visibility.is_active(grant))
    }
}

impl Reservations {
    #[cfg(feature = "injected-bugs")]
    pub fn names(&self) -> impl Iterator<Item = &Name> {
        self.by_name.keys()
    }

    /// Returns whether a name is neither visible in the map nor reserved.
    fn is_available(&self, name: &Name, map: &ReplicatedMap) -> bool {
        map.grants.shown_entry(&GrantKey::Name(name.clone())).is_none()
            && !self.is_reserved(name, map)
    }

    fn is_reserved(&self, name: &Name, map: &ReplicatedMap) -> bool {
        self.by_name.get(name).is_some_and(|reservation| reservation.is_needed(map))
    }

    /// Handles a peer's [`Message::Reserve`], and returns the response.
    pub fn respond(
        &mut self,
        node: NodeId,
        wanted: Vec<Claim>,
        withdrawn: Vec<Claim>,
        map: &ReplicatedMap,
        contacts: &PeerContacts,
        now: Now,
    ) -> Message {
        let mut granted = Vec::new();
        let mut deferred = Vec::new();
        for Claim { inquiry, name } in wanted {
            if self.by_name.len() < RESERVATIONS_MAX && self.is_available(&name, map) {
                let expires_ms = now.ms + RESERVATION_MS;
                self.by_name.insert(name, Reservation { node, inquiry, expires_ms, grant: None });
                granted.push(inquiry);
            } else {
                deferred.push(inquiry);
            }
        }
        debug_assert!(
            self.by_name.len() <= RESERVATIONS_MAX,
            "{} reservations exceed the limit",
            self.by_name.len()
        );

        // Withdrawals come last, because one message can contain both a claim and its withdrawal.
        for Claim { inquiry, name } in withdrawn {
            let is_own = |reservation: &Reservation| {
                reservation.node == node && reservation.inquiry == inquiry
            };
            if self.by_name.get(&name).is_some_and(is_own) {
                self.by_name.remove(&name);
            }
        }

        // If a grant was made and removed without the peer's knowledge, it could reach the peer
        // after the peer's new grant, and win the conflict. So the peer must first apply the grants
        // that were removed here. Incarnations that are down are left out, so that the message does
        // not grow with the history.
        let removed = map
            .grants
            .removed_names
            .iter()
            .filter(|(incarnation, _)| contacts.liveness_of(*incarnation) != Liveness::Down);
        Message::Reserved { granted, deferred, removed: removed.collect() }
    }

    /// Records a grant that has just been applied, which usually ends the reservation of its name.
    /// Another node's grant does not, because the reservation may still be used once that grant has
    /// been removed.
    pub fn note_grant(&mut self, grant: &Grant, map: &ReplicatedMap) {
        if let Holder::Owner(name, _) = &grant.holder
            && let Some(reservation) = self.by_name.get_mut(name)
            && reservation.node == grant.id.incarnation.node
        {
            reservation.grant = Some(grant.id);
            if !reservation.is_needed(map) {
                self.by_name.remove(name);
            }
        }
    }

    /// Drops the reservations that have timed out, or that a grant has replaced.
    pub fn expire(&mut self, map: &ReplicatedMap, now: Now) {
        self.by_name
            .retain(|_, reservation| now.ms < reservation.expires_ms && reservation.is_needed(map));
    }
}

/// One registration's progress towards a reservation. See [`Core::attempt`](crate::Core::attempt).
///
/// Invariants:
/// - The inquiry has a claim at one arbiter at most. It withdraws that claim before it turns to
///   another arbiter, or the name would stay reserved until the reservation expires.
/// - The deadline only moves closer, and the inquiry is never pending beyond it, so a failed
///   arbiter cannot block a registration.
/// - Once the command is executed or abandoned, the inquiry is not [open](Inquiry::is_open).
#[derive(Debug)]
pub struct Inquiry {
    id: u64,
    began_ms: u64,
    /// The time at which the request stops waiting for a reservation.
    deadline_ms: u64,
    /// The current claim. There is none if this node is the arbiter.
    claim: Option<OpenClaim>,
    /// The arbiter's response to the claim.
    response: Option<ArbiterResponse>,
    /// Present if the name has a former grant whose lease has ended here. A peer that has not heard
    /// of that yet may accept a keep-alive, which would bring the grant back. The [`Round`] waits
    /// until no reachable peer can do so.
    round: Option<Round>,
    /// The name, once the inquiry has been deferred. [`Competitors`] then records who else gets the
    /// name, so that the request can be rejected even if that owner has already released it.
    watched: Option<Name>,
}

/// A claim for which an arbiter has, or may yet make, a reservation.
#[derive(Debug)]
struct OpenClaim {
    arbiter: NodeId,
    name: Name,
}

/// The result of one attempt to execute a registration.
#[derive(Debug)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum Attempt {
    /// The command was executed. `is_reserved` is true if it granted a name that the arbiter had
    /// confirmed to be free.
    Executed { executed: Box<Executed>, is_reserved: bool },
    /// Nothing has happened yet. Try again after [`Effect::Reserved`], or at this time.
    Pending { until_ms: u64 },
}

/// The next step of a registration.
pub enum Advice {
    /// Execute the command against this node's state. `is_reserved` is true if the arbiter has
    /// confirmed that the name is free, and that confirmation can be trusted.
    Execute { is_reserved: bool },
    /// Wait for the arbiter's response.
    Wait { until_ms: u64 },
    /// Wait, because somebody else may be about to get the name.
    Defer { until_ms: u64 },
    /// Stop waiting, although there is no reservation that can be used.
    GiveUp,
}

/// The state of an [`Inquiry`] after an attempt.
#[cfg(feature = "injected-bugs")]
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the fields are those of the inquiry")]
pub struct InquiryInsight {
    pub id: u64,
    pub began_ms: u64,
    pub deadline_ms: u64,
    /// The arbiter that has the inquiry's claim.
    pub arbiter: Option<NodeId>,
}

impl Inquiry {
    /// Returns how long a request with this timeout may wait for other nodes before it is executed
    /// anyway.
    pub fn wait_ms(contacts: &PeerContacts, timeout_ms: u64) -> u64 {
        let wait_ms = WAIT_ROUND_TRIPS * contacts.round_trip_ms() + WAIT_EXTRA_MS;

        // Half of the timeout is left for the rest of the request.
        wait_ms.min(timeout_ms / 2).min(INQUIRY_MS_MAX)
    }

    /// Begins an inquiry that takes at most [`Inquiry::wait_ms`]. `id` must differ from the ids of
    /// this node's other inquiries, including those of earlier incarnations.
    pub fn new(id: u64, wait_ms: u64, now: Now) -> Self {
        Self {
            id,
            began_ms: now.ms,
            deadline_ms: now.ms + wait_ms,
            claim: None,
            response: None,
            round: None,
            watched: None,
        }
    }

    /// Records the response from an [`Effect::Reserved`].
    pub fn record(&mut self, response: ArbiterResponse) {
        self.response = Some(response);
    }

    /// Returns whether this node or an arbiter keeps something for the inquiry, so that a request
    /// that ends now has to [abandon](crate::Core::abandon) it.
    pub fn is_open(&self) -> bool {
        self.claim.is_some() || self.watched.is_some()
    }

    #[cfg(feature = "injected-bugs")]
    pub(crate) fn insight(&self) -> InquiryInsight {
        let Self { id, began_ms, deadline_ms, .. } = *self;
        let arbiter = self.claim.as_ref().map(|claim| claim.arbiter);
        InquiryInsight { id, began_ms, deadline_ms, arbiter }
    }

    /// Begins to record who else gets the name. An uncontested registration never pays for this.
    pub(crate) fn watch(&mut self, competitors: &mut Competitors, name: &Name, owner: &Owner) {
        if self.watched.is_none() {
            competitors.watch(name, self.id, owner);
            self.watched = Some(name.clone());
        }
    }

    /// Returns the latest grant to another owner since [`Inquiry::watch`], and stops recording.
    pub(crate) fn unwatch(&mut self, competitors: &mut Competitors) -> Option<Arc<Grant>> {
        let name = self.watched.take()?;
        competitors.unwatch(&name, self.id)
    }

    /// Shortens the inquiry, so that it ends at most `wait_ms` after it began.
    pub(crate) fn limit(&mut self, wait_ms: u64) {
        self.deadline_ms = self.deadline_ms.min(self.began_ms + wait_ms);
    }

    /// Makes the inquiry wait until all peers know that the name's former grants are inactive.
    pub(crate) fn await_peers(&mut self, map: &ReplicatedMap, now: Now) {
        if self.round.is_none() {
            self.round = Some(Round::new(&map.version, now.ms));
        }
    }

    /// Records that the name was granted. The grant itself ends the reservation.
    pub(crate) fn note_granted(&mut self) {
        self.claim = None;
    }

    /// Advances the inquiry's round. Returns true if the round is complete, or none is needed.
    fn advance_round(&mut self, map: &ReplicatedMap, contacts: &PeerContacts, now: Now) -> bool {
        let Some(round) = &mut self.round else { return true };
        round.poll_complete(&map.version, contacts, now)
    }

    fn is_past_deadline(&self, now: Now) -> bool {
        now.ms >= self.deadline_ms
    }

    /// Returns the next step while an arbiter has the claim, and no reservation can be used yet.
    fn advance_claim(&mut self, now: Now) -> Advice {
        if self.is_past_deadline(now) {
            return Advice::GiveUp;
        }

        match self.response {
            None => self.await_response(now),
            // The name is reserved, but this node still waits for the round, or for the grants that
            // the arbiter has removed.
            Some(ArbiterResponse::Yes { .. }) => self.back_off(now),
            // The arbiter keeps nothing for a deferred claim, so the next attempt claims again.
            Some(ArbiterResponse::Wait) => {
                self.claim = None;
                self.back_off(now)
            }
        }
    }

    fn await_response(&self, now: Now) -> Advice {
        Advice::Wait { until_ms: self.next_attempt_ms(ARBITER_CHECK_MS, now) }
    }

    /// Defers the inquiry for a pause that grows with the time that has passed, so that a
    /// reservation whose grant is late does not cause a flood of claims.
    fn back_off(&self, now: Now) -> Advice {
        let pause_ms = 1 + (now.ms - self.began_ms) / BACKOFF_DIVISOR;
        Advice::Defer { until_ms: self.next_attempt_ms(pause_ms, now) }
    }

    /// Returns the time of the next attempt, which is no later than the deadline.
    fn next_attempt_ms(&self, delay_ms: u64, now: Now) -> u64 {
        // A time that has already come would make the server repeat the attempt in a busy loop.
        debug_assert!(!self.is_past_deadline(now), "{self:?} still waits at {} ms", now.ms);
        self.deadline_ms.min(now.ms + delay_ms)
    }
}

/// This node's claims at other arbiters.
///
/// Every step ends with [`Claims::send`]. A claim stays queued beyond its step only while its
/// arbiter owes a response, and the queue has fewer than [`CLAIMS_MAX`] claims. The arbiter would
/// drop a message with more claims than that as invalid.
#[derive(Debug, Default)]
pub struct Claims {
    by_arbiter: BTreeMap<NodeId, ArbiterQueue>,
    /// True if the round of some inquiry is incomplete. All rounds share the peers' reports.
    wants_reports: bool,
    /// The earliest time at which the peers are asked for their reports again.
    next_reports_ms: u64,
}

/// The claims that wait for the next message to one arbiter.
#[derive(Debug, Default)]
struct ArbiterQueue {
    wanted: Vec<Claim>,
    withdrawn: Vec<Claim>,
    /// The time at which the last message was sent.
    sent_ms: u64,
    /// The time at which the arbiter's response becomes overdue. `None` if it owes no response. The
    /// time does not depend on any request's timeout, so that one impatient client cannot make the
    /// arbiter look silent to all other requests.
    silent_from_ms: Option<u64>,
}

impl ArbiterQueue {
    fn len(&self) -> usize {
        self.wanted.len() + self.withdrawn.len()
    }

    /// Returns whether the arbiter's response is overdue, and no later heartbeat proves that the
    /// arbiter runs.
    fn is_silent(&self, arbiter: NodeId, contacts: &PeerContacts, now: Now) -> bool {
        let Some(from_ms) = self.silent_from_ms else { return false };
        from_ms <= now.ms && !contacts.has_heard_since(arbiter, from_ms)
    }

    /// Empties the queue into a message, and begins to wait for the arbiter's response.
    fn take_message(&mut self, arbiter: NodeId, contacts: &PeerContacts, now: Now) -> Message {
        self.sent_ms = now.ms;

        // A deadline that is still running stays, or a stream of claims would postpone it forever.
        if self.silent_from_ms.is_none_or(|from_ms| contacts.has_heard_since(arbiter, from_ms)) {
            let no_timeout_ms = u64::MAX;
            self.silent_from_ms = Some(now.ms + Inquiry::wait_ms(contacts, no_timeout_ms));
        }

        let wanted = std::mem::take(&mut self.wanted);
        let withdrawn = std::mem::take(&mut self.withdrawn);
        Message::Reserve { wanted, withdrawn }
    }
}

impl Claims {
    /// Advances the inquiry of a name that looks free in the map, and returns what the registration
    /// should do next. May queue or withdraw a claim.
    pub fn advise(
        &mut self,
        inquiry: &mut Inquiry,
        name: &Name,
        reservations: &Reservations,
        map: &ReplicatedMap,
        contacts: &PeerContacts,
        now: Now,
    ) -> Advice {
        // A reservation proves nothing if the nodes may disagree about the arbiter, or if it could
        // expire before the grant reaches the arbiter.
        let is_trusted = contacts.is_stable(now) && now.ms < inquiry.began_ms + INQUIRY_MS_MAX;

        let is_round_complete = inquiry.advance_round(map, contacts, now);
        if !is_round_complete {
            self.wants_reports = true;
        }

        // An arbiter that has stopped will not respond, so the claim goes to its successor.
        if let Some(claim) = &inquiry.claim
            && inquiry.response.is_none()
            && contacts.arbiter(name) != Some(claim.arbiter)
        {
            self.withdraw(inquiry);
        }

        // A reservation can be used once this node has applied the grants that the arbiter has
        // removed.
        if inquiry.claim.is_some() {
            if let Some(ArbiterResponse::Yes { after }) = &inquiry.response
                && is_round_complete
                && map.version.covers_all(after)
            {
                return Advice::Execute { is_reserved: is_trusted };
            }
            return inquiry.advance_claim(now);
        }

        // `None` means that this node is the arbiter. It then checks its own table and grants the
        // name in the same step, so it needs no reservation.
        let arbiter = contacts.arbiter(name);
        if arbiter.is_none() && is_round_complete && !reservations.is_reserved(name, map) {
            return Advice::Execute { is_reserved: is_trusted };
        }

        if inquiry.is_past_deadline(now) {
            return Advice::GiveUp;
        }
        match arbiter {
            Some(arbiter) => self.queue_claim(inquiry, name, arbiter, contacts, now),
            None => inquiry.back_off(now),
        }
    }

    /// Queues a claim for the name's arbiter.
    fn queue_claim(
        &mut self,
        inquiry: &mut Inquiry,
        name: &Name,
        arbiter: NodeId,
        contacts: &PeerContacts,
        now: Now,
    ) -> Advice {
        debug_assert!(inquiry.claim.is_none(), "{inquiry:?} makes a second claim at {arbiter}");

        // Each request would otherwise wait until its deadline for the same silent arbiter.
        let queue = self.by_arbiter.entry(arbiter).or_default();
        if queue.is_silent(arbiter, contacts, now) {
            return Advice::GiveUp;
        }

        queue.wanted.push(Claim { inquiry: inquiry.id, name: name.clone() });
        inquiry.claim = Some(OpenClaim { arbiter, name: name.clone() });
        inquiry.response = None;
        inquiry.await_response(now)
    }

    /// Gives up an inquiry's claim, so that competitors need not wait for it to expire.
    pub fn withdraw(&mut self, inquiry: &mut Inquiry) {
        if let Some(OpenClaim { arbiter, name }) = inquiry.claim.take() {
            let queue = self.by_arbiter.entry(arbiter).or_default();
            queue.withdrawn.push(Claim { inquiry: inquiry.id, name });
        }
    }

    /// Sends the queued claims, and the request for the reports that rounds need. Returns whether
    /// some claims remain queued.
    pub fn send(&mut self, contacts: &PeerContacts, now: Now, effects: &mut Effects) -> bool {
        if self.wants_reports && now.ms >= self.next_reports_ms {
            self.wants_reports = false;
            self.next_reports_ms = now.ms + 1 + contacts.round_trip_ms() / REPORTS_PER_ROUND_TRIP;
            contacts.ask_applied(None, effects);
        }

        let mut has_more = false;
        for (arbiter, queue) in &mut self.by_arbiter {
            let len = queue.len();
            if len == 0 {
                continue;
            }

            // While a response is outstanding, the claims of one millisecond share a message.
            // Waiting for the response would save more messages, but would cost up to a second
            // round trip.
            let awaits_response = queue.silent_from_ms.is_some();
            if awaits_response && queue.sent_ms == now.ms && len < CLAIMS_MAX {
                has_more = true;
                continue;
            }

            let message = queue.take_message(*arbiter, contacts, now);
            effects.push(contacts.post(*arbiter, message));
        }
        has_more
    }

    /// Handles an arbiter's [`Message::Reserved`].
    pub fn on_reserved(
        &mut self,
        arbiter: NodeId,
        granted: &[u64],
        deferred: &[u64],
        removed: &VersionVector,
        effects: &mut Effects,
    ) {
        if let Some(queue) = self.by_arbiter.get_mut(&arbiter) {
            queue.silent_from_ms = None;
        }

        for &inquiry in granted {
            let response = ArbiterResponse::Yes { after: removed.clone() };
            effects.push(Effect::Reserved { inquiry, response });
        }
        for &inquiry in deferred {
            effects.push(Effect::Reserved { inquiry, response: ArbiterResponse::Wait });
        }
    }
}
