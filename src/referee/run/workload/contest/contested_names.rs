//! *Contested names* look for split brain: a name that is granted on both sides of a partition.
//!
//! When a fault begins and the nodes are partitioned, two owners register the same four new names.
//! Alice uses a node on the smallest side, and Bob uses a node that her writes cannot reach. Both
//! read the names during the fault and after it, and otherwise leave them alone.
//!
//! The four names cover both orders of the owners, each with and without a lease. The lease is kept
//! alive beyond the fault, so that its owner can be notified if it has lost the name.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::NodeId;

use super::leases::PlannedLease;
use super::planning::{FaultTimes, in_turn, plan_read, registration};
use crate::run::workload::agenda::Agenda;
use crate::shared::conventions::CONTESTED;
use crate::shared::faults::active::ActiveFaults;
use crate::shared::system::Capabilities;

/// The way in which each of the names in [`CONTESTED`] is registered, if that is possible.
const VARIANTS: [Variant; CONTESTED.len()] = [
    Variant { is_bob_first: false, has_lease: false },
    Variant { is_bob_first: false, has_lease: true },
    Variant { is_bob_first: true, has_lease: false },
    Variant { is_bob_first: true, has_lease: true },
];

/// Time between the two registrations of a name, so that the first owner does not know of the
/// second, even in a one-way partition.
const HEAD_START: Duration = Duration::from_millis(100);
/// Time from one name of a partition to the next.
const STAGGER: Duration = Duration::from_millis(50);
/// The times at which a name is read during a fault, in percent of the fault's length.
const READS_PERCENT: [u32; 2] = [45, 80];
/// The times at which a name is read after the end of a fault.
const READS_AFTER: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(2)];

const LEASE_TTL_MS: u64 = 3_000;
const KEEP_ALIVE_PERIOD: Duration = Duration::from_millis(600);
/// The time for which a lease is kept alive after the end of the fault.
const KEEP_ALIVE_AFTER: Duration = Duration::from_millis(3_000);

pub struct ContestedNames {
    nodes: Vec<NodeId>,
    capabilities: Capabilities,
    /// The names of each fault, by its id.
    pub by_fault: BTreeMap<u64, Vec<ContestedName>>,
    /// The number of faults so far that had contested names.
    partitions: usize,
}

pub struct ContestedName {
    pub name: String,
    pub nodes: OwnerNodes,
}

/// The nodes at which the two owners register a name. Alice's writes cannot reach Bob's node.
#[derive(Clone, Copy)]
pub struct OwnerNodes {
    pub alice: NodeId,
    pub bob: NodeId,
}

#[derive(Clone, Copy)]
struct Variant {
    is_bob_first: bool,
    has_lease: bool,
}

impl ContestedNames {
    pub fn new(nodes: Vec<NodeId>, capabilities: Capabilities) -> Self {
        Self { nodes, capabilities, by_fault: BTreeMap::new(), partitions: 0 }
    }

    /// Plans the names of a fault that has just begun, if the active faults partition the nodes.
    pub fn plan_contests(
        &mut self,
        agenda: &mut Agenda,
        fault_id: u64,
        active: &ActiveFaults,
        times: FaultTimes,
    ) {
        let contested = self.choose_names(active);
        if contested.is_empty() {
            return;
        }
        self.partitions += 1;

        for (index, name) in contested.iter().enumerate() {
            let variant = self.feasible_variant(VARIANTS[index], name.nodes, active);
            let first_at = times.began + STAGGER * index as u32;
            name.plan(agenda, variant, first_at, times);
        }
        self.by_fault.entry(fault_id).or_default().extend(contested);
    }

    pub fn plan_reads_after(&self, agenda: &mut Agenda, fault_id: u64, ended: Duration) {
        let Some(contested) = self.by_fault.get(&fault_id) else { return };
        for ContestedName { name, nodes } in contested {
            for node in [nodes.alice, nodes.bob] {
                for delay in READS_AFTER {
                    plan_read(agenda, node, name, ended + delay);
                }
            }
        }
    }

    /// Returns the names for the next partition with their nodes, or none without a partition.
    fn choose_names(&self, active: &ActiveFaults) -> Vec<ContestedName> {
        // The nodes take turns, which continue from one partition to the next.
        let first_turn = self.partitions * CONTESTED.len();

        let mut contested = Vec::new();
        for (turn, base_name) in (first_turn..).zip(CONTESTED) {
            let Some(nodes) = self.choose_nodes(active, turn) else { break };
            let name = match self.partitions + 1 {
                1 => base_name.to_owned(),
                partition => format!("{base_name}-{partition}"),
            };
            contested.push(ContestedName { name, nodes });
        }
        contested
    }

    /// Chooses a node on the smallest side for Alice, and for Bob a node on the largest side that
    /// her writes cannot reach. Returns `None` if there is no partition.
    ///
    /// Sides may overlap, so a node's side is its *audience*: the nodes that its writes spread to.
    fn choose_nodes(&self, active: &ActiveFaults, turn: usize) -> Option<OwnerNodes> {
        let side_size = |node: &NodeId| active.audience(*node).len();
        let mut live = self.nodes.clone();
        live.retain(|node| active.is_up(*node));

        let smallest = live.iter().map(side_size).min()?;
        let mut for_alice = live.clone();
        for_alice.retain(|node| side_size(node) == smallest);
        let alice = in_turn(&for_alice, turn);

        let audience = active.audience(alice);
        let mut for_bob = live;
        for_bob.retain(|node| !audience.contains(node));
        let largest = for_bob.iter().map(side_size).max()?;
        for_bob.retain(|node| side_size(node) == largest);
        Some(OwnerNodes { alice, bob: in_turn(&for_bob, turn) })
    }

    /// Adapts a variant to the system and to the partition.
    fn feasible_variant(
        &self,
        wanted: Variant,
        nodes: OwnerNodes,
        active: &ActiveFaults,
    ) -> Variant {
        // In a one-way partition, Alice would learn of Bob's registration, so she has to be first.
        let alice_hears_bob = active.audience(nodes.bob).contains(&nodes.alice);
        Variant {
            is_bob_first: wanted.is_bob_first && !alice_hears_bob,
            has_lease: wanted.has_lease && self.capabilities.leases,
        }
    }
}

impl ContestedName {
    /// Plans both registrations, the first of them at `first_at`, and the reads during the fault.
    fn plan(&self, agenda: &mut Agenda, variant: Variant, first_at: Duration, times: FaultTimes) {
        let name = &self.name;
        let first_owner = if variant.is_bob_first { "bob" } else { "alice" };

        for (node, owner) in [(self.nodes.alice, "alice"), (self.nodes.bob, "bob")] {
            let at = if owner == first_owner { first_at } else { first_at + HEAD_START };
            let window = at..=times.last_attempt();
            if variant.has_lease {
                let lease = PlannedLease {
                    id: &format!("{name}-{owner}"),
                    name,
                    owner,
                    ttl_ms: LEASE_TTL_MS,
                    keep_alive_period: KEEP_ALIVE_PERIOD,
                    keep_alive_until: times.end() + KEEP_ALIVE_AFTER,
                };
                lease.plan(agenda, node, window);
            } else {
                agenda.add(node, registration(name, owner, None), window);
            }

            for percent in READS_PERCENT {
                plan_read(agenda, node, name, times.at_percent(percent));
            }
        }
    }
}
