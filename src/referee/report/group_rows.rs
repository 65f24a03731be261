//! The data of the page's group chart: how many members each node showed in a group over time.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_api::NodeId;
use serde::Serialize;

use super::stretches::{self, Stretch};
use crate::analysis::timeline::Timeline;

/// Maximum number of groups on the page.
const GROUPS_MAX: usize = 12;

#[derive(Serialize)]
pub(super) struct GroupRows<'a> {
    name: &'a str,
    /// A row for each node, in the order of the run's nodes. The value of a stretch is the number
    /// of members.
    nodes: Vec<Vec<Stretch>>,
}

/// Chooses the groups that the page offers: those with the most joins in all runs together.
pub(super) fn choose_groups<'a>(timelines: &[Timeline<'a>]) -> Vec<&'a str> {
    let mut joins: BTreeMap<&str, usize> = BTreeMap::new();
    for timeline in timelines {
        for grant in timeline.groups.all() {
            *joins.entry(grant.key).or_default() += 1;
        }
    }

    let mut groups: Vec<(&str, usize)> = joins.into_iter().collect();
    groups.sort_by_key(|(name, joins)| (Reverse(*joins), *name));
    groups.into_iter().take(GROUPS_MAX).map(|(name, _)| name).collect()
}

/// Returns the rows of the chosen groups in one run. Skips a group if no node ever showed a member,
/// or if the group would bring the total number of stretches above `stretches_max`.
pub(super) fn of_groups<'a>(
    timeline: &Timeline,
    groups: &[&'a str],
    stretches_max: usize,
) -> Vec<GroupRows<'a>> {
    let mut stretches_left = stretches_max;
    let mut rows = Vec::new();
    for name in groups {
        let node_ids = timeline.run.header.nodes.iter();
        let nodes: Vec<_> = node_ids.map(|node| member_counts(timeline, *node, name)).collect();

        let stretches: usize = nodes.iter().map(Vec::len).sum();
        let is_always_empty = nodes.iter().flatten().all(|stretch| stretch.value == 0);
        if stretches > stretches_left || is_always_empty {
            continue;
        }
        stretches_left -= stretches;
        rows.push(GroupRows { name, nodes });
    }
    rows
}

fn member_counts(timeline: &Timeline, node: NodeId, group: &str) -> Vec<Stretch> {
    // A missing group is equivalent to an empty one.
    stretches::of_node(timeline, node, |view| {
        Some(view.groups.get(group).map_or(0, |members| members.len()))
    })
}
