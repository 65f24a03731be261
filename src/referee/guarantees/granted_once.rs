//! Without consensus, a free name is still granted only once while all servers work (protocol A16).
//!
//! Before a server grants a free name, it asks the name's arbiter for a *reservation*. If the
//! server grants the name without one, its response says "unreserved". This history is a violation:
//!
//! ```text
//! 1.000 s   server 1 grants job-1 to alice, with a reservation
//! 1.001 s   server 2 grants job-1 to bob, with a reservation, while alice still holds it
//! ```
//!
//! Reservations guarantee nothing during a fault. A correct system is not accused, because two
//! grants are compared only if the period of their requests was *calm*: the servers had recovered
//! from every fault and every stall of the test machine, and no unreserved grant of the name can
//! have been on its way to the other servers.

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
    let mut result = GuaranteeResult::default();
    let unsettled = unsettled_periods(timeline);

    for name in timeline.names.keys() {
        let registrations = registrations(timeline, name);
        let race = NameRace { timeline, unsettled: &unsettled, registrations };
        let grants = timeline.names.of(name);

        for (position, grant) in grants.iter().enumerate() {
            // A response that only confirms an earlier grant says nothing about a reservation.
            if !grant.fresh {
                continue;
            }

            // A grant that nobody else asked for could not have been made twice, and is not a case.
            if let Some(second) = race.second_grant(grant, &grants[position + 1..]) {
                result.add(Some(violation(timeline, grant, second)));
            } else if race.is_contested(grant) {
                result.add(None);
            }
        }
    }

    result.skipped = unsettled;
    result.untested_reason = Some("no name was contested while all servers worked".to_owned());
    result
}

/// Returns the periods in which the servers may not have recovered from a fault or a stall.
fn unsettled_periods(timeline: &Timeline) -> Vec<Span> {
    let bounds = timeline.run.bounds;
    let mut periods = Vec::new();
    for fault in timeline.faults.felt() {
        let active = fault.felt(timeline.run_end());
        periods.push(Span { to: active.to.saturating_add(ns(bounds.convergence)), ..active });
    }
    for stall in timeline.stalls.all() {
        periods.push(Span { to: stall.to.saturating_add(ns(bounds.confirmation)), ..*stall });
    }
    periods
}

/// A request to register a name.
struct RegisterRequest<'a> {
    owner: &'a str,
    op: &'a ClientOp<'a>,
}

/// Returns the registrations of a name that may have been executed.
fn registrations<'a>(timeline: &'a Timeline, wanted: &str) -> Vec<RegisterRequest<'a>> {
    let mut registrations = Vec::new();
    for op in timeline.ops.iter().filter(|op| op.possible()) {
        if let Operation::Register { name, owner, .. } = op.operation
            && name == wanted
        {
            registrations.push(RegisterRequest { owner, op });
        }
    }
    registrations
}

/// The requests that competed for one name.
struct NameRace<'a> {
    timeline: &'a Timeline<'a>,
    unsettled: &'a [Span],
    registrations: Vec<RegisterRequest<'a>>,
}

impl<'a> NameRace<'a> {
    /// Finds a grant among the later ones that the reservation of `first` should have prevented.
    fn second_grant(
        &self,
        first: &AckedGrant,
        later: &'a [AckedGrant<'a>],
    ) -> Option<&'a AckedGrant<'a>> {
        later.iter().find(|second| {
            second.fresh
                && self.is_calm(covering_span(first, &self.timeline.ops[second.op]))
                && collide(self.timeline, first, second)
        })
    }

    /// Returns whether another client asked for the name in a calm period while the grant was held.
    fn is_contested(&self, grant: &AckedGrant) -> bool {
        let held = self.timeline.names.surely_held(grant, self.timeline.run_end());
        self.registrations.iter().any(|request| {
            request.owner != grant.owner
                && held.touches(request.op.span())
                && self.is_calm(covering_span(grant, request.op))
        })
    }

    /// Returns whether the reservations of this name had to work throughout the span.
    fn is_calm(&self, span: Span) -> bool {
        if self.unsettled.iter().any(|period| period.touches(span)) {
            return false;
        }

        // An unreserved grant matters until it has reached the other servers. Such a grant can also
        // end another reservation of its server.
        let replication = ns(self.timeline.run.bounds.confirmation);
        let recent = Span { from: span.from.saturating_sub(replication), to: span.to };
        let mut requests = self.registrations.iter();
        !requests.any(|request| request.op.span().touches(recent) && may_be_unreserved(request.op))
    }
}

/// Returns whether a registration was granted without a reservation, or has no response to tell.
fn may_be_unreserved(op: &ClientOp) -> bool {
    matches!(
        op.operation,
        Operation::Register {
            result: None | Some(RegisterResult::Granted { unreserved: true, .. }),
            ..
        }
    )
}

/// Returns the shortest period that contains both the request of a grant and another request.
fn covering_span(grant: &AckedGrant, other: &ClientOp) -> Span {
    Span { from: grant.invoked.min(other.invoked), to: grant.acked.max(other.span().to) }
}

/// Returns whether two grants had different owners at the same time, according to the clients'
/// responses or to a conflict record.
fn collide(timeline: &Timeline, one: &AckedGrant, other: &AckedGrant) -> bool {
    if one.owner == other.owner {
        return false;
    }

    let one_held = timeline.names.surely_held(one, timeline.run_end());
    let other_held = timeline.names.surely_held(other, timeline.run_end());
    one_held.meet(other_held).is_some()
        || lost_to(timeline, one, other)
        || lost_to(timeline, other, one)
}

/// Returns whether a server recorded a conflict between exactly this loser and this winner.
fn lost_to(timeline: &Timeline, loser: &AckedGrant, winner: &AckedGrant) -> bool {
    if !timeline.is_recorded_loser(loser) {
        return false;
    }

    let mut records = timeline.reports.iter().flat_map(|report| report.records);
    records.any(|record| {
        let (_, loser_token) = &record.loser;
        let (_, winner_token) = &record.winner;
        loser_token == loser.token && winner_token == winner.token
    })
}

fn violation(timeline: &Timeline, first: &AckedGrant, second: &AckedGrant) -> Violation {
    let text = format!(
        "granted to {} at {} and to {} at {}, both with a reservation",
        first.owner,
        seconds(first.acked),
        second.owner,
        seconds(second.acked)
    );
    let span = covering_span(first, &timeline.ops[second.op]);
    Violation::new(first.key, text, span, [first.op, second.op])
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
#[cfg(test)]
pub mod tests {
    use crate::analysis::grants::AckedGrant;
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::linearizable_names::tests::register_intruder;
    use crate::guarantees::mutations::{Edit, MS, Mutation};
    use crate::shared::history::{Conflict, Operation, Process, RegisterResult};

    /// The circumstance that makes a second grant acceptable.
    #[derive(Clone, Copy, PartialEq)]
    enum Excuse {
        None,
        DuringFault,
        Unreserved,
    }

    /// Grants a held name to a second client, before the first fault unless a fault is the excuse.
    fn grant_again(real: &Timeline, edit: &mut Edit, excuse: Excuse) -> Option<String> {
        let in_fault = excuse == Excuse::DuringFault;
        let unreserved = excuse == Excuse::Unreserved;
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
            grant_again(real, edit, Excuse::None)
        }),
        Mutation::detected("cp", "a released grant wins a conflict", lose_against_predecessor),
        Mutation::harmless("cp", "the second response admits it", |real, edit| {
            grant_again(real, edit, Excuse::Unreserved)
        }),
        Mutation::harmless("cp", "a name is granted twice during a fault", |real, edit| {
            grant_again(real, edit, Excuse::DuringFault)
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
