//! Tells a harm that grows with its fault from one that ends by itself.
//!
//! It is not enough that a harm was present at the heal. If a partition is about as long as the
//! TTL, a lock of `cp` is vacant at that moment, but a longer partition would add nothing. The
//! fault also has to outlast whatever would have ended the harm.

use std::ops::Range;

use super::CheckedRuns;
use super::figures::longest;
use super::findings::Findings;
use crate::analysis::faults::{ms, ns};
use crate::run::finished::FinishedRun;

/// A harm that began less than this before a heal may have met the heal by chance.
const LASTED_MIN_MS: f64 = 500.0;
/// An outage ends with its last failed request, which can be this long before the heal.
const REQUEST_GAP_MS: f64 = 200.0;

/// What can end a harm while its fault continues.
#[derive(Clone, Copy)]
pub(super) enum Remedy {
    Nothing,
    Election,
    /// A lease expires. A new leader begins its TTL again.
    Expiry,
}

impl Remedy {
    /// Returns how long after the beginning of a fault the remedy is due.
    fn due_ms(self, run: &FinishedRun, found: &Findings) -> f64 {
        let election = ms(ns(run.bounds.election));
        match self {
            Self::Nothing => 0.0,
            Self::Election => election,
            Self::Expiry => election + found.ttl_ms.unwrap_or(0) as f64,
        }
    }
}

/// Returns the words that mark a harm, given in milliseconds of the run, if it grew with a fault.
pub(super) fn mark(
    run: &FinishedRun,
    found: &Findings,
    harm: &Range<f64>,
    remedy: Remedy,
) -> Option<&'static str> {
    let healed = found.installed_faults().filter(|fault| fault.to_ms.is_some());
    let long_enough = healed.filter(|fault| fault.length_ms > remedy.due_ms(run, found));
    let heals = long_enough.map(|fault| fault.from_ms + fault.length_ms);

    let established = harm.start + LASTED_MIN_MS..harm.end + REQUEST_GAP_MS;
    let heal = heals.filter(|heal| established.contains(heal)).reduce(f64::max)?;

    let recovered = heal + ms(ns(run.bounds.convergence));
    Some(if harm.end <= recovered { "until the heal" } else { "past the heal" })
}

/// Returns a warning if the faults were so short that an unmarked harm may grow too.
pub(super) fn caveat(checked: &CheckedRuns) -> Option<&'static str> {
    checked.set.runs.iter().zip(&checked.findings).find_map(|(run, found)| {
        let breaking = found.installed_faults().filter(|it| it.stops || !it.partition.is_empty());
        let length = longest(breaking.map(|fault| fault.length_ms))?;
        if length <= found.ttl_ms? as f64 {
            Some("No fault outlasted the TTL, so a longer one can do more harm, also to locks.")
        } else if length <= Remedy::Expiry.due_ms(run, found) {
            Some(
                "Only a longer fault can show whether the times of a vacant lock and a crashed \
                 service grow.",
            )
        } else {
            None
        }
    })
}
