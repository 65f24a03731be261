//! Bounds on the revision of a change whose response does not reveal it, such as a deletion.
//!
//! A grant's revision is its fencing token, and revisions follow real time. For example, suppose
//! that grant 7 was acknowledged before a deletion was sent, and that grant 12 was requested after
//! the deletion was acknowledged. The deletion's revision then lies between 8 and 11.

use std::ops::RangeInclusive;

use crate::analysis::grants::AckedGrant;
use crate::analysis::watches::WatchedSlot;

/// An acknowledged grant with its revision.
pub(super) struct NumberedGrant<'t> {
    pub revision: u64,
    /// The name, or the group with the member.
    pub slot: WatchedSlot<'t>,
    pub grant: &'t AckedGrant<'t>,
}

/// The bounds that the acknowledged grants give. Both lists are sorted by time.
pub(super) struct RevisionBounds {
    /// For each response, the highest revision that had been acknowledged by then.
    highest_acked: Vec<Mark>,
    /// For each request, the lowest revision among that request and all later ones.
    lowest_requested: Vec<Mark>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Mark {
    at: u64,
    revision: u64,
}

impl RevisionBounds {
    pub fn of(grants: &[NumberedGrant]) -> Self {
        let mut highest_acked = Vec::with_capacity(grants.len());
        let mut lowest_requested = Vec::with_capacity(grants.len());
        for &NumberedGrant { revision, grant, .. } in grants {
            highest_acked.push(Mark { at: grant.acked, revision });
            lowest_requested.push(Mark { at: grant.invoked, revision });
        }
        highest_acked.sort_unstable();
        lowest_requested.sort_unstable();

        // Concurrent requests take effect in any order, so a grant's own revision need not be the
        // tightest bound.
        let mut highest = 0;
        for mark in &mut highest_acked {
            highest = highest.max(mark.revision);
            mark.revision = highest;
        }
        let mut lowest = u64::MAX;
        for mark in lowest_requested.iter_mut().rev() {
            lowest = lowest.min(mark.revision);
            mark.revision = lowest;
        }

        Self { highest_acked, lowest_requested }
    }

    /// Returns the revisions that a request can have. Without a response, there is no upper bound.
    pub fn possible(&self, sent: u64, acked: Option<u64>) -> RangeInclusive<u64> {
        let highest = acked.map_or(u64::MAX, |acked| self.highest_by(acked));
        self.lowest_from(sent)..=highest
    }

    /// Returns the lowest possible revision of a request that was sent at the given time.
    fn lowest_from(&self, sent: u64) -> u64 {
        let earlier = self.highest_acked.partition_point(|mark| mark.at < sent);
        match self.highest_acked[..earlier].last() {
            Some(mark) => mark.revision.saturating_add(1),
            None => 1,
        }
    }

    /// Returns the highest possible revision of a change that had happened by the given time.
    pub fn highest_by(&self, time: u64) -> u64 {
        let first_later = self.lowest_requested.partition_point(|mark| mark.at <= time);
        match self.lowest_requested.get(first_later) {
            Some(mark) => mark.revision.saturating_sub(1),
            None => u64::MAX,
        }
    }
}
