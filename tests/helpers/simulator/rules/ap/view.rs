//! The leases and entries that follow from a node's grants and timers (protocol A1, A4, A7).

use std::cmp::Reverse;
use std::sync::Arc;

use quorate_api::{CredentialName, Entry, LeaseId, Rejection, Revision, Token};
use quorate_gossip::insight::{CurrentGrant, Grant, GrantKey, LeaseTimer, ReplicaInsight};
use quorate_gossip::{OpId, RankPolicy};

use super::Context;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseStanding {
    Live,
    Hidden,
    Absent,
}

/// Returns the timer of the earliest lease with this id, which defines the TTL and the credential.
pub fn terms<'a>(table: ReplicaInsight<'a>, lease: &LeaseId) -> Option<&'a Arc<LeaseTimer>> {
    table.timers_of(lease).iter().min_by_key(|timer| timer.origin)
}

/// Returns the timers of a lease, without those that another credential has started under its id.
pub fn counting_timers<'a>(table: ReplicaInsight<'a>, lease: &LeaseId) -> Vec<&'a Arc<LeaseTimer>> {
    let Some(terms) = terms(table, lease) else { return Vec::new() };
    table.timers_of(lease).iter().filter(|timer| timer.credential == terms.credential).collect()
}

pub fn standing(table: ReplicaInsight, lease: &LeaseId) -> LeaseStanding {
    match table.timers_of(lease) {
        [] => LeaseStanding::Absent,
        [only] if table.is_active(only) => LeaseStanding::Live,
        _ if counting_timers(table, lease).iter().any(|timer| table.is_active(timer)) => {
            LeaseStanding::Live
        }
        _ => LeaseStanding::Hidden,
    }
}

/// Returns the standing of a grant's lease. A grant without a lease counts as live.
pub fn standing_of(table: ReplicaInsight, grant: &Grant) -> LeaseStanding {
    grant.lease.as_ref().map_or(LeaseStanding::Live, |lease| standing(table, lease))
}

pub fn is_active(table: ReplicaInsight, grant: &Grant) -> bool {
    standing_of(table, grant) == LeaseStanding::Live
}

/// Returns why a client with this credential cannot use a lease, if there is a reason.
pub fn lease_rejection(
    at: &Context,
    lease: &LeaseId,
    by: Option<&CredentialName>,
) -> Option<Rejection> {
    let was_created = |id: OpId| id.number > 0 && at.table.version().covers(id);
    match standing(at.table, lease) {
        LeaseStanding::Live if is_foreign(at.table, lease, by) => Some(Rejection::LeaseForeign),
        LeaseStanding::Live => None,
        // A member that is not alive may have a timer that this node does not know.
        LeaseStanding::Absent
            if OpId::parse(lease.as_str()).is_some_and(was_created) && at.node.are_all_alive() =>
        {
            Some(Rejection::LeaseExpired)
        }
        LeaseStanding::Hidden | LeaseStanding::Absent => Some(Rejection::LeaseUnknown),
    }
}

pub fn is_foreign(table: ReplicaInsight, lease: &LeaseId, by: Option<&CredentialName>) -> bool {
    by.is_some() && terms(table, lease).is_some_and(|terms| terms.credential.as_ref() != by)
}

/// Returns the best-ranked of several grants.
pub fn best<'a>(
    table: ReplicaInsight,
    grants: impl Iterator<Item = &'a CurrentGrant>,
) -> Option<&'a CurrentGrant> {
    match table.policy() {
        RankPolicy::Oldest => grants.min_by_key(|held| {
            let (root, takeovers) = lineage(&held.grant);
            (root, Reverse(takeovers), held.grant.hlc, held.grant.id)
        }),
        RankPolicy::Newest => grants.min_by_key(|held| (Reverse(held.grant.hlc), held.grant.id)),
    }
}

/// Returns the timestamp of a grant's root, and the number of takeovers since.
pub fn lineage(grant: &Grant) -> (u64, u32) {
    grant.lineage.map_or((grant.hlc, 0), |lineage| (lineage.root, lineage.takeovers))
}

/// The grants that are listed as one entry.
pub struct Listed<'a> {
    pub best: &'a CurrentGrant,
    /// All grants of the same holder and standing, including the best one.
    pub grants: Vec<&'a CurrentGrant>,
    is_hidden: bool,
}

impl<'a> Listed<'a> {
    pub fn visible(table: ReplicaInsight<'a>, key: &GrantKey) -> Option<Self> {
        Self::of(table, key, LeaseStanding::Live)
    }

    pub fn of(table: ReplicaInsight<'a>, key: &GrantKey, standing: LeaseStanding) -> Option<Self> {
        let mut grants = Vec::from_iter(table.grants_of(key));
        grants.retain(|held| standing_of(table, &held.grant) == standing);
        let best = best(table, grants.iter().copied())?;
        grants.retain(|held| held.grant.holder == best.grant.holder);
        Some(Self { best, grants, is_hidden: standing == LeaseStanding::Hidden })
    }

    /// Returns the entry, which has the metadata that was written last.
    pub fn entry(&self) -> Entry {
        let newest = self.grants.iter().copied().max_by_key(|held| held.changed());
        let newest = newest.unwrap_or(self.best);
        Entry {
            meta: newest.meta().clone(),
            revision: revision_of(newest),
            hidden: self.is_hidden,
            ..entry_of(self.best)
        }
    }

    pub fn has_token(&self, token: &Token) -> bool {
        self.grants.iter().any(|held| Token::Ap(held.grant.token()) == *token)
    }
}

pub fn entry_of(held: &CurrentGrant) -> Entry {
    let grant = &held.grant;
    Entry {
        holder: grant.holder.clone(),
        meta: held.meta().clone(),
        lease: grant.lease.clone(),
        token: Token::Ap(grant.token()),
        revision: revision_of(held),
        node: grant.id.incarnation.node,
        since: grant.since,
        hidden: false,
        lingering: false,
        counters: None,
    }
}

pub fn revision_of(held: &CurrentGrant) -> Revision {
    let stamp = held.changed();
    Revision::Ap(stamp.id.token(stamp.hlc).text().into())
}

/// Returns the id of the grant that a fencing token of `ap` names.
pub fn id_of(token: &Token) -> Option<OpId> {
    match token {
        Token::Ap(token) => Some(OpId::of(token)),
        Token::Cp(_) => None,
    }
}
