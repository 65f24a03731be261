//! A name never has two owners at once.

use super::{Judgement, Promise, Violation};
use crate::analysis::faults::{Span, ms};
use crate::analysis::owners::{self, Duplicate};
use crate::analysis::timeline::Timeline;
use crate::analysis::words::seconds;

pub const PROMISE: Promise = Promise {
    id: "one-owner",
    title: "Never two owners at once",
    rule: "No two clients are granted one name, and no two servers show different owners, before one of the owners may have given it up.",
    case: ("name", "names"),
    applies: |run| run.abilities.names,
    promised: |promises| promises.one_order,
    judge,
};

fn judge(timeline: &Timeline) -> Judgement {
    let found = owners::find_duplicates(timeline);
    Judgement::new(found.judged, found.list.iter().map(|duplicate| violation(timeline, duplicate)).collect())
}

fn violation(timeline: &Timeline, duplicate: &Duplicate) -> Violation {
    let Span { from, to } = duplicate.span;
    let grants = timeline.names.of(&duplicate.name).iter();
    let held = grants.filter(|grant| duplicate.owners.contains(grant.owner) && grant.acked <= to);
    let mut calls = Vec::new();
    for grant in held.filter(|grant| timeline.names.given_up_at(grant).is_none_or(|at| at >= from)) {
        calls.push(grant.op);
        calls.extend(timeline.names.endings_of(grant).min_by_key(|end| end.invoked).map(|end| end.op));
    }
    let owners = duplicate.owners.iter().map(String::as_str).collect::<Vec<_>>().join(" and ");
    let how = if duplicate.seen_by_clients { "had been granted it" } else { "were shown as its owners" };
    let text = format!("{owners} {how}, two at a time, for {:.1} ms from {}", ms(to - from), seconds(from));
    Violation::new(&duplicate.name, text, duplicate.span, calls)
}

#[cfg(test)]
pub mod tests {
    use crate::promises::mutations::Mutation;

    pub const MUTATIONS: &[Mutation] = &[];
}
