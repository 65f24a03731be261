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
//! Without consensus, an absence does not always prove that a grant is gone. A node *hides* a grant
//! while it cannot tell whether the lease is alive (protocol A1), and an older grant of another
//! owner, a *competitor*, can *shadow* it (A4). In both cases the grant may rightly return.

use std::collections::BTreeMap;

use quorate_api::NodeId;

use super::faults::Span;
use super::grants::{EndTarget, GrantEnd};
use super::hiding::{CLOCKS_NS, hidden_by_node};
use super::observations::{
    CLUSTER, EntryHistory, Observation, ObservationIndex, Observations, Shown, ViewpointIndex,
};
use super::ops::OpIndex;
use super::propagation::Propagation;
use super::timeline::Timeline;
use super::words::seconds;
use crate::shared::faults::actions::ActionName;

/// Time from which a viewpoint definitely knows something, and why.
#[derive(Clone, Copy, Debug)]
pub struct KnownSince {
    pub at: u64,
    pub basis: Basis,
}

/// The evidence for an inference.
#[derive(Clone, Copy, Debug)]
pub enum Basis {
    /// The viewpoint showed it in this observation, during this look.
    Observation(ObservationIndex, Span),
    /// The viewpoint acknowledged this operation, which deleted the grant.
    Acknowledged(OpIndex),
    /// Another node acknowledged this operation, and the viewpoint has had time to learn of it.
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
    final_from: Option<u64>,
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
            final_from: final_agreement_from(timeline, observations, entry),
        };

        knowledge.learn_from_acknowledgements();

        // Iterate to a fixed point: knowing that one grant is gone can reveal which other grant a
        // list shows or an operation deleted.
        loop {
            let mut has_changed = knowledge.learn_from_holders();
            has_changed |= knowledge.learn_from_absences();
            has_changed |= knowledge.learn_from_ends();
            if !has_changed {
                return knowledge;
            }
        }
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

    /// Returns whether the grant had ended at every node before that time.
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

    /// Returns whether the observation says that its node does not show the grant.
    pub fn lacks(&self, grant: usize, seen: &Observation) -> bool {
        let grant = &self.entry.grants[grant];
        match seen.shown {
            Shown::Nobody => true,
            // Without consensus, grants of one owner coexist and are listed once (protocol A7).
            Shown::Holder(owner, token) => {
                let is_other_token =
                    token.is_some() && grant.token.is_some() && token != grant.token;
                owner != grant.owner || (is_other_token && self.timeline.one_order())
            }
            Shown::Somebody => false,
            Shown::Not(token) | Shown::Ended(token) => grant.token == Some(token),
        }
    }

    /// Returns whether the observation may omit the grant only because a competing grant shadows
    /// it.
    pub fn may_be_shadowed(&self, grant: usize, observation: ObservationIndex, look: Span) -> bool {
        let seen = &self.entry.observations[observation];
        match seen.shown {
            Shown::Holder(..) => {
                let shown = self.candidates(observation);
                shown.iter().any(|competitor| self.may_outrank(*competitor, grant))
            }

            // The response does not name the holder, so any competitor that is not gone may be it.
            Shown::Not(_) => {
                let mut competitors = self.competitors(grant, seen.node, look.to);
                match seen.viewpoint {
                    Some(viewpoint) => {
                        competitors.any(|other| !self.is_gone(other, viewpoint, look.from))
                    }
                    None => competitors.next().is_some(),
                }
            }

            Shown::Nobody | Shown::Somebody | Shown::Ended(_) => false,
        }
    }

    /// Returns the grants of other owners that may outrank this one, and may have reached the node.
    pub fn competitors(&self, grant: usize, node: NodeId, by: u64) -> impl Iterator<Item = usize> {
        (0..self.entry.grants.len()).filter(move |at| {
            let competitor = &self.entry.grants[*at];
            self.may_outrank(*at, grant)
                && self.propagation.earliest(competitor.home, node, competitor.span.from) <= by
        })
    }

    /// Returns whether `competitor` may win a conflict with `grant`.
    pub fn may_outrank(&self, competitor: usize, grant: usize) -> bool {
        let competitor = &self.entry.grants[competitor];
        let grant = &self.entry.grants[grant];
        if self.timeline.one_order() || competitor.owner == grant.owner {
            return false;
        }

        // A system without conflict records may pick any winner.
        if !self.timeline.run.guarantees.records {
            return true;
        }

        // Otherwise the older grant wins (protocol A4), according to the clocks of the granting
        // nodes. After a clock fault, either grant may seem older.
        if competitor.span.from <= grant.span.to.saturating_add(CLOCKS_NS) {
            return true;
        }
        let mut skews =
            self.timeline.faults.felt().filter(|fault| fault.action == ActionName::Skew);
        skews.any(|skew| skew.begin.from <= competitor.span.to)
    }

    /// Returns the time from which the node may omit the grant for a reason other than a conflict:
    /// a deletion, its lease, or a lost connection in Erlang. An operation cannot justify its own
    /// response.
    pub fn excused_from(&self, grant: usize, node: NodeId, responding: Option<OpIndex>) -> u64 {
        let request = &self.entry.grants[grant];
        let mut excused_from = self.hidden_from(grant, node);
        for end in self.entry.ends.iter().filter(|end| Some(end.call) != responding) {
            // The grant travels to the deleting node, and the deletion travels from there to
            // `node`.
            let known = self.propagation.earliest(request.home, end.node, request.span.from);
            if end.may_end(request.owner, request.token, request.span.from, known) {
                let arrival = self.propagation.earliest(end.node, node, end.span.from);
                excused_from = excused_from.min(arrival);
            }
        }
        excused_from
    }

    fn hidden_from(&self, grant: usize, node: NodeId) -> u64 {
        self.hidden[grant].get(&node).copied().unwrap_or(0)
    }

    /// Returns the viewpoint that has responded to the request.
    pub fn viewpoint_of(&self, end: &GrantEnd) -> Option<ViewpointIndex> {
        self.observations.viewpoint_of(&self.timeline.ops[end.call])
    }

    /// Records that every acknowledged grant must replicate to the running nodes.
    fn learn_from_acknowledgements(&mut self) {
        for (grant, request) in self.entry.grants.iter().enumerate() {
            if request.is_acked {
                for (viewpoint, since) in self.spread(request.home, request.span.to, request.call) {
                    keep_earliest(&mut self.known[grant], viewpoint, since);
                }
            }
        }
    }

    /// Returns when each viewpoint must know of an operation that `source` acknowledged at `acked`.
    fn spread(
        &self,
        source: NodeId,
        acked: u64,
        call: OpIndex,
    ) -> Vec<(ViewpointIndex, KnownSince)> {
        let propagation = self.propagation;
        let kept_until = propagation.kept_until(source, acked);

        // If all nodes agree at the end, each node's state reflects everything that any of them
        // knows. That includes this operation, unless the system was allowed to forget it.
        let is_kept = kept_until == u64::MAX && !propagation.drops_with_contact();
        let before_last_views = match self.final_from {
            Some(final_from) if is_kept && acked < final_from => Some(final_from - 1),
            _ => None,
        };

        let mut deadlines = Vec::new();
        for (position, viewpoint) in self.observations.viewpoints.iter().enumerate() {
            let Some(node) = viewpoint.node else { continue };
            if viewpoint.span.to <= acked {
                continue;
            }

            // Each of three arguments can give a deadline, and the earliest one counts.
            let by_time_limit = propagation.due(acked, kept_until, node, viewpoint.span.from);
            let by_later_write = propagation.caught_up(source, acked, node, viewpoint.span);
            let is_final = viewpoint.span.to == u64::MAX && self.timeline.in_core(node);
            let by_agreement = if is_final { before_last_views } else { None };

            if let Some(at) =
                [by_time_limit, by_later_write, by_agreement].into_iter().flatten().min()
            {
                deadlines
                    .push((ViewpointIndex(position), KnownSince { at, basis: Basis::Due(call) }));
            }
        }
        deadlines
    }

    /// Returns the time from which a node's state must reflect its own response. In a system that
    /// is only eventually consistent, the node gets as much time as its peers.
    fn binding_from(&self, responded: u64, basis: Basis) -> KnownSince {
        // An ephemeral entry is stored at its own node, as in Erlang, so there is no replication
        // delay.
        let is_delayed = self.timeline.run.guarantees.is_only_eventual()
            && !self.propagation.drops_with_contact();
        KnownSince {
            at: if is_delayed { self.propagation.settled(responded) } else { responded },
            basis,
        }
    }

    /// Records the grants that a viewpoint has shown. Returns whether anything changed.
    fn learn_from_holders(&mut self) -> bool {
        let entry = self.entry;
        let mut has_changed = false;
        for (observation, seen) in entry.indexed_observations() {
            let Some(viewpoint) = seen.viewpoint else { continue };
            if !seen.is_own || !matches!(seen.shown, Shown::Holder(..)) {
                continue;
            }

            // The observation identifies a grant only if all other candidates are ruled out,
            // because they were not requested yet or are already gone.
            let look = seen.first();
            let mut possible = self.candidates(observation).to_vec();
            possible.retain(|&grant| {
                entry.grants[grant].span.from <= look.to
                    && !self.is_gone(grant, viewpoint, look.from)
            });
            if let [grant] = possible[..] {
                let since = self.binding_from(look.to, Basis::Observation(observation, look));
                has_changed |= keep_earliest(&mut self.known[grant], viewpoint, since);
            }
        }
        has_changed
    }

    /// Records the grants that a viewpoint knew but no longer showed. Returns whether anything
    /// changed.
    fn learn_from_absences(&mut self) -> bool {
        let entry = self.entry;
        let mut has_changed = false;
        for grant in 0..entry.grants.len() {
            for (observation, seen) in entry.indexed_observations() {
                let Some(viewpoint) = seen.viewpoint else { continue };
                if !seen.is_own || !self.lacks(grant, seen) {
                    continue;
                }
                if self.is_gone(grant, viewpoint, seen.first().to) {
                    continue;
                }

                if let Some(look) = self.proof_of_end(grant, viewpoint, observation) {
                    let since = self.binding_from(look.to, Basis::Observation(observation, look));
                    has_changed |= keep_earliest(&mut self.gone[grant], viewpoint, since);
                }
            }
        }
        has_changed
    }

    /// Returns a look that proves that the grant is gone, given an observation that lacks the
    /// grant.
    fn proof_of_end(
        &self,
        grant: usize,
        viewpoint: ViewpointIndex,
        observation: ObservationIndex,
    ) -> Option<Span> {
        // The node itself says that the grant has ended.
        let seen = &self.entry.observations[observation];
        if let Shown::Ended(_) = seen.shown {
            return Some(seen.first());
        }

        // A mere absence counts only once the viewpoint knows the grant, and only if the grant
        // cannot be hidden or shadowed.
        let known = self.known[grant].get(&viewpoint)?.at;
        let look = match seen.after(known) {
            Some(look) if !self.may_be_hidden(grant, seen.node, look) => look,
            _ => self.look_after_expiry(grant, seen, known)?,
        };
        if self.may_be_shadowed(grant, observation, look) { None } else { Some(look) }
    }

    /// Returns a look after `known` by which the lease's last keep-alive must have reached the
    /// node. Once a lease has expired at a node, only a timer that was still being replicated can
    /// revive it, so an absence in this look is permanent.
    fn look_after_expiry(&self, grant: usize, seen: &Observation, known: u64) -> Option<Span> {
        let request = &self.entry.grants[grant];
        let last_keep_alive = self.timeline.leases.get(request.lease?)?.last_touched();
        let look = seen.after(known.max(self.propagation.settled(last_keep_alive)))?;

        let replication = Span { from: last_keep_alive, to: look.to };
        let is_calm = self.propagation.is_calm(replication, &[request.home, seen.node]);
        if is_calm { Some(look) } else { None }
    }

    fn may_be_hidden(&self, grant: usize, node: NodeId, look: Span) -> bool {
        !self.timeline.one_order() && self.hidden_from(grant, node) <= look.to
    }

    /// Records the grants that operations have definitely deleted. Returns whether anything
    /// changed.
    fn learn_from_ends(&mut self) -> bool {
        let entry = self.entry;
        let mut has_changed = false;
        for end in entry.ends.iter().filter(|end| end.acked.is_some()) {
            let Some(viewpoint) = self.viewpoint_of(end) else { continue };
            for grant in 0..entry.grants.len() {
                if self.is_gone(grant, viewpoint, end.span.to)
                    || !self.certainly_ends(end, viewpoint, grant)
                {
                    continue;
                }

                // The deletion must replicate like any write, and binds its own viewpoint too.
                for (recipient, since) in self.spread(end.node, end.span.to, end.call) {
                    has_changed |= keep_earliest(&mut self.gone[grant], recipient, since);
                }
                let since = self.binding_from(end.span.to, Basis::Acknowledged(end.call));
                has_changed |= keep_earliest(&mut self.gone[grant], viewpoint, since);
            }
        }
        has_changed
    }

    /// Returns whether the grant must be gone at the viewpoint once it has acknowledged the
    /// deletion.
    fn certainly_ends(&self, end: &GrantEnd, viewpoint: ViewpointIndex, grant: usize) -> bool {
        let request = &self.entry.grants[grant];
        let knows = |grant: usize| {
            self.known[grant].get(&viewpoint).is_some_and(|known| known.at < end.span.from)
        };

        match end.target {
            EndTarget::Token(token) if request.token == Some(token) => {
                request.span.from <= end.span.to
            }

            // Deleting one grant of an owner also deletes the owner's other grants that the node
            // knows (protocol A7).
            EndTarget::Token(token) => {
                if !self.timeline.run.capabilities.tokens || !knows(grant) {
                    return false;
                }
                self.entry.grants.iter().enumerate().any(|(position, sibling)| {
                    sibling.token == Some(token)
                        && sibling.owner == request.owner
                        && knows(position)
                })
            }

            EndTarget::Lease(lease) => request.lease == Some(lease) && knows(grant),

            // The operation deletes whichever owner its node shows, which may be a surviving
            // competitor.
            EndTarget::Holder => {
                if !knows(grant) || self.may_be_hidden(grant, end.node, end.span) {
                    return false;
                }
                let mut competitors = self.competitors(grant, end.node, end.span.to);
                competitors.all(|competitor| self.is_gone(competitor, viewpoint, end.span.from))
            }
        }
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

/// Keeps the earlier of two times for the viewpoint. Returns whether `since` was stored.
fn keep_earliest(
    times: &mut BTreeMap<ViewpointIndex, KnownSince>,
    viewpoint: ViewpointIndex,
    since: KnownSince,
) -> bool {
    let is_earlier = times.get(&viewpoint).is_none_or(|noted| since.at < noted.at);
    if is_earlier {
        times.insert(viewpoint, since);
    }
    is_earlier
}
