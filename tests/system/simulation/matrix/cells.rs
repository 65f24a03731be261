//! The dimensions of the matrix.

use std::collections::BTreeSet;
use std::fmt;

use quorate_api::NodeId;

use crate::link_fault::{FaultyRoutes, Lost};

/// The round trip between two regions.
pub const REGIONS_MS: u64 = 150;
pub const LOCAL_MS: u64 = 2;

#[derive(Clone, Copy, Debug)]
pub struct MatrixCell {
    pub voters: usize,
    pub round_trip_ms: u64,
    pub place: Place,
    pub lost: Lost,
    pub flow: Flow,
    /// True if the disk of the *centre*, which is the voter with the last rank, is slow.
    pub has_slow_centre: bool,
}

/// The direction of the lost traffic, as seen from the [`Place`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    Inbound,
    Outbound,
    Both,
}

/// The links that are faulty. The three partial partitions are from Ng, Haridi and Carbone,
/// "Omni-Paxos: Breaking the Barriers of Partial Connectivity" (EuroSys 2023).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    Leader,
    Follower,
    /// A new server, from the moment at which the leader adds it.
    Newcomer,
    /// One link of the leader. With three voters, this is the paper's chained scenario.
    LeadersLink,
    FollowersLink,
    Everywhere,
    MinorityWithLeader,
    MinorityWithoutLeader,
    /// The links between two data centres, which both reach a tie-breaker.
    DataCentres,
    /// All links of one follower, except for its link to the centre.
    Outpost,
    /// All links but those of the centre: the paper's quorum-loss scenario.
    Star,
    /// A star without the leader, whose centre has an outdated log: the paper's constrained
    /// election. Raft cannot elect the centre, and no other server reaches a quorum.
    OutdatedStar,
}

impl Place {
    /// Returns the places that differ from each other in a cluster with this many voters.
    fn all(voters: usize) -> Vec<Self> {
        use Place::*;
        let mut places = vec![Leader, Follower, Newcomer, LeadersLink, FollowersLink, Everywhere];
        if voters == 5 {
            places.extend([MinorityWithLeader, MinorityWithoutLeader, DataCentres, Star]);
        }
        places
    }

    /// Returns whether the link from a server inside the place to one outside is faulty. The leader
    /// has the rank 0, and the newcomer has the rank `voters`.
    fn includes(self, inside: usize, outside: usize, voters: usize) -> bool {
        let leaves = |ranks: &[usize]| ranks.contains(&inside) && !ranks.contains(&outside);
        let centre = voters - 1;
        match self {
            Self::Leader => leaves(&[0]),
            Self::Follower => leaves(&[1]),
            Self::Newcomer => leaves(&[voters]),
            Self::LeadersLink => (inside, outside) == (0, 1),
            Self::FollowersLink => (inside, outside) == (1, 2),
            Self::Everywhere => inside < outside,
            Self::MinorityWithLeader => leaves(&[0, 1]),
            Self::MinorityWithoutLeader => leaves(&[2, 3]),
            Self::DataCentres => leaves(&[0, 1]) && outside != centre,
            Self::Outpost => leaves(&[1]) && outside != centre,
            Self::Star => inside < outside && outside != centre,
            Self::OutdatedStar => leaves(&[0]) || Self::Star.includes(inside, outside, voters),
        }
    }
}

impl MatrixCell {
    pub fn all() -> Vec<Self> {
        let mut cells = Vec::new();
        for voters in [3, 5] {
            for place in Place::all(voters) {
                for lost in Lost::ALL {
                    for flow in [Flow::Inbound, Flow::Outbound, Flow::Both] {
                        for round_trip_ms in [LOCAL_MS, REGIONS_MS] {
                            let cell = Self::local(voters, place, lost, flow);
                            cells.push(Self { round_trip_ms, ..cell });
                        }
                    }
                }
            }
        }
        // Ports that are blocked in both directions let nothing pass.
        cells.retain(|cell| (cell.lost, cell.flow) != (Lost::Ports, Flow::Both));
        cells.push(Self::local(5, Place::OutdatedStar, Lost::Everything, Flow::Both));
        cells.push(Self::local(5, Place::Outpost, Lost::Everything, Flow::Both));

        // In these places, the centre's links speak for it as the leader, and its disk against it.
        let centred = [
            (3, Place::LeadersLink),
            (5, Place::DataCentres),
            (5, Place::Star),
            (5, Place::Outpost),
        ];
        for (voters, place) in centred {
            for round_trip_ms in [LOCAL_MS, REGIONS_MS] {
                cells.push(Self { round_trip_ms, ..Self::with_slow_centre(voters, place) });
            }
        }
        cells
    }

    pub fn local(voters: usize, place: Place, lost: Lost, flow: Flow) -> Self {
        Self { voters, round_trip_ms: LOCAL_MS, place, lost, flow, has_slow_centre: false }
    }

    pub fn with_slow_centre(voters: usize, place: Place) -> Self {
        Self { has_slow_centre: true, ..Self::local(voters, place, Lost::Everything, Flow::Both) }
    }

    /// Returns the delay between two ranks. A region has two of five voters, or one of three.
    pub fn delay_ms(&self, from: usize, to: usize) -> u64 {
        let region = |rank| rank / self.voters.div_ceil(3);
        // The network adds a millisecond of its own.
        if region(from) == region(to) { 0 } else { self.round_trip_ms / 2 - 1 }
    }

    /// Returns the fault, given the servers in the order of their ranks.
    pub fn fault(&self, ranked: &[NodeId]) -> FaultyRoutes {
        let mut routes = BTreeSet::new();
        for (from_rank, from) in ranked.iter().enumerate() {
            for (to_rank, to) in ranked.iter().enumerate() {
                let is_outbound = self.place.includes(from_rank, to_rank, self.voters);
                let is_inbound = self.place.includes(to_rank, from_rank, self.voters);
                let is_faulty = match self.flow {
                    Flow::Inbound => is_inbound,
                    Flow::Outbound => is_outbound,
                    Flow::Both => is_inbound || is_outbound,
                };
                if is_faulty {
                    routes.insert((*from, *to));
                }
            }
        }
        FaultyRoutes { lost: self.lost, routes }
    }
}

impl fmt::Display for MatrixCell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { voters, round_trip_ms, place, lost, flow, has_slow_centre } = self;
        let disk = if *has_slow_centre { "-SlowCentre" } else { "" };
        write!(f, "{voters}-{place:?}-{lost:?}-{flow:?}-{round_trip_ms}ms{disk}")
    }
}
