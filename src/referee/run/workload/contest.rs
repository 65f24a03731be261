//! The part of the workload that is planned around the faults. Each operation has a node and a
//! time.
//!
//! *Contested names* are new names that `alice` and `bob` register on the two sides of a partition
//! as it begins. They read them during the fault and after it, and otherwise leave them alone.
//! Every second name is under a lease that is kept alive beyond the fault, so that its owner can be
//! notified of its loss.
//!
//! *Kept names* are three names that are registered before a fault. During the fault, one is
//! released in the minority, one is released in the majority, and one stays registered. They are
//! never registered again, so a name that reappears was resurrected, and a missing name was lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_api::NodeId;

use crate::shared::conventions::CONTESTED;
use crate::shared::faults::active::ActiveFaults;
use crate::shared::faults::schedule::Fault;
use crate::shared::history::{KeepAliveResult, Operation, RegisterResult, Side};
use crate::shared::system::{Capabilities, Completion};

/// Time between the two registrations of a contested name. It ensures that the first owner cannot
/// know of the second, even in a one-way partition.
const HEAD_START: Duration = Duration::from_millis(100);
/// Number of names that are registered before each fault. The report relies on their spelling: see
/// [`FIRST_KEPT`](crate::shared::conventions::FIRST_KEPT).
const KEPT: usize = 3;
/// TTL of the lease that every other contested name has. The lease outlives the fault.
const LEASE_TTL_MS: u64 = 3_000;
const KEEP_PERIOD: Duration = Duration::from_millis(600);
const KEPT_AFTER: Duration = Duration::from_millis(3_000);
/// TTL of the short lease that each node's client keeps alive while a fault begins.
const SHORT_LEASE_TTL_MS: u64 = 1_000;
const SHORT_LEASE_PERIOD: Duration = Duration::from_millis(250);
const SHORT_LEASE_TIME: Duration = Duration::from_millis(4_000);
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// The duration that the plan assumes for a permanent fault.
const LASTING: Duration = Duration::from_secs(3);
/// Maximum number of retries of a contested registration after an unknown outcome.
const UNKNOWN_MAX: u32 = 1;

/// The planned operations. All times are measured from the start of the run.
pub struct Contest {
    nodes: Vec<NodeId>,
    due: BTreeMap<NodeId, Vec<PlannedCall>>,
    tokens: BTreeMap<String, String>,
    /// Contested names by fault, with the two nodes that register them.
    contested: BTreeMap<u64, Vec<(String, [NodeId; 2])>>,
    kept: BTreeMap<u64, Vec<String>>,
    partitions: usize,
    used: BTreeSet<String>,
    capabilities: Capabilities,
    /// Ids of the lost conflicts that were reported to each lease, for the next keep-alive.
    seen: BTreeMap<String, Vec<String>>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct PlannedCall {
    pub operation: Operation,
    at: Duration,
    /// The time after which the operation is no longer sent or retried.
    until: Duration,
    unknown: u32,
}

/// The kind of planned operation that a client performs.
///
/// Reads have their own client. An isolated leader lets every write time out, so reads that waited
/// behind those writes would never reach the node that is most likely to return a stale value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlannedKind {
    Reads,
    Writes,
}

/// Time of a fault, as far as it is known in advance.
#[derive(Clone, Copy, Debug)]
pub struct ExpectedFault {
    pub id: u64,
    pub at: Duration,
    /// The time at which the previous fault ends.
    pub calm_since: Duration,
}

impl Contest {
    pub fn new(nodes: Vec<NodeId>, capabilities: Capabilities, ahead: &[ExpectedFault]) -> Self {
        let mut contest = Self {
            nodes,
            due: BTreeMap::new(),
            tokens: BTreeMap::new(),
            contested: BTreeMap::new(),
            kept: BTreeMap::new(),
            partitions: 0,
            used: BTreeSet::new(),
            capabilities,
            seen: BTreeMap::new(),
        };
        for fault in ahead {
            let before =
                (fault.at.saturating_sub(fault.calm_since) / 2).min(Duration::from_millis(1_200));
            let names =
                (0..KEPT).map(|k| format!("kept-{}-{}", fault.id, suffix(k))).collect::<Vec<_>>();
            for (k, name) in names.iter().enumerate() {
                let node = contest.nodes[(fault.id as usize + k) % contest.nodes.len()];
                let until = fault.at.saturating_sub(before / 3);
                contest.plan_registration(node, name, "carol", fault.at - before, until);
            }
            contest.kept.insert(fault.id, names);
            if capabilities.leases {
                for node in contest.nodes.clone() {
                    contest.plan_short_lease(fault.id, node, fault.at - before);
                }
            }
        }
        contest
    }

    pub fn used(&self) -> &BTreeSet<String> {
        &self.used
    }

    /// Plans the operations for a fault that has just begun.
    pub fn began(&mut self, fault: &Fault, active: &ActiveFaults, now: Duration) {
        let on = |wanted: Side| {
            self.nodes.iter().copied().filter(move |node| active.side(*node) == wanted)
        };
        let few = on(Side::Minority).collect::<Vec<_>>();
        let many = on(Side::Majority).collect::<Vec<_>>();
        // A fault that began late lasts as long as planned.
        let lasts = |until_ms: u64| Duration::from_millis(until_ms.saturating_sub(fault.at_ms));
        let lasts = fault.until_ms.map_or(LASTING, lasts);
        let end = now + lasts;
        let last = now + lasts.saturating_sub(RETRY_AFTER).max(lasts / 2);
        let part = |percent: u32| now + lasts * percent / 100;
        let choices = self.partitions * CONTESTED.len()..;
        let pairs = choices
            .take(CONTESTED.len())
            .map_while(|k| self.partitioned_pair(active, k))
            .collect::<Vec<_>>();
        self.partitions += usize::from(!pairs.is_empty());
        for (k, pair) in pairs.into_iter().enumerate() {
            let name = match self.partitions {
                1 => CONTESTED[k].to_owned(),
                nth => format!("{}-{nth}", CONTESTED[k]),
            };
            let [alice, bob] = pair;
            // If the partition blocks both directions, vary who goes first, so that each side wins
            // sometimes.
            let bob_first = k >= 2 && !active.audience(bob).contains(&alice);
            for (node, owner, is_first) in [(alice, "alice", !bob_first), (bob, "bob", bob_first)] {
                let at = now
                    + Duration::from_millis(50) * k as u32
                    + if is_first { Duration::ZERO } else { HEAD_START };
                match k % 2 == 1 && self.capabilities.leases {
                    true => self.plan_registration_under_lease(node, &name, owner, at, last, end),
                    false => self.plan_registration(node, &name, owner, at, last),
                }
                self.plan_read(node, &name, part(45));
                self.plan_read(node, &name, part(80));
            }
            self.contested.entry(fault.id).or_default().push((name, pair));
        }
        let enders = [few.first().or(many.last()), many.first()];
        for (name, node) in
            self.kept.get(&fault.id).cloned().unwrap_or_default().into_iter().zip(enders)
        {
            if let (Some(node), Some(token)) = (node, self.tokens.get(&name)) {
                let operation =
                    Operation::Unregister { name, token: Some(token.clone()), result: None };
                self.plan(*node, operation, part(30), last);
            }
        }
    }

    /// Plans the reads that follow the end of a fault.
    pub fn ended(&mut self, fault: &Fault, now: Duration) {
        for (name, pair) in self.contested.get(&fault.id).cloned().unwrap_or_default() {
            for node in pair {
                self.plan_read(node, &name, now + Duration::from_millis(1_000));
                self.plan_read(node, &name, now + Duration::from_millis(2_000));
            }
        }
        for (k, name) in
            self.kept.get(&fault.id).cloned().unwrap_or_default().into_iter().enumerate()
        {
            let node = self.nodes[k % self.nodes.len()];
            self.plan_read(node, &name, now + Duration::from_millis(1_500));
        }
    }

    /// Returns a planned operation that is due. Pass its result to [`learn`](Self::learn).
    pub fn next(&mut self, node: NodeId, kind: PlannedKind, now: Duration) -> Option<PlannedCall> {
        let due = self.due.get_mut(&node)?;
        due.retain(|planned| planned.until >= now);
        let of_kind = (0..due.len())
            .filter(|at| due[*at].operation.is_read() == (kind == PlannedKind::Reads));
        let first = of_kind.filter(|at| due[*at].at <= now).min_by_key(|at| due[*at].at)?;
        let mut planned = due.remove(first);
        if let Operation::KeepAlive { lease, seen, .. } = &mut planned.operation {
            seen.extend(self.seen.get(lease).into_iter().flatten().cloned());
        }
        if let Operation::Register { name, .. }
        | Operation::Whereis { name, .. }
        | Operation::Unregister { name, .. } = &planned.operation
        {
            self.used.insert(name.clone());
        }
        Some(planned)
    }

    pub fn learn(
        &mut self,
        node: NodeId,
        planned: PlannedCall,
        completion: &Completion,
        now: Duration,
    ) {
        let again = now + RETRY_AFTER;
        match (planned.operation, completion) {
            (
                _,
                Completion::Ok(Operation::Register {
                    name,
                    result: Some(RegisterResult::Granted { token, .. }),
                    ..
                }),
            ) => {
                self.tokens.insert(name.clone(), token.clone());
            }
            (
                Operation::KeepAlive { lease, .. },
                Completion::Ok(Operation::KeepAlive {
                    result: Some(KeepAliveResult::Alive { lost, .. }),
                    ..
                }),
            ) => {
                self.seen
                    .entry(lease)
                    .or_default()
                    .extend(lost.iter().map(|record| record.id.clone()));
            }
            (operation @ Operation::CreateLease { .. }, Completion::Fail(_)) => {
                self.plan_after(node, operation, again, planned.until, planned.unknown);
            }
            (
                operation @ Operation::Register { .. },
                Completion::Fail(_)
                | Completion::Ok(Operation::Register {
                    result: Some(RegisterResult::NoLease), ..
                }),
            ) => self.plan_after(node, operation, again, planned.until, planned.unknown),
            // Each lease has exactly one owner, so this cannot be retried under another owner.
            (Operation::Register { lease: Some(_), .. }, Completion::Info(_)) => {}
            // The retry uses another owner, so that the history shows which attempt took effect.
            (Operation::Register { name, owner, .. }, Completion::Info(_))
                if planned.unknown < UNKNOWN_MAX =>
            {
                let operation =
                    registration(&name, &format!("{owner}-{}", planned.unknown + 2), None);
                self.plan_after(node, operation, again, planned.until, planned.unknown + 1);
            }
            (operation @ Operation::Unregister { .. }, Completion::Fail(_)) => {
                self.plan_after(node, operation, again, planned.until, planned.unknown);
            }
            _ => {}
        }
    }

    /// Chooses a node on the smallest side, and a node on the largest side that the first node's
    /// writes cannot reach. Returns `None` if there is no partition.
    fn partitioned_pair(&self, active: &ActiveFaults, k: usize) -> Option<[NodeId; 2]> {
        let audience = |node: &NodeId| active.audience(*node).len();
        let up = self.nodes.iter().copied().filter(|node| active.is_up(*node)).collect::<Vec<_>>();
        let least = up.iter().map(audience).min()?;
        let small = up.iter().copied().filter(|node| audience(node) == least).collect::<Vec<_>>();
        let first = small[k % small.len()];
        let known = active.audience(first);
        let others = up.into_iter().filter(|node| !known.contains(node)).collect::<Vec<_>>();
        let most = others.iter().map(audience).max()?;
        let large = others.into_iter().filter(|node| audience(node) == most).collect::<Vec<_>>();
        Some([first, large[k % large.len()]])
    }

    fn plan_registration(
        &mut self,
        node: NodeId,
        name: &str,
        owner: &str,
        at: Duration,
        until: Duration,
    ) {
        self.plan(node, registration(name, owner, None), at, until);
    }

    /// Registers a name under a lease that is kept alive beyond the fault, so that its owner can be
    /// notified of its loss.
    fn plan_registration_under_lease(
        &mut self,
        node: NodeId,
        name: &str,
        owner: &str,
        at: Duration,
        until: Duration,
        healed: Duration,
    ) {
        let lease = format!("{name}-{owner}");
        let create =
            Operation::CreateLease { lease: lease.clone(), ttl_ms: LEASE_TTL_MS, result: None };
        self.plan(node, create, at, until);
        self.plan(
            node,
            registration(name, owner, Some(&lease)),
            at + Duration::from_millis(1),
            until,
        );
        let mut keep_at = at + KEEP_PERIOD;
        while keep_at < healed + KEPT_AFTER {
            let operation =
                Operation::KeepAlive { lease: lease.clone(), seen: Vec::new(), result: None };
            self.plan(node, operation, keep_at, keep_at + KEEP_PERIOD);
            keep_at += KEEP_PERIOD;
        }
    }

    /// Registers a name under a short lease, which is kept alive at one node from before the fault
    /// until well into it. This exposes a node that acknowledges keep-alives that it cannot honour.
    fn plan_short_lease(&mut self, fault: u64, node: NodeId, at: Duration) {
        let name = format!("session-{fault}-{node}");
        let until = at + SHORT_LEASE_TIME;
        let create = Operation::CreateLease {
            lease: name.clone(),
            ttl_ms: SHORT_LEASE_TTL_MS,
            result: None,
        };
        self.plan(node, create, at, at + SHORT_LEASE_PERIOD);
        let operation = registration(&name, "holder", Some(&name));
        self.plan(node, operation, at + Duration::from_millis(1), at + SHORT_LEASE_PERIOD);
        let mut keep_at = at + SHORT_LEASE_PERIOD;
        while keep_at < until {
            let operation =
                Operation::KeepAlive { lease: name.clone(), seen: Vec::new(), result: None };
            self.plan(node, operation, keep_at, keep_at + SHORT_LEASE_PERIOD);
            keep_at += SHORT_LEASE_PERIOD;
        }
    }

    fn plan_read(&mut self, node: NodeId, name: &str, at: Duration) {
        let operation = Operation::Whereis { name: name.to_owned(), result: None };
        self.plan(node, operation, at, at + Duration::from_secs(2));
    }

    fn plan(&mut self, node: NodeId, operation: Operation, at: Duration, until: Duration) {
        self.plan_after(node, operation, at, until, 0);
    }

    fn plan_after(
        &mut self,
        node: NodeId,
        operation: Operation,
        at: Duration,
        until: Duration,
        unknown: u32,
    ) {
        self.due.entry(node).or_default().push(PlannedCall { operation, at, until, unknown });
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

fn suffix(k: usize) -> char {
    char::from(b'a' + u8::try_from(k).unwrap_or(25).min(25))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::fault_plan::FaultPlan;
    use crate::shared::faults::actions::Partition;
    use crate::shared::faults::kinds::{FaultKind, FaultKinds};
    use crate::shared::history::FailureCause;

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
        Contest::new(
            vec![1, 2, 3, 4, 5],
            Capabilities::NAMES,
            &[ExpectedFault { id: 1, at: ms(2_500), calm_since: ms(0) }],
        )
    }

    fn made_until(contest: &mut Contest, now: Duration) -> Vec<(NodeId, PlannedCall)> {
        let mut made = Vec::new();
        for node in 1..=5 {
            while let Some(planned) = contest.next(node, PlannedKind::Writes, now) {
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
        contest.began(&fault, &active, ms(2_520));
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
        contest.began(&fault, &active, ms(2_520));
        let next = |contest: &mut Contest, at| {
            std::iter::from_fn(|| contest.next(1, PlannedKind::Writes, ms(at))).find(|planned| {
                match &planned.operation {
                    Operation::Register { name, .. } => name == "scheduler",
                    _ => false,
                }
            })
        };
        let first = next(&mut contest, 2_520).unwrap();
        contest.learn(
            1,
            first.clone(),
            &Completion::Fail(FailureCause::Rejected.with("no leader")),
            ms(3_000),
        );
        let second = next(&mut contest, 3_500).unwrap();
        assert_eq!(second.operation, first.operation);
        contest.learn(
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
        contest.learn(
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
            contest.learn(
                node,
                planned,
                &Completion::Ok(Operation::Register { name, owner, lease: None, result }),
                ms(1_420),
            );
        }
        contest.began(&fault, &active, ms(2_520));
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
            let mut contest = Contest::new(nodes.clone(), Capabilities::ALL, &[]);
            for (at, begins, planned) in moments {
                let fault = planned.aimed_at(seed % 5 + 1, nodes.len());
                if !begins {
                    active.end(fault.id);
                    continue;
                }
                active.begin(&fault);
                contest.began(&fault, &active, ms(at));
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
                for (name, [alice, bob]) in pairs {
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
