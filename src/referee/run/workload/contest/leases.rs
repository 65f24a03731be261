//! Plans a name under a lease: the creation of the lease, the registration, and the keep-alives.
//!
//! Some contested names have such a lease. In addition, every node gets a *short lease* for each
//! fault. A short lease is kept alive from just before the fault for several times its TTL, which
//! exposes a node that acknowledges keep-alives that it cannot honour.

use std::ops::RangeInclusive;
use std::time::Duration;

use quorate_api::NodeId;

use super::planning::registration;
use crate::run::workload::agenda::Agenda;
use crate::shared::history::Operation;

const SHORT_LEASE_TTL_MS: u64 = 1_000;
const SHORT_LEASE_KEEP_ALIVE_PERIOD: Duration = Duration::from_millis(250);
/// The time for which a short lease is kept alive.
const SHORT_LEASE_TIME: Duration = Duration::from_millis(4_000);

/// A lease with a single name, and the times of its keep-alives.
pub struct PlannedLease<'a> {
    pub id: &'a str,
    pub name: &'a str,
    pub owner: &'a str,
    pub ttl_ms: u64,
    pub keep_alive_period: Duration,
    /// The time since the start of the run at which the keep-alives stop.
    pub keep_alive_until: Duration,
}

impl PlannedLease<'_> {
    /// Plans the creation and the registration within `window`, and then the keep-alives.
    pub fn plan(&self, agenda: &mut Agenda, node: NodeId, window: RangeInclusive<Duration>) {
        let (at, until) = window.into_inner();

        // One client sends both operations, in the order of their times.
        let create =
            Operation::CreateLease { lease: self.id.to_owned(), ttl_ms: self.ttl_ms, result: None };
        agenda.add(node, create, at..=until);
        let just_after = at + Duration::from_millis(1);
        agenda.add(node, registration(self.name, self.owner, Some(self.id)), just_after..=until);

        // A keep-alive that is late is dropped when the next one is due.
        let mut due = at + self.keep_alive_period;
        while due < self.keep_alive_until {
            let keep_alive =
                Operation::KeepAlive { lease: self.id.to_owned(), seen: Vec::new(), result: None };
            agenda.add(node, keep_alive, due..=due + self.keep_alive_period);
            due += self.keep_alive_period;
        }
    }
}

pub fn plan_short_lease(agenda: &mut Agenda, fault_id: u64, node: NodeId, at: Duration) {
    let name = format!("session-{fault_id}-{node}");
    let lease = PlannedLease {
        id: &name,
        name: &name,
        owner: "holder",
        ttl_ms: SHORT_LEASE_TTL_MS,
        keep_alive_period: SHORT_LEASE_KEEP_ALIVE_PERIOD,
        keep_alive_until: at + SHORT_LEASE_TIME,
    };
    lease.plan(agenda, node, at..=at + SHORT_LEASE_KEEP_ALIVE_PERIOD);
}
