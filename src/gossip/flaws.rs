//! Planted flaws: mistakes that the simulation and the referee have to find.
//!
//! All are listed here. Where the `ap` registry could make one of them, it looks at its switch.

use crate::model::ident::NodeId;

use super::crdt::visibility::TieBreak;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GossipFlaws {
    /// No loser of a conflict is withdrawn: each node goes on showing the owner that it heard of
    /// first.
    pub never_resolve: bool,
    /// A state transfer ignores version vectors, so that removed names return. Every difference
    /// ends in a state transfer.
    pub transfer_without_version: bool,
    /// A conflict that cannot be decided at once is not looked at again.
    pub forget_undecided: bool,
    /// Any page of a peer's state counts as the one that was asked for.
    pub mix_pages: bool,
    /// Each node ranks the grants of other nodes above its own.
    pub remote_wins: bool,
    /// Keep-alives do not tell which names were lost.
    pub mute_losers: bool,
    /// The loser of a conflict is removed without a conflict record.
    pub forget_records: bool,
    /// A resumed watch leaves out what was missed.
    pub drop_on_resume: bool,
    pub leases: Option<LeaseFlaw>,
}

/// A mistake with leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseFlaw {
    /// An expired timer ends the lease's timers at all other nodes too.
    ExpiryEndsAll,
    /// Entries are removed as soon as this node knows no timer of their lease.
    CollectsAtOnce,
    /// The timers of a node stop counting as soon as it is out of reach.
    HidesWithContact,
    /// A restarted node gives its former leases their full time again, however long it was away.
    RestartRevives,
    /// A peer counts as reachable before this node has caught up with it.
    CountsOnContact,
    /// Operations are sent over direct connections only.
    GoesStraight,
    /// Entries without a lease stay for ever when their home was removed from the cluster.
    KeepsRetired,
}

impl GossipFlaws {
    pub fn has(&self, flaw: LeaseFlaw) -> bool {
        self.leases == Some(flaw)
    }

    /// Returns how this node picks one of several owners.
    pub fn tie_break(&self, me: NodeId) -> TieBreak {
        match (self.never_resolve, self.remote_wins) {
            (true, _) => TieBreak::FirstCome,
            (false, true) => TieBreak::Remote(me),
            (false, false) => TieBreak::Rank,
        }
    }
}
