//! Leases at one node: creating, renewing and ending them (protocol A1, A2).
//!
//! A node that receives a keep-alive starts its own timer for the lease, and responds immediately.
//! The node that received the previous keep-alive lets its timer expire. A lease is live as long as
//! any node's timer is active. The timer of a silent process stays active for the TTL plus one
//! second.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_api::{
    CredentialName, DeleteOutcome, KEEP_ALIVE_LEN_MAX, KeepAlive, KeepAliveReply, LeaseId,
    LeaseInfo, LeaseStatus, Outcome, Page, QueryResult, Rejection, TTL_MS_MAX, Token, lease,
    truncate_page,
};

use crate::clock::Now;
use crate::contacts::{Liveness, PeerContacts};
use crate::crdt::entries::{self, ShownEntry};
use crate::crdt::lease_timers::{LeaseState, LeaseTimer};
use crate::crdt::operation::{Operation, RemoveReason, TimerEnd};
use crate::crdt::version_vector::{Incarnation, OpId};
use crate::effects::Executed;
use crate::heartbeats::SILENCE_EXTRA_MS;
use crate::replica::{REMOVE_LEN_MAX, Replica};

/// The maximum number of timers that one operation ends.
const END_LEN_MAX: usize = 500;
/// A timer runs this much longer than the TTL. Another node may have received a keep-alive at the
/// last moment, and its new timer must reach all nodes first.
const EXTRA_MS: u64 = 500;
/// Maximum interval between checks of a deadline, so that the deadlines of revoked leases do not
/// accumulate.
const CHECK_PERIOD_MS: u64 = 60_000;

/// The times at which this process's timers expire unless their leases are kept alive.
#[derive(Debug, Default)]
pub struct OwnDeadlines {
    /// Keyed by the timer's operation number.
    deadlines_ms: BTreeMap<u64, u64>,
    /// When to check each timer again: exactly once for each deadline. A keep-alive only moves the
    /// deadline, so a timer is checked once per TTL, however often its lease is kept alive.
    due: BTreeSet<(u64, u64)>,
}

impl OwnDeadlines {
    /// Returns how many deadlines are kept.
    #[cfg(test)]
    pub fn count(&self) -> usize {
        self.due.len()
    }

    fn add(&mut self, number: u64, deadline_ms: u64, now: Now) {
        self.deadlines_ms.insert(number, deadline_ms);
        self.due.insert(((deadline_ms + EXTRA_MS).min(now.ms + CHECK_PERIOD_MS), number));
    }

    fn is_due(&self, now: Now) -> bool {
        self.due.first().is_some_and(|(due_ms, _)| *due_ms <= now.ms)
    }

    /// Checks a batch of timers. Forgets those that have run out or no longer exist, and returns
    /// their numbers.
    fn take_expired(&mut self, exists: impl Fn(u64) -> bool, now: Now) -> Vec<u64> {
        let mut expired = Vec::new();
        for _ in 0..END_LEN_MAX {
            let Some((_, number)) = self.is_due(now).then(|| self.due.pop_first()).flatten() else {
                break;
            };
            let deadline_ms = self.deadlines_ms.remove(&number).expect("each check has a deadline");
            match now.ms < deadline_ms + EXTRA_MS && exists(number) {
                true => self.add(number, deadline_ms, now),
                false => expired.push(number),
            }
        }
        expired
    }
}

/// The status of a fencing token under a lease, as one node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TokenState {
    Held,
    Ended,
    /// The grant has not arrived, or is outranked by another holder's grant.
    Unconfirmed,
}

/// This node's view of leases.
#[derive(Clone, Copy)]
pub struct LeaseView<'a> {
    pub replica: &'a Replica,
    pub contacts: &'a PeerContacts,
    pub own: &'a OwnDeadlines,
}

impl LeaseView<'_> {
    /// Returns the timer that defines the lease's TTL and credential.
    pub fn terms(&self, lease: &LeaseId) -> Option<Arc<LeaseTimer>> {
        self.replica.map.timers.terms(lease).cloned()
    }

    /// Returns whether a lease has certainly ended: it has no timer, and this node has applied the
    /// operation that created it. False while a member is not alive, because that member may be
    /// keeping the lease alive.
    pub fn has_ended(&self, lease: &LeaseId) -> bool {
        let map = &self.replica.map;
        let was_created =
            OpId::parse(lease.as_str()).is_some_and(|id| id.number > 0 && map.version.covers(id));
        was_created && map.timers.of(lease).is_empty() && self.contacts.are_all_alive()
    }

    /// Returns why a lease cannot be read, kept alive or bound to, or `None` if it is live. A
    /// hidden lease is rejected too, because a keep-alive must not revive a lease that has expired
    /// here (protocol A2).
    pub fn rejection(&self, lease: &LeaseId) -> Option<Rejection> {
        match self.replica.map.timers.state(lease) {
            LeaseState::Live => None,
            LeaseState::Absent if self.has_ended(lease) => Some(Rejection::LeaseExpired),
            LeaseState::Hidden | LeaseState::Absent => Some(Rejection::LeaseUnknown),
        }
    }

    /// Returns whether a request that needs this lease can stop waiting to learn of it.
    pub fn is_decided(&self, lease: &LeaseId) -> bool {
        self.rejection(lease) != Some(Rejection::LeaseUnknown)
            || self.contacts.peers_in_reach().is_empty()
    }

    /// Returns this process's timer for a lease, and its deadline.
    fn own_timer(&self, lease: &LeaseId) -> Option<(OpId, u64)> {
        let mut own = self
            .replica
            .map
            .timers
            .supporting(lease)
            .filter(|timer| timer.id.incarnation == self.replica.incarnation);
        own.find_map(|timer| Some((timer.id, *self.own.deadlines_ms.get(&timer.id.number)?)))
    }

    /// Returns how much TTL another process's timers have used up while that process was silent.
    fn used_ms(&self, incarnation: Incarnation, now: Now) -> u64 {
        self.contacts
            .heartbeats
            .silence_ms(incarnation, now)
            .unwrap_or(u64::MAX)
            .saturating_sub(SILENCE_EXTRA_MS)
    }

    fn token_state(&self, lease: &LeaseId, token: &Token) -> TokenState {
        let Token::Ap(token) = token else { return TokenState::Ended };
        let map = &self.replica.map;
        let id = OpId::of(token);
        let Some(grant) = map.grants.get(id) else {
            return if map.version.covers(id) {
                TokenState::Ended
            } else {
                TokenState::Unconfirmed
            };
        };
        if grant.token() != *token || grant.lease.as_ref() != Some(lease) {
            return TokenState::Ended;
        }
        let shown = map
            .grants
            .slot(&grant.holder)
            .and_then(|slot| ShownEntry::of(slot, &map.grants.visibility));
        if shown.is_some_and(|shown| shown.has(token)) {
            TokenState::Held
        } else {
            TokenState::Unconfirmed
        }
    }

    /// Returns a live lease with a page of its entries.
    pub fn status(&self, lease: &LeaseId, page: &Page, now: Now) -> QueryResult {
        if let Some(rejection) = self.rejection(lease) {
            return QueryResult::Rejected(rejection);
        }
        let terms = self.terms(lease).expect("a live lease has a timer");
        let bound = self.replica.map.grants.bound_after(lease, page.after.as_deref());
        let bound =
            bound.map(entries::of_grant).map(|entry| (lease::cursor(&entry.holder), Some(entry)));
        let (entries, next) = truncate_page(bound, page.limit, |entry| entry.meta.size());
        let expires_in_ms = self.time_left_ms(lease, now).min(TTL_MS_MAX);
        QueryResult::Lease(LeaseStatus { info: info(&terms), expires_in_ms, entries, next })
    }

    /// Returns the time left on this node's timer. Without such a timer, returns an upper bound:
    /// another node may have taken a keep-alive just before it was last heard.
    fn time_left_ms(&self, lease: &LeaseId, now: Now) -> u64 {
        if let Some((_, deadline_ms)) = self.own_timer(lease) {
            return deadline_ms.saturating_sub(now.ms);
        }
        let timers = self.replica.map.timers.supporting(lease);
        timers
            .map(|timer| timer.ttl_ms.saturating_sub(self.used_ms(timer.id.incarnation, now)))
            .max()
            .unwrap_or(0)
    }

    /// Lists the leases that are alive here, optionally only those of one credential.
    pub fn list(&self, page: &Page, of: Option<&CredentialName>) -> QueryResult {
        let timers = &self.replica.map.timers;
        let is_listed = |terms: &Arc<LeaseTimer>| {
            may_act(of, terms) && timers.state(&terms.lease) == LeaseState::Live
        };
        let listed = |lease| self.terms(lease).filter(is_listed).map(|terms| info(&terms));
        let (leases, next) = truncate_page(
            timers.page(page, of).map(|lease| (lease, listed(lease))),
            page.limit,
            |_| 0,
        );
        QueryResult::Leases { leases, next }
    }
}

/// Changes leases.
pub struct LeaseHandler<'a> {
    pub replica: &'a mut Replica,
    pub contacts: &'a mut PeerContacts,
    pub own: &'a mut OwnDeadlines,
    pub now: Now,
}

impl LeaseHandler<'_> {
    pub fn view(&self) -> LeaseView<'_> {
        LeaseView { replica: self.replica, contacts: self.contacts, own: self.own }
    }

    /// Keeps leases alive. Each lease succeeds or fails separately.
    pub fn keep_alive(&mut self, keep: &KeepAlive) -> Vec<Result<KeepAliveReply, Rejection>> {
        let ttls = keep
            .leases
            .iter()
            .map(|lease| self.keep_one_alive(lease, keep.by.as_ref()))
            .collect::<Vec<_>>();
        // Accept acknowledgements only for leases that were kept alive, so that no client can
        // acknowledge another client's records.
        let kept =
            keep.leases.iter().zip(&ttls).filter(|(_, ttl)| ttl.is_ok()).map(|(lease, _)| lease);
        let kept = kept.collect::<BTreeSet<_>>();
        for loser in keep.seen.iter().filter_map(|record| OpId::parse(record.as_str())) {
            let lease =
                self.replica.map.records.get(loser).and_then(|record| record.defeat.lease.as_ref());
            if lease.is_some_and(|lease| kept.contains(lease)) {
                self.replica.acknowledge(loser, self.now);
            }
        }
        // Further records are returned by later keep-alives, once these have been acknowledged.
        let mut room = KEEP_ALIVE_LEN_MAX;
        let replies = keep.each().zip(ttls).map(|((lease, tokens), ttl)| {
            let expires_in_ms = ttl?;
            let view = self.view();
            let map = &self.replica.map;
            let those = |state| {
                tokens
                    .iter()
                    .copied()
                    .filter(|token| view.token_state(lease, token) == state)
                    .collect()
            };
            let ended = those(TokenState::Ended);
            let unconfirmed = those(TokenState::Unconfirmed);
            let lost =
                map.records.lost(lease).take(room).map(|record| record.shown()).collect::<Vec<_>>();
            room -= lost.len();
            let digests = map.grants.digests(lease);
            Ok(KeepAliveReply {
                expires_in_ms,
                digest: digests.tokens,
                meta_digest: Some(digests.revisions),
                ended,
                unconfirmed,
                lost,
            })
        });
        replies.collect()
    }

    /// Keeps one lease alive, and returns its TTL.
    fn keep_one_alive(
        &mut self,
        lease: &LeaseId,
        by: Option<&CredentialName>,
    ) -> Result<u64, Rejection> {
        // After a pause, thousands of expired timers may be queued for removal, so check this one
        // now.
        if let Some((timer, _)) =
            self.view().own_timer(lease).filter(|(_, ms)| self.now.ms >= ms + EXTRA_MS)
        {
            self.end_timers(vec![timer]);
        }
        self.view().rejection(lease).map_or(Ok(()), Err)?;
        let terms = self.view().terms(lease).expect("a live lease has a timer");
        if !may_act(by, &terms) {
            return Err(Rejection::LeaseForeign);
        }
        match self.view().own_timer(lease) {
            Some((timer, deadline_ms)) => {
                self.own
                    .deadlines_ms
                    .insert(timer.number, deadline_ms.max(self.now.ms + terms.ttl_ms));
            }
            None => {
                let stamp = self.replica.next_stamp(self.now);
                self.start_timer(LeaseTimer {
                    id: stamp.id,
                    hlc: stamp.hlc,
                    ..LeaseTimer::clone(&terms)
                });
            }
        }
        Ok(terms.ttl_ms)
    }

    fn start_timer(&mut self, timer: LeaseTimer) {
        self.own.add(timer.id.number, self.now.ms + timer.ttl_ms, self.now);
        self.replica.commit(Operation::StartTimer(Arc::new(timer)));
    }

    /// Ends the given timers, if they still exist. A lease stays alive if another node has a timer
    /// for it.
    fn end_timers(&mut self, mut ended: Vec<OpId>) {
        ended.retain(|id| self.replica.map.timers.get(*id).is_some());
        for ended in ended.chunks(END_LEN_MAX) {
            let timers = &self.replica.map.timers;
            let gone = ended.iter().copied().collect::<BTreeSet<_>>();
            let leases = ended.iter().filter_map(|id| timers.get(*id)).map(|timer| &timer.lease);
            let all =
                leases.collect::<BTreeSet<_>>().into_iter().flat_map(|lease| timers.of(lease));
            let others = all.filter(|timer| !gone.contains(&timer.id)).cloned().collect();
            let stamp = self.replica.next_stamp(self.now);
            let reason = TimerEnd::Expired { others };
            self.replica.commit(Operation::EndTimers { stamp, timers: ended.to_vec(), reason });
        }
    }

    /// Ends a batch of this node's expired timers. Returns whether there may be more.
    pub fn expire(&mut self) -> bool {
        let timers = &self.replica.map.timers;
        let id = |number| OpId { incarnation: self.replica.incarnation, number };
        let expired = self.own.take_expired(|number| timers.get(id(number)).is_some(), self.now);
        self.end_timers(expired.into_iter().map(id).collect());
        self.own.is_due(self.now)
    }

    /// Hides the timers whose process has been silent for too long, and reactivates those whose
    /// process has been heard again (protocol A1). Returns whether there may be more.
    pub fn follow_heartbeats(&mut self, is_serving: bool) -> bool {
        let incarnations = self
            .replica
            .map
            .timers
            .incarnations()
            .chain(self.contacts.heartbeats.incarnations())
            .collect::<BTreeSet<_>>();
        let is_catching_up = self.contacts.is_catching_up();
        let mut has_more = false;
        for incarnation in incarnations {
            let timers = &self.replica.map.timers;
            let is_ahead =
                self.contacts.heartbeats.is_ahead_of(incarnation, &self.replica.map.version);
            let stays_hidden = match (is_serving, is_ahead) {
                // A new process starts with all timers hidden, and must not begin serving with only
                // some of the live leases.
                (false, _) => 0,
                // The timers that are yet to arrive may have ended long ago.
                (true, true) if !timers.has_incarnation(incarnation) => u64::MAX,
                // Hidden timers stay hidden while operations that end them may be in flight.
                _ if is_ahead || is_catching_up => timers.hidden_ttl(incarnation),
                _ => 0,
            };
            let hidden = match self.contacts.liveness_of(incarnation) {
                Liveness::Alive => 0,
                Liveness::CatchingUp | Liveness::Down => {
                    self.view().used_ms(incarnation, self.now).max(stays_hidden)
                }
            };
            has_more |= !self.replica.map.hide_timers(incarnation, hidden);
        }
        has_more
    }

    /// Ends a batch of the hidden timers that no process will ever end: those that this node had
    /// before its restart, and those of removed nodes. Returns whether there may be more.
    pub fn end_abandoned_timers(&mut self) -> bool {
        // A peer may have heard from the timers' process more recently than this node knows.
        if self.contacts.is_catching_up() {
            return false;
        }
        let timers = &self.replica.map.timers;
        let me = self.replica.incarnation;
        let is_removed = |incarnation: &Incarnation| {
            self.contacts.removed.contains(&incarnation.node) && self.contacts.is_lowest_in_reach()
        };
        let incarnations = timers.incarnations().filter(|incarnation| {
            *incarnation != me && (incarnation.node == me.node || is_removed(incarnation))
        });
        let hidden = incarnations.flat_map(|incarnation| {
            timers.of_incarnation(incarnation).take_while(|timer| !timers.is_active(timer))
        });
        let hidden = hidden.map(|timer| timer.id).take(END_LEN_MAX).collect::<Vec<_>>();
        let has_more = hidden.len() == END_LEN_MAX;
        self.end_timers(hidden);
        has_more
    }

    pub fn create(
        &mut self,
        lease: Option<&LeaseId>,
        ttl_ms: u64,
        credential: Option<&CredentialName>,
    ) -> Executed {
        if let Some(lease) = lease {
            while self.clear_for_reuse(lease, credential) {}
            let is_live = self.view().rejection(lease).is_none();
            match self.view().terms(lease) {
                Some(timer)
                    if is_live
                        && timer.ttl_ms == ttl_ms
                        && timer.credential.as_ref() == credential =>
                {
                    let outcome = Outcome::LeaseHeld { lease: lease.clone(), ttl_ms };
                    return Executed { outcome, operation: Some(timer.id) };
                }
                Some(_) => return Rejection::LeaseTaken.into(),
                // A generated id names the operation that created the lease, and `has_ended` relies
                // on that. So a client must not make up an id of this form.
                None if OpId::parse(lease.as_str()).is_some() => {
                    return Rejection::LeaseTaken.into();
                }
                None if self.replica.map.grants.orphaned().contains_key(lease) => {
                    return Rejection::LeaseTaken.into();
                }
                None => {}
            }
        }
        let stamp = self.replica.next_stamp(self.now);
        let id = stamp.id;
        let lease = lease
            .cloned()
            .unwrap_or_else(|| id.to_string().parse().expect("an operation's id is visible ASCII"));
        let credential = credential.cloned();
        let hlc = stamp.hlc;
        let timer = LeaseTimer { id, hlc, lease: lease.clone(), ttl_ms, credential, origin: stamp };
        self.start_timer(timer);
        Executed { outcome: Outcome::LeaseCreated { lease, ttl_ms }, operation: Some(id) }
    }

    /// Removes one batch of the remains of a lease that is not live, so that reusing its id does
    /// not revive the old entries. Returns whether there may be more.
    pub fn clear_for_reuse(
        &mut self,
        lease: &LeaseId,
        credential: Option<&CredentialName>,
    ) -> bool {
        let map = &self.replica.map;
        // The lease may still be live across a partition. Only its own credential may end it, and
        // only on the majority side, to which its holder would have failed over.
        let is_own = self.view().terms(lease).is_none_or(|terms| may_act(credential, &terms));
        let may_end = is_own && self.contacts.has_majority();
        if OpId::parse(lease.as_str()).is_some()
            || map.timers.state(lease) == LeaseState::Live
            || !may_end
        {
            return false;
        }
        let timers = map.timers.of(lease).iter().map(|timer| timer.id).collect();
        let former = map.grants.bound_to(lease).take(REMOVE_LEN_MAX).collect::<Vec<_>>();
        self.end_timers(timers);
        self.replica.remove_all(&former, &RemoveReason::LeaseEnded, self.now);
        former.len() == REMOVE_LEN_MAX
    }

    /// Revokes a lease, and removes all entries that are known to be bound to it.
    pub fn revoke(&mut self, lease: &LeaseId, by: Option<&CredentialName>) -> Executed {
        let Some(terms) = self.view().terms(lease) else {
            return match self.view().has_ended(lease) {
                true => {
                    Executed { outcome: Outcome::Ended(DeleteOutcome::Before), operation: None }
                }
                false => Rejection::LeaseUnknown.into(),
            };
        };
        if !may_act(by, &terms) {
            return Rejection::LeaseForeign.into();
        }
        Executed {
            outcome: Outcome::Ended(DeleteOutcome::Now),
            operation: Some(self.revoke_some(lease)),
        }
    }

    /// Ends all timers of a lease, which hides its entries, and removes some of the entries.
    fn revoke_some(&mut self, lease: &LeaseId) -> OpId {
        let grants = self.replica.map.grants.bound_to(lease).take(REMOVE_LEN_MAX).collect();
        let timers = self.replica.map.timers.of(lease).iter().map(|timer| timer.id).collect();
        let stamp = self.replica.next_stamp(self.now);
        self.replica.commit(Operation::EndTimers {
            stamp,
            timers,
            reason: TimerEnd::Revoked { grants },
        });
        stamp.id
    }

    /// Removes more entries of a lease that this process revoked. Returns false if none is left.
    pub fn continue_revoking(&mut self) -> bool {
        let own =
            self.replica.map.grants.revoked.iter().find(|(_, by)| **by == self.replica.incarnation);
        own.map(|(lease, _)| lease.clone()).map(|lease| self.revoke_some(&lease)).is_some()
    }
}

/// Returns whether a client with this credential may renew and revoke the lease.
pub fn may_act(by: Option<&CredentialName>, terms: &LeaseTimer) -> bool {
    by.is_none() || by == terms.credential.as_ref()
}

fn info(terms: &LeaseTimer) -> LeaseInfo {
    LeaseInfo {
        lease: terms.lease.clone(),
        ttl_ms: terms.ttl_ms,
        credential: terms.credential.clone(),
    }
}
