//! The part of the workload that is planned around the faults. Random operations rarely hit the
//! same name on both sides of a partition at the right time, so the *contest* arranges such cases.
//!
//! The contest only decides which node does what and when. It puts those operations on the
//! [`Agenda`], from which the clients take them. All times are measured from the start of the run.
//!
//! - [`contested_names`]: two owners register one name across a partition, to find split brain
//! - [`kept_names`]: names from before a fault, to find lost and resurrected registrations
//! - [`leases`]: names under leases, to find keep-alives that a node cannot honour
//! - [`planning`]: the times and the operations that these three have in common

mod contested_names;
mod kept_names;
mod leases;
mod planning;
#[cfg(test)]
mod tests;

use std::time::Duration;

use quorate_api::NodeId;

use self::contested_names::ContestedNames;
use self::kept_names::KeptNames;
use self::planning::FaultTimes;
use super::agenda::Agenda;
use crate::plan::fault_plan::FaultPlan;
use crate::shared::faults::active::ActiveFaults;
use crate::shared::faults::schedule::Fault;
use crate::shared::system::Capabilities;

/// Kept names and short leases begin at most this long before their fault.
const LEAD_TIME_MAX: Duration = Duration::from_millis(1_200);

pub struct Contest {
    pub agenda: Agenda,
    nodes: Vec<NodeId>,
    capabilities: Capabilities,
    contested: ContestedNames,
    kept: KeptNames,
}

impl Contest {
    /// Plans the operations that come before each fault of the plan.
    pub fn for_plan(nodes: Vec<NodeId>, capabilities: Capabilities, plan: &FaultPlan) -> Self {
        // Contests are about names. Without nodes, nothing is planned later either.
        if !capabilities.names {
            return Self::new(Vec::new(), capabilities);
        }

        let mut contest = Self::new(nodes, capabilities);
        let mut calm_since = Duration::ZERO;
        for step in &plan.faults {
            // A fault with several steps is prepared only once, before its first step.
            if step.group == step.id {
                contest.prepare_for(step, calm_since);
            }
            calm_since = calm_since.max(step.until().unwrap_or(step.at()));
        }
        contest
    }

    fn new(nodes: Vec<NodeId>, capabilities: Capabilities) -> Self {
        Self {
            agenda: Agenda::default(),
            contested: ContestedNames::new(nodes.clone(), capabilities),
            kept: KeptNames::new(nodes.clone()),
            nodes,
            capabilities,
        }
    }

    /// Plans the kept names and the short leases of a fault. The previous fault ends at
    /// `calm_since`, and the first half of the calm is left for recovery.
    fn prepare_for(&mut self, fault: &Fault, calm_since: Duration) {
        let lead_time = (fault.at().saturating_sub(calm_since) / 2).min(LEAD_TIME_MAX);
        let at = fault.at() - lead_time;

        // Retries stop early, so that the registrations are usually over when the fault begins.
        let until = fault.at() - lead_time / 3;
        self.kept.plan_registrations(&mut self.agenda, fault.id, at..=until);

        if self.capabilities.leases {
            for &node in &self.nodes {
                leases::plan_short_lease(&mut self.agenda, fault.id, node, at);
            }
        }
    }

    /// Plans the operations during a fault that has just begun.
    pub fn on_fault_began(&mut self, fault: &Fault, active: &ActiveFaults, now: Duration) {
        let times = FaultTimes::new(fault, now);
        self.contested.plan_contests(&mut self.agenda, fault.id, active, times);
        self.kept.plan_releases(&mut self.agenda, fault.id, active, times);
    }

    /// Plans the reads that follow the end of a fault.
    pub fn on_fault_ended(&mut self, fault: &Fault, now: Duration) {
        self.contested.plan_reads_after(&mut self.agenda, fault.id, now);
        self.kept.plan_reads_after(&mut self.agenda, fault.id, now);
    }
}
