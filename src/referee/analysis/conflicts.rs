//! Conflict records that the nodes have at the end of a run, for the report.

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
    pub nodes: Vec<NodeId>,
    /// When a node was first seen to have the record.
    #[serde(skip)]
    pub first_seen: u64,
}

pub fn find(timeline: &Timeline) -> ConflictFindings {
    let mut by_content: BTreeMap<&Conflict, Vec<NodeId>> = BTreeMap::new();
    for (node, records) in
        latest_records(&timeline.reports).into_iter().filter(|(node, _)| timeline.in_core(*node))
    {
        records.into_iter().for_each(|record| by_content.entry(record).or_default().push(node));
    }
    let mut first_seen: BTreeMap<&str, u64> = BTreeMap::new();
    for report in &timeline.reports {
        for record in report.records {
            first_seen.entry(&record.id).or_insert(report.at);
        }
    }
    let records = by_content.keys().map(|record| &record.id).collect::<BTreeSet<_>>().len();
    let list = by_content.into_iter().map(|(record, nodes)| {
        let Conflict { id, name, loser: (loser, loser_token), winner: (winner, winner_token) } =
            record.clone();
        let first_seen = first_seen.get(id.as_str()).copied().unwrap_or(0);
        ListedRecord { id, name, loser, loser_token, winner, winner_token, nodes, first_seen }
    });
    ConflictFindings { records, list: list.collect() }
}
