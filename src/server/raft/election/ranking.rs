//! Ranks the voters as leaders (protocol C15 and C18).
//!
//! Every choice of a successor comes from this one ranking, whether the leader resigns by itself,
//! stops, or is asked to hand over. A leader resigns only to a voter that ranks above it, so the
//! successor finds no reason to hand the leadership back.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;

/// A leader's ranking of the voters at one instant.
///
/// The methods index `voters`, so it must contain the leader and every peer that a [`Voter`] lists.
#[derive(Debug)]
pub struct Ranking {
    pub leader: NodeId,
    pub quorum: usize,
    /// The leader, and the other voters that may be running.
    pub voters: BTreeMap<NodeId, Voter>,
}

/// The facts about one voter.
#[derive(Debug)]
pub struct Voter {
    pub disk: DiskGrade,
    /// The voters to which both links are proven to work, including this voter.
    pub proven_peers: BTreeSet<NodeId>,
    /// The voters to which no link is known to be broken, including this voter.
    pub possible_peers: BTreeSet<NodeId>,
    /// True if the voter has nearly all of the leader's log, and can receive the rest.
    pub is_caught_up: bool,
    /// The number of the leader's entries that the voter lacks.
    pub missing_entries: u64,
}

/// The state of a disk. Later variants are better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskGrade {
    /// The disk hangs or is full, so it stores nothing.
    Stalled,
    /// The disk has no room for a snapshot (protocol S4).
    ShortOfSpace,
    /// The disk stores entries long after the other voters have committed them.
    Slow,
    Good,
}

/// A voter that is proven to rank above the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BetterLeader {
    pub node: NodeId,
    pub advantage: Advantage,
}

/// The most important respect in which a voter is better than the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Advantage {
    /// The leader's broken links rule out a quorum.
    Quorum,
    /// The leader's disk holds the cluster back.
    Disk,
    /// The leader works, but the voter could serve more of the others.
    Reach,
}

/// The assumption about links that are neither proven nor broken.
#[derive(Clone, Copy, Debug)]
enum UnknownLinks {
    /// Such links are assumed to work.
    Work,
    /// Such links are assumed to be broken.
    Fail,
}

impl UnknownLinks {
    fn opposite(self) -> Self {
        match self {
            Self::Work => Self::Fail,
            Self::Fail => Self::Work,
        }
    }
}

/// A voter's place in the ranking. The fields are compared in their order, and more is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Standing {
    /// True if the voter's disk works, and its reach is a quorum.
    is_fit: bool,
    /// True unless the voter's disk would hold the cluster back.
    has_adequate_disk: bool,
    is_caught_up: bool,
    /// The number of voters with a working disk that the voter reaches.
    reach: usize,
}

impl Ranking {
    /// Returns the successor of a leader that has to hand over, unless no voter has caught up.
    pub fn successor(&self) -> Option<NodeId> {
        self.best_of(self.followers().filter(|id| self.voters[id].is_caught_up))
    }

    /// Returns the best voter among those that rank above the leader, however the links that are
    /// in doubt turn out.
    ///
    /// The voter need not have caught up, because the fit voters may be just those that the
    /// leader's entries do not reach. If it cannot win, an ordinary election follows.
    pub fn better_leader(&self) -> Option<BetterLeader> {
        let node = self.best_of(self.voters_above_leader(UnknownLinks::Fail))?;

        let own = self.standing(self.leader, UnknownLinks::Work);
        let advantage = if !own.has_adequate_disk {
            Advantage::Disk
        } else if !own.is_fit {
            Advantage::Quorum
        } else {
            Advantage::Reach
        };
        Some(BetterLeader { node, advantage })
    }

    /// Returns whether some voter ranks above the leader, if the links that are in doubt work.
    /// Unlike [`better_leader`](Self::better_leader), this does not change when a new round of
    /// probes begins.
    pub fn may_have_better_leader(&self) -> bool {
        self.voters_above_leader(UnknownLinks::Work).next().is_some()
    }

    fn followers(&self) -> impl Iterator<Item = NodeId> {
        self.voters.keys().copied().filter(|id| *id != self.leader)
    }

    /// Returns the fit voters that rank above the leader, which gets the benefit of any doubt.
    fn voters_above_leader(&self, assumption: UnknownLinks) -> impl Iterator<Item = NodeId> {
        let own = self.standing(self.leader, UnknownLinks::Work);
        self.followers().filter(move |id| {
            let standing = self.standing(*id, assumption);
            standing.is_fit && standing > own
        })
    }

    /// Returns the best of these voters. The standing that a voter may have counts first, and then
    /// the one that is proven. The better disk, the longer log and the lower id break ties.
    fn best_of(&self, candidates: impl Iterator<Item = NodeId>) -> Option<NodeId> {
        candidates.max_by_key(|id| {
            let possible = self.standing(*id, UnknownLinks::Work);
            let proven = self.standing(*id, UnknownLinks::Fail);
            let Voter { disk, missing_entries, .. } = self.voters[id];
            (possible, proven, disk, Reverse(missing_entries), Reverse(*id))
        })
    }

    fn standing(&self, id: NodeId, assumption: UnknownLinks) -> Standing {
        let voter = &self.voters[&id];
        let reach = self.reach(voter, assumption, DiskGrade::Stalled);
        Standing {
            is_fit: voter.disk != DiskGrade::Stalled && reach >= self.quorum,
            has_adequate_disk: self.is_disk_adequate(voter.disk, assumption),
            is_caught_up: voter.is_caught_up,
            reach,
        }
    }

    /// Returns whether a leader with such a disk would do no harm.
    ///
    /// A leader applies only the entries on its own disk, so a bad disk there delays every write.
    /// But if no voter reaches a quorum of better disks, any leader would wait for such a disk.
    fn is_disk_adequate(&self, disk: DiskGrade, assumption: UnknownLinks) -> bool {
        // A link that helps another voter counts against this disk, so the doubt is reversed.
        let has_better_quorum = |other: &Voter| {
            other.disk > disk && self.reach(other, assumption.opposite(), disk) >= self.quorum
        };
        !self.voters.values().any(has_better_quorum)
    }

    /// Returns how many voters with a disk above this grade a voter reaches, including itself.
    fn reach(&self, voter: &Voter, assumption: UnknownLinks, above: DiskGrade) -> usize {
        let peers = match assumption {
            UnknownLinks::Work => &voter.possible_peers,
            UnknownLinks::Fail => &voter.proven_peers,
        };
        peers.iter().filter(|peer| self.voters[peer].disk > above).count()
    }
}
