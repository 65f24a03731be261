//! Ranks the voters as leaders (protocol C15 and C18).
//!
//! Raft keeps any leader that can send heartbeats, even one with a failing disk, or one that some
//! voters cannot reach. A leader therefore keeps comparing itself with the other voters, and
//! resigns if one ranks above it. A voter's *reach* is the number of voters with a working disk to
//! which it has working links, including itself. These criteria decide, in this order:
//!
//! 1. The voter is *fit*: its own disk works, and its reach is a quorum.
//! 2. Its disk is *adequate*: there is no quorum of better disks that another voter could lead.
//! 3. It has caught up with the log.
//! 4. Its reach is greater.
//!
//! For example, five voters have good disks and the whole log, and the link between leader 1 and
//! voter 5 breaks. All are still fit, but voter 2 has a reach of 5 and the leader only 4.
//!
//! A link is *proven* to work, known to be *broken*, or *unknown* until it has been probed. A
//! leader resigns only if the other voter ranks higher however the unknown links turn out.
//!
//! Every automatic choice of a successor comes from this one ranking, whether the leader resigns by
//! itself, stops, or is asked to hand over. A successor that ranks above the old leader therefore
//! finds no reason to hand the leadership back.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;

/// A leader's ranking of the voters at one instant.
///
/// The methods index `voters`, so it must contain the leader and every peer that a [`Voter`] lists.
#[derive(Debug)]
pub struct Ranking {
    pub leader: NodeId,
    /// The size of a majority of all voters, including those that are down.
    pub quorum: usize,
    /// The leader, and the other voters that may be running.
    pub voters: BTreeMap<NodeId, Voter>,
}

/// The facts about one voter.
#[derive(Debug)]
pub struct Voter {
    pub disk: DiskGrade,
    /// The voters to which the links are proven in both directions, including this voter.
    pub proven_peers: BTreeSet<NodeId>,
    /// The `proven_peers`, plus the voters to which the links are unknown.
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
    /// The disk has no space for a snapshot (protocol S4).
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
    /// The leader's broken links keep it from reaching a quorum.
    Quorum,
    /// The leader's disk holds the cluster back.
    Disk,
    /// The leader works, but the voter reaches more of the others.
    Reach,
}

/// An assumption about the links that are neither proven nor broken.
#[derive(Clone, Copy, Debug)]
enum UnknownLinks {
    /// The best case for the voter that is being ranked.
    Work,
    /// The worst case for that voter.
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

/// A voter's score by the four criteria. The fields are compared in order, and more is better.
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
    /// Returns the best follower that has caught up, even if it ranks below the leader. This is for
    /// a leader that has to hand over in any case.
    pub fn successor(&self) -> Option<NodeId> {
        self.best_of(self.followers().filter(|id| self.voters[id].is_caught_up))
    }

    /// Returns the best of the voters that rank above the leader, however the unknown links turn
    /// out.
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

    /// Returns whether some voter ranks above the leader, if the unknown links work. Unlike
    /// [`better_leader`](Self::better_leader), this does not change when proven links become
    /// unknown because they are due to be probed again.
    pub fn may_have_better_leader(&self) -> bool {
        self.voters_above_leader(UnknownLinks::Work).next().is_some()
    }

    fn followers(&self) -> impl Iterator<Item = NodeId> {
        self.voters.keys().copied().filter(|id| *id != self.leader)
    }

    /// Returns the fit voters that rank above the leader. `assumption` applies to their links,
    /// whereas the leader is always judged by its best case.
    fn voters_above_leader(&self, assumption: UnknownLinks) -> impl Iterator<Item = NodeId> {
        let own = self.standing(self.leader, UnknownLinks::Work);
        self.followers().filter(move |id| {
            let standing = self.standing(*id, assumption);
            standing.is_fit && standing > own
        })
    }

    /// Returns the best of these voters, by their best case and then by their worst case. The
    /// better disk, the longer log and the lower id break ties.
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

    /// Returns whether a leader with a disk of this grade would be as fast as any other.
    ///
    /// A leader applies only the entries on its own disk, so a bad disk there delays every write.
    /// But if no voter reaches a quorum of better disks, any leader would have to wait for a disk
    /// that is this bad.
    fn is_disk_adequate(&self, disk: DiskGrade, assumption: UnknownLinks) -> bool {
        // The best case for this disk is the worst case for the other voters' links, and vice
        // versa.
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
