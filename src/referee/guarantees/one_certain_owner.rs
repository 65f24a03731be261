//! Two clients are never both certain, from the responses that they have received, that they hold
//! the same lock. A client that cannot reach the registry stops being certain when its lease may
//! have expired.

use std::collections::HashMap;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::applications::{ApplicationLog, DoubleHold};
use crate::analysis::faults::Span;
use crate::analysis::grants::AckedGrant;
use crate::analysis::leased;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::{seconds, servers};
use crate::shared::history::Operation;
use crate::shared::noticed::lock_name;

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::OneCertainOwner,
    title: "At most one client is sure of a name",
    rule: "A client is sure that it owns a name from the response that grants the name until any \
        client requests its release, or until the lease may have expired. Two clients are never \
        sure of the same name at the same time. Each owner that was sure while a competing client \
        got a response counts as one case. Nor do two applications ever hold the same lock.",
    case: ("challenged owner", "challenged owners"),
    applies: |run| run.capabilities.names,
    guaranteed: |guarantees| guarantees.one_order,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    let leases = leased::all(timeline);
    let mut responses: HashMap<&str, Vec<(&str, u64)>> = HashMap::new();
    for op in &timeline.ops {
        if let (Operation::Register { name, owner, .. }, Some(acked)) = (op.operation, op.acked()) {
            responses.entry(name).or_default().push((owner, acked));
        }
    }
    let mut result = GuaranteeResult::default();
    for name in timeline.names.keys() {
        let grants = timeline.names.of(name).iter();
        let sure: Vec<_> =
            grants.map(|grant| (grant, leased::certain(timeline, &leases, grant))).collect();
        for (at, (grant, spans)) in sure.iter().enumerate() {
            let mut competitors =
                sure[at + 1..].iter().filter(|(competitor, _)| competitor.owner != grant.owner);
            let overlap = competitors.find_map(|(competitor, others)| {
                Some((
                    *competitor,
                    spans
                        .iter()
                        .find_map(|span| others.iter().find_map(|other| span.meet(*other)))?,
                ))
            });
            let challenges = |(owner, acked): &(&str, u64)| {
                *owner != grant.owner && spans.iter().any(|span| span.touches(Span::at(*acked)))
            };
            if overlap.is_none()
                && !responses.get(name).is_some_and(|responses| responses.iter().any(challenges))
            {
                continue;
            }
            result.add(overlap.map(|(competitor, both)| {
                let proof = |grant: &AckedGrant| leases.get(grant.lease?)?.last_proof(both.from);
                let calls = [grant.op, competitor.op]
                    .into_iter()
                    .chain(proof(grant))
                    .chain(proof(competitor));
                let from = seconds(both.from);
                let to = seconds(both.to);
                let text = format!(
                    "{} and {} were both sure that they owned the name from {from} to {to}",
                    grant.owner, competitor.owner
                );
                Violation::new(name, text, both, calls)
            }));
        }
    }

    // The history lacks the requests of the applications, but has the terms of their locks.
    if let Some(log) = ApplicationLog::of(timeline) {
        for hold in log.double_holds(timeline) {
            result.add(Some(held_twice(hold)));
        }
    }
    result
}

fn held_twice(DoubleHold { lock, homes, span }: DoubleHold) -> Violation {
    let text = format!(
        "the applications at {} both held the lock from {} to {}",
        servers(&homes),
        seconds(span.from),
        seconds(span.to)
    );
    Violation::new(&lock_name(lock), text, span, [])
}

#[cfg(test)]
pub mod tests {
    use crate::analysis::grants::AckedGrant;
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::mutations::{Edit, MS, Mutation};
    use crate::guarantees::no_early_expiry::tests::{grant_to_competitor, ran_out};
    use crate::shared::history::Operation;

    /// Grants a name briefly to a competing client, just before or after the owner's lease may have
    /// expired.
    fn competitor_near_due(real: &Timeline, edit: &mut Edit, offset_ms: i64) -> Option<String> {
        let (grant, lease) = ran_out(real, edit, false)?;
        let at = lease.due().saturating_add_signed(offset_ms * MS as i64);
        edit.call(
            at + 2_000,
            1,
            Operation::Unregister { name: grant.key.into(), token: Some("0".into()), result: None },
        );
        grant_to_competitor(edit, grant, at, "0")
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected(
            "cp",
            "a name is granted again before anybody deletes it",
            |real, edit| {
                let is_held = |grant: &&AckedGrant| {
                    real.names.surely_held(grant, real.run_end()).len() > 10 * MS
                };
                let grant = edit
                    .pick(real.names.all().filter(|grant| grant.lease.is_none()).filter(is_held))?;
                grant_to_competitor(edit, grant, grant.acked + MS, "0")
            },
        ),
        Mutation::detected(
            "cp",
            "a name is granted again just before its lease may expire",
            |real, edit| competitor_near_due(real, edit, -5),
        ),
        Mutation::harmless(
            "cp",
            "a name is granted again when its lease may expire",
            |real, edit| competitor_near_due(real, edit, 1),
        ),
        Mutation::unknown("cp", "nobody asks for a name that is taken", |_, edit| {
            let first = |operation: &Operation| match operation {
                Operation::Register { owner, .. } => owner == "worker-1",
                _ => false,
            };
            edit.remove(|event| !first(&event.operation));
            Some(String::new())
        }),
    ];
}
