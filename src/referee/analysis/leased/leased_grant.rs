//! Follows a grant with a lease through the nodes' *views*, which are samples of their state. A
//! *grant* is one registration or membership.
//!
//! When a lease ends, its grants disappear between two consecutive views of each node. Those two
//! views bound the time of the end, unless a client may have deleted the grant itself.

use crate::analysis::faults::Span;
use crate::analysis::grants::AckedGrant;
use crate::analysis::horizons::{DatedView, Horizons, was_killed};
use crate::analysis::timeline::{ObservedView, Timeline};
use crate::shared::history::{ObjectKey, View};

/// A grant that is attached to a lease.
#[derive(Clone, Copy)]
pub struct LeasedGrant<'t> {
    pub grant: &'t AckedGrant<'t>,
    /// True for a membership, and false for a name.
    pub of_group: bool,
    /// Earliest time at which an operation other than a revocation may have deleted the grant.
    /// `u64::MAX` if there is no such operation.
    pub given_up: u64,
    /// True if a view can tell this grant from all others. Views have no fencing tokens of members.
    pub is_distinct: bool,
}

impl<'t> LeasedGrant<'t> {
    pub(super) fn of(timeline: &'t Timeline, grant: &'t AckedGrant<'t>) -> Self {
        let of_group = matches!(timeline.ops[grant.op].key(), ObjectKey::Group(_));
        let index = if of_group { &timeline.groups } else { &timeline.names };

        // An operation with a lease deletes the grant only by ending that lease.
        let deletions = index
            .endings_of(grant)
            .filter(|end| timeline.ops[end.call].operation.lease().is_none());
        let given_up = deletions.map(|end| end.span.from).min().unwrap_or(u64::MAX);

        let of_same_owner = index.of(grant.key).iter().filter(|other| other.owner == grant.owner);
        let is_distinct = !of_group || of_same_owner.count() == 1;
        Self { grant, of_group, given_up, is_distinct }
    }

    pub fn key(&self) -> ObjectKey<'t> {
        if self.of_group {
            ObjectKey::Group(self.grant.key)
        } else {
            ObjectKey::Name(self.grant.key)
        }
    }

    /// Returns whether the view shows the grant. For a membership, any grant of the member counts.
    pub fn is_in(&self, view: &View) -> bool {
        let grant = self.grant;
        if self.of_group {
            view.groups.get(grant.key).is_some_and(|members| members.contains(grant.owner))
        } else {
            let shown = view.names.get(grant.key);
            shown.is_some_and(|(owner, token)| owner == grant.owner && token == grant.token)
        }
    }

    /// Returns for each node the two consecutive views between which the grant first disappeared,
    /// unless the node may have been killed meanwhile.
    pub fn last_seen<'h>(
        &self,
        timeline: &Timeline,
        horizons: &Horizons<'h>,
    ) -> Vec<[&'h ObservedView<'h>; 2]> {
        let Some(last_shown) = timeline.last_shown(self.key()) else { return Vec::new() };
        if !self.is_distinct {
            return Vec::new();
        }

        let has_grant = |view: &DatedView| self.is_in(view.seen.view);
        let mut pairs = Vec::new();
        for views in horizons.after(self.grant.invoked) {
            // No view after `last_shown` has the key, so the search can stop there.
            let mut candidates = views.iter().take_while(|view| view.seen.at <= last_shown);
            let Some(first) = candidates.position(has_grant) else { continue };
            let views = &views[first..];
            let Some(gone) = views.iter().position(|view| !has_grant(view)) else { continue };

            let with = views[gone - 1].seen;
            let without = views[gone].seen;
            if !was_killed(timeline, with.node, Span { from: with.from, to: without.at }) {
                pairs.push([with, without]);
            }
        }
        pairs
    }
}
