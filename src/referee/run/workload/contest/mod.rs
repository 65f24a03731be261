//! The part of the workload that is planned around the faults. Random operations rarely hit the
//! same name on both sides of a partition at the right time, so this file arranges such cases. It
//! only decides which node does what and when. The clients take the operations from the [`Agenda`].
//!
//! *Contested names* look for split brain. They are new names that `alice` and `bob` register on
//! the two sides of a partition as it begins. They read them during the fault and after it, and
//! otherwise leave them alone. Every second name is under a lease that is kept alive beyond the
//! fault, so that its owner can be notified of its loss.
//!
//! *Kept names* are three names that are registered before a fault. During the fault, one is
//! released in the minority, one is released in the majority, and one stays registered. They are
//! never registered again, so a name that reappears was resurrected, and a missing name was lost.
//!
//! *Short leases* are kept alive at each node from before a fault until well into it. They expose a
//! node that acknowledges keep-alives that it cannot honour.
//!
//! All times are measured from the start of the run.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use quorate_api::NodeId;

use super::agenda::{Agenda, RETRY_AFTER};
use crate::plan::fault_plan::FaultPlan;
use crate::shared::conventions::CONTESTED;
use crate::shared::faults::active::ActiveFaults;
use crate::shared::faults::schedule::Fault;
use crate::shared::history::{Operation, Side};
use crate::shared::system::Capabilities;

/// Time between the two registrations of a contested name. It ensures that the first owner cannot
/// know of the second, even in a one-way partition.
const HEAD_START: Duration = Duration::from_millis(100);
/// Time from one contested name of a partition to the next.
const STAGGER: Duration = Duration::from_millis(50);
/// The times at which a contested name is read during a fault, in percent of the fault's length.
const CONTESTED_READS_PERCENT: [u32; 2] = [45, 80];
/// The times at which a contested name is read after the end of a fault.
const CONTESTED_READS_AFTER: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(2)];
const CONTESTED_LEASE_TTL_MS: u64 = 3_000;
const CONTESTED_LEASE_PERIOD: Duration = Duration::from_millis(600);
/// The time for which the lease of a contested name is kept alive after the end of the fault.
const CONTESTED_LEASE_AFTER: Duration = Duration::from_millis(3_000);

/// The endings of a fault's kept names. The report relies on their spelling: see
/// [`FIRST_KEPT`](crate::shared::conventions::FIRST_KEPT).
const KEPT_SUFFIXES: [char; 3] = ['a', 'b', 'c'];
/// The time at which kept names are released, in percent of the fault's length.
const KEPT_RELEASE_PERCENT: u32 = 30;
/// The time at which a kept name is read after the end of a fault.
const KEPT_READ_AFTER: Duration = Duration::from_millis(1_500);

const SHORT_LEASE_TTL_MS: u64 = 1_000;
const SHORT_LEASE_PERIOD: Duration = Duration::from_millis(250);
/// The time for which a short lease is kept alive.
const SHORT_LEASE_TIME: Duration = Duration::from_millis(4_000);

/// Kept names and short leases begin at most this long before their fault.
const LEAD_TIME_MAX: Duration = Duration::from_millis(1_200);
/// The length that is assumed for a permanent fault.
const PERMANENT_LENGTH: Duration = Duration::from_secs(3);
/// A read is dropped if its client has been busy for this long after the read's time.
const READ_WINDOW: Duration = Duration::from_secs(2);

pub struct Contest {
    pub agenda: Agenda,
    nodes: Vec<NodeId>,
    capabilities: Capabilities,
    /// The contested names of each fault, by its id.
    contested: BTreeMap<u64, Vec<ContestedName>>,
    /// The kept names of each fault, by its id.
    kept: BTreeMap<u64, Vec<String>>,
    /// The number of faults so far that had contested names.
    partitions: usize,
}

#[derive(Clone)]
struct ContestedName {
    name: String,
    nodes: OwnerNodes,
}

/// The nodes at which the two owners register a name. Alice's writes cannot reach Bob's node.
#[derive(Clone, Copy)]
struct OwnerNodes {
    alice: NodeId,
    bob: NodeId,
}

/// A lease with a single name, and the times of its keep-alives.
struct PlannedLease {
    id: String,
    ttl_ms: u64,
    keep_alive_period: Duration,
    keep_alive_until: Duration,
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
            nodes,
            capabilities,
            contested: BTreeMap::new(),
            kept: BTreeMap::new(),
            partitions: 0,
        }
    }

    /// Plans the kept names and the short leases of a fault. The previous fault ends at
    /// `calm_since`, and the first half of the calm is left for recovery.
    fn prepare_for(&mut self, fault: &Fault, calm_since: Duration) {
        let lead_time = (fault.at().saturating_sub(calm_since) / 2).min(LEAD_TIME_MAX);
        let at = fault.at() - lead_time;

        // Retries stop early, so that the registrations are over when the fault begins.
        let until = fault.at() - lead_time / 3;
        let names = KEPT_SUFFIXES.map(|suffix| format!("kept-{}-{suffix}", fault.id));
        for (index, name) in names.iter().enumerate() {
            let node = in_turn(&self.nodes, fault.id as usize + index);
            self.agenda.add(node, registration(name, "carol", None), at..=until);
        }
        self.kept.insert(fault.id, names.to_vec());

        if self.capabilities.leases {
            for node in self.nodes.clone() {
                let name = format!("session-{}-{node}", fault.id);
                let lease = PlannedLease {
                    id: name.clone(),
                    ttl_ms: SHORT_LEASE_TTL_MS,
                    keep_alive_period: SHORT_LEASE_PERIOD,
                    keep_alive_until: at + SHORT_LEASE_TIME,
                };
                self.plan_under_lease(node, &name, "holder", lease, at..=at + SHORT_LEASE_PERIOD);
            }
        }
    }

    /// Plans the operations during a fault that has just begun.
    pub fn on_fault_began(&mut self, fault: &Fault, active: &ActiveFaults, now: Duration) {
        let times = FaultTimes::new(fault, now);
        self.plan_contested_names(fault.id, active, times);
        self.plan_releases(fault.id, active, times);
    }

    /// Plans the reads that follow the end of a fault.
    pub fn on_fault_ended(&mut self, fault: &Fault, now: Duration) {
        let contested = self.contested.get(&fault.id).cloned().unwrap_or_default();
        for ContestedName { name, nodes } in contested {
            for node in [nodes.alice, nodes.bob] {
                for delay in CONTESTED_READS_AFTER {
                    self.plan_read(node, &name, now + delay);
                }
            }
        }

        let kept = self.kept.get(&fault.id).cloned().unwrap_or_default();
        for (index, name) in kept.iter().enumerate() {
            self.plan_read(in_turn(&self.nodes, index), name, now + KEPT_READ_AFTER);
        }
    }

    /// Plans the contested names of a fault, if the active faults partition the nodes.
    fn plan_contested_names(&mut self, fault: u64, active: &ActiveFaults, times: FaultTimes) {
        // The turns continue from one partition to the next, so that the nodes vary.
        let first_turn = self.partitions * CONTESTED.len();
        let partition = self.partitions + 1;

        for (index, base_name) in CONTESTED.into_iter().enumerate() {
            let Some(nodes) = self.choose_nodes(active, first_turn + index) else { return };
            self.partitions = partition;

            let name = match partition {
                1 => base_name.to_owned(),
                _ => format!("{base_name}-{partition}"),
            };
            let contested = ContestedName { name, nodes };
            self.plan_contest(&contested, index, active, times);
            self.contested.entry(fault).or_default().push(contested);
        }
    }

    /// Plans both registrations of a contested name, and the reads during the fault. The four names
    /// of a partition differ by `index`: names 1 and 3 have leases, and Bob is first for 2 and 3.
    fn plan_contest(
        &mut self,
        contested: &ContestedName,
        index: usize,
        active: &ActiveFaults,
        times: FaultTimes,
    ) {
        let name = &contested.name;
        let OwnerNodes { alice, bob } = contested.nodes;
        let has_lease = index % 2 == 1 && self.capabilities.leases;

        // The order varies, so that each side wins sometimes. But in a one-way partition, Alice
        // would learn of Bob's registration, so she has to be first.
        let is_bob_first = index >= 2 && !active.audience(bob).contains(&alice);
        let first_owner = if is_bob_first { "bob" } else { "alice" };
        let first_at = times.began + STAGGER * index as u32;

        for (node, owner) in [(alice, "alice"), (bob, "bob")] {
            let at = if owner == first_owner { first_at } else { first_at + HEAD_START };
            let window = at..=times.last_attempt();
            if has_lease {
                let lease = PlannedLease {
                    id: format!("{name}-{owner}"),
                    ttl_ms: CONTESTED_LEASE_TTL_MS,
                    keep_alive_period: CONTESTED_LEASE_PERIOD,
                    keep_alive_until: times.end() + CONTESTED_LEASE_AFTER,
                };
                self.plan_under_lease(node, name, owner, lease, window);
            } else {
                self.agenda.add(node, registration(name, owner, None), window);
            }

            for percent in CONTESTED_READS_PERCENT {
                self.plan_read(node, name, times.at_percent(percent));
            }
        }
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

    /// Plans the release of a fault's first kept name in the minority, and of the second in the
    /// majority. If there is no minority, both are released in the majority.
    fn plan_releases(&mut self, fault: u64, active: &ActiveFaults, times: FaultTimes) {
        let Some(names) = self.kept.get(&fault) else { return };
        let minority = self.nodes_on(Side::Minority, active);
        let majority = self.nodes_on(Side::Majority, active);
        let releasing_nodes = [minority.first().or(majority.last()), majority.first()];

        for (name, node) in names.iter().zip(releasing_nodes) {
            // A name without a fencing token is not known to be registered.
            if let Some(&node) = node
                && let Some(token) = self.agenda.token_of(name)
            {
                let release =
                    Operation::Unregister { name: name.clone(), token: Some(token), result: None };
                let window = times.at_percent(KEPT_RELEASE_PERCENT)..=times.last_attempt();
                self.agenda.add(node, release, window);
            }
        }
    }

    fn nodes_on(&self, side: Side, active: &ActiveFaults) -> Vec<NodeId> {
        self.nodes.iter().copied().filter(|node| active.side(*node) == side).collect()
    }

    /// Plans the creation of a lease and a registration under it within `window`, and then the
    /// lease's keep-alives.
    fn plan_under_lease(
        &mut self,
        node: NodeId,
        name: &str,
        owner: &str,
        lease: PlannedLease,
        window: RangeInclusive<Duration>,
    ) {
        let PlannedLease { id, ttl_ms, keep_alive_period, keep_alive_until } = lease;
        let (at, until) = window.into_inner();

        // One client sends both operations, in the order of their times.
        let create = Operation::CreateLease { lease: id.clone(), ttl_ms, result: None };
        self.agenda.add(node, create, at..=until);
        let just_after = at + Duration::from_millis(1);
        self.agenda.add(node, registration(name, owner, Some(&id)), just_after..=until);

        // A keep-alive that is late is dropped when the next one is due.
        let mut due = at + keep_alive_period;
        while due < keep_alive_until {
            let keep_alive =
                Operation::KeepAlive { lease: id.clone(), seen: Vec::new(), result: None };
            self.agenda.add(node, keep_alive, due..=due + keep_alive_period);
            due += keep_alive_period;
        }
    }

    fn plan_read(&mut self, node: NodeId, name: &str, at: Duration) {
        let read = Operation::Whereis { name: name.to_owned(), result: None };
        self.agenda.add(node, read, at..=at + READ_WINDOW);
    }
}

/// The actual times of a fault. A fault that began late lasts as long as planned.
#[derive(Clone, Copy)]
struct FaultTimes {
    began: Duration,
    length: Duration,
}

impl FaultTimes {
    fn new(fault: &Fault, began: Duration) -> Self {
        let length = match fault.until() {
            Some(until) => until.saturating_sub(fault.at()),
            None => PERMANENT_LENGTH,
        };
        Self { began, length }
    }

    fn at_percent(self, percent: u32) -> Duration {
        self.began + self.length * percent / 100
    }

    fn end(self) -> Duration {
        self.began + self.length
    }

    /// Returns the last time at which a write may be sent. That is shortly before the end, so that
    /// the write still meets the fault, but not before the middle of a short fault.
    fn last_attempt(self) -> Duration {
        self.began + self.length.saturating_sub(RETRY_AFTER).max(self.length / 2)
    }
}

/// Returns the operation that registers a name. An owner registers a name only once, under at most
/// one lease, because the checkers identify grants by their owners.
fn registration(name: &str, owner: &str, lease: Option<&str>) -> Operation {
    Operation::Register {
        name: name.to_owned(),
        owner: owner.to_owned(),
        lease: lease.map(str::to_owned),
        result: None,
    }
}

/// Returns the node whose turn it is, in a round robin.
fn in_turn(nodes: &[NodeId], turn: usize) -> NodeId {
    nodes[turn % nodes.len()]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::run::workload::agenda::{PlannedCall, PlannedKind};
    use crate::shared::faults::actions::Partition;
    use crate::shared::faults::kinds::{FaultKind, FaultKinds};
    use crate::shared::history::{FailureCause, RegisterResult};
    use crate::shared::system::Completion;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn partition() -> (Fault, ActiveFaults) {
        let links = [1, 2]
            .into_iter()
            .flat_map(|a| [3, 4, 5].into_iter().flat_map(move |b| [(a, b), (b, a)]));
        let action = Partition { links: links.collect() }.into();
        let fault = Fault {
            id: 1,
            group: 1,
            kind: "halves".to_owned(),
            at_ms: 2_500,
            until_ms: Some(7_000),
            leader: None,
            action,
        };
        let mut active = ActiveFaults::new(vec![1, 2, 3, 4, 5]);
        active.begin(&fault);
        (fault, active)
    }

    fn contest() -> Contest {
        let (fault, _) = partition();
        let mut contest = Contest::new(vec![1, 2, 3, 4, 5], Capabilities::NAMES);
        contest.prepare_for(&fault, ms(0));
        contest
    }

    fn made_until(contest: &mut Contest, now: Duration) -> Vec<(NodeId, PlannedCall)> {
        let mut made = Vec::new();
        for node in 1..=5 {
            while let Some(planned) = contest.agenda.take_due(node, PlannedKind::Writes, now) {
                made.push((node, planned));
            }
        }
        made
    }

    #[test]
    fn alice_and_bob_register_each_contested_name_on_their_sides_within_the_first_second() {
        let (fault, active) = partition();
        let mut contest = contest();
        made_until(&mut contest, ms(2_400));
        contest.on_fault_began(&fault, &active, ms(2_520));
        let mut sides = BTreeSet::new();
        for (node, planned) in made_until(&mut contest, ms(3_500)) {
            if let Operation::Register { name, owner, .. } = planned.operation {
                sides.insert((name, owner, active.side(node)));
            }
        }
        let alice = CONTESTED.map(|name| (name.to_owned(), "alice".to_owned(), Side::Minority));
        let bob = CONTESTED.map(|name| (name.to_owned(), "bob".to_owned(), Side::Majority));
        assert_eq!(sides, alice.into_iter().chain(bob).collect());
    }

    #[test]
    fn a_rejected_registration_is_retried_during_the_fault_and_an_unknown_one_by_another_owner() {
        let (fault, active) = partition();
        let mut contest = contest();
        contest.on_fault_began(&fault, &active, ms(2_520));
        let next = |contest: &mut Contest, at| {
            std::iter::from_fn(|| contest.agenda.take_due(1, PlannedKind::Writes, ms(at))).find(
                |planned| match &planned.operation {
                    Operation::Register { name, .. } => name == "scheduler",
                    _ => false,
                },
            )
        };
        let first = next(&mut contest, 2_520).unwrap();
        contest.agenda.learn(
            1,
            first.clone(),
            &Completion::Fail(FailureCause::Rejected.with("no leader")),
            ms(3_000),
        );
        let second = next(&mut contest, 3_500).unwrap();
        assert_eq!(second.operation, first.operation);
        contest.agenda.learn(
            1,
            second,
            &Completion::Info(FailureCause::NoResponse.with("timed out")),
            ms(4_000),
        );
        let third = next(&mut contest, 4_500).unwrap();
        assert!(
            matches!(&third.operation, Operation::Register { owner, .. } if owner == "alice-2"),
            "{third:?}"
        );
        contest.agenda.learn(
            1,
            third,
            &Completion::Fail(FailureCause::Rejected.with("no leader")),
            ms(6_900),
        );
        assert_eq!(next(&mut contest, 8_000), None);
    }

    #[test]
    fn kept_names_are_registered_before_and_two_of_three_released_during_the_fault() {
        let (fault, active) = partition();
        let mut contest = contest();
        for (node, planned) in made_until(&mut contest, ms(1_400)) {
            let Operation::Register { name, owner, .. } = planned.operation.clone() else {
                panic!("{planned:?}")
            };
            let result = Some(RegisterResult::granted(format!("{name}'s")));
            contest.agenda.learn(
                node,
                planned,
                &Completion::Ok(Operation::Register { name, owner, lease: None, result }),
                ms(1_420),
            );
        }
        contest.on_fault_began(&fault, &active, ms(2_520));
        let mut ended = Vec::new();
        for (node, planned) in made_until(&mut contest, ms(4_100)) {
            if let Operation::Unregister { name, token, .. } = planned.operation {
                assert_eq!(token, Some(format!("{name}'s")));
                ended.push((name, active.side(node)));
            }
        }
        ended.sort();
        let expected =
            [("kept-1-a".to_owned(), Side::Minority), ("kept-1-b".to_owned(), Side::Majority)];
        assert_eq!(ended, expected);
    }

    /// Uses all kinds of fault, including those whose steps overlap.
    #[test]
    fn every_partition_has_names_that_two_nodes_register_without_knowing_of_each_other() {
        let nodes = vec![1, 2, 3, 4, 5];
        let mut partitions = 0;
        for seed in 1..=200 {
            let kind = FaultKind::ALL[seed as usize % FaultKind::ALL.len()];
            let faults =
                FaultPlan::new(&FaultKinds(vec![kind]), 40, nodes.len(), seed).unwrap().faults;
            let begins = faults.iter().map(|fault| (fault.at_ms, true, fault));
            let ends = faults.iter().filter_map(|fault| Some((fault.until_ms?, false, fault)));
            let mut moments = begins.chain(ends).collect::<Vec<_>>();
            moments.sort_by_key(|(at, begins, fault)| (*at, *begins, fault.id));
            let mut active = ActiveFaults::new(nodes.clone());
            let mut contest = Contest::new(nodes.clone(), Capabilities::ALL);
            for (at, begins, planned) in moments {
                let fault = planned.aimed_at(seed % 5 + 1, nodes.len());
                if !begins {
                    active.end(fault.id);
                    continue;
                }
                active.begin(&fault);
                contest.on_fault_began(&fault, &active, ms(at));
                let up = nodes
                    .iter()
                    .copied()
                    .filter(|node| active.is_up(*node))
                    .collect::<BTreeSet<_>>();
                if up.iter().all(|node| active.audience(*node) == up) {
                    assert!(!contest.contested.contains_key(&fault.id), "{planned:?}");
                    continue;
                }
                partitions += 1;
                let pairs = &contest.contested[&fault.id];
                assert_eq!(pairs.len(), CONTESTED.len(), "{planned:?}");
                for ContestedName { name, nodes: OwnerNodes { alice, bob } } in pairs {
                    assert!(
                        !active.audience(*alice).contains(bob),
                        "{planned:?}: {name} at {alice} and {bob}"
                    );
                }
            }
        }
        assert!(partitions > 100, "{partitions}");
    }
}
