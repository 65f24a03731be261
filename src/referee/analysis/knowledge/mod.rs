//! Infers what each node must have known about one entry (a name, or a member of a group). Without
//! this, a node that lost a write could not be distinguished from one that had not received it yet.
//!
//! A *grant* is one registration or membership, identified here by its position in
//! [`EntryHistory::grants`]. A *viewpoint* is one incarnation of a node, or the whole cluster for
//! totally ordered responses. An *observation* says what a viewpoint showed of the entry, during
//! one or more spans called *looks*. For each grant and viewpoint, this module finds two times:
//!
//! - From the first, the viewpoint *knows* the grant: it has the grant, or has seen it deleted.
//! - From the second, the grant is *gone* there: it is deleted permanently.
//!
//! ```text
//! at 1 s  node 1 grants job-1 to alice
//! at 2 s  node 2 shows alice            node 2 knows the grant
//! at 4 s  node 2 shows no owner         the grant is gone at node 2
//! at 5 s  node 2 shows alice            a violation: the grant has come back
//! ```
//!
//! This file holds the results, and explains them for the report. In reading order:
//!
//! - [`rules`]: infers the two times
//! - [`absences`]: whether a missing grant is gone, or may rightly return
//! - [`hiding`]: when a node may omit a grant because of its lease

mod absences;
mod hiding;
mod rules;

use std::collections::BTreeMap;

use quorate_api::NodeId;

use self::hiding::hidden_by_node;
use super::faults::Span;
use super::grants::GrantEnd;
use super::observations::{
    CLUSTER, EntryHistory, Observation, ObservationIndex, Observations, ViewpointIndex,
};
use super::ops::OpIndex;
use super::propagation::Propagation;
use super::timeline::Timeline;
use super::words::seconds;

/// The time from which a grant is known or gone at a viewpoint, with the evidence.
#[derive(Clone, Copy, Debug)]
pub struct KnownSince {
    pub at: u64,
    pub basis: Basis,
}

/// The evidence for an inference.
#[derive(Clone, Copy, Debug)]
pub enum Basis {
    /// The viewpoint showed the grant, or its absence, during this look of the observation.
    Observation(ObservationIndex, Span),
    /// The viewpoint acknowledged this operation, which deleted the grant.
    Acknowledged(OpIndex),
    /// Some node acknowledged this operation, and the viewpoint has had time to learn of it.
    Due(OpIndex),
}

/// The inferences about one entry.
///
/// A time in `known` or `gone` is never removed, and only ever moves earlier. The inference
/// therefore reaches a fixed point.
pub struct Knowledge<'t> {
    pub entry: &'t EntryHistory<'t>,
    timeline: &'t Timeline<'t>,
    observations: &'t Observations<'t>,
    propagation: &'t Propagation<'t>,
    /// For each grant and viewpoint, the time from which the viewpoint knows the grant.
    known: Vec<BTreeMap<ViewpointIndex, KnownSince>>,
    /// For each grant and viewpoint, the time from which the grant is gone.
    gone: Vec<BTreeMap<ViewpointIndex, KnownSince>>,
    /// For each grant and node, the time from which the grant may be hidden without being deleted.
    hidden: Vec<BTreeMap<NodeId, u64>>,
    /// For each observation, the grants that it may refer to.
    candidates: Vec<Vec<usize>>,
    /// The observations of each viewpoint.
    seen_by: Vec<Vec<ObservationIndex>>,
    /// The beginning of the core nodes' last views, if they agree on the entry after the last heal.
    /// The core nodes are those that no permanent fault has stopped or cut off.
    agreed_from: Option<u64>,
}

impl<'t> Knowledge<'t> {
    pub fn of(
        timeline: &'t Timeline<'t>,
        observations: &'t Observations<'t>,
        propagation: &'t Propagation<'t>,
        entry: &'t EntryHistory<'t>,
    ) -> Self {
        let hidden = entry.grants.iter().map(|grant| hidden_by_node(timeline, propagation, grant));
        let candidates = entry.observations.iter().map(|seen| entry.candidates(seen.shown));
        let mut knowledge = Self {
            entry,
            timeline,
            observations,
            propagation,
            known: vec![BTreeMap::new(); entry.grants.len()],
            gone: vec![BTreeMap::new(); entry.grants.len()],
            hidden: hidden.collect(),
            candidates: candidates.collect(),
            seen_by: observations_by_viewpoint(observations, entry),
            agreed_from: final_agreement_from(timeline, observations, entry),
        };

        knowledge.infer();
        knowledge
    }

    /// Returns the viewpoints that know the grant.
    pub fn known(&self, grant: usize) -> &BTreeMap<ViewpointIndex, KnownSince> {
        &self.known[grant]
    }

    /// Returns the viewpoints at which the grant is gone.
    pub fn gone(&self, grant: usize) -> &BTreeMap<ViewpointIndex, KnownSince> {
        &self.gone[grant]
    }

    /// Returns whether the grant was gone at the viewpoint before that time.
    pub fn is_gone(&self, grant: usize, viewpoint: ViewpointIndex, before: u64) -> bool {
        self.gone[grant].get(&viewpoint).is_some_and(|gone| gone.at < before)
    }

    /// Returns whether the grant was gone at every node before that time.
    pub fn is_gone_everywhere(&self, grant: usize, before: u64) -> bool {
        self.timeline.run.header.nodes.iter().all(|node| {
            let viewpoint = self.observations.viewpoint(*node, Span::at(before));
            viewpoint.is_some_and(|viewpoint| self.is_gone(grant, viewpoint, before))
        })
    }

    /// Returns the grants that the observation may refer to.
    pub fn candidates(&self, observation: ObservationIndex) -> &[usize] {
        &self.candidates[observation.0]
    }

    /// Returns the viewpoint's observations with their indexes.
    pub fn seen_by(
        &self,
        viewpoint: ViewpointIndex,
    ) -> impl Iterator<Item = (ObservationIndex, &'t Observation<'t>)> {
        let entry = self.entry;
        self.seen_by[viewpoint.0].iter().map(move |at| (*at, &entry.observations[*at]))
    }

    /// Returns the viewpoint that has responded to the request.
    pub fn viewpoint_of(&self, end: &GrantEnd) -> Option<ViewpointIndex> {
        self.observations.viewpoint_of(&self.timeline.ops[end.call])
    }

    /// Returns the operation that an inference is based on, if any.
    pub fn call_of(&self, since: KnownSince) -> Option<OpIndex> {
        match since.basis {
            Basis::Observation(at, _) => self.entry.observations[at].call,
            Basis::Acknowledged(call) | Basis::Due(call) => Some(call),
        }
    }

    /// Returns a clause that explains an inference, and the start time of its evidence.
    pub fn reason(&self, viewpoint: ViewpointIndex, since: KnownSince) -> (String, u64) {
        match since.basis {
            Basis::Observation(observation, look) => {
                let seen = &self.entry.observations[observation];
                (self.entry.report(self.timeline, seen, look), look.from)
            }
            Basis::Acknowledged(call) | Basis::Due(call) => {
                let op = &self.timeline.ops[call];
                let at = seconds(op.span().to);
                let mut text = format!("{} responded “{}” at {at}", op.server(), op.describe());

                if let Basis::Due(_) = since.basis
                    && let Some(node) = self.observations.viewpoints[viewpoint].node
                {
                    let server = self.timeline.run.server_name(node);
                    text += &format!(", and {server} should have learnt of that");
                }
                (text, op.invoked)
            }
        }
    }
}

/// Returns what the last view of each core node shows of the entry. `None` if some node was not
/// observed after the last heal.
pub fn last_views<'t>(
    timeline: &Timeline,
    observations: &Observations,
    entry: &'t EntryHistory<'t>,
) -> Option<Vec<&'t Observation<'t>>> {
    let healed = timeline.faults.last_heal()?;

    let mut last = Vec::new();
    for seen in entry.observations.iter().filter(|seen| seen.is_last_view()) {
        let Some(viewpoint) = seen.viewpoint else { continue };
        let is_last_incarnation =
            viewpoint != CLUSTER && observations.viewpoints[viewpoint].span.to == u64::MAX;
        if is_last_incarnation && timeline.in_core(seen.node) && seen.last().from >= healed {
            last.push(seen);
        }
    }

    let is_complete = !last.is_empty() && last.len() == timeline.core().len();
    if is_complete { Some(last) } else { None }
}

/// Returns when the earliest of the [`last_views`] began, if they all agree on the entry.
fn final_agreement_from(
    timeline: &Timeline,
    observations: &Observations,
    entry: &EntryHistory,
) -> Option<u64> {
    let last = last_views(timeline, observations, entry)?;
    if last.iter().any(|seen| seen.shown != last[0].shown) {
        return None;
    }
    last.iter().map(|seen| seen.last().from).min()
}

fn observations_by_viewpoint(
    observations: &Observations,
    entry: &EntryHistory,
) -> Vec<Vec<ObservationIndex>> {
    let mut by_viewpoint = vec![Vec::new(); observations.viewpoints.len()];
    for (observation, seen) in entry.indexed_observations() {
        if let Some(ViewpointIndex(position)) = seen.viewpoint {
            by_viewpoint[position].push(observation);
        }
    }
    by_viewpoint
}
