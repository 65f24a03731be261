//! The ranking of leaders: examples, and the law that the leadership settles.

use std::collections::BTreeSet;

use quorate_api::{NodeId, quorum_of};

use crate::raft::election::ranking::{Advantage, BetterLeader, DiskGrade, Ranking, Voter};

type Link = (NodeId, NodeId);

const DATA_CENTRES: &[Link] = &[(1, 3), (1, 4), (2, 3), (2, 4)];
/// Voter 2 reaches only voter 5.
const OUTPOST: &[Link] = &[(1, 2), (2, 3), (2, 4)];

/// Returns voter 1's ranking of voters with these disks. All other links are proven.
fn ranking(disks: &[DiskGrade], broken: &[Link]) -> Ranking {
    let ids = 1..=disks.len() as NodeId;
    let works = |one: NodeId, other: NodeId| !broken.contains(&(one.min(other), one.max(other)));
    let voters = ids.clone().zip(disks).map(|(id, disk)| {
        let peers = BTreeSet::from_iter(ids.clone().filter(|peer| works(id, *peer)));
        let voter = Voter {
            disk: *disk,
            proven_peers: peers.clone(),
            possible_peers: peers,
            is_caught_up: true,
            missing_entries: 0,
        };
        (id, voter)
    });
    Ranking { leader: 1, quorum: quorum_of(disks.len()), voters: voters.collect() }
}

fn better(node: NodeId, advantage: Advantage) -> Option<BetterLeader> {
    Some(BetterLeader { node, advantage })
}

#[test]
fn c15_a_leader_resigns_for_its_disk_only_if_a_quorum_has_better_disks() {
    use DiskGrade::{Good, ShortOfSpace, Slow, Stalled};
    let cases = [
        ([Slow, Good, Good], Some(2)),
        ([Stalled, Slow, Good], Some(3)),
        ([ShortOfSpace, Slow, Slow], Some(2)),
        ([Slow, Slow, Good], None),
        ([Stalled, Stalled, Good], None),
        ([ShortOfSpace, ShortOfSpace, Good], None),
    ];
    for (disks, successor) in cases {
        let expected = successor.and_then(|node| better(node, Advantage::Disk));
        let actual = ranking(&disks, &[]).better_leader();
        assert_eq!(actual, expected, "{disks:?}");
    }
}

#[test]
fn c18_a_slow_voter_leads_if_every_quorum_needs_it_but_not_to_serve_one_more() {
    use DiskGrade::{Good, Slow};
    let slow_centre = [Good, Good, Good, Good, Slow];
    assert_eq!(ranking(&slow_centre, DATA_CENTRES).better_leader(), better(5, Advantage::Reach));
    assert_eq!(ranking(&slow_centre, OUTPOST).better_leader(), None);
    assert_eq!(ranking(&[Good; 5], OUTPOST).better_leader(), better(5, Advantage::Reach));
}

#[test]
fn c18_an_unfit_leader_resigns_only_to_a_fit_voter_even_if_that_has_not_caught_up() {
    let mut isolated = ranking(&[DiskGrade::Good; 3], &[(1, 2), (1, 3)]);
    for (id, missing_entries) in [(2, 9), (3, 8)] {
        let voter = isolated.voters.get_mut(&id).unwrap();
        voter.is_caught_up = false;
        voter.missing_entries = missing_entries;
    }
    assert_eq!(isolated.better_leader(), better(3, Advantage::Quorum));
    assert_eq!(isolated.successor(), None);

    let all_broken = ranking(&[DiskGrade::Good; 3], &[(1, 2), (1, 3), (2, 3)]);
    assert_eq!(all_broken.better_leader(), None);
}

#[test]
fn c18_a_new_round_of_probes_postpones_a_handover_without_cancelling_it() {
    let mut ranking = ranking(&[DiskGrade::Good; 5], DATA_CENTRES);
    for (id, voter) in &mut ranking.voters {
        voter.proven_peers = [*id].into();
    }
    assert_eq!(ranking.better_leader(), None);
    assert!(ranking.may_have_better_leader());
    assert_eq!(ranking.successor(), Some(5));
}

#[test]
fn c18_a_successor_never_resigns_while_the_disks_and_the_links_stay_as_they_are() {
    const LINKS: [Link; 6] = [(1, 2), (1, 3), (1, 4), (2, 3), (2, 4), (3, 4)];
    const GRADES: [DiskGrade; 4] =
        [DiskGrade::Stalled, DiskGrade::ShortOfSpace, DiskGrade::Slow, DiskGrade::Good];

    for link_bits in 0..1 << LINKS.len() {
        let is_broken = |at: &usize| link_bits >> at & 1 == 1;
        let broken = Vec::from_iter((0..LINKS.len()).filter(is_broken).map(|at| LINKS[at]));
        for disk_bits in 0..256 {
            let disks = [0, 2, 4, 6].map(|shift| GRADES[disk_bits >> shift & 3]);
            let first = ranking(&disks, &broken);
            let Some(successor) = first.better_leader() else { continue };

            let second = Ranking { leader: successor.node, ..first };
            assert_eq!(second.better_leader(), None, "{disks:?} without {broken:?}");
        }
    }
}
