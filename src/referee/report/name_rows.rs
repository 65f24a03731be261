//! The data of the page's timeline: who owned a name over time.
//!
//! The timeline shows a name from two points of view. A *node row* has the grants that one node
//! showed in its local state. An *owner row* has the grants of one client, as far as that client
//! knew. Requests, stale reads, periods with two owners and resolved conflicts are drawn on top.
//! A *grant* is one successful registration of the name, and has its own fencing token.
//!
//! All times are in milliseconds since the run began.

use std::collections::BTreeMap;

use quorate_api::NodeId;
use serde::Serialize;

use super::arrays::serialize_as_array;
use super::findings::Findings;
use super::stretches::{self, Stretch};
use crate::analysis::faults::ms;
use crate::analysis::grants::{AckedGrant, GrantRequest};
use crate::analysis::ops::ClientOutcome;
use crate::analysis::owners::{Duplicate, hold_of, withdrawn_at};
use crate::analysis::timeline::Timeline;
use crate::shared::history::ObjectKey;

/// Maximum number of owner rows for one name.
const OWNERS_MAX: usize = 12;
/// Maximum number of operations shown for one name. Beyond this, they are sampled evenly.
const CALLS_MAX: usize = 600;

/// The timeline of one name in one run.
#[derive(Serialize)]
pub(super) struct NameRows<'a> {
    name: &'a str,
    /// Each distinct grant that a node showed.
    shown: Vec<ShownGrant<'a>>,
    /// The node rows, in the order of the run's nodes. The value of a stretch is an index in
    /// `shown`.
    nodes: Vec<Vec<Stretch>>,
    calls: Vec<CallMark>,
    /// Number of all operations on the name, including those that `calls` omits.
    calls_made: usize,
    /// Empty unless the system allows reads to lag.
    stale: Vec<StalePeriod>,
    /// The owner rows, in the order of their first grants.
    owners: Vec<OwnerRow<'a>>,
    /// Number of owners that `owners` omits.
    more_owners: usize,
    two_owners: Vec<TwoOwners<'a>>,
    resolutions: Vec<Resolution<'a>>,
}

#[derive(PartialEq)]
struct ShownGrant<'a> {
    owner: &'a str,
    fencing_token: &'a str,
}

serialize_as_array!(ShownGrant<'_>: owner, fencing_token);

/// An operation on the name, drawn in the row of the node that received it.
struct CallMark {
    invoked: f64,
    node_row: usize,
    outcome: ClientOutcome,
    is_read: bool,
}

serialize_as_array!(CallMark: invoked, node_row, outcome, is_read);

/// The time from the acknowledgement of a write until the last read at a node that missed it.
struct StalePeriod {
    node: NodeId,
    write_acked: f64,
    last_read: f64,
}

serialize_as_array!(StalePeriod: node, write_acked, last_read);

#[derive(Serialize)]
struct OwnerRow<'a> {
    owner: &'a str,
    grants: Vec<GrantBar<'a>>,
}

/// A grant from its owner's point of view. The owner definitely held it from `acked` to `until`,
/// and possibly from `asked` to `maybe`.
#[derive(Serialize)]
struct GrantBar<'a> {
    asked: f64,
    /// `None` if the operation was never acknowledged, so nothing is certain.
    acked: Option<f64>,
    until: f64,
    /// The latest time at which the owner may still have held the grant, if that is after `until`.
    /// A release takes effect at some time after it was requested.
    maybe: Option<f64>,
    token: &'a str,
    node: Option<NodeId>,
    /// The expiry of the lease according to its last successful keep-alive, if within the run.
    due: Option<f64>,
    end: EndReason,
}

#[derive(Serialize)]
enum EndReason {
    #[serde(rename = "given up")]
    GivenUp,
    /// A conflict record names the owner as the loser.
    #[serde(rename = "lost")]
    Lost,
    /// The grant disappeared from all nodes.
    #[serde(rename = "gone")]
    Gone,
    /// The run ended first, or the grant was never acknowledged.
    #[serde(rename = "")]
    NotSeen,
}

/// A period in which a name had two owners.
#[derive(Clone, Copy)]
pub(super) struct TwoOwners<'a> {
    pub name: &'a str,
    pub from: f64,
    to: f64,
    /// The number by which both the timeline and the list of anomalies refer to this period.
    pub number: usize,
    /// True if both grants were acknowledged.
    seen_by_clients: bool,
}

serialize_as_array!(TwoOwners<'_>: from, to, number, seen_by_clients);

/// A conflict record, at the time at which the loser's grant was taken away.
#[derive(Serialize)]
struct Resolution<'a> {
    at: f64,
    id: &'a str,
    winner: &'a str,
    loser: &'a str,
}

/// Returns the rows of the chosen names in one run. A *mark* is a stretch, grant, operation or
/// stale period in a row. Skips a name if it has no marks, or if it would bring their total number
/// above `marks_max`.
pub(super) fn of_names<'a>(
    timeline: &Timeline<'a>,
    found: &'a Findings,
    names: &[&'a str],
    two_owners: &[TwoOwners<'a>],
    marks_max: usize,
) -> Vec<NameRows<'a>> {
    let mut marks_left = marks_max;
    let mut all_rows = Vec::new();
    for name in names {
        let rows = NameRows::of(timeline, found, name, two_owners);
        let marks = rows.count_marks();
        if marks == 0 || marks > marks_left {
            continue;
        }
        marks_left -= marks;
        all_rows.push(rows);
    }
    all_rows
}

impl<'a> NameRows<'a> {
    pub fn of(
        timeline: &Timeline<'a>,
        found: &'a Findings,
        name: &'a str,
        two_owners: &[TwoOwners<'a>],
    ) -> Self {
        let mut shown = Vec::new();
        let mut nodes = Vec::new();
        for node in &timeline.run.header.nodes {
            nodes.push(node_row(timeline, *node, name, &mut shown));
        }

        let mut owners = owner_rows(timeline, name);
        let more_owners = owners.len().saturating_sub(OWNERS_MAX);
        owners.truncate(OWNERS_MAX);

        Self {
            name,
            shown,
            nodes,
            calls: call_marks(timeline, name),
            calls_made: timeline.ops.iter().filter(|op| op.key() == ObjectKey::Name(name)).count(),
            stale: stale_periods(timeline, found, name),
            owners,
            more_owners,
            two_owners: two_owners.iter().filter(|period| period.name == name).copied().collect(),
            resolutions: resolutions(timeline, found, name),
        }
    }

    fn count_marks(&self) -> usize {
        let stretches: usize = self.nodes.iter().map(Vec::len).sum();
        let grants: usize = self.owners.iter().map(|row| row.grants.len()).sum();
        stretches + grants + self.calls.len() + self.stale.len()
    }
}

/// Numbers a run's periods with two owners from 1, in the order in which they began.
pub(super) fn number_two_owners(found: &Findings) -> Vec<TwoOwners<'_>> {
    let mut duplicates: Vec<&Duplicate> = found.duplicates.list.iter().collect();
    duplicates.sort_by(|one, other| {
        one.from_ms.total_cmp(&other.from_ms).then(one.name.cmp(&other.name))
    });

    let mut periods = Vec::new();
    for (number, duplicate) in (1..).zip(duplicates) {
        periods.push(TwoOwners {
            name: &duplicate.name,
            from: duplicate.from_ms,
            to: duplicate.to_ms,
            number,
            seen_by_clients: duplicate.seen_by_clients,
        });
    }
    periods
}

/// Returns the row of a node, and appends to `shown` the grants that are not in it yet.
fn node_row<'a>(
    timeline: &Timeline<'a>,
    node: NodeId,
    name: &str,
    shown: &mut Vec<ShownGrant<'a>>,
) -> Vec<Stretch> {
    stretches::of_node(timeline, node, |view| {
        let (owner, fencing_token) = view.names.get(name)?;
        let grant = ShownGrant { owner, fencing_token };
        if let Some(index) = shown.iter().position(|known| *known == grant) {
            return Some(index);
        }
        shown.push(grant);
        Some(shown.len() - 1)
    })
}

fn call_marks(timeline: &Timeline, name: &str) -> Vec<CallMark> {
    let nodes = &timeline.run.header.nodes;
    let mut marks = Vec::new();
    for op in timeline.ops.iter().filter(|op| op.key() == ObjectKey::Name(name)) {
        let Some(node_row) = nodes.iter().position(|node| Some(*node) == op.node) else { continue };
        marks.push(CallMark {
            invoked: ms(op.invoked),
            node_row,
            outcome: ClientOutcome::of(op),
            is_read: op.operation.is_read(),
        });
    }

    let step = marks.len().div_ceil(CALLS_MAX).max(1);
    marks.into_iter().step_by(step).collect()
}

fn stale_periods(timeline: &Timeline, found: &Findings, name: &str) -> Vec<StalePeriod> {
    if !found.allows_lagging_reads() {
        return Vec::new();
    }

    // Many reads at one node can miss the same write. Each replaces the one before it.
    let mut last_reads = BTreeMap::new();
    for stale in &found.stale_reads.list {
        let read = &timeline.ops[stale.read];
        if let Some(node) = read.node
            && read.key() == ObjectKey::Name(name)
        {
            let write_acked = read.invoked - stale.age;
            last_reads.insert((node, write_acked), read.invoked);
        }
    }

    let mut periods = Vec::new();
    for ((node, write_acked), last_read) in last_reads {
        periods.push(StalePeriod { node, write_acked: ms(write_acked), last_read: ms(last_read) });
    }
    periods
}

fn resolutions<'a>(timeline: &Timeline, found: &'a Findings, name: &str) -> Vec<Resolution<'a>> {
    let mut resolutions = Vec::new();
    for record in found.conflicts.list.iter().filter(|record| record.name == name) {
        let taken_away = match timeline.grant(name, &record.loser_token) {
            Some(grant) => hold_of(timeline, grant).to,
            // The loser's grant was never acknowledged, so only the record gives a time.
            None => record.first_seen,
        };
        resolutions.push(Resolution {
            at: ms(taken_away),
            id: &record.id,
            winner: &record.winner,
            loser: &record.loser,
        });
    }
    resolutions
}

fn owner_rows<'a>(timeline: &Timeline<'a>, name: &str) -> Vec<OwnerRow<'a>> {
    let mut rows: Vec<OwnerRow> = Vec::new();
    let mut add_bar = |owner, bar| match rows.iter_mut().find(|row| row.owner == owner) {
        Some(row) => row.grants.push(bar),
        None => rows.push(OwnerRow { owner, grants: vec![bar] }),
    };

    for grant in timeline.names.of(name) {
        add_bar(grant.owner, acked_bar(timeline, grant));
    }
    // Owners without any response come last.
    for request in timeline.names.indeterminate(name) {
        add_bar(request.owner, no_response_bar(timeline, request));
    }
    rows
}

fn acked_bar<'a>(timeline: &Timeline, grant: &AckedGrant<'a>) -> GrantBar<'a> {
    let hold = hold_of(timeline, grant);
    let until = hold.to.max(grant.acked);
    let ends_within_run = hold.to < timeline.run_end();
    let first_ending = timeline.names.endings_of(grant).min_by_key(|ending| ending.span.from);

    let mut maybe = None;
    let end = if ends_within_run && timeline.is_recorded_loser(grant) {
        EndReason::Lost
    } else if let Some(ending) = first_ending {
        // Without an acknowledgement, only the nodes' views show when the grant was given up.
        let certainly_ended = match ending.acked {
            Some(acked) => acked,
            None => withdrawn_at(timeline, grant).unwrap_or(timeline.run_end()),
        };
        if certainly_ended > until {
            maybe = Some(ms(certainly_ended));
        }
        EndReason::GivenUp
    } else if ends_within_run {
        EndReason::Gone
    } else {
        EndReason::NotSeen
    };

    GrantBar {
        asked: ms(grant.invoked),
        acked: Some(ms(grant.acked)),
        until: ms(until),
        maybe,
        token: grant.token,
        node: grant.node,
        due: lease_expiry(timeline, grant),
        end,
    }
}

/// Returns the bar for a registration without a response, which lasts until its owner is next
/// granted the name.
fn no_response_bar<'a>(timeline: &Timeline, request: &GrantRequest<'a>) -> GrantBar<'a> {
    let asked = request.span.from;
    let grants = timeline.names.of(request.key).iter();
    let later_grants = grants.filter(|grant| grant.owner == request.owner && grant.acked > asked);
    let next_granted = later_grants.map(|grant| grant.acked).min();

    GrantBar {
        asked: ms(asked),
        acked: None,
        until: ms(asked),
        maybe: Some(ms(next_granted.unwrap_or(timeline.run_end()))),
        token: "",
        node: None,
        due: None,
        end: EndReason::NotSeen,
    }
}

/// Returns when the grant's lease expires, unless it was revoked or outlasts the run.
fn lease_expiry(timeline: &Timeline, grant: &AckedGrant) -> Option<f64> {
    let lease = timeline.leases.get(grant.lease?)?;
    if lease.proofs.is_empty() || lease.revoked.is_some() {
        return None;
    }
    let due = lease.due();
    if due < timeline.run_end() { Some(ms(due)) } else { None }
}
