//! Decides whether a harm would grow with a longer fault, so that the overview table can mark it.
//!
//! A *harm* is a period in which clients noticed something bad, such as blocked writes. Its length
//! alone can mislead: 5 s of blocked writes may be an election, or the whole of a partition that
//! might as well have lasted an hour. A *remedy* is what can end a harm while its fault continues,
//! and a *heal* is the end of a fault. The result is a [`Growth`], which the table shows as a
//! *mark* beside the harm's length, as in "5.2 s (until the heal)".
//!
//! It is not enough that a harm was present at the heal. If a partition is about as long as the
//! TTL, a lock of `cp` is vacant at the heal, but a longer partition would add nothing. A harm is
//! known to grow only if the fault also outlasted its remedy.

use std::ops::Range;

use serde::Serialize;

use super::figures::longest;
use super::findings::{FaultFound, Findings};
use crate::analysis::faults::{ms, ns};
use crate::shared::finished::FinishedRun;

/// A harm that began less than this before a heal may have met the heal by chance.
const LASTED_MIN_MS: f64 = 500.0;
/// An outage ends with its last failed request, which can be this long before the heal.
const REQUEST_GAP_MS: f64 = 200.0;

/// The effect of a longer fault on a harm, as far as a run shows it.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(into = "&str")]
pub(super) enum Growth {
    /// The harm lasted until the heal, although its remedy was due before.
    UntilHeal,
    /// The harm even outlasted the time that the servers get to converge.
    PastHeal,
    /// The heal came before anything else could have ended the harm.
    Unknown,
    /// The heal came too early, but by Quorate's rules a longer partition would prolong the harm.
    WouldGrow,
    /// The heal came too early, but by Quorate's rules the remedy would have ended the harm.
    WouldNotGrow,
    /// The harm may have gone on, or begun, after the history stopped.
    EndedEarly,
}

impl From<Growth> for &str {
    fn from(growth: Growth) -> Self {
        match growth {
            Growth::UntilHeal => "until the heal",
            Growth::PastHeal => "past the heal",
            Growth::Unknown => "fault too short",
            Growth::WouldGrow => "would grow",
            Growth::WouldNotGrow => "would not grow",
            Growth::EndedEarly => "run ended early",
        }
    }
}

/// The event that can end a harm while its fault continues.
#[derive(Clone, Copy)]
pub(super) enum Remedy {
    Nothing,
    Election,
    /// A lease expires, and every client has to learn of that. A new leader begins its TTL again.
    Expiry,
    /// A lease expires, and any one candidate gets its lock.
    Takeover,
}

/// Returns the mark of a harm, or `None` if the harm did not last until a heal. The period is in
/// milliseconds of the run.
pub(super) fn mark(
    run: &FinishedRun,
    found: &Findings,
    period: &Range<f64>,
    remedy: Remedy,
) -> Option<Growth> {
    // Find the faults at whose heal the harm was present. Any request can be slow at a heal, but a
    // name does not have two owners by chance, so a harm without a remedy needs no minimum length.
    let present = match remedy {
        Remedy::Nothing => period.start..period.end,
        Remedy::Election => period.start + LASTED_MIN_MS..period.end + REQUEST_GAP_MS,
        Remedy::Expiry | Remedy::Takeover => period.start + LASTED_MIN_MS..period.end,
    };
    let healed_meanwhile: Vec<&FaultFound> = found
        .installed_faults()
        .filter(|fault| fault.to_ms.is_some() && present.contains(&heal_ms(fault)))
        .collect();
    let last_fault = healed_meanwhile.last()?;

    // If every fault was healed before the remedy was due, the run has measured no growth.
    let due_ms = remedy.due_ms(run, found);
    if healed_meanwhile.iter().all(|fault| fault.length_ms <= due_ms) {
        return Some(remedy.predict(run, found, last_fault));
    }

    let last_heal_ms = healed_meanwhile.into_iter().map(heal_ms).reduce(f64::max)?;
    let converged_ms = last_heal_ms + ms(ns(run.bounds.convergence));
    Some(if period.end <= converged_ms { Growth::UntilHeal } else { Growth::PastHeal })
}

/// Returns whether a system that allows a lock to have a second holder may have avoided one only
/// because every partition healed before the lease of the first holder had expired.
pub(super) fn may_hide_second_holder(run: &FinishedRun, found: &Findings) -> bool {
    if run.guarantees.one_order {
        return false;
    }
    let partitions = found.installed_faults().filter(|fault| !fault.sides.is_empty());
    let longest_ms = longest(partitions.map(|fault| fault.length_ms));
    longest_ms.is_some_and(|length_ms| length_ms <= Remedy::Expiry.due_ms(run, found))
}

impl Remedy {
    /// Returns how long after the beginning of a fault the remedy is due.
    fn due_ms(self, run: &FinishedRun, found: &Findings) -> f64 {
        let election = ms(ns(run.bounds.election));
        match self {
            Self::Nothing => 0.0,
            Self::Election => election,
            Self::Expiry | Self::Takeover => election + found.ttl_ms.unwrap_or(0) as f64,
        }
    }

    /// Returns what a longer fault would do to a harm. Only Quorate has the applications whose
    /// leases expire, so this predicts nothing about another system.
    fn predict(self, run: &FinishedRun, found: &Findings, fault: &FaultFound) -> Growth {
        let Some(largest_side) = fault.sides.last() else {
            return Growth::Unknown;
        };

        // Another fault at the same time may have taken the larger side's majority.
        let is_alone = found.installed_faults().all(|other| {
            other.id == fault.id
                || other.to_ms.is_some_and(|to_ms| to_ms < fault.from_ms)
                || other.from_ms > heal_ms(fault)
        });
        let has_majority = is_alone && largest_side.len() * 2 > run.header.nodes.len();

        match self {
            // The clients of the minority cannot learn of an expiry.
            Self::Expiry => Growth::WouldGrow,
            Self::Takeover if run.guarantees.one_order && has_majority => Growth::WouldNotGrow,
            Self::Takeover | Self::Election | Self::Nothing => Growth::Unknown,
        }
    }
}

/// Returns when the referee began to undo a fault, or else the end of the run.
fn heal_ms(fault: &FaultFound) -> f64 {
    fault.from_ms + fault.length_ms
}
