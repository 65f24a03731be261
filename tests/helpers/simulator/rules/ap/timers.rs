//! Timers are hidden, shown, started and ended exactly when the protocol says so (A1, A2).

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use quorate_api::{KeepAliveReply, LeaseId, QueryResult, Rejection};
use quorate_gossip::insight::{LeaseTimer, Observation, Operation, TimerEnd};
use quorate_gossip::{Incarnation, OpId};

use super::heard::SILENCE_EXTRA_MS;
use super::view::{LeaseStanding, counting_timers, standing, terms};
use super::{Check, Context};

/// A timer runs this much longer than the TTL.
const TIMER_EXTRA_MS: u64 = 500;
/// A node examines at most this many timers in one step.
const ENDED_LEN_MAX: usize = 500;

#[derive(Default)]
pub struct Timers {
    /// The TTL up to which each incarnation's timers were hidden at the last update.
    hidden_ttls: BTreeMap<Incarnation, u64>,
    /// When each of this incarnation's own timers runs out.
    ends_ms: BTreeMap<OpId, u64>,
    by_end: BTreeSet<(u64, OpId)>,
}

impl Check for Timers {
    fn observe(&mut self, at: &Context, observation: &Observation) -> Result<()> {
        match observation {
            // Thousands of timers are hidden or ended in several steps.
            Observation::Updated { is_unfinished: true, .. } => self.hidden_ttls.clear(),
            Observation::Updated { .. } => self.check_hiding(at)?,
            Observation::Ticked { is_unfinished } => {
                self.check_none_is_overdue(at, *is_unfinished)?
            }
            Observation::Created(Operation::StartTimer(timer)) => {
                check_start(at, timer)?;
                self.run_for(at, timer.id, timer.ttl_ms);
            }
            Observation::Created(Operation::EndTimers {
                timers,
                reason: TimerEnd::Expired { others },
                ..
            }) => {
                let listed = BTreeSet::from_iter(others.iter().map(|timer| timer.id));
                for timer in timers.iter().filter_map(|id| at.table.timer(*id)) {
                    self.check_end(at, timer)?;
                    let is_named = |id| listed.contains(&id) || timers.contains(&id);
                    ensure!(
                        at.table.timers_of(&timer.lease).iter().all(|other| is_named(other.id)),
                        "ends {timer:?} without listing the lease's other timers (protocol A2)"
                    );
                }
            }
            Observation::KeptAlive(keep, results) => {
                for (lease, result) in keep.leases.iter().zip(*results) {
                    self.check_renewal(at, lease, result)?;
                }
            }
            Observation::Queried { result: QueryResult::Lease(status), .. } => {
                self.check_time_left(at, &status.info.lease, status.expires_in_ms)?;
            }
            _ => {}
        }
        Ok(())
    }
}

impl Timers {
    fn check_hiding(&mut self, at: &Context) -> Result<()> {
        let is_catching_up = at.node.is_catching_up();
        let mut incarnations = Vec::from_iter(at.node.heard.incarnations.keys().copied());
        for timer in at.table.shortest_timers() {
            if !incarnations.contains(&timer.id.incarnation) {
                incarnations.push(timer.id.incarnation);
            }
        }

        for incarnation in incarnations {
            let hidden_ttl = at.table.hidden_ttl(incarnation);
            let before = self.hidden_ttls.insert(incarnation, hidden_ttl).unwrap_or(0);
            if at.node.is_alive(incarnation) {
                ensure!(hidden_ttl == 0, "hides timers of the live {incarnation} (protocol A1)");
                continue;
            }

            let silence_ms = at.node.heard.silence_ms(incarnation, at.node.now_ms);
            let expired_ttl = silence_ms.saturating_sub(SILENCE_EXTRA_MS);
            let is_ahead = at.node.heard.is_ahead(incarnation, at.table.version());
            let may_lack_ends = at.node.is_serving && (is_ahead || is_catching_up);
            ensure!(
                hidden_ttl == expired_ttl || (may_lack_ends && hidden_ttl > expired_ttl),
                "hides the timers of {incarnation} up to a TTL of {hidden_ttl} ms, after a silence \
                 of {silence_ms} ms (protocol A1)"
            );
            ensure!(
                !may_lack_ends || hidden_ttl >= before,
                "shows timers of {incarnation} again, although it may lack their ends (protocol A2)"
            );
            let awaits_first = at.node.is_serving && is_ahead && !at.table.has_timers(incarnation);
            ensure!(
                !awaits_first || hidden_ttl == u64::MAX,
                "would show the first timers of {incarnation}, although it may lack their ends \
                 (protocol A2)"
            );
        }
        Ok(())
    }

    fn run_for(&mut self, at: &Context, timer: OpId, ttl_ms: u64) {
        let end_ms = self.ends_ms.entry(timer).or_default();
        self.by_end.remove(&(*end_ms, timer));
        *end_ms = (at.node.now_ms + ttl_ms + TIMER_EXTRA_MS).max(*end_ms);
        self.by_end.insert((*end_ms, timer));
    }

    /// Returns this incarnation's own timer for a lease, and when it runs out.
    fn own_timer(&self, at: &Context, lease: &LeaseId) -> Option<(OpId, u64)> {
        let timers = counting_timers(at.table, lease);
        timers.iter().find_map(|timer| Some((timer.id, *self.ends_ms.get(&timer.id)?)))
    }

    fn check_renewal(
        &mut self,
        at: &Context,
        lease: &LeaseId,
        result: &Result<KeepAliveReply, Rejection>,
    ) -> Result<()> {
        let (Ok(_), Some(terms)) = (result, terms(at.table, lease)) else { return Ok(()) };
        let Some((timer, end_ms)) = self.own_timer(at, lease) else {
            bail!("accepts a keep-alive of {lease} without running a timer (protocol A2)");
        };
        ensure!(at.node.now_ms < end_ms, "renews {timer} after it has run out (protocol A2)");
        self.run_for(at, timer, terms.ttl_ms);
        Ok(())
    }

    fn check_time_left(&self, at: &Context, lease: &LeaseId, left_ms: u64) -> Result<()> {
        let Some((_, end_ms)) = self.own_timer(at, lease) else { return Ok(()) };
        // A query is no step, so it may come a little later than the last one.
        let expected_ms = end_ms.saturating_sub(at.node.now_ms + TIMER_EXTRA_MS);
        ensure!(
            left_ms <= expected_ms,
            "says that {lease} expires in {left_ms} ms instead of {expected_ms} ms (protocol A2)"
        );
        Ok(())
    }

    fn check_end(&self, at: &Context, timer: &LeaseTimer) -> Result<()> {
        let is_due = match self.ends_ms.get(&timer.id) {
            Some(end_ms) => at.node.now_ms >= *end_ms,
            None => is_abandoned(at, timer),
        };
        ensure!(
            is_due || (!at.node.is_ticking && may_reuse(at, &timer.lease)),
            "ends {timer:?} too early, or although that is another node's task (protocol A2)"
        );
        Ok(())
    }

    fn check_none_is_overdue(&mut self, at: &Context, is_unfinished: bool) -> Result<()> {
        if is_unfinished && self.ends_ms.len() >= ENDED_LEN_MAX {
            return Ok(());
        }
        while let Some((end_ms, timer)) = self.by_end.first().copied()
            && end_ms <= at.node.now_ms
        {
            ensure!(at.table.timer(timer).is_none(), "lets {timer} run too long (protocol A2)");
            self.by_end.pop_first();
            self.ends_ms.remove(&timer);
        }
        for timer in at.table.shortest_timers() {
            ensure!(
                is_unfinished || !is_abandoned(at, timer),
                "does not end the abandoned {timer:?} (protocol A2)"
            );
        }
        Ok(())
    }
}

fn check_start(at: &Context, timer: &LeaseTimer) -> Result<()> {
    let lease = &timer.lease;
    if timer.origin.id == timer.id {
        let is_unused =
            at.table.timers_of(lease).is_empty() && at.table.bound_to(lease, 1).is_empty();
        ensure!(is_unused, "creates {lease} over the remains of an older lease (protocol A2)");
        return Ok(());
    }

    let standing = standing(at.table, lease);
    ensure!(
        standing == LeaseStanding::Live,
        "revives {lease}, which is {standing:?} (protocol A2)"
    );
    let terms_of = |it: &LeaseTimer| (it.origin, it.ttl_ms, it.credential.clone());
    ensure!(
        terms(at.table, lease).is_some_and(|terms| terms_of(terms) == terms_of(timer)),
        "starts {timer:?} with other terms than its lease has (protocol A2)"
    );
    Ok(())
}

/// Returns whether this node has to end a timer whose own incarnation never will.
fn is_abandoned(at: &Context, timer: &LeaseTimer) -> bool {
    let owner = timer.id.incarnation;
    let is_predecessor = owner.node == at.node.me.node && owner != at.node.me;
    let inherits = at.node.contacts.removed.contains(&owner.node) && at.node.is_lowest();
    (is_predecessor || inherits)
        && owner != at.node.me
        && !at.table.is_active(timer)
        && at.node.is_serving
        && !at.node.is_catching_up()
}

/// Returns whether this node may clear a lease, so that a client can use its id again.
pub fn may_reuse(at: &Context, lease: &LeaseId) -> bool {
    let is_generated = OpId::parse(lease.as_str()).is_some();
    !is_generated && standing(at.table, lease) != LeaseStanding::Live && at.node.has_majority()
}
