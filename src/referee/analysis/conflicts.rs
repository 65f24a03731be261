//! Lists the conflict records that the nodes have at the end of a run, for the report.
//!
//! Without consensus, two sides of a partition can grant the same name. When they meet, one grant
//! loses, and a *conflict record* names the loser and the winner. The list has one item for each
//! distinct content, so nodes that disagree about a record give two items with the same id.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;
use serde::Serialize;

use super::timeline::{Timeline, latest_records};
use crate::shared::history::Conflict;

#[derive(Clone, Debug, Default, Serialize)]
pub struct ConflictFindings {
    /// Number of different record ids on all nodes.
    pub records: usize,
    pub list: Vec<ListedRecord>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct ListedRecord {
    pub id: String,
    pub name: String,
    pub loser: String,
    pub loser_token: String,
    pub winner: String,
    pub winner_token: String,
    /// The nodes that have the record with exactly this content.
    pub nodes: Vec<NodeId>,
    /// The time at which any node was first seen to have the record, in nanoseconds of the run.
    #[serde(skip)]
    pub first_seen: u64,
}

pub fn find(timeline: &Timeline) -> ConflictFindings {
    // A node that a permanent fault has stopped or cut off need not be up to date.
    let mut nodes_by_record: BTreeMap<&Conflict, Vec<NodeId>> = BTreeMap::new();
    for (node, records) in latest_records(&timeline.reports) {
        if timeline.in_core(node) {
            for record in records {
                nodes_by_record.entry(record).or_default().push(node);
            }
        }
    }
    let ids: BTreeSet<&String> = nodes_by_record.keys().map(|record| &record.id).collect();

    let first_seen_by_id = first_seen_by_id(timeline);
    let mut list = Vec::new();
    for (record, nodes) in nodes_by_record {
        let Conflict { id, name, loser: (loser, loser_token), winner: (winner, winner_token) } =
            record.clone();
        let first_seen = first_seen_by_id.get(id.as_str()).copied().unwrap_or(0);
        list.push(ListedRecord {
            id,
            name,
            loser,
            loser_token,
            winner,
            winner_token,
            nodes,
            first_seen,
        });
    }

    ConflictFindings { records: ids.len(), list }
}

fn first_seen_by_id<'a>(timeline: &Timeline<'a>) -> BTreeMap<&'a str, u64> {
    let mut first_seen = BTreeMap::new();
    for report in &timeline.reports {
        for record in report.records {
            first_seen.entry(record.id.as_str()).or_insert(report.at);
        }
    }
    first_seen
}
