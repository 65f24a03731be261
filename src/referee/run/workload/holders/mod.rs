//! Clients that hold names under leases, as an application holds a lock.
//!
//! Each client creates a lease, attaches names and a membership to it, and keeps it alive through
//! any node. While it is certain that it holds its names, it writes to the resources that they
//! guard. It then lets the lease expire, revokes it, or releases its names, and starts over.
//!
//! The client also misbehaves on purpose:
//!
//! - Long after an expiry, it writes again like a process that was paused. Fencing must reject such
//!   a *late write* once a new owner has written.
//! - It uses expired and revoked leases. Such a *late call* must not revive the lease.
//! - It acts as an operator, and force-deletes one of its own entries. It keeps assuming that it
//!   holds the entry until the digest of a keep-alive reveals the loss (protocol H1).
//!
//! A client does no I/O. Its caller asks [`HoldingClient::next`] for a step, performs the step, and
//! passes the result to [`HoldingClient::learn`]. Given the same seed, results and times, a client
//! performs the same operations. All times are measured from the start of the run.
//!
//! - this file: the series of leases, and all random choices
//! - [`lease`]: what a client knows about its current lease and the lease's entries

mod lease;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::time::Duration;

use quorate_api::NodeId;
use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

use self::lease::{HeldLease, LeaseFate};
use super::generator::client_rng;
use super::used_keys::UsedKeys;
use crate::shared::history::{EndResult, Operation};
use crate::shared::system::{Capabilities, Completion};

/// Prefix of every name and group of a holder.
pub const PREFIX: &str = "lock-";
/// Number of names that the holders compete for at any time.
const NAMES: u64 = 2;
/// The time after which these names are replaced, so that the history of each name stays short.
const NAME_ROTATION_PERIOD: Duration = Duration::from_secs(6);
/// The TTLs that a lease chooses from. The first is the minimum that the server allows.
const TTLS_MS: [u64; 4] = [1_000, 1_200, 1_500, 2_500];
/// The time for which a lease is used beyond its first TTL, so that it depends on its keep-alives.
const EXTRA_LIFETIME_MS: Range<u64> = 500..3_000;
/// One in this many keep-alives goes to a random node.
const RANDOM_NODE_EVERY: u64 = 3;
/// Interval between the late writes of a paused holder, starting when its lease may have expired.
const LATE_WRITE_PERIOD: Duration = Duration::from_millis(1_200);
/// Number of late writes for each name. There are several, because the holder has not noticed the
/// expiry.
const LATE_WRITES: u32 = 3;
/// The time between two leases.
const PAUSE: Duration = Duration::from_millis(150);
/// Time to wait if there is nothing to do.
const IDLE: Duration = Duration::from_millis(15);
/// An arbitrary offset that keeps the seeds of the holders apart from those of the random clients.
const RNG_OFFSET: u64 = 77;

/// The next thing that a holder wants its caller to do.
#[derive(Clone, Debug, PartialEq)]
pub enum HolderStep {
    /// An operation whose result the holder needs for its next step.
    Call {
        operation: Operation,
        node: NodeId,
    },
    Write(FencedWrite),
    Wait(Duration),
}

/// A write to the resource that a name guards.
#[derive(Clone, Debug, PartialEq)]
pub struct FencedWrite {
    pub name: String,
    pub owner: String,
    pub token: String,
}

pub struct HoldingClient {
    id: u64,
    /// The node that gets all operations, except for some keep-alives.
    home: NodeId,
    nodes: Vec<NodeId>,
    capabilities: Capabilities,
    rng: Xoshiro256PlusPlus,
    leases_made: u64,
    /// The current lease, or `None` between two leases.
    tenure: Option<Tenure>,
    /// Time before which no new lease begins.
    rest_until: Duration,
    late_writes: Vec<LateStep>,
    late_calls: Vec<LateStep>,
    /// The group of the latest lease, if the system has groups.
    latest_group: Option<String>,
    used: UsedKeys,
}

/// A lease, and what the client has decided to do with it.
struct Tenure {
    lease: HeldLease,
    /// The time at which one of the entries is force-deleted, if that is still to come.
    force_delete_at: Option<Duration>,
    /// The time at which the client stops using the lease.
    ends_at: Duration,
    ending: Ending,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    /// Stops the keep-alives without a word, like a process that is paused.
    Expire,
    Revoke,
    /// Releases the names one by one. The lease then expires with only a membership attached.
    Release,
}

/// A step on behalf of a former lease.
struct LateStep {
    due: Duration,
    step: HolderStep,
}

impl HoldingClient {
    pub fn new(
        id: u64,
        home: NodeId,
        nodes: Vec<NodeId>,
        capabilities: Capabilities,
        seed: u64,
    ) -> Self {
        Self {
            id,
            home,
            nodes,
            capabilities,
            rng: client_rng(seed, id + RNG_OFFSET),
            leases_made: 0,
            tenure: None,
            rest_until: Duration::ZERO,
            late_writes: Vec::new(),
            late_calls: Vec::new(),
            latest_group: None,
            used: UsedKeys::default(),
        }
    }

    /// Returns the most urgent step. Pass the result of a call to [`learn`](Self::learn).
    pub fn next(&mut self, now: Duration) -> HolderStep {
        if let Some(index) = self.late_writes.iter().position(|late| late.due <= now) {
            return self.late_writes.swap_remove(index).step;
        }
        if let Some(index) = self.late_calls.iter().position(|late| late.due <= now) {
            return self.late_calls.remove(index).step;
        }

        let Some(tenure) = &mut self.tenure else {
            if now < self.rest_until {
                return HolderStep::Wait(IDLE);
            }
            return self.begin_tenure(now);
        };
        if now >= tenure.ends_at {
            return self.wind_down(now);
        }

        let lease = &mut tenure.lease;
        if lease.is_keep_alive_due(now) {
            let is_random_turn = (lease.keep_alives_sent() + 1).is_multiple_of(RANDOM_NODE_EVERY);
            if is_random_turn && self.nodes.len() > 1 {
                return lease.keep_alive(random_node(&self.nodes, &mut self.rng));
            }
            return lease.keep_alive(self.home);
        }

        // There is only one attempt, even if the lease has no entry at that time.
        if self.capabilities.tokens && tenure.force_delete_at.is_some_and(|at| at <= now) {
            tenure.force_delete_at = None;
            if let Some(step) = lease.force_delete() {
                return step;
            }
        }

        lease.use_entries(self.capabilities, now).unwrap_or(HolderStep::Wait(IDLE))
    }

    /// Decides the whole life of a new lease, and returns the step that creates it.
    fn begin_tenure(&mut self, now: Duration) -> HolderStep {
        self.leases_made += 1;
        let id = format!("holder-{}-{}", self.id, self.leases_made);
        let ttl_ms = TTLS_MS[self.rng.random_range(0..TTLS_MS.len())];
        let ttl = Duration::from_millis(ttl_ms);

        // All holders derive their keys from the time, so they compete without coordination.
        let epoch = now.as_secs() / NAME_ROTATION_PERIOD.as_secs();
        let names = self.choose_names(epoch);
        self.used.names.extend(names.iter().cloned());
        if self.capabilities.groups {
            let group = format!("{PREFIX}holders-{}", epoch + 1);
            self.used.groups.insert(group.clone());
            self.latest_group = Some(group);
        }

        let ending = match self.rng.random_range(0..10) {
            0..6 => Ending::Expire,
            6..8 => Ending::Revoke,
            _ => Ending::Release,
        };
        let ends_at = now + ttl + Duration::from_millis(self.rng.random_range(EXTRA_LIFETIME_MS));
        let force_delete_at = if self.rng.random_ratio(1, 3) { Some(now + ttl / 2) } else { None };

        let group = self.latest_group.clone();
        let lease = HeldLease::new(id.clone(), self.home, ttl, names, group, now);
        self.tenure = Some(Tenure { lease, force_delete_at, ends_at, ending });
        self.call_at_home(Operation::CreateLease { lease: id, ttl_ms, result: None })
    }

    /// Chooses one or both names of an epoch, in random order. Epoch 0 has `lock-1` and `lock-2`,
    /// epoch 1 has `lock-3` and `lock-4`, and so on.
    fn choose_names(&mut self, epoch: u64) -> Vec<String> {
        let first = self.rng.random_range(0..NAMES);
        let count = self.rng.random_range(1..=NAMES);

        let mut names = Vec::new();
        for index in first..first + count {
            let number = epoch * NAMES + index % NAMES + 1;
            names.push(format!("{PREFIX}{number}"));
        }
        names
    }

    /// Returns the next step towards the end of the current lease.
    fn wind_down(&mut self, now: Duration) -> HolderStep {
        let tenure = self.tenure.as_mut().expect("only called while a lease is held");
        if tenure.ending == Ending::Release
            && let Some(release) = tenure.lease.release_a_name()
        {
            return release;
        }

        let Tenure { lease, ending, .. } = self.end_tenure(now);
        match ending {
            Ending::Expire => {
                self.plan_late_steps_after_expiry(&lease);
                HolderStep::Wait(IDLE)
            }
            Ending::Revoke => {
                self.call_at_home(Operation::Revoke { lease: lease.id, result: None })
            }
            Ending::Release => HolderStep::Wait(IDLE),
        }
    }

    /// Forgets the current lease. It gets no more keep-alives, so its entries will expire.
    fn end_tenure(&mut self, now: Duration) -> Tenure {
        self.rest_until = now + PAUSE;
        self.tenure.take().expect("only called while a lease is held")
    }

    /// Plans the late writes for a lease that is left to expire. Every second lease also gets a
    /// late keep-alive.
    fn plan_late_steps_after_expiry(&mut self, lease: &HeldLease) {
        if self.capabilities.tokens {
            for write in lease.possible_writes() {
                for nth in 1..=LATE_WRITES {
                    let due = lease.certain_until() + LATE_WRITE_PERIOD * nth;
                    self.late_writes.push(LateStep { due, step: HolderStep::Write(write.clone()) });
                }
            }
        }

        // Any node will do, because even a partitioned node that missed the expiry must reject it.
        if self.leases_made.is_multiple_of(2) {
            let due = lease.certain_until() + LATE_WRITE_PERIOD * LATE_WRITES;
            let node = random_node(&self.nodes, &mut self.rng);
            let step = HolderStep::Call { operation: late_keep_alive(&lease.id), node };
            self.late_calls.push(LateStep { due, step });
        }
    }

    /// Plans a join and a keep-alive under a lease that was just revoked.
    fn plan_late_calls_after_revocation(&mut self, lease: &str, now: Duration) {
        if let Some(group) = self.latest_group.clone() {
            let member = lease.to_owned();
            let join =
                Operation::Join { group, member, lease: Some(lease.to_owned()), result: None };
            self.late_calls.push(LateStep { due: now, step: self.call_at_home(join) });
        }

        let keep_alive = self.call_at_home(late_keep_alive(lease));
        self.late_calls.push(LateStep { due: now, step: keep_alive });
    }

    /// Processes the result of an operation that was sent at `sent`.
    pub fn learn(
        &mut self,
        operation: &Operation,
        completion: &Completion,
        sent: Duration,
        now: Duration,
    ) {
        if let Completion::Ok(Operation::Revoke { lease, result: Some(EndResult::Now) }) =
            completion
        {
            self.plan_late_calls_after_revocation(lease, now);
        }

        // The result of a late call says nothing about the current lease.
        let Some(Tenure { lease, .. }) = &mut self.tenure else { return };
        if operation.lease().is_some_and(|id| id != lease.id) {
            return;
        }

        if lease.learn(operation, completion, sent, now) == LeaseFate::Abandon {
            self.end_tenure(now);
        }
    }

    pub fn into_used_keys(self) -> UsedKeys {
        self.used
    }

    fn call_at_home(&self, operation: Operation) -> HolderStep {
        HolderStep::Call { operation, node: self.home }
    }
}

fn random_node(nodes: &[NodeId], rng: &mut Xoshiro256PlusPlus) -> NodeId {
    nodes[rng.random_range(0..nodes.len())]
}

fn late_keep_alive(lease: &str) -> Operation {
    Operation::KeepAlive { lease: lease.to_owned(), seen: Vec::new(), result: None }
}
