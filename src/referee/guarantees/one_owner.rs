//! A name never has two owners at the same time.

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::{Span, ms};
use crate::analysis::owners::{self, Duplicate};
use crate::analysis::timeline::Timeline;
use crate::analysis::words::seconds;

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::OneOwner,
    title: "A name never has two owners",
    rule: "A name is never granted to a second client, and two servers never show different \
        owners, before one of the owners may have released the name.",
    case: ("name", "names"),
    applies: |run| run.capabilities.names,
    guaranteed: |guarantees| guarantees.one_order,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    let found = owners::find_duplicates(timeline);
    GuaranteeResult::new(
        found.checked,
        found.list.iter().map(|duplicate| violation(timeline, duplicate)).collect(),
    )
}

fn violation(timeline: &Timeline, duplicate: &Duplicate) -> Violation {
    let Span { from, to } = duplicate.span;
    let grants = timeline.names.of(&duplicate.name).iter();
    let held = grants.filter(|grant| duplicate.owners.contains(grant.owner) && grant.acked <= to);
    let mut calls = Vec::new();
    for grant in held.filter(|grant| timeline.names.given_up_at(grant).is_none_or(|at| at >= from))
    {
        calls.push(grant.op);
        calls.extend(
            timeline.names.endings_of(grant).min_by_key(|end| end.span.from).map(|end| end.call),
        );
    }
    let owners = duplicate.owners.iter().map(String::as_str).collect::<Vec<_>>().join(" and ");
    let how = if duplicate.seen_by_clients { "held the name" } else { "were shown as its owners" };
    let text =
        format!("{owners} {how} concurrently for {:.1} ms from {}", ms(to - from), seconds(from));
    Violation::new(&duplicate.name, text, duplicate.span, calls)
}

#[cfg(test)]
pub mod tests {
    use crate::analysis::faults::Span;
    use crate::guarantees::linearizable_names::tests::{
        LOST_RESPONSE, SECOND_GRANT, ended, register_intruder,
    };
    use crate::guarantees::mutations::{Mutation, SECOND};
    use crate::shared::history::{Operation, RegisterResult};

    pub const MUTATIONS: &[Mutation] = &[
        SECOND_GRANT,
        Mutation::detected("cp", "one server shows another owner", |real, edit| {
            let at_end = real.views.last()?.at - SECOND;
            let stays = real
                .names
                .all()
                .filter(|grant| grant.acked < at_end && real.names.may_end_at(grant).is_none());
            let grant =
                edit.pick(stays.filter(|grant| real.names.endings(grant.key).is_empty()))?;
            for view in
                edit.views(Span { from: at_end, to: real.run_end() }).filter(|view| view.node == 1)
            {
                view.names.insert(grant.key.into(), ("intruder".into(), "999999".into()));
            }
            Some(grant.key.into())
        }),
        Mutation::harmless("cp", "a server that lags still shows a deleted grant", |real, edit| {
            let (grant, ended) = ended(real, edit)?;
            for view in
                edit.views(Span { from: ended, to: real.run_end() }).filter(|view| view.node == 1)
            {
                view.names.insert(grant.key.into(), (grant.owner.into(), grant.token.into()));
            }
            Some(grant.key.into())
        }),
        Mutation::harmless("cp", "another owner is rejected", |real, edit| {
            let grant = edit.pick(real.names.all())?;
            let taken =
                RegisterResult::Taken { owner: grant.owner.into(), token: grant.token.into() };
            edit.call(grant.acked + 1, 1, register_intruder(grant.key, taken));
            Some(grant.key.into())
        }),
        LOST_RESPONSE,
        Mutation::unknown("cp", "nobody registers, and no server is observed", |_, edit| {
            edit.remove(|event| {
                matches!(event.operation, Operation::Register { .. } | Operation::View(_))
            });
            Some(String::new())
        }),
    ];
}
