//! The ranking of leaders: examples, and the law that the leadership settles.

use std::collections::BTreeSet;

use quorate_api::{NodeId, quorum_of};

use crate::raft::election::ranking::{Advantage, BetterLeader, DiskGrade, Ranking, Voter};

/// The link between two voters, with the lower id first.
type Link = (NodeId, NodeId);

/// The broken links between two data centres, with the voters 1 and 2 in one, and 3 and 4 in the
/// other. Only voter 5 reaches both.
const DATA_CENTRES: &[Link] = &[(1, 3), (1, 4), (2, 3), (2, 4)];
/// The broken links that leave voter 2 with only voter 5 in reach.
const OUTPOST: &[Link] = &[(1, 2), (2, 3), (2, 4)];

/// Returns voter 1's ranking of voters with these disks and broken links. All other links are
/// proven, and all voters have caught up.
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

/// A voter's disk, whether it has caught up, its reach, and the number of entries that it lacks.
type Facts = (DiskGrade, bool, NodeId, u64);

/// Returns a ranking of seven voters, with these facts about voters 1 to 3.
///
/// Each of the three reaches itself and some of voters 4 to 7, which reach nobody else. Those have
/// slow disks, so a slow disk is adequate here, and one that is short of space is not.
fn ranking_of(first: [Facts; 3]) -> Ranking {
    let facts = first.into_iter().chain([(DiskGrade::Slow, false, 1, 0); 4]);
    let voters = (1..).zip(facts).map(|(id, (disk, is_caught_up, reach, missing_entries))| {
        let peers = BTreeSet::from_iter((4..3 + reach).chain([id]));
        let proven_peers = peers.clone();
        (id, Voter { disk, proven_peers, possible_peers: peers, is_caught_up, missing_entries })
    });

    Ranking { leader: 1, quorum: 4, voters: voters.collect() }
}

#[test]
fn c18_each_criterion_of_the_ranking_outweighs_all_later_ones() {
    use DiskGrade::{Good, ShortOfSpace, Slow};

    // The loser is better in every later respect that the criterion allows, and has the lower id.
    let cases = [
        ("fit", (ShortOfSpace, true, 4, 9), (Good, true, 3, 0)),
        ("fit, although behind", (ShortOfSpace, false, 4, 9), (Good, true, 3, 0)),
        ("adequate disk", (Slow, true, 4, 9), (ShortOfSpace, true, 5, 0)),
        ("adequate disk, although behind", (Slow, false, 4, 9), (ShortOfSpace, true, 5, 0)),
        ("caught up", (Slow, true, 4, 9), (Good, false, 5, 0)),
        ("reach", (Slow, true, 5, 9), (Good, true, 4, 0)),
        ("better disk", (Good, true, 4, 9), (Slow, true, 4, 0)),
        ("longer log", (Good, true, 4, 0), (Good, true, 4, 9)),
    ];

    for (criterion, winner, loser) in cases {
        // A leader that reaches nobody resigns to the best voter.
        let isolated = ranking_of([(Slow, true, 1, 0), loser, winner]);
        assert_eq!(isolated.better_leader(), better(3, Advantage::Quorum), "{criterion}");

        // A leader that stops chooses only among the voters that have caught up.
        let stopping = ranking_of([(Slow, true, 5, 0), loser, winner]);
        let (_, has_winner_caught_up, ..) = winner;
        let successor = if has_winner_caught_up { 3 } else { 2 };
        assert_eq!(stopping.successor(), Some(successor), "{criterion}");
    }
}

#[test]
fn c18_a_fit_leader_resigns_to_a_lagging_voter_for_its_disk_but_not_for_reach() {
    use DiskGrade::{Good, ShortOfSpace};
    let unfit = (Good, true, 1, 0);
    let lagging = (Good, false, 5, 0);

    // The leader reaches a quorum of four, and voter 3 reaches five but lags.
    let sound = ranking_of([(Good, true, 4, 0), unfit, lagging]);
    assert_eq!(sound.better_leader(), None);
    assert!(!sound.may_have_better_leader());

    // The same reach counts once voter 3 has caught up.
    let caught_up = ranking_of([(Good, true, 4, 0), unfit, (Good, true, 5, 0)]);
    assert_eq!(caught_up.better_leader(), better(3, Advantage::Reach));

    // A leader with an inadequate disk does not wait for that.
    let inadequate = ranking_of([(ShortOfSpace, true, 5, 0), unfit, lagging]);
    assert_eq!(inadequate.better_leader(), better(3, Advantage::Disk));
}

#[test]
fn c18_a_voter_with_a_stalled_disk_is_unfit_and_adds_to_no_reach() {
    use DiskGrade::{Good, Stalled};
    let isolated = (Good, true, 1, 0);

    // Voter 3 reaches a quorum, but could store nothing.
    assert_eq!(ranking_of([isolated, isolated, (Stalled, true, 5, 0)]).better_leader(), None);

    // Voter 3 reaches one voter more than the leader does, but that voter's disk is stalled.
    assert_eq!(ranking(&[Good, Stalled, Good], &[(1, 2)]).better_leader(), None);
}

#[test]
fn c18_a_link_in_doubt_counts_for_the_leader_and_against_the_other_voter() {
    use DiskGrade::{Good, Slow};
    let with_doubt = |disks: [DiskGrade; 3], unproven: &[Link]| {
        let mut doubtful = ranking(&disks, unproven);
        for voter in doubtful.voters.values_mut() {
            voter.possible_peers = [1, 2, 3].into();
        }
        doubtful
    };

    // None of the leader's links is proven, but none is known to be broken either.
    assert_eq!(with_doubt([Good; 3], &[(1, 2), (1, 3)]).better_leader(), None);

    // Only voter 3 is proven to reach everybody, so it wins although voter 2 has the lower id.
    assert_eq!(with_doubt([Good; 3], &[(1, 2)]).successor(), Some(3));

    // The two good disks are not proven to form a quorum, so the slow one may be needed.
    assert_eq!(with_doubt([Slow, Good, Good], &[(2, 3)]).better_leader(), None);
}

#[test]
fn c15_a_leader_resigns_for_its_disk_only_if_a_quorum_has_better_disks() {
    use DiskGrade::{Good, ShortOfSpace, Slow, Stalled};

    // Each case has the disks of the leader and its two followers, and the expected successor.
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

    // Neither data centre has a quorum without voter 5.
    assert_eq!(ranking(&slow_centre, DATA_CENTRES).better_leader(), better(5, Advantage::Reach));

    // Voters 1, 3 and 4 are a quorum of good disks, so voter 5 leads only if its disk is good too.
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

    // Voter 3 lacks fewer entries. A leader that merely stops would choose neither voter.
    assert_eq!(isolated.better_leader(), better(3, Advantage::Quorum));
    assert_eq!(isolated.successor(), None);

    // Without any link, no voter is fit.
    let all_broken = ranking(&[DiskGrade::Good; 3], &[(1, 2), (1, 3), (2, 3)]);
    assert_eq!(all_broken.better_leader(), None);
}

#[test]
fn c18_a_new_round_of_probes_postpones_a_handover_without_cancelling_it() {
    let mut ranking = ranking(&[DiskGrade::Good; 5], DATA_CENTRES);

    // A new round begins without any proven link, but the broken links are still known.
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

    // Try every cluster of four voters: one bit for each link, and two bits for each disk.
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
