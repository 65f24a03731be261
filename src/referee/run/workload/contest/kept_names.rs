//! *Kept names* show whether a fault loses a registration, or undoes a release.
//!
//! Three names are registered before each fault, and are read after it. For fault 1:
//!
//! - `kept-1-a` is released in the minority during the fault.
//! - `kept-1-b` is released in the majority during the fault.
//! - `kept-1-c` stays registered.
//!
//! Nobody registers these names again. So a released name that reappears was resurrected, and a
//! name that is missing without a release was lost.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use quorate_api::NodeId;

use super::planning::{FaultTimes, in_turn, plan_read, registration};
use crate::run::workload::agenda::Agenda;
use crate::shared::faults::active::ActiveFaults;
use crate::shared::history::{Operation, Side};

/// The endings of a fault's kept names. The report relies on their spelling: see
/// [`FIRST_KEPT`](crate::shared::conventions::FIRST_KEPT).
const SUFFIXES: [char; 3] = ['a', 'b', 'c'];
/// The time at which names are released, in percent of the fault's length.
const RELEASE_PERCENT: u32 = 30;
/// The time from the end of a fault until its names are read.
const READ_AFTER: Duration = Duration::from_millis(1_500);

pub struct KeptNames {
    nodes: Vec<NodeId>,
    /// The names of each fault by its id, in the order of [`SUFFIXES`].
    by_fault: BTreeMap<u64, [String; 3]>,
}

impl KeptNames {
    pub fn new(nodes: Vec<NodeId>) -> Self {
        Self { nodes, by_fault: BTreeMap::new() }
    }

    pub fn plan_registrations(
        &mut self,
        agenda: &mut Agenda,
        fault_id: u64,
        window: RangeInclusive<Duration>,
    ) {
        let names = SUFFIXES.map(|suffix| format!("kept-{fault_id}-{suffix}"));
        for (index, name) in names.iter().enumerate() {
            let node = in_turn(&self.nodes, fault_id as usize + index);
            agenda.add(node, registration(name, "carol", None), window.clone());
        }
        self.by_fault.insert(fault_id, names);
    }

    /// Plans the two releases of a fault that has just begun. If there is no minority, both go to
    /// the majority.
    pub fn plan_releases(
        &self,
        agenda: &mut Agenda,
        fault_id: u64,
        active: &ActiveFaults,
        times: FaultTimes,
    ) {
        let Some([first, second, _]) = self.by_fault.get(&fault_id) else { return };
        let minority = self.nodes_on(Side::Minority, active);
        let majority = self.nodes_on(Side::Majority, active);

        if let Some(&node) = minority.first().or(majority.last()) {
            plan_release(agenda, node, first, times);
        }
        if let Some(&node) = majority.first() {
            plan_release(agenda, node, second, times);
        }
    }

    pub fn plan_reads_after(&self, agenda: &mut Agenda, fault_id: u64, ended: Duration) {
        let Some(names) = self.by_fault.get(&fault_id) else { return };
        for (index, name) in names.iter().enumerate() {
            plan_read(agenda, in_turn(&self.nodes, index), name, ended + READ_AFTER);
        }
    }

    fn nodes_on(&self, side: Side, active: &ActiveFaults) -> Vec<NodeId> {
        self.nodes.iter().copied().filter(|node| active.side(*node) == side).collect()
    }
}

fn plan_release(agenda: &mut Agenda, node: NodeId, name: &str, times: FaultTimes) {
    // A name without a fencing token is not known to be registered.
    let Some(token) = agenda.token_of(name) else { return };

    let release = Operation::Unregister { name: name.to_owned(), token: Some(token), result: None };
    agenda.add(node, release, times.at_percent(RELEASE_PERCENT)..=times.last_attempt());
}
