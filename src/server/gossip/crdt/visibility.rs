//! The grants that count at this node. This view is local, and never sent to other nodes.

use std::collections::BTreeSet;

use quorate_api::{LeaseId, NodeId};

use super::operation::{CurrentGrant, Grant};
use super::rank::{Rank, RankPolicy};
use super::version_vector::OpId;

#[derive(Clone, Debug, Default)]
pub struct Visibility {
    pub policy: RankPolicy,
    /// Nodes whose grants without a lease do not count here.
    pub(super) hidden: BTreeSet<NodeId>,
    pub tie_break: TieBreak,
    /// The leases that have timers, and whether one of the timers counts. Never iterated. A flat
    /// hash table would move all its entries at once when it grows, under the core's lock.
    leases: imbl::HashMap<LeaseId, bool>,
    /// How many of these leases have no timer that counts.
    hidden_leases: usize,
    /// Grants that stay hidden even if their lease counts: their home may have ended them.
    pub(super) doubted: imbl::OrdSet<OpId>,
}

/// The rule that chooses the visible grant when a name has several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TieBreak {
    #[default]
    Rank,
    /// A planted flaw: the one that this node heard of first.
    FirstCome,
    /// A planted flaw: one that another node made than this one.
    Remote(NodeId),
}

impl Visibility {
    pub fn new(policy: RankPolicy, tie_break: TieBreak) -> Self {
        Self { policy, tie_break, ..Self::default() }
    }

    /// Returns the same view of nodes, without leases.
    pub fn without_leases(&self) -> Self {
        Self { hidden: self.hidden.clone(), doubted: self.doubted.clone(), ..Self::new(self.policy, self.tie_break) }
    }

    /// Returns whether a grant counts: with a lease while the lease lives, otherwise while its home
    /// does.
    pub fn counts(&self, grant: &Grant) -> bool {
        match &grant.lease {
            None => !self.hides_node(grant.id.run.node),
            Some(lease) => self.leases.get(lease) == Some(&true) && !self.doubted.contains(&grant.id),
        }
    }

    pub fn hides_node(&self, node: NodeId) -> bool {
        self.hidden.contains(&node)
    }

    /// Returns whether a grant does not count now and may count again. A grant whose lease has no
    /// timer has ended.
    pub fn hides(&self, grant: &Grant) -> bool {
        !self.counts(grant) && grant.lease.as_ref().is_none_or(|lease| self.leases.contains_key(lease))
    }

    /// Sets whether one of a lease's timers counts. None: the lease has no timer.
    pub(super) fn set_lease(&mut self, lease: &LeaseId, lives: Option<bool>) {
        let former = match lives {
            Some(lives) => self.leases.insert(lease.clone(), lives),
            None => self.leases.remove(lease),
        };
        self.hidden_leases += usize::from(lives == Some(false));
        self.hidden_leases -= usize::from(former == Some(false));
    }

    pub fn hides_leases(&self) -> bool {
        self.hidden_leases > 0 || !self.doubted.is_empty()
    }

    /// Returns whether one of a lease's timers counts. None: the lease has no timer.
    pub fn lease(&self, lease: &LeaseId) -> Option<bool> {
        self.leases.get(lease).copied()
    }

    /// Returns the best of several grants.
    pub(super) fn best<'a>(&self, mut held: impl Iterator<Item = &'a CurrentGrant>) -> Option<&'a CurrentGrant> {
        let rank = |held: &&CurrentGrant| Rank::of(self.policy, &held.grant);
        match self.tie_break {
            TieBreak::Rank => held.min_by_key(rank),
            TieBreak::FirstCome => held.next(),
            TieBreak::Remote(me) => held.min_by_key(|held| (held.grant.id.run.node == me, rank(held))),
        }
    }
}
