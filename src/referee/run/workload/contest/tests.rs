use std::collections::BTreeSet;

use super::contested_names::{ContestedName, OwnerNodes};
use super::*;
use crate::run::workload::agenda::{PlannedCall, PlannedKind};
use crate::shared::conventions::CONTESTED;
use crate::shared::faults::actions::Partition;
use crate::shared::faults::kinds::{FaultKind, FaultKinds};
use crate::shared::history::{FailureCause, Operation, RegisterResult, Side};
use crate::shared::system::Completion;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn partition() -> (Fault, ActiveFaults) {
    let links =
        [1, 2].into_iter().flat_map(|a| [3, 4, 5].into_iter().flat_map(move |b| [(a, b), (b, a)]));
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
        let faults = FaultPlan::new(&FaultKinds(vec![kind]), 40, nodes.len(), seed).unwrap().faults;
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
            let up =
                nodes.iter().copied().filter(|node| active.is_up(*node)).collect::<BTreeSet<_>>();
            if up.iter().all(|node| active.audience(*node) == up) {
                assert!(!contest.contested.by_fault.contains_key(&fault.id), "{planned:?}");
                continue;
            }
            partitions += 1;
            let pairs = &contest.contested.by_fault[&fault.id];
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
