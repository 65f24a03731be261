//! Decides what it means if a node does not show a grant (one registration or membership).
//!
//! An absence has three explanations, and only the first one is permanent:
//!
//! - A request has deleted the grant, or its lease has ended.
//! - The node *hides* the grant, because it cannot tell whether the lease is alive (protocol A1).
//! - A *competitor* *shadows* the grant. Without consensus, two owners can be granted the same
//!   name, and a node that has both grants shows only the one that *outranks* the other (A4).
//!
//! For example, alice and then bob get `job-1` on different sides of a partition. After the heal,
//! bob's node shows alice. That does not prove that bob's grant is gone.
//!
//! A grant is identified by its position in the entry's `grants`. A *look* is the span of one
//! response or view.

use quorate_api::NodeId;

use super::Knowledge;
use super::hiding::CLOCKS_NS;
use crate::analysis::faults::Span;
use crate::analysis::observations::{Observation, ObservationIndex, Shown, ViewpointIndex};
use crate::analysis::ops::OpIndex;
use crate::shared::faults::actions::ActionName;

impl Knowledge<'_> {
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

    /// Returns the time from which the node may omit the grant for a reason other than a conflict:
    /// a deletion, its lease, or a lost connection in Erlang. An operation cannot justify its own
    /// response, so the deletion `responding` is left out.
    pub fn excused_from(&self, grant: usize, node: NodeId, responding: Option<OpIndex>) -> u64 {
        let request = &self.entry.grants[grant];
        let mut excused_from = self.hidden_from(grant, node);
        for end in self.entry.ends.iter().filter(|end| Some(end.call) != responding) {
            // The grant must travel to the deleting node, and the deletion from there to `node`.
            let known = self.propagation.earliest(request.home, end.node, request.span.from);
            if end.may_end(request.owner, request.token, request.span.from, known) {
                let arrival = self.propagation.earliest(end.node, node, end.span.from);
                excused_from = excused_from.min(arrival);
            }
        }
        excused_from
    }

    /// Returns a look that proves that the grant is gone, given an observation that lacks the
    /// grant.
    pub(super) fn proof_of_end(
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
        // cannot return: it must be neither hidden for a while, nor shadowed.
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

    pub(super) fn may_be_hidden(&self, grant: usize, node: NodeId, look: Span) -> bool {
        !self.timeline.one_order() && self.hidden_from(grant, node) <= look.to
    }

    fn hidden_from(&self, grant: usize, node: NodeId) -> u64 {
        self.hidden[grant].get(&node).copied().unwrap_or(0)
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

    /// Returns the grants that may outrank this one, and may have reached the node by that time.
    pub fn competitors(&self, grant: usize, node: NodeId, by: u64) -> impl Iterator<Item = usize> {
        (0..self.entry.grants.len()).filter(move |&competitor| {
            let request = &self.entry.grants[competitor];
            self.may_outrank(competitor, grant)
                && self.propagation.earliest(request.home, node, request.span.from) <= by
        })
    }

    /// Returns whether `competitor` may win a conflict with `grant`.
    pub fn may_outrank(&self, competitor: usize, grant: usize) -> bool {
        let competitor = &self.entry.grants[competitor];
        let grant = &self.entry.grants[grant];

        // Only grants of different owners conflict, and only without consensus.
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
}
