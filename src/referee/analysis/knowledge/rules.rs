//! The rules that infer from when a grant is *known* or *gone* at a viewpoint (see [`super`]).
//!
//! Each rule uses one kind of evidence:
//!
//! ```text
//! a node acknowledged the grant      it is known everywhere, once it must have replicated
//! a viewpoint showed the grant       it is known there
//! a viewpoint stopped showing it     it is gone there, unless it may be hidden or shadowed
//! a node acknowledged its deletion   it is gone there, and elsewhere after replication
//! ```
//!
//! The rules feed each other. For example, alice has joined a group twice, and a member list shows
//! her. Once her first membership is gone, the list proves that the second one is known.

use std::collections::BTreeMap;

use quorate_api::NodeId;

use super::{Basis, Knowledge, KnownSince};
use crate::analysis::grants::{EndTarget, GrantEnd};
use crate::analysis::observations::{Shown, ViewpointIndex};
use crate::analysis::ops::OpIndex;

impl Knowledge<'_> {
    /// Applies the rules until none of them finds anything new.
    pub(super) fn infer(&mut self) {
        // This rule does not depend on the others.
        self.learn_from_acknowledgements();

        let mut has_changed = true;
        while has_changed {
            has_changed = self.learn_from_holders();
            has_changed |= self.learn_from_absences();
            has_changed |= self.learn_from_deletions();
        }
    }

    /// Records that every acknowledged grant must replicate to the running nodes.
    fn learn_from_acknowledgements(&mut self) {
        for (grant, request) in self.entry.grants.iter().enumerate() {
            if !request.is_acked {
                continue;
            }

            let deadlines = self.replication_deadlines(request.home, request.span.to, request.call);
            for (viewpoint, since) in deadlines {
                keep_earliest(&mut self.known[grant], viewpoint, since);
            }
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

    /// Records the grants that operations have definitely deleted. Returns whether anything
    /// changed.
    fn learn_from_deletions(&mut self) -> bool {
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
                let deadlines = self.replication_deadlines(end.node, end.span.to, end.call);
                for (recipient, since) in deadlines {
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
            // A fencing token names its grant even at a node that does not have the grant yet.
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

    /// Returns when each viewpoint must know of an operation that `source` acknowledged at `acked`.
    /// Viewpoints that need never learn of the operation are left out.
    fn replication_deadlines(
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
        let before_last_views = match self.agreed_from {
            Some(agreed_from) if is_kept && acked < agreed_from => Some(agreed_from - 1),
            _ => None,
        };

        let mut deadlines = Vec::new();
        for (position, viewpoint) in self.observations.viewpoints.iter().enumerate() {
            // Only the incarnations that still run after the acknowledgement can receive it.
            let Some(node) = viewpoint.node else { continue };
            if viewpoint.span.to <= acked {
                continue;
            }

            // The node must have the operation when the time limit is over, when it has shown a
            // later write of the source, or when it takes part in the agreement at the end.
            let by_time_limit = propagation.due(acked, kept_until, node, viewpoint.span.from);
            let by_later_write = propagation.caught_up(source, acked, node, viewpoint.span);
            let has_last_view = viewpoint.span.to == u64::MAX && self.timeline.in_core(node);
            let by_agreement = if has_last_view { before_last_views } else { None };

            let times = [by_time_limit, by_later_write, by_agreement];
            if let Some(at) = times.into_iter().flatten().min() {
                let since = KnownSince { at, basis: Basis::Due(call) };
                deadlines.push((ViewpointIndex(position), since));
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
        let at = if is_delayed { self.propagation.settled(responded) } else { responded };
        KnownSince { at, basis }
    }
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
