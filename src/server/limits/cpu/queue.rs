//! Decides who gets the next *turn*, which is one poll of a connection at a busy server.
//!
//! A *tenant* is a credential or, for clients without one, an address. In order of arrival, a
//! tenant with 1,000 waiting requests would get 1,000 times the CPU of a tenant with one. The queue
//! instead adds up the time that each tenant's turns have taken, and serves the tenant that has
//! used the least. If A's turns take 9 ms and B's take 1 ms, B gets nine turns for each of A's.
//!
//! A tenant must not save up time while it is idle, so it resumes no lower than the *virtual time*,
//! which follows the usage of those that are being served. This is start-time fair queueing (Goyal,
//! Vin and Cheng, 1996).
//!
//! The queue chooses in this way twice: first a [`WorkClass`], and then a tenant within that class.
//! Among that tenant's waiters, the oldest goes first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use crate::limits::Tenant;

/// The classes of work. Those that have waiters get equal shares of the time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkClass {
    /// All requests that are in no other class, including keep-alives.
    Request,
    /// A connection that has not authenticated yet, including its TLS handshake.
    Opening,
    /// Events, messages, the pieces of a backup, and the first entries of a watch's initial state.
    Stream,
    /// A request whose cost grows with the data, such as a long list.
    Bulk,
    /// The rest of a watch's initial state. It is never rejected and can pile up, so it has its own
    /// class, where it does not delay bulk requests.
    State,
}

/// The work of one tenant in one class.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    pub class: WorkClass,
    pub tenant: Tenant,
}

/// The order of the waiters within a flow. Work that needs many turns keeps its `first_wait`, so
/// that the oldest finishes first. Otherwise all would advance together, and all would finish late.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Seniority {
    /// The time at which the work first had to wait.
    pub first_wait: Instant,
    /// A unique number that breaks ties.
    pub sequence: u64,
}

/// The waiters of all flows.
///
/// - A class or a tenant is *ready* (can be chosen) exactly as long as it has a waiter, so
///   whichever is chosen has a waiter for the turn.
/// - `waiters` has no empty flows, so the queue is empty when that map is.
pub struct FairQueue<Waiter> {
    /// The competition among the classes.
    classes: FairShares<WorkClass>,
    /// The competition among the tenants within each class.
    tenants: BTreeMap<WorkClass, FairShares<Tenant>>,
    waiters: BTreeMap<Flow, BTreeMap<Seniority, Waiter>>,
}

impl<Waiter> FairQueue<Waiter> {
    pub fn new() -> Self {
        Self { classes: FairShares::new(), tenants: BTreeMap::new(), waiters: BTreeMap::new() }
    }

    pub fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    pub fn contains(&self, flow: &Flow, seniority: Seniority) -> bool {
        self.waiters.get(flow).is_some_and(|waiters| waiters.contains_key(&seniority))
    }

    /// Returns the waiters of a flow, beginning with the next one.
    pub fn waiters_of(&self, flow: &Flow) -> impl Iterator<Item = &Waiter> {
        self.waiters.get(flow).into_iter().flat_map(BTreeMap::values)
    }

    /// Adds a waiter, whose seniority must be unique within its flow.
    pub fn push(&mut self, flow: &Flow, seniority: Seniority, waiter: Waiter) {
        // With its first waiter, a flow begins to compete for turns.
        if !self.waiters.contains_key(flow) {
            self.classes.set_ready(&flow.class);
            self.tenants_of(flow.class).set_ready(&flow.tenant);
        }

        let replaced = self.waiters.entry(flow.clone()).or_default().insert(seniority, waiter);
        debug_assert!(replaced.is_none(), "two waiters of {flow:?} have seniority {seniority:?}");
    }

    /// Removes the waiter whose turn is next.
    pub fn pop(&mut self) -> Option<Waiter> {
        let class = self.classes.choose()?;
        let tenant = self.tenants_of(class).choose().expect("a ready class has a ready tenant");
        let flow = Flow { class, tenant };

        let oldest = *self.waiters[&flow].keys().next().expect("a ready tenant has a waiter");
        self.remove(&flow, oldest)
    }

    /// Removes a waiter. Returns `None` if the waiter has already left the queue.
    pub fn remove(&mut self, flow: &Flow, seniority: Seniority) -> Option<Waiter> {
        let waiters = self.waiters.get_mut(flow)?;
        let waiter = waiters.remove(&seniority)?;
        if waiters.is_empty() {
            self.end_flow(flow);
        }
        Some(waiter)
    }

    /// Takes a flow without waiters out of the competition, and also its class if no other tenant
    /// waits there.
    fn end_flow(&mut self, flow: &Flow) {
        self.waiters.remove(flow);

        let tenants = self.tenants_of(flow.class);
        let was_ready = tenants.set_idle(&flow.tenant);
        debug_assert!(was_ready, "{flow:?} had a waiter, but was not ready");
        if tenants.ready.is_empty() {
            self.classes.set_idle(&flow.class);
        }

        debug_assert_eq!(
            self.classes.ready.is_empty(),
            self.waiters.is_empty(),
            "{} classes are ready for {} waiting flows",
            self.classes.ready.len(),
            self.waiters.len(),
        );
    }

    /// Records the time that a turn has taken.
    pub fn charge(&mut self, flow: &Flow, time: Duration) {
        self.classes.charge(&flow.class, time);
        self.tenants_of(flow.class).charge(&flow.tenant, time);
    }

    /// Forgets the idle tenants whose usage no longer matters, so that many addresses cannot grow
    /// the queue.
    pub fn forget_idle(&mut self) {
        self.tenants.values_mut().for_each(FairShares::forget_idle);
    }

    fn tenants_of(&mut self, class: WorkClass) -> &mut FairShares<Tenant> {
        self.tenants.entry(class).or_insert_with(FairShares::new)
    }
}

/// The time that each competitor has used. The ready competitor that has used the least is next.
///
/// - Each element of `ready` has the same time as its competitor has in `used`, because that time
///   is the key by which the element is found again.
/// - `virtual_time` never decreases.
struct FairShares<Competitor> {
    /// The usage at which a new or returning competitor starts. It follows the usage of the
    /// competitor that was chosen last, so a newcomer is served soon, but has saved nothing up.
    virtual_time: Duration,
    used: BTreeMap<Competitor, Duration>,
    /// The competitors that have waiters, ordered by the time that they have used.
    ready: BTreeSet<(Duration, Competitor)>,
}

impl<Competitor: Clone + Ord> FairShares<Competitor> {
    fn new() -> Self {
        Self { virtual_time: Duration::ZERO, used: BTreeMap::new(), ready: BTreeSet::new() }
    }

    /// Lets a competitor be chosen, unless it is already ready.
    fn set_ready(&mut self, competitor: &Competitor) {
        let used = self.used.entry(competitor.clone()).or_default();
        if self.ready.contains(&(*used, competitor.clone())) {
            return;
        }

        // Time that the competitor left to the others while it was idle cannot be claimed later.
        *used = self.virtual_time.max(*used);
        self.ready.insert((*used, competitor.clone()));
    }

    /// Stops a competitor from being chosen, and returns whether it was ready.
    fn set_idle(&mut self, competitor: &Competitor) -> bool {
        let Some(used) = self.used.get(competitor) else { return false };
        self.ready.remove(&(*used, competitor.clone()))
    }

    /// Returns the competitor whose turn is next, and advances the virtual time to its usage.
    fn choose(&mut self) -> Option<Competitor> {
        let (used, competitor) = self.ready.first()?;
        self.virtual_time = self.virtual_time.max(*used);
        Some(competitor.clone())
    }

    /// Adds the time of a turn to the usage of a competitor.
    fn charge(&mut self, competitor: &Competitor, time: Duration) {
        // The usage is part of the key in `ready`, so the competitor has to be inserted again.
        let was_ready = self.set_idle(competitor);
        let used = self.used.entry(competitor.clone()).or_insert(self.virtual_time);
        *used += time;

        if was_ready {
            self.ready.insert((*used, competitor.clone()));
        } else {
            // The competitor has no waiter left, so it may never be chosen at its new usage, and
            // `choose` would not advance the virtual time for this turn. An endless series of
            // newcomers with one turn each would all start at the same virtual time, and starve
            // everybody who is ahead of it. So advance it here, by what each known competitor would
            // have used if all had shared this turn equally.
            self.virtual_time += time / self.used.len() as u32;
        }
    }

    fn forget_idle(&mut self) {
        // When nobody waits, there is no competition, and past usage no longer matters.
        if self.ready.is_empty() {
            self.used.clear();
        }

        // An idle competitor that is not ahead of the virtual time would resume there anyway.
        self.used.retain(|competitor, used| {
            *used > self.virtual_time || self.ready.contains(&(*used, competitor.clone()))
        });
        debug_assert!(
            self.ready.len() <= self.used.len(),
            "{} competitors are ready, but only {} are known",
            self.ready.len(),
            self.used.len(),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flow(class: WorkClass, name: &str) -> Flow {
        Flow { class, tenant: Tenant::Credential(name.parse().unwrap()) }
    }

    fn seniority(sequence: u64) -> Seniority {
        Seniority { first_wait: Instant::now(), sequence }
    }

    /// Adds 100 waiters whose turns each take this many milliseconds.
    fn flood(queue: &mut FairQueue<(Flow, u64)>, flow: &Flow, cost_ms: u64) {
        for number in 0..100 {
            queue.push(flow, seniority(number), (flow.clone(), cost_ms));
        }
    }

    /// Gives out turns, and returns how many of them one flow got.
    fn turns_of(queue: &mut FairQueue<(Flow, u64)>, wanted: &Flow, turns: usize) -> usize {
        let mut count = 0;
        for _ in 0..turns {
            let (flow, cost_ms) = queue.pop().unwrap();
            queue.charge(&flow, Duration::from_millis(cost_ms));
            queue.forget_idle();
            count += usize::from(flow == *wanted);
        }
        count
    }

    #[test]
    fn credentials_get_equal_time_and_save_none_up_while_they_are_idle() {
        let mut queue = FairQueue::new();
        let heavy = flow(WorkClass::Request, "heavy");
        flood(&mut queue, &heavy, 9);
        assert_eq!(turns_of(&mut queue, &heavy, 50), 50);

        flood(&mut queue, &flow(WorkClass::Request, "light"), 1);
        assert_eq!(turns_of(&mut queue, &heavy, 50), 5);
    }

    #[test]
    fn the_bulk_work_of_many_credentials_gets_only_one_share() {
        let mut queue = FairQueue::new();
        for name in ["a", "b", "c", "d"] {
            flood(&mut queue, &flow(WorkClass::Bulk, name), 1);
        }
        let small = flow(WorkClass::Request, "a");
        flood(&mut queue, &small, 1);
        assert_eq!(turns_of(&mut queue, &small, 100), 50);
    }

    #[test]
    fn newcomers_do_not_starve_a_tenant() {
        let mut queue = FairQueue::new();
        let regular = flow(WorkClass::Opening, "regular");
        flood(&mut queue, &regular, 1);
        let mut turns = 0;
        for number in 0..100 {
            let newcomer = flow(WorkClass::Opening, &format!("new-{number}"));
            queue.push(&newcomer, seniority(0), (newcomer.clone(), 1));
            turns += turns_of(&mut queue, &regular, 1);
        }
        assert!(turns > 3, "{turns}");
    }

    #[test]
    fn a_tenant_whose_waiters_have_left_is_forgotten() {
        let mut queue = FairQueue::new();
        let flow = flow(WorkClass::Bulk, "a");
        let seniority = seniority(0);
        queue.push(&flow, seniority, ());
        assert_eq!(queue.remove(&flow, seniority), Some(()));
        assert_eq!(queue.pop(), None);

        queue.forget_idle();
        assert!(queue.is_empty() && queue.tenants_of(WorkClass::Bulk).used.is_empty());
    }
}
