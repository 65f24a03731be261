//! Groups as sets that become right in time (Jepsen's `set-full`): whether and how soon each
//! membership was seen, and whether it stayed.
//!
//! This is the measure for systems whose lists have no revision.

use serde::Serialize;

use super::Evidence;
use super::faults::{Span, ms};
use super::latency::percentiles_ms;
use super::timeline::Timeline;
use crate::run::history::Operation;

#[derive(Clone, Debug, Default, Serialize)]
pub struct Sets {
    /// Memberships that nobody may have ended.
    pub members: usize,
    /// Memberships that are in every list from some time on.
    pub stable: usize,
    /// Memberships that were in some list, but not in the last ones.
    pub lost: usize,
    pub never_read: usize,
    /// Memberships that a list missed although it was requested after the join was answered.
    pub stale: usize,
    /// Time from the answer to the join until the last list without the member, in milliseconds.
    pub stable_after_p50_ms: f64,
    pub stable_after_p99_ms: f64,
    pub stable_after_max_ms: f64,
    /// Lists that named a member more than once.
    pub twice: Vec<Evidence>,
    pub lists: usize,
}

pub fn find(timeline: &Timeline) -> Sets {
    let mut found = Sets::default();
    let lists = timeline.ops.iter().enumerate().filter(|(_, op)| op.acked().is_some()).filter_map(|(at, op)| match op
        .operation
    {
        Operation::Members { group, result: Some(list) } => Some((at, op, group.as_str(), list)),
        _ => None,
    });
    let lists = lists.collect::<Vec<_>>();
    found.lists = lists.len();
    for (place, op, group, list) in &lists {
        if let Some(member) = list.twice.first() {
            let at = ms(op.invoked) / 1e3;
            let text = format!("{member} is listed more than once, at {at:.3} s: {}", op.describe());
            let span = Span { from: op.invoked, to: op.ended.unwrap_or(op.invoked) };
            found.twice.push(Evidence::new(group, text, span, [*place]));
        }
    }
    let mut after = Vec::new();
    for grant in timeline.groups.all().filter(|grant| timeline.groups.may_end_at(grant).is_none()) {
        let of_group = lists.iter().filter(|(_, op, group, _)| *group == grant.key && op.invoked > grant.acked);
        let seen =
            of_group.map(|(_, op, _, list)| (op.invoked, list.members.contains(grant.owner))).collect::<Vec<_>>();
        found.members += 1;
        let (last_with, last_without) = (
            seen.iter().filter(|(_, there)| *there).map(|(at, _)| *at).max(),
            seen.iter().filter(|(_, there)| !*there).map(|(at, _)| *at).max(),
        );
        match (last_with, last_without) {
            (None, _) => found.never_read += 1,
            (Some(_), None) => {
                found.stable += 1;
                after.push(0);
            }
            (Some(with), Some(without)) => {
                found.stale += 1;
                if with > without {
                    found.stable += 1;
                    after.push(without - grant.acked);
                } else {
                    found.lost += 1;
                }
            }
        }
    }
    (found.stable_after_p50_ms, found.stable_after_p99_ms, found.stable_after_max_ms) = percentiles_ms(after);
    found
}
