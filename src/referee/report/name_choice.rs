//! Chooses the names that the page's timeline offers, and their order.
//!
//! A run can register far more names than the page has room for. Each name therefore gets the most
//! interesting [`Class`] that it has in any run, and only the best names are kept. The page opens
//! on the first one.

use std::collections::{BTreeMap, BTreeSet};

use super::findings::Findings;
use crate::analysis::owners::Duplicate;
use crate::analysis::timeline::Timeline;
use crate::guarantees::GuaranteeId;
use crate::shared::conventions::{CONTESTED, FIRST_KEPT};
use crate::shared::history::{Operation, Side};

/// Maximum number of names on the page.
const NAMES_MAX: usize = 30;

/// The reason to show a name, the most interesting one first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    /// The first name that the scripted clients `alice` and `bob` compete for during a partition,
    /// or else a name that should outlast the run.
    Demonstration,
    TwoOwnersInPartition,
    /// The name had two owners at another time, or has a conflict record.
    TwoOwners,
    DiffersAtEnd,
    /// The name is involved in the violation of a claimed guarantee.
    ViolatesClaimed,
    RequestedOnBothSides,
    /// The name violates only a guarantee that the system does not claim. Any rejected request is
    /// enough for that.
    ViolatesUnclaimed,
    Other,
}

/// The sort key of a name. A more interesting name sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    class: Class,
    /// The highest number of grants in any system. Fewer grants make a more readable timeline.
    grants: usize,
    /// The time of the first registration, in nanoseconds.
    first_requested: u64,
}

/// Returns the most interesting names of all runs, in order. `findings` has the same order as
/// `timelines`.
pub(super) fn choose_names<'a>(timelines: &[Timeline<'a>], findings: &[Findings]) -> Vec<&'a str> {
    let mut ranking = Ranking::of_requested_names(timelines);
    ranking.promote_demonstration(findings);
    for (timeline, found) in timelines.iter().zip(findings) {
        ranking.promote_findings(timeline, found);
        ranking.promote_requested_on_both_sides(timeline);
    }
    ranking.best_names()
}

/// The rank of every name that a client tried to register.
struct Ranking<'a> {
    ranks: BTreeMap<&'a str, Rank>,
}

impl<'a> Ranking<'a> {
    /// Puts every name into the least interesting class.
    fn of_requested_names(timelines: &[Timeline<'a>]) -> Self {
        let lowest = Rank { class: Class::Other, grants: 0, first_requested: u64::MAX };
        let mut ranks: BTreeMap<&str, Rank> = BTreeMap::new();
        for timeline in timelines {
            for op in &timeline.ops {
                let Operation::Register { name, .. } = op.operation else { continue };
                let rank = ranks.entry(name).or_insert(lowest);
                rank.grants = rank.grants.max(timeline.names.of(name).len());
                rank.first_requested = rank.first_requested.min(op.invoked);
            }
        }
        Self { ranks }
    }

    fn promote_demonstration(&mut self, findings: &[Findings]) {
        // Without a partition, `alice` and `bob` compete for nothing.
        let contested = CONTESTED[0];
        if !self.ranks.contains_key(contested) {
            self.promote(FIRST_KEPT, Class::Demonstration);
            return;
        }

        // Violations have their own timeline. The page therefore opens on the contested name,
        // unless only other names show that a system allows two owners.
        let allowed: Vec<&Duplicate> = findings
            .iter()
            .filter(|found| !found.claims(GuaranteeId::OneOwner))
            .flat_map(|found| &found.duplicates.list)
            .collect();
        if allowed.is_empty() || allowed.iter().any(|duplicate| duplicate.name == contested) {
            self.promote(contested, Class::Demonstration);
        }
    }

    /// Promotes the names with which something went wrong in a run.
    fn promote_findings(&mut self, timeline: &Timeline, found: &Findings) {
        for duplicate in &found.duplicates.list {
            if touches_partition(timeline, duplicate) {
                self.promote(&duplicate.name, Class::TwoOwnersInPartition);
            } else {
                self.promote(&duplicate.name, Class::TwoOwners);
            }
        }
        for record in &found.conflicts.list {
            self.promote(&record.name, Class::TwoOwners);
        }

        for key in &found.convergence.differing_at_end {
            self.promote(key, Class::DiffersAtEnd);
        }

        for guarantee in &found.guarantees {
            let class = if guarantee.guaranteed {
                Class::ViolatesClaimed
            } else {
                Class::ViolatesUnclaimed
            };
            for key in guarantee.keys() {
                self.promote(key, class);
            }
        }
    }

    fn promote_requested_on_both_sides(&mut self, timeline: &Timeline) {
        let mut in_minority: BTreeSet<&str> = BTreeSet::new();
        let mut in_majority: BTreeSet<&str> = BTreeSet::new();
        for op in &timeline.ops {
            let Operation::Register { name, .. } = op.operation else { continue };
            if op.side == Some(Side::Minority) {
                in_minority.insert(name);
            } else if op.side == Some(Side::Majority) {
                in_majority.insert(name);
            }
        }

        for name in in_minority.intersection(&in_majority) {
            self.promote(name, Class::RequestedOnBothSides);
        }
    }

    /// Moves a name into `class`, unless it is in a more interesting one already. Ignores a key
    /// that is not a requested name, such as a group.
    fn promote(&mut self, key: &str, class: Class) {
        if let Some(rank) = self.ranks.get_mut(key) {
            rank.class = rank.class.min(class);
        }
    }

    fn best_names(self) -> Vec<&'a str> {
        let mut ranked = Vec::new();
        for (name, rank) in self.ranks {
            // The timeline of a name that nobody got is empty, so it needs a reason to be shown.
            if rank.grants > 0 || rank.class != Class::Other {
                ranked.push((rank, name));
            }
        }
        ranked.sort_unstable();
        ranked.into_iter().take(NAMES_MAX).map(|(_, name)| name).collect()
    }
}

fn touches_partition(timeline: &Timeline, duplicate: &Duplicate) -> bool {
    let mut partitions = timeline.faults.felt().filter(|fault| !fault.partition.is_empty());
    partitions.any(|fault| fault.felt(timeline.run_end()).touches(duplicate.span))
}
