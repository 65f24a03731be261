//! A name never has two owners at the same time.
//!
//! For example, Alice is granted `job-1` at 1 s, without a lease, and nobody releases the name. It
//! is a violation if Bob is granted `job-1` at 2 s, or if one server shows Alice as the owner while
//! another server shows Bob.
//!
//! The check cannot accuse a correct system, because an owner counts only until the first request
//! that may release the name is sent, or until its lease may have expired. A server that lags and
//! still shows a former owner is therefore not a violation.
//!
//! `analysis::owners` finds the periods with two owners, which the report also uses for its
//! figures. This file turns each period into a violation.

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::{Span, ms};
use crate::analysis::ops::OpIndex;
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
    let duplicates = owners::find_duplicates(timeline);
    let violations = duplicates.list.iter().map(|duplicate| violation(timeline, duplicate));
    GuaranteeResult::new(duplicates.checked, violations.collect())
}

fn violation(timeline: &Timeline, duplicate: &Duplicate) -> Violation {
    let Span { from, to } = duplicate.span;
    let owners = duplicate.owners.iter().map(String::as_str).collect::<Vec<_>>().join(" and ");
    let how = if duplicate.seen_by_clients { "held the name" } else { "were shown as its owners" };
    let text =
        format!("{owners} {how} concurrently for {:.1} ms from {}", ms(to - from), seconds(from));
    Violation::new(&duplicate.name, text, duplicate.span, evidence(timeline, duplicate))
}

/// Returns the request of each grant that was held during the period, and the first request that
/// may have released that grant.
fn evidence(timeline: &Timeline, duplicate: &Duplicate) -> Vec<OpIndex> {
    let names = &timeline.names;
    let mut calls = Vec::new();
    for grant in names.of(&duplicate.name) {
        let was_held = duplicate.owners.contains(grant.owner)
            && grant.acked <= duplicate.span.to
            && names.given_up_at(grant).is_none_or(|at| at >= duplicate.span.from);
        if !was_held {
            continue;
        }

        calls.push(grant.op);
        if let Some(release) = names.endings_of(grant).min_by_key(|end| end.span.from) {
            calls.push(release.call);
        }
    }
    calls
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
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
