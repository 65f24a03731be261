//! Leases at one node: creating, renewing, moving and ending them (protocol A1, A2).
//!
//! A node that receives a keep-alive starts its own timer for the lease, and answers at once. The
//! node that received the previous keep-alive lets its timer run out. A lease lives as long as any
//! node's timer is running.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_api::{
    Answer, CredentialName, EndTime, KEEP_ALIVE_LEN_MAX, KeepAliveReply, LeaseId, LeaseInfo, LeaseStatus, NodeId,
    Outcome, Page, Refusal, TTL_MS_MAX, Token, cut_page, lease,
};

use super::clock::Now;
use super::contacts::{Contact, PeerContacts};
use super::crdt::entries::{self, ShownEntry};
use super::crdt::lease_timers::LeaseTimer;
use super::crdt::operation::{Operation, RemoveReason, TimerEnd};
use super::crdt::version_vector::{OpId, Run};
use super::effects::{Effects, Executed};
use super::message::Message;
use super::replica::{REMOVE_LEN_MAX, Replica};
use crate::registry::KeepAlive;

/// The maximum number of timers that one operation ends.
const END_LEN_MAX: usize = 500;
/// The maximum number of leases in one takeover message.
const TAKE_OVER_LEN_MAX: usize = 1_000;
/// A timer runs this much longer than the ttl. Another node may have received a keep-alive at the
/// last moment, and its new timer must reach all nodes first.
const EXTRA_MS: u64 = 500;

/// The leases that this node has a timer for.
#[derive(Debug, Default)]
pub struct OwnLeases {
    by_id: BTreeMap<LeaseId, OwnLease>,
    /// When to check each lease again. A keep-alive only moves the deadline, so a lease is checked
    /// once per ttl, however often it is kept alive.
    due: BTreeSet<(u64, LeaseId)>,
}

#[derive(Clone, Copy, Debug)]
struct OwnLease {
    timer: OpId,
    /// When this node's timer runs out, unless the lease is kept alive.
    deadline_ms: u64,
    /// The deadline that a peer was asked to take over.
    handed_over_ms: Option<u64>,
}

impl OwnLeases {
    fn is_due(&self, now_ms: u64) -> bool {
        self.due.first().is_some_and(|(due_ms, _)| *due_ms <= now_ms)
    }

    /// Checks a batch of leases. Removes those whose deadline has passed, and returns their timers.
    fn take_expired(&mut self, now_ms: u64) -> Vec<OpId> {
        let mut expired = Vec::new();
        let mut left = END_LEN_MAX;
        while left > 0 && self.is_due(now_ms) {
            left -= 1;
            let (_, lease) = self.due.pop_first().expect("there is a first");
            match self.by_id.get(&lease) {
                Some(own) if own.deadline_ms <= now_ms => {
                    expired.push(own.timer);
                    self.by_id.remove(&lease);
                }
                Some(own) => {
                    self.due.insert((own.deadline_ms, lease));
                }
                None => {}
            }
        }
        expired
    }
}

/// The answer to "does this lease hold this token?" at one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TokenState {
    Held,
    Ended,
    /// The grant has not arrived, or is behind another holder's.
    Unconfirmed,
}

/// This node's view of leases.
#[derive(Clone, Copy)]
pub struct LeaseView<'a> {
    pub replica: &'a Replica,
    pub contacts: &'a PeerContacts,
    pub own: &'a OwnLeases,
}

impl LeaseView<'_> {
    /// Returns the timer that defines the lease's ttl and credential. If two sides of a partition
    /// created leases with the same id, the earlier lease wins.
    pub fn terms(&self, lease: &LeaseId) -> Option<Arc<LeaseTimer>> {
        self.replica.map.timers.of(lease).iter().min_by_key(|timer| timer.origin).cloned()
    }

    /// Returns whether a lease has certainly ended: it has no timer, and this node has applied the
    /// operation that created it. False while a member is unreachable, because that member may be
    /// keeping the lease alive.
    pub fn has_ended(&self, lease: &LeaseId) -> bool {
        let map = &self.replica.map;
        let was_created = OpId::parse(lease.as_str()).is_some_and(|id| id.number > 0 && map.version.covers(id));
        was_created && map.timers.of(lease).is_empty() && self.contacts.are_all_reachable()
    }

    /// Returns why nothing can be bound to a lease now, or None if the lease is alive.
    pub fn refusal(&self, lease: &LeaseId) -> Option<Refusal> {
        match self.replica.map.timers.lives(lease) {
            Some(true) => None,
            None if self.has_ended(lease) => Some(Refusal::LeaseExpired),
            Some(false) | None => Some(Refusal::LeaseUnknown),
        }
    }

    /// Returns whether a command that binds to this lease can stop waiting to learn of it.
    pub fn is_decided(&self, lease: &LeaseId) -> bool {
        self.refusal(lease) != Some(Refusal::LeaseUnknown) || self.contacts.live_peers().is_empty()
    }

    /// Returns whether a keep-alive can stop waiting to learn of this lease. Any timer is enough,
    /// even one that does not count here.
    pub fn is_known(&self, lease: &LeaseId) -> bool {
        !self.replica.map.timers.of(lease).is_empty() || self.is_decided(lease)
    }

    fn token_state(&self, lease: &LeaseId, token: &Token) -> TokenState {
        let Token::Ap(token) = token else { return TokenState::Ended };
        let (map, id) = (&self.replica.map, OpId::of(token));
        let Some(grant) = map.grants.get(id) else {
            return if map.version.covers(id) { TokenState::Ended } else { TokenState::Unconfirmed };
        };
        if grant.token() != *token || grant.lease.as_ref() != Some(lease) {
            return TokenState::Ended;
        }
        let shown = map.grants.slot(&grant.holder).and_then(|slot| ShownEntry::of(slot, &map.grants.visibility));
        if shown.is_some_and(|shown| shown.has(token)) { TokenState::Held } else { TokenState::Unconfirmed }
    }

    /// Returns a live lease with a page of its entries.
    pub fn status(&self, lease: &LeaseId, page: &Page, now: Now) -> Answer {
        if let Some(refusal) = self.refusal(lease) {
            return Answer::Refused(refusal);
        }
        let terms = self.terms(lease).expect("a live lease has a timer");
        let bound = self.replica.map.grants.bound_after(lease, page.after.as_deref());
        let bound = bound.map(entries::of_grant).map(|entry| (lease::cursor(&entry.holder), Some(entry)));
        let (entries, next) = cut_page(bound, page.limit, |entry| entry.meta.size());
        let expires_in_ms = self.time_left_ms(lease, now).min(TTL_MS_MAX);
        Answer::Lease(LeaseStatus { info: info(&terms), expires_in_ms, entries, next })
    }

    /// Returns the time left on this node's timer. Without such a timer, returns how long the lease
    /// would still count here if all nodes that have a timer went silent.
    fn time_left_ms(&self, lease: &LeaseId, now: Now) -> u64 {
        let timers = &self.replica.map.timers;
        if let Some(own) = self.own.by_id.get(lease).filter(|own| timers.get(own.timer).is_some()) {
            return own.deadline_ms.saturating_sub(now.ms);
        }
        let left = timers.of(lease).iter().map(|timer| {
            let silence_ms = self.contacts.silence_ms(timer.id.run, now).unwrap_or(0);
            timer.ttl_ms.saturating_sub_signed(silence_ms.max(0))
        });
        left.max().unwrap_or(0)
    }

    /// Lists the leases that are alive here, optionally only those of one credential.
    pub fn list(&self, page: &Page, of: Option<&CredentialName>) -> Answer {
        let timers = &self.replica.map.timers;
        let is_listed = |terms: &Arc<LeaseTimer>| may_act(of, terms) && timers.lives(&terms.lease) == Some(true);
        let listed = |lease| self.terms(lease).filter(is_listed).map(|terms| info(&terms));
        let (leases, next) = cut_page(timers.page(page, of).map(|lease| (lease, listed(lease))), page.limit, |_| 0);
        Answer::Leases { leases, next }
    }

    fn successor(&self) -> Option<NodeId> {
        self.contacts.live_peers().into_iter().find(|node| self.contacts.is_reachable(*node))
    }

    /// Returns whether this node has timers, and a peer that could take them over.
    pub fn can_hand_over(&self) -> bool {
        self.successor().is_some() && !self.own.by_id.is_empty()
    }
}

/// Changes leases.
pub struct LeaseHandler<'a> {
    pub replica: &'a mut Replica,
    pub contacts: &'a mut PeerContacts,
    pub own: &'a mut OwnLeases,
    pub now: Now,
}

impl LeaseHandler<'_> {
    pub fn view(&self) -> LeaseView<'_> {
        LeaseView { replica: self.replica, contacts: self.contacts, own: self.own }
    }

    /// Returns this node's timer for a lease. Forgets the timer if another node has ended it.
    fn own_lease(&mut self, lease: &LeaseId) -> Option<OwnLease> {
        let own = *self.own.by_id.get(lease)?;
        if self.replica.map.timers.get(own.timer).is_none() {
            self.own.by_id.remove(lease);
            return None;
        }
        Some(own)
    }

    /// Keeps leases alive. Each lease succeeds or fails separately.
    pub fn keep_alive(&mut self, keep: &KeepAlive) -> Vec<Result<KeepAliveReply, Refusal>> {
        let seen = keep.seen.iter().filter_map(|record| OpId::parse(record.as_str())).collect::<BTreeSet<_>>();
        // The next call returns further records, once these have been seen.
        let mut room = KEEP_ALIVE_LEN_MAX;
        let replies = keep.each().map(|(lease, tokens)| {
            let expires_in_ms = self.keep_one_alive(lease, keep.by.as_ref(), &seen)?;
            let (view, map) = (self.view(), &self.replica.map);
            let those =
                |state| tokens.iter().copied().filter(|token| view.token_state(lease, token) == state).collect();
            let (ended, unconfirmed) = (those(TokenState::Ended), those(TokenState::Unconfirmed));
            let lost = map.records.lost(lease).take(room).map(|record| record.shown()).collect::<Vec<_>>();
            room -= lost.len();
            Ok(KeepAliveReply { expires_in_ms, digest: map.grants.digest(lease), ended, unconfirmed, lost })
        });
        replies.collect()
    }

    /// Keeps one lease alive, and returns its ttl.
    fn keep_one_alive(
        &mut self,
        lease: &LeaseId,
        by: Option<&CredentialName>,
        seen: &BTreeSet<OpId>,
    ) -> Result<u64, Refusal> {
        let Some(terms) = self.view().terms(lease) else {
            return Err(if self.view().has_ended(lease) { Refusal::LeaseExpired } else { Refusal::LeaseUnknown });
        };
        if !may_act(by, &terms) {
            return Err(Refusal::LeaseForeign);
        }
        self.run_timer(&terms, self.now.ms + terms.ttl_ms);
        // After the permission check, so that nobody acknowledges the records of another's lease.
        let losers = self.replica.map.records.lost(lease).map(|record| record.loser());
        for loser in losers.filter(|loser| seen.contains(loser)).collect::<Vec<_>>() {
            self.replica.acknowledge(loser, self.now);
        }
        Ok(terms.ttl_ms)
    }

    /// Starts a timer for a lease that began elsewhere, or extends it to this deadline.
    fn run_timer(&mut self, terms: &LeaseTimer, deadline_ms: u64) {
        if self.own_lease(&terms.lease).is_some() {
            let own = self.own.by_id.get_mut(&terms.lease).expect("it was just there");
            own.deadline_ms = own.deadline_ms.max(deadline_ms);
        } else {
            let stamp = self.replica.next_stamp(self.now);
            let timer = LeaseTimer { id: stamp.id, hlc: stamp.hlc, ..terms.clone() };
            self.start_timer(timer, deadline_ms);
        }
    }

    fn start_timer(&mut self, timer: LeaseTimer, deadline_ms: u64) {
        let (lease, id) = (timer.lease.clone(), timer.id);
        self.replica.commit(Operation::StartTimer(Arc::new(timer)));
        self.own.due.insert((deadline_ms, lease.clone()));
        self.own.by_id.insert(lease, OwnLease { timer: id, deadline_ms, handed_over_ms: None });
    }

    /// Ends those of the timers that still exist. Other nodes' timers keep their leases alive.
    fn end_timers(&mut self, mut ended: Vec<OpId>) {
        ended.retain(|id| self.replica.map.timers.get(*id).is_some());
        for ended in ended.chunks(END_LEN_MAX) {
            let timers = &self.replica.map.timers;
            let gone = ended.iter().copied().collect::<BTreeSet<_>>();
            let leases = ended.iter().filter_map(|id| timers.get(*id)).map(|timer| &timer.lease);
            let all = leases.collect::<BTreeSet<_>>().into_iter().flat_map(|lease| timers.of(lease));
            let others = all.filter(|timer| !gone.contains(&timer.id)).cloned().collect();
            let stamp = self.replica.next_stamp(self.now);
            let reason = TimerEnd::Expired { others };
            self.replica.commit(Operation::EndTimers { stamp, timers: ended.to_vec(), reason });
        }
    }

    /// Ends a batch of this node's expired timers. Returns whether there may be more.
    pub fn expire(&mut self) -> bool {
        let now_ms = self.now.ms.saturating_sub(EXTRA_MS);
        let expired = self.own.take_expired(now_ms);
        self.end_timers(expired);
        self.own.is_due(now_ms)
    }

    /// Takes over a batch of the timers that this node had before its restart, and returns whether
    /// there may be more. Each new timer runs as long as the peers would have counted the old one,
    /// so an expired timer stays expired.
    pub fn replace_former_runs(&mut self) -> bool {
        let me = self.replica.run;
        let is_former = |run: &Run| run.node == me.node && *run != me;
        let mut ended = Vec::new();
        for run in self.replica.map.timers.runs().filter(is_former).collect::<Vec<_>>() {
            for timer in self.replica.map.timers.of_run(run).take(END_LEN_MAX).cloned().collect::<Vec<_>>() {
                // The peer that sent the timer will report when it last heard from that process.
                let Some(silence_ms) = self.contacts.silence_ms(run, self.now) else { continue };
                let until_ms = (self.now.ms + timer.ttl_ms).saturating_sub_signed(silence_ms);
                if until_ms > self.now.ms {
                    self.run_timer(&timer, until_ms);
                }
                ended.push(timer.id);
            }
        }
        let may_have_more = ended.len() >= END_LEN_MAX;
        self.end_timers(ended);
        may_have_more
    }

    /// Ends the timers of removed nodes, once those timers no longer count anywhere.
    pub fn end_for_removed_nodes(&mut self) {
        let timers = &self.replica.map.timers;
        let runs = timers.runs().filter(|run| self.contacts.removed.contains(&run.node)).collect::<Vec<_>>();
        if !runs.is_empty() && self.contacts.is_lowest_live() {
            let hidden = runs.into_iter().flat_map(|run| timers.of_run(run).take_while(|timer| !timers.counts(timer)));
            self.end_timers(hidden.map(|timer| timer.id).take(END_LEN_MAX).collect());
        }
    }

    pub fn create(&mut self, lease: Option<&LeaseId>, ttl_ms: u64, credential: Option<&CredentialName>) -> Executed {
        if let Some(lease) = lease {
            // A generated id names the operation that created the lease, and `has_ended` relies on
            // that. So a client must not make up an id of this form.
            if OpId::parse(lease.as_str()).is_some() && self.replica.map.timers.of(lease).is_empty() {
                return Refusal::LeaseTaken.into();
            }
            if let Some(timer) = self.view().terms(lease) {
                if timer.ttl_ms != ttl_ms || timer.credential.as_ref() != credential {
                    return Refusal::LeaseTaken.into();
                }
                let outcome = Outcome::LeaseHeld { lease: lease.clone(), ttl_ms };
                return Executed { outcome, operation: Some(timer.id) };
            }
            while self.remove_former_entries(lease) {}
        }
        let stamp = self.replica.next_stamp(self.now);
        let id = stamp.id;
        let lease =
            lease.cloned().unwrap_or_else(|| id.to_string().parse().expect("an operation's id is visible ASCII"));
        let (credential, hlc) = (credential.cloned(), stamp.hlc);
        let timer = LeaseTimer { id, hlc, lease: lease.clone(), ttl_ms, credential, origin: stamp };
        self.start_timer(timer, self.now.ms + ttl_ms);
        Executed { outcome: Outcome::LeaseCreated { lease, ttl_ms }, operation: Some(id) }
    }

    /// Removes a batch of an ended lease's entries before its id is reused, so that the new lease
    /// does not bring them back. Returns whether there may be more.
    pub fn remove_former_entries(&mut self, lease: &LeaseId) -> bool {
        let is_free = OpId::parse(lease.as_str()).is_none() && self.replica.map.timers.of(lease).is_empty();
        let former = self.replica.map.grants.bound_to(lease).take(if is_free { REMOVE_LEN_MAX } else { 0 });
        let former = former.collect::<Vec<_>>();
        self.replica.remove_all(&former, &RemoveReason::LeaseEnded, self.now);
        former.len() == REMOVE_LEN_MAX
    }

    /// Ends a lease with all entries that are known to be bound to it.
    pub fn revoke(&mut self, lease: &LeaseId, by: Option<&CredentialName>) -> Executed {
        let Some(terms) = self.view().terms(lease) else {
            return match self.view().has_ended(lease) {
                true => Executed { outcome: Outcome::Ended(EndTime::Before), operation: None },
                false => Refusal::LeaseUnknown.into(),
            };
        };
        if !may_act(by, &terms) {
            return Refusal::LeaseForeign.into();
        }
        self.own.by_id.remove(lease);
        Executed { outcome: Outcome::Ended(EndTime::Now), operation: Some(self.revoke_some(lease)) }
    }

    /// Ends all timers of a lease, which hides its entries, and removes some of the entries.
    fn revoke_some(&mut self, lease: &LeaseId) -> OpId {
        let grants = self.replica.map.grants.bound_to(lease).take(REMOVE_LEN_MAX).collect();
        let timers = self.replica.map.timers.of(lease).iter().map(|timer| timer.id).collect();
        let stamp = self.replica.next_stamp(self.now);
        self.replica.commit(Operation::EndTimers { stamp, timers, reason: TimerEnd::Revoked { grants } });
        stamp.id
    }

    /// Removes more entries of a lease that this process revoked. Returns false if none is left.
    pub fn continue_revoking(&mut self) -> bool {
        let own = self.replica.map.grants.revoked.iter().find(|(_, by)| **by == self.replica.run);
        own.map(|(lease, _)| lease.clone()).map(|lease| self.revoke_some(&lease)).is_some()
    }

    /// Asks the nodes that have a timer for a lease how much time is left. Returns how many nodes
    /// were asked: 0 if this node has a timer itself.
    pub fn ask_time_left(&mut self, id: u64, lease: &LeaseId, effects: &mut Effects) -> usize {
        if self.own_lease(lease).is_some() {
            return 0;
        }
        let is_heard = |node: &NodeId| self.contacts.contact(*node).is_some_and(|contact| contact != Contact::Down);
        let nodes = self.replica.map.timers.of(lease).iter().map(|timer| timer.id.run.node);
        let nodes = nodes.filter(is_heard).collect::<BTreeSet<_>>();
        for node in &nodes {
            let message = Message::AskTimeLeft { id, lease: lease.clone() };
            self.contacts.post_by_any_way(*node, message, effects);
        }
        nodes.len()
    }

    /// Returns the time left on this node's timer for a lease, if it has one.
    pub fn own_time_left_ms(&mut self, lease: &LeaseId) -> Option<u64> {
        self.own_lease(lease).map(|own| own.deadline_ms.saturating_sub(self.now.ms))
    }

    /// Asks a peer to take over a batch of this node's timers, because this node is shutting down.
    pub fn hand_over(&mut self, effects: &mut Effects) {
        let Some(to) = self.view().successor() else { return };
        let mut leases = Vec::new();
        for lease in self.own.by_id.keys().take(TAKE_OVER_LEN_MAX).cloned().collect::<Vec<_>>() {
            let Some(own) = self.own_lease(&lease) else { continue };
            self.own.by_id.insert(lease.clone(), OwnLease { handed_over_ms: Some(own.deadline_ms), ..own });
            leases.push((lease, own.deadline_ms.saturating_sub(self.now.ms)));
        }
        effects.extend((!leases.is_empty()).then(|| self.contacts.post(to, Message::TakeOver { leases })));
    }

    /// Takes over the timers of a peer that is shutting down, each with its time left in ms.
    pub fn on_take_over(&mut self, from: NodeId, leases: Vec<(LeaseId, u64)>, effects: &mut Effects) {
        let mut taken = Vec::with_capacity(leases.len());
        for (lease, left_ms) in leases {
            if let Some(terms) = self.view().terms(&lease) {
                self.run_timer(&terms, self.now.ms + left_ms.min(TTL_MS_MAX));
                let own = self.own.by_id.get(&lease).and_then(|own| self.replica.map.timers.get(own.timer));
                taken.extend(own.cloned());
            }
        }
        effects.push(self.contacts.post(from, Message::TookOver { timers: taken }));
    }

    /// Ends this node's timers that a peer has taken over, and hands over the next batch.
    pub fn on_took_over(&mut self, timers: Vec<Arc<LeaseTimer>>, effects: &mut Effects) {
        let mut ended = Vec::new();
        for timer in timers {
            let lease = timer.lease.clone();
            // A keep-alive may have come in the meantime.
            let Some(own) = self.own_lease(&lease) else { continue };
            if own.handed_over_ms.is_some_and(|handed_over_ms| own.deadline_ms <= handed_over_ms) {
                // Ending this node's timer refers to the peer's timer, which may not be here yet.
                self.replica.map.add_early_timer(timer);
                self.own.by_id.remove(&lease);
                ended.push(own.timer);
            }
        }
        if !ended.is_empty() {
            self.end_timers(ended);
            self.hand_over(effects);
        }
    }
}

/// Returns whether this caller may keep a lease alive and end it.
pub fn may_act(by: Option<&CredentialName>, terms: &LeaseTimer) -> bool {
    by.is_none() || by == terms.credential.as_ref()
}

fn info(terms: &LeaseTimer) -> LeaseInfo {
    LeaseInfo { lease: terms.lease.clone(), ttl_ms: terms.ttl_ms, credential: terms.credential.clone() }
}
