//! An end-to-end check of fencing: a resource that compares fencing tokens rejects former owners,
//! and only those.

use std::collections::HashMap;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
use crate::analysis::grants::AckedGrant;
use crate::analysis::leased;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::{plural, seconds};
use crate::shared::history::Operation;

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::StaleOwnersFenced,
    title: "Former owners are fenced off",
    rule: "Owners write to a resource that rejects any fencing token lower than the highest that \
        it has seen. Once a later owner has written, the resource rejects every former owner. It \
        never rejects an owner who is sure that it still holds the name.",
    case: ("late write", "late writes"),
    applies: |run| run.capabilities.tokens && run.capabilities.leases,
    guaranteed: |guarantees| guarantees.one_order,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    let leases = leased::all(timeline);
    let mut result = GuaranteeResult::default();
    let mut others = 0;
    // For each name, the latest grant under which a write was accepted.
    let mut latest: HashMap<&str, &AckedGrant> = HashMap::new();
    for event in &timeline.run.events {
        let Operation::GuardedWrite { name, owner, token, accepted, greatest } = &event.operation
        else {
            continue;
        };
        let is_used = |grant: &&AckedGrant| grant.owner == owner && grant.token == token;
        let Some(grant) = timeline.names.of(name).iter().find(is_used) else { continue };
        let at = seconds(event.time);
        let span = Span { from: grant.acked, to: event.time };
        let is_later = |later: &&AckedGrant| {
            later.fresh && later.owner != owner && grant.acked < later.invoked
        };
        let later = latest.get(name.as_str()).copied().filter(is_later);
        let is_sure = || {
            leased::certain(timeline, &leases, grant)
                .iter()
                .any(|sure| sure.touches(Span::at(event.time)))
        };
        if !accepted && is_sure() {
            let greatest = greatest.as_deref().unwrap_or("none");
            let text = format!(
                "{owner} was sure that it owned the name at {at}, but its fencing token {token} \
                 was rejected because the resource had seen {greatest}"
            );
            let proof = grant.lease.and_then(|lease| leases.get(lease)?.last_proof(event.time));
            result.add(Some(Violation::new(name, text, span, proof.into_iter().chain([grant.op]))));
        } else if let Some(later) = later {
            result.add(accepted.then(|| {
                let text = format!(
                    "{owner} wrote with fencing token {token} at {at}, after the later owner {} \
                     had written",
                    later.owner
                );
                Violation::new(name, text, span, [grant.op, later.op])
            }));
        } else {
            others += 1;
        }
        if *accepted && latest.get(name.as_str()).is_none_or(|known| known.invoked < grant.invoked)
        {
            latest.insert(name, grant);
        }
    }
    result.untested_reason = Some("no former owner wrote after a later one".to_owned());
    result.note = (others > 0).then(|| {
        format!("{} did not follow a write by a later owner", plural(others, "other write"))
    });
    result
}

#[cfg(test)]
pub mod tests {
    use crate::analysis::grants::AckedGrant;
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::mutations::{Edit, MS, Mutation};
    use crate::guarantees::no_early_expiry::tests::ran_out;
    use crate::shared::history::{Operation, Process};

    fn write(edit: &mut Edit, grant: &AckedGrant, at: u64, accepted: bool) -> Option<String> {
        let name = grant.key.into();
        let owner = grant.owner.into();
        let token = grant.token.into();
        edit.add(
            at,
            Process::Resource,
            None,
            Operation::GuardedWrite { name, owner, token, accepted, greatest: None },
        );
        Some(grant.key.into())
    }

    /// Lets an owner write after the next owner has written.
    fn late_write(real: &Timeline, edit: &mut Edit, accepted: bool) -> Option<String> {
        let pairs = real.names.keys().flat_map(|name| real.names.of(name).windows(2));
        let is_pair = |pair: &&[AckedGrant]| {
            pair[0].owner != pair[1].owner && pair[0].acked < pair[1].invoked
        };
        let pair = edit.pick(pairs.filter(is_pair).filter(|pair| pair[1].fresh))?;
        write(edit, &pair[1], pair[1].acked + 1, true);
        write(edit, &pair[0], pair[1].acked + 2, accepted)
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp", "a former owner's write is accepted", |real, edit| {
            late_write(real, edit, true)
        }),
        Mutation::detected(
            "cp",
            "an owner is rejected before its lease may expire",
            |real, edit| {
                let (grant, lease) = ran_out(real, edit, false)?;
                write(edit, grant, lease.due() - MS, false)
            },
        ),
        Mutation::harmless("cp", "a former owner's write is rejected", |real, edit| {
            late_write(real, edit, false)
        }),
        Mutation::harmless("cp", "an owner is rejected when its lease may expire", |real, edit| {
            let (grant, lease) = ran_out(real, edit, false)?;
            write(edit, grant, lease.due() + 2 * MS, false)
        }),
        Mutation::unknown("cp", "no former owner writes late", |_, edit| {
            edit.remove(|event| {
                matches!(event.operation, Operation::GuardedWrite { accepted: false, .. })
            });
            Some(String::new())
        }),
    ];
}
