//! Leases at one node: creating, reading, renewing and ending them (protocol A1, A2).
//!
//! A client holds its entries under a lease, which it may keep alive at any node. To avoid
//! replicating every keep-alive, each node that receives them runs its own *timer* for the lease.
//! Only the start and the end of a timer are replicated, and its deadline stays local. For example,
//! with a TTL of 10 s:
//!
//! ```text
//!  0.0 s   node 1 creates the lease, and pushes StartTimer
//!  3.0 s   keep-alive at node 1: its deadline moves, and nothing is sent
//!  6.0 s   keep-alive at node 2: it starts a second timer, and pushes StartTimer
//! 13.5 s   node 1 pushes EndTimers, and the lease lives on through the timer of node 2
//! ```
//!
//! A process that has died or is partitioned cannot end its timers. The other nodes therefore
//! *hide* a timer once its process has been silent for the TTL plus one second, and make it
//! *active* again if the process returns. A lease is *live* if it has an active timer, *hidden* if
//! all its timers are hidden, and *absent* if it has none. Lookups show only the entries of live
//! leases.
//!
//! [`OwnDeadlines`] has the local deadlines, [`LeaseView`] reads leases, and [`LeaseHandler`]
//! changes them.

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
const GRACE_MS: u64 = 500;
/// Maximum interval between checks of a deadline, so that the deadlines of revoked leases do not
/// accumulate.
const CHECK_PERIOD_MS: u64 = 60_000;

/// The times at which this process's timers expire unless their leases are kept alive. A timer is
/// identified by the number of the operation that started it.
///
/// Invariants:
/// - Each deadline has exactly one entry in `checks`. A timer without a check would never expire,
///   and its lease would hold its names forever.
/// - A deadline never gets earlier, because the response to a keep-alive has guaranteed it to a
///   client. It only makes up for time that the clock has missed.
/// - A deadline may outlast its timer, for example after a revocation. The next check drops it.
#[derive(Debug, Default)]
pub struct OwnDeadlines {
    /// The deadline of each timer, without [`GRACE_MS`].
    deadlines_ms: BTreeMap<u64, u64>,
    /// The next check of each deadline, as pairs of a time and a timer. A keep-alive moves only
    /// the deadline, so the number of checks does not depend on how often a lease is kept alive.
    checks: BTreeSet<(u64, u64)>,
}

impl OwnDeadlines {
    /// Returns how many deadlines are kept.
    #[cfg(test)]
    pub fn count(&self) -> usize {
        self.checks.len()
    }

    /// Sets the deadline of a timer that has none, and schedules its check.
    fn add(&mut self, number: u64, deadline_ms: u64, now: Now) {
        let check_ms = (deadline_ms + GRACE_MS).min(now.ms + CHECK_PERIOD_MS);
        self.deadlines_ms.insert(number, deadline_ms);
        self.checks.insert((check_ms, number));
        debug_assert_eq!(
            self.checks.len(),
            self.deadlines_ms.len(),
            "timer {number} has two checks"
        );
    }

    /// Moves the deadline of a timer. The check stays where it is, and will find the new deadline.
    fn postpone(&mut self, number: u64, deadline_ms: u64) {
        let former = self.deadlines_ms.insert(number, deadline_ms);
        debug_assert!(
            former.is_some_and(|former_ms| former_ms <= deadline_ms),
            "the deadline of timer {number} moved from {former:?} to {deadline_ms}"
        );
    }

    /// Brings all deadlines forward by a time that this node's clock has missed.
    pub fn advance(&mut self, lost_ms: u64) {
        let earlier = |ms: u64| ms.saturating_sub(lost_ms);
        self.deadlines_ms.values_mut().for_each(|ms| *ms = earlier(*ms));
        self.checks = self.checks.iter().map(|(ms, number)| (earlier(*ms), *number)).collect();
    }

    fn has_due_check(&self, now: Now) -> bool {
        self.checks.first().is_some_and(|(due_ms, _)| *due_ms <= now.ms)
    }

    /// Checks a batch of timers. Forgets those that have run out or no longer exist, and returns
    /// their numbers.
    fn take_expired(&mut self, exists: impl Fn(u64) -> bool, now: Now) -> Vec<u64> {
        let mut expired = Vec::new();
        for _ in 0..END_LEN_MAX {
            if !self.has_due_check(now) {
                break;
            }
            let Some((_, number)) = self.checks.pop_first() else { break };
            let deadline_ms = self.deadlines_ms.remove(&number).expect("each check has a deadline");

            // A check comes too early after a keep-alive, or if the TTL is long.
            if now.ms < deadline_ms + GRACE_MS && exists(number) {
                self.add(number, deadline_ms, now);
            } else {
                expired.push(number);
            }
        }
        expired
    }
}

/// A timer that this process runs.
struct OwnTimer {
    id: OpId,
    deadline_ms: u64,
}

/// The status of a fencing token under a lease, as one node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TokenState {
    /// The grant exists, and its entry is visible.
    Held,
    /// The grant was removed, or does not belong to the lease.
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
    /// Returns the lease's *terms*, its TTL and credential, in the form of the timer that defines
    /// them. Returns `None` if the lease is absent.
    pub fn terms(&self, lease: &LeaseId) -> Option<Arc<LeaseTimer>> {
        self.replica.map.timers.terms(lease).cloned()
    }

    /// Returns whether a lease has certainly ended: it has no timer, and this node has applied the
    /// operation that created it. Only a generated id names that operation, so this is false for an
    /// id that a client has chosen. It is also false while a member is not alive, because that
    /// member may be keeping the lease alive.
    pub fn has_ended(&self, lease: &LeaseId) -> bool {
        let map = &self.replica.map;
        let was_created =
            OpId::parse(lease.as_str()).is_some_and(|id| id.number > 0 && map.version.covers(id));
        was_created && map.timers.of_lease(lease).is_empty() && self.contacts.are_all_alive()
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

    /// Returns whether a request that needs this lease can stop waiting for it: the lease is live
    /// or has certainly ended, or no peer is reachable that could know more.
    pub fn is_decided(&self, lease: &LeaseId) -> bool {
        self.rejection(lease) != Some(Rejection::LeaseUnknown)
            || self.contacts.peers_in_reach().is_empty()
    }

    /// Returns how long a command under this lease may wait for other nodes. The client may be
    /// unable to renew the lease until it has the response.
    pub fn wait_ms_max(&self, lease: &LeaseId) -> Option<u64> {
        self.terms(lease).map(|terms| terms.ttl_ms * 3 / 4)
    }

    /// Returns this process's timer for a lease, and its deadline.
    fn own_timer(&self, lease: &LeaseId) -> Option<OwnTimer> {
        for timer in self.replica.map.timers.supporting(lease) {
            if timer.id.incarnation == self.replica.incarnation
                && let Some(deadline_ms) = self.own.deadlines_ms.get(&timer.id.number)
            {
                return Some(OwnTimer { id: timer.id, deadline_ms: *deadline_ms });
            }
        }
        None
    }

    /// Returns when this process last started or extended its timer for a lease.
    pub fn kept_alive_ms(&self, lease: &LeaseId) -> Option<u64> {
        Some(self.own_timer(lease)?.deadline_ms.saturating_sub(self.terms(lease)?.ttl_ms))
    }

    /// Returns how much of their TTL the timers of another process have lost: the time for which
    /// that process has been silent, less [`SILENCE_EXTRA_MS`].
    fn elapsed_ttl_ms(&self, incarnation: Incarnation, now: Now) -> u64 {
        // A process that no peer has mentioned counts as silent since forever.
        let silence_ms = self.contacts.heartbeats.silence_ms(incarnation, now).unwrap_or(u64::MAX);
        silence_ms.saturating_sub(SILENCE_EXTRA_MS)
    }

    /// Returns what this node knows about the grant with this fencing token under this lease.
    fn token_state(&self, lease: &LeaseId, token: &Token) -> TokenState {
        let Token::Ap(token) = token else { return TokenState::Ended };
        let map = &self.replica.map;
        let id = OpId::of(token);

        // A missing grant was removed if this node has applied the operation that created it.
        // Otherwise the grant may still be on its way.
        let Some(grant) = map.grants.get(id) else {
            let was_applied = map.version.covers(id);
            return if was_applied { TokenState::Ended } else { TokenState::Unconfirmed };
        };

        // The client has sent a token that was never issued, or that is not this lease's.
        if grant.token() != *token || grant.lease.as_ref() != Some(lease) {
            return TokenState::Ended;
        }

        // An outranked grant is not lost yet, because the better grant may turn out to have been
        // deleted (protocol A10).
        if let Some(slot) = map.grants.slot(&grant.holder)
            && let Some(shown) = ShownEntry::of(slot, &map.grants.visibility)
            && shown.has(token)
        {
            return TokenState::Held;
        }
        TokenState::Unconfirmed
    }

    /// Returns those of a lease's fencing tokens that are in this state.
    fn tokens_in(&self, state: TokenState, lease: &LeaseId, tokens: &[Token]) -> Vec<Token> {
        tokens.iter().copied().filter(|token| self.token_state(lease, token) == state).collect()
    }

    /// Returns the response for a lease that was just kept alive, with at most `lost_max` conflict
    /// records.
    fn keep_alive_reply(
        &self,
        lease: &LeaseId,
        tokens: &[Token],
        ttl_ms: u64,
        lost_max: usize,
    ) -> KeepAliveReply {
        let map = &self.replica.map;
        let digests = map.grants.digests(lease);
        KeepAliveReply {
            expires_in_ms: ttl_ms,
            digest: digests.tokens,
            meta_digest: Some(digests.revisions),
            ended: self.tokens_in(TokenState::Ended, lease, tokens),
            unconfirmed: self.tokens_in(TokenState::Unconfirmed, lease, tokens),
            lost: map.records.lost(lease).take(lost_max).map(|record| record.shown()).collect(),
        }
    }

    /// Returns a live lease with a page of its entries.
    pub fn status(&self, lease: &LeaseId, page: &Page, now: Now) -> QueryResult {
        if let Some(rejection) = self.rejection(lease) {
            return QueryResult::Rejected(rejection);
        }
        let terms = self.terms(lease).expect("a live lease has a timer");

        let bound = self.replica.map.grants.bound_after(lease, page.after.as_deref());
        let rows =
            bound.map(entries::of_grant).map(|entry| (lease::cursor(&entry.holder), Some(entry)));
        let (entries, next) = truncate_page(rows, page.limit, |entry| entry.meta.size());

        let expires_in_ms = self.time_left_ms(lease, now).min(TTL_MS_MAX);
        QueryResult::Lease(LeaseStatus { info: describe(&terms), expires_in_ms, entries, next })
    }

    /// Returns the time left on this node's timer. Without such a timer, returns an upper bound:
    /// another node may have taken a keep-alive just before it was last heard.
    fn time_left_ms(&self, lease: &LeaseId, now: Now) -> u64 {
        if let Some(OwnTimer { deadline_ms, .. }) = self.own_timer(lease) {
            return deadline_ms.saturating_sub(now.ms);
        }

        let timers = self.replica.map.timers.supporting(lease);
        timers
            .map(|timer| {
                timer.ttl_ms.saturating_sub(self.elapsed_ttl_ms(timer.id.incarnation, now))
            })
            .max()
            .unwrap_or(0)
    }

    /// Lists the leases that are live here, optionally only those of one credential.
    pub fn list(&self, page: &Page, credential: Option<&CredentialName>) -> QueryResult {
        let candidates = self.replica.map.timers.page(page, credential);
        let rows = candidates.map(|lease| (lease, self.listed_info(lease, credential)));
        let (leases, next) = truncate_page(rows, page.limit, |_| 0);
        QueryResult::Leases { leases, next }
    }

    /// Returns the description of a lease, if the lease is live and the credential may see it.
    fn listed_info(&self, lease: &LeaseId, by: Option<&CredentialName>) -> Option<LeaseInfo> {
        let terms = self.terms(lease)?;
        let is_live = self.replica.map.timers.state(&terms.lease) == LeaseState::Live;
        if is_live && may_act(by, &terms) { Some(describe(&terms)) } else { None }
    }
}

/// The parts of a node that a change to a lease needs, borrowed for one step.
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
        let by = keep.by.as_ref();
        let mut ttls = Vec::with_capacity(keep.leases.len());
        for lease in &keep.leases {
            ttls.push(self.keep_one_alive(lease, by));
        }

        // Acknowledge first, so that the response does not repeat the records that were seen.
        self.acknowledge_seen(keep, &ttls);

        // All leases share one limit of conflict records. Further records are returned by later
        // keep-alives, once these have been acknowledged.
        let mut records_left = KEEP_ALIVE_LEN_MAX;
        let mut replies = Vec::with_capacity(ttls.len());
        for ((lease, tokens), ttl) in keep.each().zip(ttls) {
            let result =
                ttl.map(|ttl_ms| self.view().keep_alive_reply(lease, tokens, ttl_ms, records_left));
            if let Ok(reply) = &result {
                records_left -= reply.lost.len();
            }
            replies.push(result);
        }
        replies
    }

    /// Acknowledges the conflict records that a keep-alive lists as seen (protocol A6). Such a
    /// record notifies a client that it has lost a name. `ttls` has the result for each lease of
    /// the keep-alive.
    fn acknowledge_seen(&mut self, keep: &KeepAlive, ttls: &[Result<u64, Rejection>]) {
        // Accept acknowledgements only for leases that were kept alive, so that no client can
        // acknowledge another client's records.
        let results = keep.leases.iter().zip(ttls);
        let kept: BTreeSet<_> =
            results.filter(|(_, ttl_ms)| ttl_ms.is_ok()).map(|(lease, _)| lease).collect();

        for loser in keep.seen.iter().filter_map(|record| OpId::parse(record.as_str())) {
            if let Some(record) = self.replica.map.records.get(loser)
                && let Some(lease) = &record.defeat.lease
                && kept.contains(lease)
            {
                self.replica.acknowledge(loser, self.now);
            }
        }
    }

    /// Keeps one lease alive, and returns its TTL.
    fn keep_one_alive(
        &mut self,
        lease: &LeaseId,
        by: Option<&CredentialName>,
    ) -> Result<u64, Rejection> {
        // A keep-alive must not revive a timer that has run out (protocol A2). After a pause,
        // thousands of such timers may be queued for removal, so check this one now.
        if let Some(OwnTimer { id, deadline_ms }) = self.view().own_timer(lease)
            && self.now.ms >= deadline_ms + GRACE_MS
        {
            self.end_timers(vec![id]);
        }

        if let Some(rejection) = self.view().rejection(lease) {
            return Err(rejection);
        }
        let terms = self.view().terms(lease).expect("a live lease has a timer");
        if !may_act(by, &terms) {
            return Err(Rejection::LeaseForeign);
        }

        match self.view().own_timer(lease) {
            // Deadlines are local, so the usual keep-alive needs no operation.
            Some(OwnTimer { id, deadline_ms }) => {
                self.own.postpone(id.number, deadline_ms.max(self.now.ms + terms.ttl_ms));
            }
            // Only other processes have timers for the lease, and this one cannot extend them.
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

    /// Starts a timer of this process. The timer is replicated, but its deadline is not.
    fn start_timer(&mut self, timer: LeaseTimer) {
        self.own.add(timer.id.number, self.now.ms + timer.ttl_ms, self.now);
        self.replica.commit(Operation::StartTimer(Arc::new(timer)));
    }

    /// Ends the given timers, if they still exist. A lease stays alive if another node has a timer
    /// for it.
    fn end_timers(&mut self, mut ids: Vec<OpId>) {
        ids.retain(|id| self.replica.map.timers.get(*id).is_some());

        for batch in ids.chunks(END_LEN_MAX) {
            let timers = &self.replica.map.timers;
            let ending: BTreeSet<_> = batch.iter().copied().collect();
            let leases: BTreeSet<_> =
                batch.iter().filter_map(|id| timers.get(*id)).map(|timer| &timer.lease).collect();

            // The operation also carries the timers that remain. A third node may receive it before
            // the `StartTimer` of those timers, and would otherwise let a live lease expire.
            let others = leases
                .into_iter()
                .flat_map(|lease| timers.of_lease(lease))
                .filter(|timer| !ending.contains(&timer.id))
                .cloned()
                .collect();

            let stamp = self.replica.next_stamp(self.now);
            let reason = TimerEnd::Expired { others };
            self.replica.commit(Operation::EndTimers { stamp, timers: batch.to_vec(), reason });
        }
    }

    /// Ends a batch of this node's expired timers. Returns whether there may be more.
    pub fn expire(&mut self) -> bool {
        let timers = &self.replica.map.timers;
        let id = |number| OpId { incarnation: self.replica.incarnation, number };
        let expired = self.own.take_expired(|number| timers.get(id(number)).is_some(), self.now);

        self.end_timers(expired.into_iter().map(id).collect());
        self.own.has_due_check(self.now)
    }

    /// Hides the timers whose process has been silent for too long, and reactivates those whose
    /// process has been heard again (protocol A1). Returns whether there may be more.
    ///
    /// All timers of a process share its heartbeats, so one threshold describes them all: those
    /// with a TTL up to the threshold are hidden. For example, 6 s of silence use up 5 s of TTL,
    /// which hides a lease of 3 s and not one of 10 s.
    pub fn update_hidden_timers(&mut self, is_serving: bool) -> bool {
        // Processes without timers need a threshold too, because their timers may arrive later.
        let mut incarnations: BTreeSet<_> = self.replica.map.timers.incarnations().collect();
        incarnations.extend(self.contacts.heartbeats.incarnations());
        let is_catching_up = self.contacts.is_catching_up();

        let mut has_more = false;
        for incarnation in incarnations {
            let elapsed_ttl_ms = self.view().elapsed_ttl_ms(incarnation, self.now);
            let hidden_ttl_ms = match self.contacts.liveness_of(incarnation) {
                Liveness::Alive => 0,
                // A starting process begins with all timers hidden. It goes by the heartbeats
                // alone, or it could begin to serve while some live leases are still hidden.
                Liveness::CatchingUp | Liveness::Down if !is_serving => elapsed_ttl_ms,
                Liveness::CatchingUp | Liveness::Down => {
                    elapsed_ttl_ms.max(self.hidden_ttl_floor_ms(incarnation, is_catching_up))
                }
            };

            let is_done = self.replica.map.set_hidden_ttl(incarnation, hidden_ttl_ms);
            has_more |= !is_done;
        }
        has_more
    }

    /// Returns the TTL up to which the timers of a process stay hidden despite its heartbeats.
    ///
    /// For example, a process ends a timer during a partition, and its heartbeat arrives before the
    /// `EndTimers`. Reactivating the timer now would revive an expired lease (protocol A2).
    fn hidden_ttl_floor_ms(&self, incarnation: Incarnation, is_catching_up: bool) -> u64 {
        let map = &self.replica.map;
        let lacks_operations =
            self.contacts.heartbeats.lacks_awaited_operations(incarnation, &map.version);

        // This node has none of the timers yet. Those that arrive may have ended long ago, so all
        // of them start hidden.
        if lacks_operations && !map.timers.has_incarnation(incarnation) {
            return u64::MAX;
        }

        // Hidden timers stay hidden while operations that end them may be in flight.
        if lacks_operations || is_catching_up { map.timers.hidden_ttl(incarnation) } else { 0 }
    }

    /// Ends a batch of the hidden timers that no process will ever end: those that this node had
    /// before its restart, and those of removed nodes. Returns whether there may be more.
    pub fn end_abandoned_timers(&mut self) -> bool {
        // A peer may have heard from the timers' process more recently than this node knows.
        if self.contacts.is_catching_up() {
            return false;
        }

        // Active timers are left for later, so that their holders have time to fail over.
        let timers = &self.replica.map.timers;
        let hidden = timers
            .incarnations()
            .filter(|incarnation| self.must_end_timers_of(*incarnation))
            .flat_map(|incarnation| {
                timers.of_incarnation(incarnation).take_while(|timer| !timers.is_active(timer))
            })
            .map(|timer| timer.id)
            .take(END_LEN_MAX)
            .collect::<Vec<_>>();

        let has_more = hidden.len() == END_LEN_MAX;
        self.end_timers(hidden);
        has_more
    }

    /// Returns whether another process has stopped permanently, and this one must end its timers.
    /// That duty falls to the next incarnation of the same node or, if the node was removed, to the
    /// reachable node with the lowest id.
    fn must_end_timers_of(&self, incarnation: Incarnation) -> bool {
        let me = self.replica.incarnation;
        if incarnation.node == me.node {
            return incarnation != me;
        }
        self.contacts.removed.contains(&incarnation.node) && self.contacts.is_lowest_in_reach()
    }

    /// Creates a lease with the id that the client has chosen, or else with a generated id.
    pub fn create(
        &mut self,
        lease: Option<&LeaseId>,
        ttl_ms: u64,
        credential: Option<&CredentialName>,
    ) -> Executed {
        if let Some(lease) = lease {
            let mut has_remains = true;
            while has_remains {
                has_remains = self.clear_for_reuse(lease, credential);
            }

            // A live lease with the same terms makes the request a retry, which must succeed.
            if let Some(terms) = self.view().terms(lease)
                && self.view().rejection(lease).is_none()
                && terms.ttl_ms == ttl_ms
                && terms.credential.as_ref() == credential
            {
                let outcome = Outcome::LeaseHeld { lease: lease.clone(), ttl_ms };
                return Executed { outcome, operation: Some(terms.id) };
            }

            if !self.is_id_free(lease) {
                return Rejection::LeaseTaken.into();
            }
        }

        let stamp = self.replica.next_stamp(self.now);
        let lease = match lease {
            Some(lease) => lease.clone(),
            None => stamp.id.to_string().parse().expect("an operation's id is visible ASCII"),
        };
        self.start_timer(LeaseTimer {
            id: stamp.id,
            hlc: stamp.hlc,
            lease: lease.clone(),
            ttl_ms,
            credential: credential.cloned(),
            origin: stamp,
        });
        Executed { outcome: Outcome::LeaseCreated { lease, ttl_ms }, operation: Some(stamp.id) }
    }

    /// Returns whether a client may choose this id for a new lease.
    fn is_id_free(&self, lease: &LeaseId) -> bool {
        // A generated id names the operation that created the lease, and `has_ended` relies on
        // that. So a client must not make up an id of this form.
        if OpId::parse(lease.as_str()).is_some() {
            return false;
        }

        // A new timer would revive any entries that a former lease has left behind.
        let map = &self.replica.map;
        map.timers.terms(lease).is_none() && !map.grants.orphaned().contains_key(lease)
    }

    /// Removes the timers and one batch of the entries of a lease that is not live, so that reusing
    /// its id does not revive the old entries. Returns whether there may be more entries.
    pub fn clear_for_reuse(
        &mut self,
        lease: &LeaseId,
        credential: Option<&CredentialName>,
    ) -> bool {
        // Neither a generated id nor the id of a live lease can be reused.
        let map = &self.replica.map;
        if OpId::parse(lease.as_str()).is_some() || map.timers.state(lease) == LeaseState::Live {
            return false;
        }

        // The lease may still be live across a partition. Only its own credential may end it, and
        // only on the majority side, to which its holder would have failed over.
        let is_own = self.view().terms(lease).is_none_or(|terms| may_act(credential, &terms));
        if !is_own || !self.contacts.has_majority() {
            return false;
        }

        let timers = map.timers.of_lease(lease).iter().map(|timer| timer.id).collect();
        let grants = map.grants.bound_to(lease).take(REMOVE_LEN_MAX).collect::<Vec<_>>();
        self.end_timers(timers);
        self.replica.remove_all(&grants, &RemoveReason::LeaseEnded, self.now);
        grants.len() == REMOVE_LEN_MAX
    }

    /// Revokes a lease, and removes all entries that are known to be bound to it.
    pub fn revoke(&mut self, lease: &LeaseId, by: Option<&CredentialName>) -> Executed {
        // A lease without a timer has either ended, or this node has not heard of it yet.
        let Some(terms) = self.view().terms(lease) else {
            if self.view().has_ended(lease) {
                let outcome = Outcome::Ended(DeleteOutcome::Before);
                return Executed { outcome, operation: None };
            }
            return Rejection::LeaseUnknown.into();
        };

        if !may_act(by, &terms) {
            return Rejection::LeaseForeign.into();
        }

        let operation = self.revoke_batch(lease);
        Executed { outcome: Outcome::Ended(DeleteOutcome::Now), operation: Some(operation) }
    }

    /// Ends all timers of a lease, which makes its entries invisible, and removes one batch of the
    /// entries. [`Self::continue_revoking`] removes the rest.
    fn revoke_batch(&mut self, lease: &LeaseId) -> OpId {
        let grants = self.replica.map.grants.bound_to(lease).take(REMOVE_LEN_MAX).collect();
        let timers = self.replica.map.timers.of_lease(lease).iter().map(|timer| timer.id).collect();

        let stamp = self.replica.next_stamp(self.now);
        self.replica.commit(Operation::EndTimers {
            stamp,
            timers,
            reason: TimerEnd::Revoked { grants },
        });
        stamp.id
    }

    /// Removes the next batch of entries of a lease that this process has revoked. Returns false if
    /// no such lease has entries left.
    pub fn continue_revoking(&mut self) -> bool {
        let mut revoked = self.replica.map.grants.revoked.iter();
        let Some((lease, _)) = revoked.find(|(_, by)| **by == self.replica.incarnation) else {
            return false;
        };

        let lease = lease.clone();
        self.revoke_batch(&lease);
        true
    }
}

/// Returns whether a client with this credential may renew and revoke the lease. `None` stands for
/// an admin, who may act on any lease.
pub fn may_act(by: Option<&CredentialName>, terms: &LeaseTimer) -> bool {
    by.is_none() || by == terms.credential.as_ref()
}

fn describe(terms: &LeaseTimer) -> LeaseInfo {
    LeaseInfo::new(terms.lease.clone(), terms.ttl_ms, terms.credential.clone())
}
