//! A node asks a name's arbiter for a reservation before it grants the name (protocol A16).
//!
//! Reservations are only advice. They are not replicated, and neither the CRDT nor the conflict
//! rules depend on them.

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

/// How long a reservation lasts if its grant never arrives. This is much longer than a request
/// waits, so that a late grant makes a competitor admit that it has no reservation.
const RESERVATION_MS: u64 = 5_000;
/// A request neither waits longer than this, nor trusts an older reservation. The other half is for
/// the grant's way to the arbiter.
const INQUIRY_MS_MAX: u64 = RESERVATION_MS / 2;
/// A request waits for three round trips, plus this allowance for scheduling delays.
const WAIT_EXTRA_MS: u64 = 300;
/// How often a request that awaits a response checks whether its name has a new arbiter.
const ARBITER_CHECK_MS: u64 = 50;
/// Maximum number of reservations at one arbiter. Further requests have to wait.
const RESERVATIONS_MAX: usize = 10_000;

/// The names that this node has reserved as their arbiter.
#[derive(Debug, Default)]
pub struct Reservations {
    by_name: BTreeMap<Name, Reservation>,
}

#[derive(Debug)]
struct Reservation {
    node: NodeId,
    inquiry: u64,
    due_ms: u64,
    /// The grant of the name by that node that has arrived since.
    grant: Option<OpId>,
}

impl Reservation {
    /// Returns whether the reservation has not been replaced by a grant yet. A grant that arrives
    /// before its lease does not count, because the name still looks free.
    fn is_needed(&self, map: &ReplicatedMap) -> bool {
        let is_inactive = |grant: &Arc<Grant>| !map.grants.visibility.is_active(grant);
        self.grant.is_none_or(|id| map.grants.get(id).is_some_and(is_inactive))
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
                let due_ms = now.ms + RESERVATION_MS;
                self.by_name.insert(name, Reservation { node, inquiry, due_ms, grant: None });
                granted.push(inquiry);
            } else {
                deferred.push(inquiry);
            }
        }
        // These come last, because one message can contain both a claim and its withdrawal.
        for Claim { inquiry, name } in withdrawn {
            let is_own = |held: &Reservation| held.node == node && held.inquiry == inquiry;
            if self.by_name.get(&name).is_some_and(is_own) {
                self.by_name.remove(&name);
            }
        }

        // Former incarnations are left out, so that the message does not grow with the history.
        let removed = map.grants.removed_names.iter();
        let removed = removed.filter(|(of, _)| contacts.liveness_of(*of) != Liveness::Down);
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

    pub fn expire(&mut self, map: &ReplicatedMap, now: Now) {
        self.by_name.retain(|_, held| now.ms < held.due_ms && held.is_needed(map));
    }
}

/// One registration's progress towards a reservation. See [`Core::attempt`](crate::Core::attempt).
#[derive(Debug)]
pub struct Inquiry {
    id: u64,
    began_ms: u64,
    /// When the request stops waiting for a reservation.
    deadline_ms: u64,
    /// The arbiter that has, or may yet make, a reservation for this inquiry, and the name.
    claim: Option<(NodeId, Name)>,
    /// The arbiter's response to the claim.
    response: Option<ArbiterResponse>,
    /// Present if the name has a grant whose lease has ended here. A peer that has not heard of
    /// that yet may accept a keep-alive, which would bring the grant back.
    round: Option<Round>,
    /// The name, once the inquiry has been deferred and [`Competitors`] records its grants.
    watched: Option<Name>,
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
    /// Execute the command against this node's state.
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
        (3 * contacts.round_trip_ms() + WAIT_EXTRA_MS).min(timeout_ms / 2).min(INQUIRY_MS_MAX)
    }

    /// Begins an inquiry that takes at most [`Inquiry::wait_ms`]. `id` must
    /// differ from the ids of this node's other inquiries, including those of earlier incarnations.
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
        let arbiter = self.claim.as_ref().map(|(arbiter, _)| *arbiter);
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
        competitors.unwatch(&self.watched.take()?, self.id)
    }

    /// Makes the inquiry take at most this long.
    pub(crate) fn limit(&mut self, wait_ms: u64) {
        self.deadline_ms = self.deadline_ms.min(self.began_ms + wait_ms);
    }

    /// Makes the inquiry wait until all peers know that the name's former grants are inactive.
    pub(crate) fn await_peers(&mut self, map: &ReplicatedMap, now: Now) {
        self.round.get_or_insert_with(|| Round::new(&map.version, now.ms));
    }

    /// Records that the name was granted. The grant itself ends the reservation.
    pub(crate) fn note_granted(&mut self) {
        self.claim = None;
    }

    fn await_response(&self, now: Now) -> Advice {
        Advice::Wait { until_ms: self.deadline_ms.min(now.ms + ARBITER_CHECK_MS) }
    }

    /// Returns a pause that grows with the time that has passed, so that a reservation whose grant
    /// is late does not cause a flood of claims.
    fn pause(&self, now: Now) -> Advice {
        let pause_ms = 1 + (now.ms - self.began_ms) / 8;
        Advice::Defer { until_ms: self.deadline_ms.min(now.ms + pause_ms) }
    }
}

/// This node's claims at other arbiters.
#[derive(Debug, Default)]
pub struct Claims {
    by_arbiter: BTreeMap<NodeId, ArbiterQueue>,
    /// True if the round of some inquiry is incomplete. All rounds share the peers' reports.
    wants_reports: bool,
    next_reports_ms: u64,
}

/// The claims that wait for the next message to one arbiter.
#[derive(Debug, Default)]
struct ArbiterQueue {
    wanted: Vec<Claim>,
    withdrawn: Vec<Claim>,
    /// When the last message was sent.
    sent_ms: u64,
    /// When the arbiter counts as silent, unless it responds first. This does not depend on any
    /// request's timeout, so an impatient client cannot make the node stop asking for the others.
    silent_from_ms: Option<u64>,
}

impl Claims {
    /// Advances the inquiry of a name that looks free in the map.
    pub fn advise(
        &mut self,
        inquiry: &mut Inquiry,
        name: &Name,
        reservations: &Reservations,
        map: &ReplicatedMap,
        contacts: &PeerContacts,
        now: Now,
    ) -> Advice {
        let is_trusted = contacts.is_stable(now) && now.ms < inquiry.began_ms + INQUIRY_MS_MAX;
        let is_late = now.ms >= inquiry.deadline_ms;
        let round = inquiry.round.as_mut();
        let has_reports = round.is_none_or(|round| round.is_complete(&map.version, contacts, now));
        self.wants_reports |= !has_reports;

        // An arbiter that has stopped will not respond, so the claim goes to its successor.
        if let Some((asked, _)) = &inquiry.claim
            && inquiry.response.is_none()
            && contacts.arbiter(name) != Some(*asked)
        {
            self.withdraw(inquiry);
        }

        if inquiry.claim.is_some() {
            return match &inquiry.response {
                Some(ArbiterResponse::Yes { after })
                    if has_reports && map.version.covers_all(after) =>
                {
                    Advice::Execute { is_reserved: is_trusted }
                }
                _ if is_late => Advice::GiveUp,
                None => inquiry.await_response(now),
                // A grant that the arbiter has already removed may still be on its way here, and
                // would win the conflict with a new grant.
                Some(ArbiterResponse::Yes { .. }) => inquiry.pause(now),
                Some(ArbiterResponse::Wait) => {
                    inquiry.claim = None;
                    inquiry.pause(now)
                }
            };
        }

        match contacts.arbiter(name) {
            // This node is the arbiter. It grants the name in this step, so it reserves nothing.
            None if has_reports && !reservations.is_reserved(name, map) => {
                Advice::Execute { is_reserved: is_trusted }
            }
            _ if is_late => Advice::GiveUp,
            None => inquiry.pause(now),
            Some(arbiter) => {
                let queue = self.by_arbiter.entry(arbiter).or_default();
                let is_silent = |from_ms| !contacts.has_heard_since(arbiter, from_ms);
                if queue.silent_from_ms.is_some_and(|ms| ms <= now.ms && is_silent(ms)) {
                    return Advice::GiveUp;
                }
                queue.wanted.push(Claim { inquiry: inquiry.id, name: name.clone() });
                inquiry.claim = Some((arbiter, name.clone()));
                inquiry.response = None;
                inquiry.await_response(now)
            }
        }
    }

    /// Gives up an inquiry's claim, so that competitors need not wait for it to expire.
    pub fn withdraw(&mut self, inquiry: &mut Inquiry) {
        if let Some((arbiter, name)) = inquiry.claim.take() {
            let queue = self.by_arbiter.entry(arbiter).or_default();
            queue.withdrawn.push(Claim { inquiry: inquiry.id, name });
        }
    }

    /// Sends the queued claims, and returns whether some remain. While a response is outstanding,
    /// the claims of one millisecond share a message. Waiting for the response would save more
    /// messages, but would cost up to a second round trip.
    pub fn send(&mut self, contacts: &PeerContacts, now: Now, effects: &mut Effects) -> bool {
        if self.wants_reports && now.ms >= self.next_reports_ms {
            self.wants_reports = false;
            self.next_reports_ms = now.ms + 1 + contacts.round_trip_ms() / 4;
            contacts.ask_applied(None, effects);
        }

        let mut has_more = false;
        for (arbiter, queue) in &mut self.by_arbiter {
            let len = queue.wanted.len() + queue.withdrawn.len();
            if len == 0 {
                continue;
            }
            if queue.silent_from_ms.is_some() && queue.sent_ms == now.ms && len < CLAIMS_MAX {
                has_more = true;
                continue;
            }

            queue.sent_ms = now.ms;
            if queue.silent_from_ms.is_none_or(|ms| contacts.has_heard_since(*arbiter, ms)) {
                queue.silent_from_ms = Some(now.ms + Inquiry::wait_ms(contacts, u64::MAX));
            }
            let wanted = std::mem::take(&mut queue.wanted);
            let withdrawn = std::mem::take(&mut queue.withdrawn);
            effects.push(contacts.post(*arbiter, Message::Reserve { wanted, withdrawn }));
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
        self.by_arbiter.entry(arbiter).and_modify(|queue| queue.silent_from_ms = None);
        let yes = granted.iter().map(|id| (*id, ArbiterResponse::Yes { after: removed.clone() }));
        let wait = deferred.iter().map(|id| (*id, ArbiterResponse::Wait));
        effects.extend(
            yes.chain(wait).map(|(inquiry, response)| Effect::Reserved { inquiry, response }),
        );
    }
}
