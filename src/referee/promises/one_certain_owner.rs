//! No lock has two owners who are both certain to hold it, by the answers that they have. A client
//! that cannot reach the registry stops being certain when its lease may have run out.

use std::collections::HashMap;

use super::{Judgement, Promise, Violation};
use crate::analysis::faults::Span;
use crate::analysis::grants::AckedGrant;
use crate::analysis::leased;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::seconds;
use crate::run::history::Operation;

pub const PROMISE: Promise = Promise {
    id: "one-certain-owner",
    title: "Never two owners who are both sure",
    rule: "An owner is sure from the answer that grants a name until anybody asks to end the \
        grant, or until its lease may have run out. Two owners of a name are never sure at the \
        same time. A case is an owner who was sure while a rival got an answer.",
    case: ("challenged owner", "challenged owners"),
    applies: |run| run.abilities.names,
    promised: |promises| promises.one_order,
    judge,
};

fn judge(timeline: &Timeline) -> Judgement {
    let leases = leased::all(timeline);
    let mut answers: HashMap<&str, Vec<(&str, u64)>> = HashMap::new();
    for op in &timeline.ops {
        if let (Operation::Register { name, owner, .. }, Some(acked)) = (op.operation, op.acked()) {
            answers.entry(name).or_default().push((owner, acked));
        }
    }
    let mut judgement = Judgement::default();
    for name in timeline.names.keys() {
        let grants = timeline.names.of(name).iter();
        let sure: Vec<_> =
            grants.map(|grant| (grant, leased::certain(timeline, &leases, grant))).collect();
        for (at, (grant, spans)) in sure.iter().enumerate() {
            let mut rivals = sure[at + 1..].iter().filter(|(rival, _)| rival.owner != grant.owner);
            let overlap = rivals.find_map(|(rival, others)| {
                Some((
                    *rival,
                    spans
                        .iter()
                        .find_map(|span| others.iter().find_map(|other| span.meet(*other)))?,
                ))
            });
            let challenges = |(owner, acked): &(&str, u64)| {
                *owner != grant.owner && spans.iter().any(|span| span.touches(Span::at(*acked)))
            };
            if overlap.is_none()
                && !answers.get(name).is_some_and(|answers| answers.iter().any(challenges))
            {
                continue;
            }
            judgement.add(overlap.map(|(rival, both)| {
                let proof = |grant: &AckedGrant| leases.get(grant.lease?)?.last_proof(both.from);
                let calls =
                    [grant.op, rival.op].into_iter().chain(proof(grant)).chain(proof(rival));
                let from = seconds(both.from);
                let to = seconds(both.to);
                let text = format!(
                    "{} and {} were both sure to own it from {from} to {to}",
                    grant.owner, rival.owner
                );
                Violation::new(name, text, both, calls)
            }));
        }
    }
    judgement
}

#[cfg(test)]
pub mod tests {
    use crate::analysis::grants::AckedGrant;
    use crate::analysis::timeline::Timeline;
    use crate::promises::mutations::{Edit, MS, Mutation};
    use crate::promises::no_early_expiry::tests::{grant_to_rival, ran_out};
    use crate::run::history::Operation;

    /// Lets a rival hold a name for a moment, shortly before or after its lease may have run out.
    fn rival_near_due(real: &Timeline, edit: &mut Edit, offset_ms: i64) -> Option<String> {
        let (grant, lease) = ran_out(real, edit, false)?;
        let at = lease.due().saturating_add_signed(offset_ms * MS as i64);
        edit.call(
            at + 2_000,
            1,
            Operation::Unregister { name: grant.key.into(), token: Some("0".into()), result: None },
        );
        grant_to_rival(edit, grant, at, "0")
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::convicted(
            "cp",
            "a name is granted again before anybody ends it",
            |real, edit| {
                let is_held = |grant: &&AckedGrant| {
                    real.names.surely_held(grant, real.run_end()).len() > 10 * MS
                };
                let grant = edit
                    .pick(real.names.all().filter(|grant| grant.lease.is_none()).filter(is_held))?;
                grant_to_rival(edit, grant, grant.acked + MS, "0")
            },
        ),
        Mutation::convicted(
            "cp",
            "a name is granted again just before its lease is due",
            |real, edit| rival_near_due(real, edit, -5),
        ),
        Mutation::harmless("cp", "a name is granted again when its lease is due", |real, edit| {
            rival_near_due(real, edit, 1)
        }),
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
