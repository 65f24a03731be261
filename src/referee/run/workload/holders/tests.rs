use std::collections::BTreeSet;

use super::*;
use crate::shared::history::{CreateLeaseResult, FailureCause, KeepAliveResult, RegisterResult};

/// Runs a holder for `ms` milliseconds, and returns its steps with their times.
fn run_holder(ms: u64, respond: impl Fn(&Operation) -> Completion) -> Vec<(u64, HolderStep)> {
    let mut holder = HoldingClient::new(1, 1, vec![1, 2, 3], Capabilities::ALL, 9);
    let mut at = 0;
    let mut done = Vec::new();
    while at < ms {
        let now = Duration::from_millis(at);
        let step = holder.next(now);
        match &step {
            HolderStep::Call { operation, .. } => {
                holder.learn(operation, &respond(operation), now, now);
                at += 1;
            }
            HolderStep::Write(_) => {}
            HolderStep::Wait(_) => at += 5,
        }
        done.push((at, step));
    }
    done
}

fn granted(operation: &Operation) -> Completion {
    let mut operation = operation.clone();
    match &mut operation {
        Operation::CreateLease { result, .. } => *result = Some(CreateLeaseResult::Made),
        Operation::KeepAlive { result, .. } => {
            *result = Some(KeepAliveResult::Alive { lost: Vec::new(), digest: None })
        }
        Operation::Register { result, .. } => {
            *result = Some(RegisterResult::granted("7".to_owned()))
        }
        Operation::Renew { result, .. } => {
            *result = Some(RegisterResult::Held { token: "7".to_owned() })
        }
        Operation::Unregister { result, .. } | Operation::Revoke { result, .. } => {
            *result = Some(EndResult::Now)
        }
        _ => {}
    }
    Completion::Ok(operation)
}

#[test]
fn a_long_run_makes_every_kind_of_lease_operation() {
    let done = run_holder(60_000, granted);
    let called = done.iter().filter_map(|(_, step)| match step {
        HolderStep::Call { operation, .. } => {
            Some(serde_json::to_value(operation).unwrap()["f"].as_str().unwrap().to_owned())
        }
        _ => None,
    });
    let called = called.collect::<BTreeSet<_>>();
    for f in ["create-lease", "keep-alive", "register", "renew", "join", "revoke", "unregister"] {
        assert!(called.contains(f), "{f} of {called:?}");
    }
    assert!(done.iter().any(|(_, step)| matches!(step, HolderStep::Write(_))));
}

#[test]
fn a_paused_holder_writes_after_its_lease_may_have_expired() {
    let done = run_holder(60_000, granted);
    let last_keep = |until: usize, lease: &str| {
        let kept =
            done[..until].iter().rev().find_map(|(at, step)| match step {
                HolderStep::Call {
                    operation:
                        Operation::KeepAlive { lease: of, .. }
                        | Operation::CreateLease { lease: of, .. },
                    ..
                } => (of == lease).then_some(*at),
                _ => None,
            });
        kept.expect("it was created")
    };
    let late = done.iter().enumerate().filter(|(place, (at, step))| match step {
        HolderStep::Write(FencedWrite { owner, .. }) => *at > last_keep(*place, owner) + 2_500,
        _ => false,
    });
    assert!(late.count() > 3);
}

#[test]
fn no_owner_has_two_leases_and_no_lease_two_owners() {
    let mut pairs = BTreeSet::new();
    for (_, step) in run_holder(30_000, granted) {
        if let HolderStep::Call { operation: Operation::Register { owner, lease, .. }, .. } = step {
            pairs.insert((owner, lease.unwrap()));
        }
    }
    assert!(pairs.iter().all(|(owner, lease)| owner == lease) && pairs.len() > 5);
}

#[test]
fn a_lease_without_responses_is_abandoned() {
    let done = run_holder(20_000, |operation| match operation {
        Operation::KeepAlive { .. } => Completion::Fail(FailureCause::Rejected.with("no leader")),
        other => granted(other),
    });
    let created = done.iter().filter(|(_, s)| {
        matches!(s, HolderStep::Call { operation: Operation::CreateLease { .. }, .. })
    });
    assert!(created.count() > 3);
}
