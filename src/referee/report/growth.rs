//! Tells a harm that grows with its fault from one that ends by itself.
//!
//! It is not enough that a harm was present at the heal. If a partition is about as long as the
//! TTL, a lock of `cp` is vacant at that moment, but a longer partition would add nothing. The
//! fault also has to outlast whatever would have ended the harm.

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

/// What a run shows about the effect of a longer fault on a harm.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(into = "&str")]
pub(super) enum Growth {
    UntilHeal,
    /// The harm even outlasted the time that the servers get to converge.
    PastHeal,
    /// The heal came before anything else could have ended the harm.
    Unknown,
    /// The same, but Quorate's rules say what a longer partition would do.
    WouldGrow,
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

/// What can end a harm while its fault continues.
#[derive(Clone, Copy)]
pub(super) enum Remedy {
    Nothing,
    Election,
    /// A lease expires, and every client has to learn of that. A new leader begins its TTL again.
    Expiry,
    /// A lease expires, and any one candidate gets its lock.
    Takeover,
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
                || other.from_ms > fault.from_ms + fault.length_ms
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

/// Returns the mark of a harm, given in milliseconds of the run, if it lasted until a heal.
pub(super) fn mark(
    run: &FinishedRun,
    found: &Findings,
    period: &Range<f64>,
    remedy: Remedy,
) -> Option<Growth> {
    // Any request can be slow at a heal, but a name does not have two owners by chance.
    let established = match remedy {
        Remedy::Nothing => period.start..period.end,
        Remedy::Election => period.start + LASTED_MIN_MS..period.end + REQUEST_GAP_MS,
        Remedy::Expiry | Remedy::Takeover => period.start + LASTED_MIN_MS..period.end,
    };
    let heal = |fault: &FaultFound| fault.from_ms + fault.length_ms;
    let healed = found.installed_faults().filter(|fault| fault.to_ms.is_some());
    let outlasted = Vec::from_iter(healed.filter(|fault| established.contains(&heal(fault))));
    let last_heal = outlasted.iter().map(|fault| heal(fault)).reduce(f64::max)?;

    if outlasted.iter().all(|fault| fault.length_ms <= remedy.due_ms(run, found)) {
        return outlasted.last().map(|fault| remedy.predict(run, found, fault));
    }

    let recovered = last_heal + ms(ns(run.bounds.convergence));
    Some(if period.end <= recovered { Growth::UntilHeal } else { Growth::PastHeal })
}

/// Returns whether a system that allows a second holder may have avoided one only because every
/// partition healed before the lease of the first had expired.
pub(super) fn may_hide_second_holder(run: &FinishedRun, found: &Findings) -> bool {
    let partitions = found.installed_faults().filter(|fault| !fault.sides.is_empty());
    let length = longest(partitions.map(|fault| fault.length_ms));
    !run.guarantees.one_order && length.is_some_and(|ms| ms <= Remedy::Expiry.due_ms(run, found))
}
