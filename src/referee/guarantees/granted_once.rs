//! Without consensus, a free name is still granted only once while all servers work (protocol A16).

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::{Span, ns};
use crate::analysis::grants::AckedGrant;
use crate::analysis::ops::ClientOp;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::seconds;
use crate::shared::history::{Operation, RegisterResult};

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::GrantedOnce,
    title: "Without a fault, a name is granted once",
    rule: "Two clients hold a name at the same time, or their grants conflict, only if a fault was \
        active or had just ended, or if a response admitted that the name was not reserved. Each \
        other grant that a competing client also asked for counts as one case.",
    case: ("contested grant", "contested grants"),
    applies: |run| run.guarantees.reserves,
    guaranteed: |guarantees| guarantees.reserves,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    let reason = "no name was contested while all servers worked".to_owned();
    let mut result = GuaranteeResult { untested_reason: Some(reason), ..Default::default() };
    let unsettled = unsettled_periods(timeline);
    let is_near_fault = |span| unsettled.iter().any(|period| period.touches(span));
    for name in timeline.names.keys() {
        let requests = registrations(timeline, name);
        let is_calm = |span| !is_near_fault(span) && !admits(timeline, &requests, span);
        let grants = timeline.names.of(name);
        for (at, grant) in grants.iter().enumerate().filter(|(_, grant)| grant.fresh) {
            let held = timeline.names.surely_held(grant, timeline.run_end());
            let with = |other: Span| Span {
                from: grant.invoked.min(other.from),
                to: grant.acked.max(other.to),
            };
            let twice = grants[at + 1..].iter().find(|other| {
                other.fresh
                    && is_calm(with(timeline.ops[other.op].span()))
                    && collide(timeline, grant, other)
            });
            let is_contested = requests.iter().any(|(owner, op)| {
                *owner != grant.owner && held.touches(op.span()) && is_calm(with(op.span()))
            });
            if twice.is_some() || is_contested {
                result.add(twice.map(|other| {
                    let text = format!(
                        "granted to {} at {} and to {} at {}, both with a reservation",
                        grant.owner,
                        seconds(grant.acked),
                        other.owner,
                        seconds(other.acked)
                    );
                    let span = with(timeline.ops[other.op].span());
                    Violation::new(name, text, span, [grant.op, other.op])
                }));
            }
        }
    }
    GuaranteeResult { skipped: unsettled, ..result }
}

/// Returns the registrations of a name that may have been executed, each with its owner.
fn registrations<'a>(timeline: &'a Timeline, of: &str) -> Vec<(&'a str, &'a ClientOp<'a>)> {
    let possible = timeline.ops.iter().filter(|op| op.possible());
    let registration = |op: &'a ClientOp| match op.operation {
        Operation::Register { name, owner, .. } if name == of => Some((owner.as_str(), op)),
        _ => None,
    };
    possible.filter_map(registration).collect()
}

/// Returns whether two grants had different owners at the same time, by the clients' responses or
/// by a conflict record.
fn collide(timeline: &Timeline, one: &AckedGrant, other: &AckedGrant) -> bool {
    let held = |grant| timeline.names.surely_held(grant, timeline.run_end());
    let is_recorded = |loser: &AckedGrant, winner: &AckedGrant| {
        let mut records = timeline.reports.iter().flat_map(|report| report.records);
        timeline.is_recorded_loser(loser)
            && records
                .any(|record| record.loser.1 == loser.token && record.winner.1 == winner.token)
    };
    one.owner != other.owner
        && (held(one).meet(held(other)).is_some()
            || is_recorded(one, other)
            || is_recorded(other, one))
}

/// Returns the periods in which the servers may not have recovered from a fault or a stall.
fn unsettled_periods(timeline: &Timeline) -> Vec<Span> {
    let bounds = timeline.run.bounds;
    let extend = |span: Span, by| Span { to: span.to.saturating_add(ns(by)), ..span };
    let faults = timeline.faults.felt().map(|fault| fault.felt(timeline.run_end()));
    let stalls = timeline.stalls.all().iter().map(|stall| extend(*stall, bounds.confirmation));
    faults.map(|felt| extend(felt, bounds.convergence)).chain(stalls).collect()
}

/// Returns whether a grant without a reservation may have been on its way within the span. Such a
/// grant can also end another reservation of its server.
fn admits(timeline: &Timeline, requests: &[(&str, &ClientOp)], span: Span) -> bool {
    let near = reaching_back(span, ns(timeline.run.bounds.confirmation));
    requests.iter().filter(|(_, op)| op.span().touches(near)).any(|(_, op)| {
        matches!(
            op.operation,
            Operation::Register {
                result: None | Some(RegisterResult::Granted { unreserved: true, .. }),
                ..
            }
        )
    })
}

fn reaching_back(span: Span, ns: u64) -> Span {
    Span { from: span.from.saturating_sub(ns), to: span.to }
}

#[cfg(test)]
pub mod tests {
    use crate::analysis::grants::AckedGrant;
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::linearizable_names::tests::register_intruder;
    use crate::guarantees::mutations::{Edit, MS, Mutation};
    use crate::shared::history::{Conflict, Operation, Process, RegisterResult};

    /// Grants a held name to a second client, either before the first fault or during a fault.
    fn grant_again(
        real: &Timeline,
        edit: &mut Edit,
        in_fault: bool,
        unreserved: bool,
    ) -> Option<String> {
        let fits = |grant: &&AckedGrant| {
            let at = grant.acked + 2 * MS;
            let is_due =
                if in_fault { real.faults.during(at) } else { real.faults.before_first(at) };
            is_due && grant.fresh && real.names.surely_held(grant, real.run_end()).len() > 10 * MS
        };
        let grant = edit.pick(real.names.all().filter(fits))?;
        let result = RegisterResult::Granted { token: "999999".into(), unreserved };
        edit.call(grant.acked + MS, 1, register_intruder(grant.key, result));
        Some(grant.key.into())
    }

    /// Adds a conflict record in which a grant loses against one that was already released.
    fn lose_against_predecessor(real: &Timeline, edit: &mut Edit) -> Option<String> {
        let pairs = real.names.keys().flat_map(|name| real.names.of(name).windows(2));
        let pair = edit.pick(pairs.filter(|pair| {
            pair[0].owner != pair[1].owner && real.faults.before_first(pair[1].acked)
        }))?;
        let [winner, loser] = [&pair[0], &pair[1]].map(|it| (it.owner.into(), it.token.into()));
        let records = vec![Conflict { id: "1".into(), name: pair[0].key.into(), loser, winner }];
        edit.add(pair[1].acked + MS, Process::Observer, Some(1), Operation::Conflicts { records });
        Some(pair[0].key.into())
    }

    // The recorded run of `ap` is older than reservations, and violates this guarantee.
    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp", "a name is granted twice without a fault", |real, edit| {
            grant_again(real, edit, false, false)
        }),
        Mutation::detected("cp", "a released grant wins a conflict", lose_against_predecessor),
        Mutation::harmless("cp", "the second response admits it", |real, edit| {
            grant_again(real, edit, false, true)
        }),
        Mutation::harmless("cp", "a name is granted twice during a fault", |real, edit| {
            grant_again(real, edit, true, false)
        }),
        Mutation::unknown("cp", "no response claims a reservation", |_, edit| {
            for event in &mut edit.events {
                if let Operation::Register {
                    result: Some(RegisterResult::Granted { unreserved, .. }),
                    ..
                } = &mut event.operation
                {
                    *unreserved = true;
                }
            }
            Some(String::new())
        }),
    ];
}
