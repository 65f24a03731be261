//! Infers which grants of one entry each viewpoint must have known, and when it is allowed to omit
//! one.
//!
//! Invariants: once a viewpoint *knows* a grant, it either has the grant or has seen it deleted.
//! Once the grant is *gone* there, it is deleted permanently. A grant is not gone if its lease is
//! merely hidden (protocol A1), or if an older grant shadows it (A4).

use std::collections::BTreeMap;

use quorate_api::NodeId;

use super::faults::Span;
use super::grants::{EndTarget, GrantEnd, GrantRequest};
use super::horizons::was_killed;
use super::observations::{
    CLUSTER, EntryHistory, Observation, ObservationIndex, Observations, Shown, ViewpointIndex,
};
use super::ops::OpIndex;
use super::propagation::Propagation;
use super::timeline::Timeline;
use super::words::seconds;
use crate::shared::faults::actions::ActionName;
use crate::shared::leases::LeaseHistory;

/// Upper bound on the difference between the clocks of nodes on one machine.
const CLOCKS_NS: u64 = 5_000_000;

/// Time from which a viewpoint definitely knows something, and why.
#[derive(Clone, Copy, Debug)]
pub struct KnownSince {
    pub at: u64,
    pub basis: Basis,
}

#[derive(Clone, Copy, Debug)]
pub enum Basis {
    /// The viewpoint showed it. Holds the index of the observation and the span of the observation.
    Observation(ObservationIndex, Span),
    /// The viewpoint acknowledged this operation, which deleted the grant.
    Acknowledged(OpIndex),
    /// Another node acknowledged this operation, and the viewpoint has had time to learn of it.
    Due(OpIndex),
}

pub struct Knowledge<'t> {
    pub entry: &'t EntryHistory<'t>,
    timeline: &'t Timeline<'t>,
    observations: &'t Observations<'t>,
    propagation: &'t Propagation<'t>,
    /// Indexed by grant, and then by viewpoint.
    known: Vec<BTreeMap<ViewpointIndex, KnownSince>>,
    gone: Vec<BTreeMap<ViewpointIndex, KnownSince>>,
    /// For each grant and node, the time from which the grant may be hidden without being deleted.
    hidden: Vec<BTreeMap<NodeId, u64>>,
    /// For each observation, the grants that it may refer to.
    candidates: Vec<Vec<usize>>,
    /// The observations of each viewpoint.
    seen_by: Vec<Vec<ObservationIndex>>,
    /// Beginning of the core nodes' last views, if they agree on the entry after the last heal.
    final_from: Option<u64>,
}

impl<'t> Knowledge<'t> {
    pub fn of(
        timeline: &'t Timeline<'t>,
        observations: &'t Observations<'t>,
        propagation: &'t Propagation<'t>,
        entry: &'t EntryHistory<'t>,
    ) -> Self {
        let mut seen_by = vec![Vec::new(); observations.viewpoints.len()];
        for (at, seen) in entry.indexed_observations() {
            if let Some(viewpoint) = seen.viewpoint {
                seen_by[viewpoint.0].push(at);
            }
        }
        let hidden = entry.grants.iter().map(|grant| {
            timeline
                .run
                .header
                .nodes
                .iter()
                .map(|node| (*node, hidden_from(timeline, propagation, grant, *node)))
                .collect()
        });
        let last = last_views(timeline, observations, entry)
            .filter(|last| last.iter().all(|seen| seen.shown == last[0].shown));
        let mut knowledge = Self {
            entry,
            timeline,
            observations,
            propagation,
            known: vec![BTreeMap::new(); entry.grants.len()],
            gone: vec![BTreeMap::new(); entry.grants.len()],
            hidden: hidden.collect(),
            candidates: entry
                .observations
                .iter()
                .map(|seen| entry.candidates(seen.shown))
                .collect(),
            seen_by,
            final_from: last.and_then(|last| last.iter().map(|seen| seen.last().from).min()),
        };
        for (at, grant) in entry.grants.iter().enumerate().filter(|(_, grant)| grant.is_acked) {
            for (viewpoint, since) in knowledge.spread(grant.home, grant.span.to, grant.call) {
                note(&mut knowledge.known[at], viewpoint, since);
            }
        }
        // Iterate to a fixed point: knowing that one grant is gone can reveal which other grant a
        // list shows or an operation deleted.
        while knowledge.learn_from_holders()
            | knowledge.learn_from_absences()
            | knowledge.learn_from_ends()
        {}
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

    pub fn is_gone(&self, grant: usize, viewpoint: ViewpointIndex, before: u64) -> bool {
        self.gone[grant].get(&viewpoint).is_some_and(|gone| gone.at < before)
    }

    /// Returns whether the grant had ended at every node before that time.
    pub fn is_gone_everywhere(&self, grant: usize, before: u64) -> bool {
        let viewpoint = |node: &NodeId| self.observations.viewpoint(*node, Span::at(before));
        let mut nodes = self.timeline.run.header.nodes.iter();
        nodes.all(|node| {
            viewpoint(node).is_some_and(|viewpoint| self.is_gone(grant, viewpoint, before))
        })
    }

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
                let is_other = token.zip(grant.token).is_some_and(|(shown, own)| shown != own);
                owner != grant.owner || (is_other && self.timeline.one_order())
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
            Shown::Holder(..) => self
                .candidates(observation)
                .iter()
                .any(|competitor| self.may_outrank(*competitor, grant)),
            Shown::Not(_) => self.competitors(grant, seen.node, look.to).any(|competitor| {
                seen.viewpoint
                    .is_none_or(|viewpoint| !self.is_gone(competitor, viewpoint, look.from))
            }),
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

    /// Returns whether `competitor` may win a conflict with `grant`. In a system with conflict
    /// records, the older grant wins (protocol A4), according to the clocks of the granting nodes.
    pub fn may_outrank(&self, competitor: usize, grant: usize) -> bool {
        let competitor = &self.entry.grants[competitor];
        let grant = &self.entry.grants[grant];
        let is_skewed = || {
            let mut faults = self.timeline.faults.felt();
            faults.any(|fault| {
                fault.action == ActionName::Skew && fault.begin.from <= competitor.span.to
            })
        };
        let may_be_older = competitor.span.from <= grant.span.to.saturating_add(CLOCKS_NS);
        !self.timeline.one_order()
            && competitor.owner != grant.owner
            && (may_be_older || !self.timeline.run.guarantees.records || is_skewed())
    }

    /// Returns the time from which the node may omit the grant for a reason other than a conflict:
    /// a deletion, its lease, or a lost connection in Erlang. An operation cannot justify its own
    /// response.
    pub fn excused_from(&self, grant: usize, node: NodeId, responding: Option<OpIndex>) -> u64 {
        let made = &self.entry.grants[grant];
        let ends = self.entry.ends.iter().filter(|end| {
            let known = self.propagation.earliest(made.home, end.node, made.span.from);
            Some(end.call) != responding
                && end.may_end(made.owner, made.token, made.span.from, known)
        });
        let arrivals = ends.map(|end| self.propagation.earliest(end.node, node, end.span.from));
        arrivals.fold(self.hidden_from(grant, node), u64::min)
    }

    fn hidden_from(&self, grant: usize, node: NodeId) -> u64 {
        self.hidden[grant].get(&node).copied().unwrap_or(0)
    }

    /// Returns the viewpoint that has responded to the request.
    pub fn viewpoint_of(&self, end: &GrantEnd) -> Option<ViewpointIndex> {
        self.observations.viewpoint_of(&self.timeline.ops[end.call])
    }

    /// Returns when each viewpoint must know of an operation that `node` acknowledged at `at`.
    fn spread(&self, node: NodeId, at: u64, call: OpIndex) -> Vec<(ViewpointIndex, KnownSince)> {
        let propagation = self.propagation;
        let kept_until = self.propagation.kept_until(node, at);
        // If all nodes agree at the end, each node's state reflects everything that any of them
        // knows.
        let at_end = self.final_from.filter(|from| at < *from && !propagation.drops_with_contact());
        let at_end = if kept_until == u64::MAX { at_end.map(|from| from - 1) } else { None };
        let running = self
            .observations
            .viewpoints
            .iter()
            .enumerate()
            .filter(|(_, viewpoint)| viewpoint.span.to > at);
        let due = running.filter_map(|(place, viewpoint)| {
            let to = viewpoint.node?;
            let caught_up = propagation.caught_up(node, at, to, viewpoint.span);
            let lasts = viewpoint.span.to == u64::MAX && self.timeline.in_core(to);
            let at_end = if lasts { at_end } else { None };
            let at = propagation
                .due(at, kept_until, to, viewpoint.span.from)
                .into_iter()
                .chain(caught_up)
                .chain(at_end)
                .min()?;
            Some((ViewpointIndex(place), KnownSince { at, basis: Basis::Due(call) }))
        });
        due.collect()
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
        for (at, seen) in entry.indexed_observations().filter(|(_, seen)| seen.is_own) {
            let (Some(viewpoint), Shown::Holder(..), look) =
                (seen.viewpoint, seen.shown, seen.first())
            else {
                continue;
            };
            let may_stand = |grant: &usize| {
                entry.grants[*grant].span.from <= look.to
                    && !self.is_gone(*grant, viewpoint, look.from)
            };
            let standing: Vec<usize> =
                self.candidates(at).iter().copied().filter(may_stand).collect();
            if let [grant] = standing[..] {
                let since = self.binding_from(look.to, Basis::Observation(at, look));
                has_changed |= note(&mut self.known[grant], viewpoint, since);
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
            for (at, seen) in entry.indexed_observations().filter(|(_, seen)| seen.is_own) {
                let viewpoint = match seen.viewpoint {
                    Some(viewpoint) if self.lacks(grant, seen) => viewpoint,
                    _ => continue,
                };
                if self.is_gone(grant, viewpoint, seen.first().to) {
                    continue;
                }
                let look = match seen.shown {
                    Shown::Ended(_) => Some(seen.first()),
                    _ => self.known[grant]
                        .get(&viewpoint)
                        .and_then(|known| self.proof_of_end(grant, at, known.at)),
                };
                if let Some(look) = look {
                    let since = self.binding_from(look.to, Basis::Observation(at, look));
                    has_changed |= note(&mut self.gone[grant], viewpoint, since);
                }
            }
        }
        has_changed
    }

    /// Returns an observation after `known` in which the grant was neither hidden nor shadowed by a
    /// competing grant.
    fn proof_of_end(
        &self,
        grant: usize,
        observation: ObservationIndex,
        known: u64,
    ) -> Option<Span> {
        let seen = &self.entry.observations[observation];
        let plain = seen.after(known).filter(|look| !self.may_be_hidden(grant, seen.node, *look));
        let expired = || {
            // Once a lease has expired at a node, only a timer that was still being replicated can
            // revive it.
            let made = &self.entry.grants[grant];
            let lease = self.timeline.leases.get(made.lease?)?;
            let touched = lease.last_touched();
            let look = seen.after(known.max(self.propagation.settled(touched)))?;
            self.propagation
                .is_calm(Span { from: touched, to: look.to }, &[made.home, seen.node])
                .then_some(look)
        };
        plain.or_else(expired).filter(|look| !self.may_be_shadowed(grant, observation, *look))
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
                let own = self.binding_from(end.span.to, Basis::Acknowledged(end.call));
                for (viewpoint, since) in self
                    .spread(end.node, end.span.to, end.call)
                    .into_iter()
                    .chain([(viewpoint, own)])
                {
                    has_changed |= note(&mut self.gone[grant], viewpoint, since);
                }
            }
        }
        has_changed
    }

    /// Returns whether the grant must be gone at the viewpoint once it has acknowledged the
    /// deletion.
    fn certainly_ends(&self, end: &GrantEnd, viewpoint: ViewpointIndex, grant: usize) -> bool {
        let grants = &self.entry.grants;
        let made = &self.entry.grants[grant];
        let knows = |grant: usize| {
            self.known[grant].get(&viewpoint).is_some_and(|known| known.at < end.span.from)
        };
        match end.target {
            EndTarget::Token(token) if made.token == Some(token) => made.span.from <= end.span.to,
            EndTarget::Token(token) => {
                let is_sibling = |at: usize| {
                    grants[at].token == Some(token) && grants[at].owner == made.owner && knows(at)
                };
                self.timeline.run.capabilities.tokens
                    && knows(grant)
                    && (0..grants.len()).any(is_sibling)
            }
            EndTarget::Lease(lease) => made.lease == Some(lease) && knows(grant),
            // The operation deletes whichever owner its node shows, which may be a surviving
            // competitor.
            EndTarget::Holder => {
                knows(grant)
                    && !self.may_be_hidden(grant, end.node, end.span)
                    && self
                        .competitors(grant, end.node, end.span.to)
                        .all(|competitor| self.is_gone(competitor, viewpoint, end.span.from))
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
            Basis::Observation(at, look) => {
                (self.entry.report(self.timeline, &self.entry.observations[at], look), look.from)
            }
            Basis::Acknowledged(call) | Basis::Due(call) => {
                let op = &self.timeline.ops[call];
                let at = seconds(op.span().to);
                let mut text = format!("{} responded “{}” at {at}", op.server(), op.describe());
                if let (Basis::Due(_), Some(node)) =
                    (since.basis, self.observations.viewpoints[viewpoint].node)
                {
                    text += &format!(
                        ", and {} should have learnt of that",
                        self.timeline.run.server_name(node)
                    );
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
    let is_last_process = |viewpoint: ViewpointIndex| {
        viewpoint != CLUSTER && observations.viewpoints[viewpoint].span.to == u64::MAX
    };
    let last = entry
        .observations
        .iter()
        .filter(|seen| seen.is_last_view() && seen.viewpoint.is_some_and(is_last_process));
    let last: Vec<_> =
        last.filter(|seen| timeline.in_core(seen.node) && seen.last().from >= healed).collect();
    (!last.is_empty() && last.len() == timeline.core().len()).then_some(last)
}

/// Keeps the earlier of two times for the viewpoint. Returns whether `since` was stored.
fn note(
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

/// Returns the time from which the node may hide the grant because of its lease or, in Erlang,
/// because its home node is unreachable.
fn hidden_from(
    timeline: &Timeline,
    propagation: &Propagation,
    grant: &GrantRequest,
    node: NodeId,
) -> u64 {
    let Some(id) = grant.lease else {
        return propagation.dropped_from(grant.home, grant.span.from, node);
    };
    match timeline.leases.get(id) {
        Some(lease) if timeline.one_order() => lease.may_end(),
        Some(lease) => {
            lease.may_end().min(known_alive_until(timeline, propagation, lease, grant.home, node))
        }
        None => 0,
    }
}

/// Returns the time until which the node must continuously consider the lease alive. Keep-alives at
/// other nodes count only if no fault or stall could have delayed them (protocol A2).
fn known_alive_until(
    timeline: &Timeline,
    propagation: &Propagation,
    lease: &LeaseHistory,
    home: NodeId,
    node: NodeId,
) -> u64 {
    let mut until: Option<u64> = None;
    for proof in &lease.proofs {
        // A keep-alive says nothing about the time before it, even if it is the first that counts.
        if proof.acked > until.unwrap_or(lease.proofs[0].sent + lease.ttl_ns) {
            break;
        }
        let lasts = Span { from: proof.sent, to: proof.sent + lease.ttl_ns };
        let in_flight = Span { from: proof.sent, to: until.unwrap_or(proof.acked) };
        let counts = match proof.node {
            Some(at) if at == node && (at == home || until.is_some()) => {
                !was_killed(timeline, node, lasts)
            }
            Some(at) => {
                propagation.is_calm(in_flight, &[at, home, node])
                    && !timeline.stalls.touch(in_flight)
            }
            None => false,
        };
        if counts {
            until = until.max(Some(lasts.to.saturating_sub(CLOCKS_NS)));
        }
    }
    until.unwrap_or(0)
}
