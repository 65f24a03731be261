//! Describes the worst that the clients of one system noticed.
//!
//! The result is a list of clauses that can follow the system's name, as in "ap *kept accepting
//! writes*, and *gave names two owners for up to 3.7 s*". There is always a clause about writes.
//! Every other harm gets a clause only if it happened. A *place* is a region, or a side of a
//! partition.

use super::figures::{duration, longest, time_with_two_owners};
use super::findings::Findings;
use super::overview::CLEAR_DIFFERENCE_MS;
use crate::analysis::impact::{Downtime, EVERYWHERE, LatencyChange, NO_MAJORITY, PlaceImpact};
use crate::analysis::words::{enumerate, plural};
use crate::guarantees::{GuaranteeId, Verdict};
use crate::shared::faults::actions::ActionName;
use crate::shared::finished::FinishedRun;

/// A median latency has clearly risen if it has grown by this factor, and by [`SLOWER_MS`].
const SLOWER_FACTOR: f64 = 1.25;
const SLOWER_MS: f64 = 10.0;

pub(super) fn clauses(run: &FinishedRun, found: &Findings) -> Vec<String> {
    let mut clauses = Vec::new();
    if found.verdict == Verdict::Holds
        && let Some(registers) = found.guarantee(GuaranteeId::LinearizableRegisters)
    {
        clauses.push(format!("was linearizable on all {}", plural(registers.cases, "key")));
    }

    clauses.push(write_outages(run, found));
    clauses.extend(slowdown(found));
    clauses.extend(inconsistencies(found));
    clauses.extend(application_outages(found));

    let differing = found.convergence.differing_at_end.len();
    if differing > 0 {
        clauses.push(format!("ended with servers that differed on {}", plural(differing, "key")));
    }
    clauses
}

/// Joins clauses that are too long for a bare "and", as in "one, two, and three".
pub(super) fn join_clauses(clauses: &[String]) -> String {
    match clauses {
        [] => String::new(),
        [only] => only.clone(),
        [others @ .., last] => format!("{}, and {last}", others.join(", ")),
    }
}

/// Describes the longest write outage of each place that had one.
fn write_outages(run: &FinishedRun, found: &Findings) -> String {
    let mut outages: Vec<(&str, &Downtime)> = Vec::new();
    for impact in &found.impact {
        if let Some(outage) = &impact.write_outage {
            outages.push((&impact.place, outage));
        }
    }
    if outages.is_empty() {
        return "received no write".to_owned();
    }

    // If at some time no side had a majority, the clients of the larger side waited then too. A
    // shorter time "in the majority" would seem to deny that.
    let without_majority = outages.iter().find(|(place, _)| *place == NO_MAJORITY);
    let least_ms = without_majority.map_or(0.0, |(_, outage)| outage.longest_ms);
    outages.retain(|(_, outage)| outage.longest_ms > 0.0 && outage.longest_ms >= least_ms);
    if outages.is_empty() {
        return "kept accepting writes".to_owned();
    }

    let phrases: Vec<String> =
        outages.iter().map(|(place, outage)| describe_outage(run, place, outage)).collect();
    format!("blocked writes for up to {}", enumerate(&phrases))
}

/// Says how long an outage lasted and whom it hit, as in "5.2 s at one client in the majority".
fn describe_outage(run: &FinishedRun, place: &str, outage: &Downtime) -> String {
    let clients = match outage.only_at.len() {
        0 => String::new(),
        1 => " at one client".to_owned(),
        count => format!(" at {count} clients"),
    };
    let place = match place {
        EVERYWHERE => String::new(),
        NO_MAJORITY => " without a majority".to_owned(),
        side if run.header.regions.is_empty() => format!(" in the {side}"),
        region => format!(" in {region}"),
    };
    format!("{}{clients}{place}", duration(outage.longest_ms))
}

/// Says by how much requests slowed down, in a run with a fault that is meant to slow them. The
/// overview table has only outages, and would make such a fault look harmless.
fn slowdown(found: &Findings) -> Option<String> {
    let slowing = [ActionName::Delay, ActionName::Lose, ActionName::SlowDisk];
    if !found.installed_faults().any(|fault| slowing.contains(&fault.action)) {
        return None;
    }

    // In `ap`, only a new name waits for another server, which the median of all writes would hide.
    let mut phrases = Vec::new();
    if found.has_names() {
        phrases.extend(latency_rise(found, "registration", |place| place.register_latency));
        phrases.extend(latency_rise(found, "join", |place| place.join_latency));
    } else {
        phrases.extend(latency_rise(found, "write", |place| place.write_latency));
    }
    phrases.extend(latency_rise(found, "read", |place| place.read_latency));

    if phrases.is_empty() {
        return None;
    }
    Some(format!("slowed the median {}", enumerate(&phrases)))
}

/// The median latency of one kind of request at one place.
struct Medians {
    no_fault_ms: f64,
    in_fault_ms: f64,
}

impl Medians {
    fn of(change: LatencyChange) -> Option<Self> {
        Some(Self { no_fault_ms: change.no_fault?.p50_ms, in_fault_ms: change.in_faults?.p50_ms })
    }

    fn rise_ms(&self) -> f64 {
        self.in_fault_ms - self.no_fault_ms
    }
}

/// Describes the place where a latency rose most, as in "join from 2.0 ms to 63 ms". Returns `None`
/// unless it rose clearly there.
fn latency_rise(
    found: &Findings,
    request: &str,
    latency_of: fn(&PlaceImpact) -> Option<LatencyChange>,
) -> Option<String> {
    let medians = found.impact.iter().filter_map(latency_of).filter_map(Medians::of);
    let Medians { no_fault_ms, in_fault_ms } =
        medians.max_by(|one, other| one.rise_ms().total_cmp(&other.rise_ms()))?;

    let threshold_ms = f64::max(no_fault_ms * SLOWER_FACTOR, no_fault_ms + SLOWER_MS);
    if in_fault_ms <= threshold_ms {
        return None;
    }
    Some(format!("{request} from {} to {}", duration(no_fault_ms), duration(in_fault_ms)))
}

/// Describes lost writes, stale reads, and names or locks with two owners.
fn inconsistencies(found: &Findings) -> Vec<String> {
    let mut clauses = Vec::new();
    let two_owners = time_with_two_owners(found, found.duplicates.acknowledged());

    if let Some(lost) = found.lost_writes() {
        // The clause about two owners covers the writes that lost a conflict.
        let is_covered = two_owners.is_some() && lost.count == lost.in_conflicts;
        if lost.count > 0 && !is_covered {
            clauses.push("lost acknowledged writes".to_owned());
        }
    }

    if found.stale_reads.stale > 0 && found.allows_lagging_reads() {
        let age = duration(found.stale_reads.age_max_ms);
        clauses.push(format!("served stale reads (up to {age} old)"));
    }

    if let Some(time) = two_owners {
        clauses.push(format!("gave names two owners {time}"));
    } else if let Some(lock) = &found.lock
        && lock.held_twice.longest_ms > 0.0
    {
        let time = duration(lock.held_twice.longest_ms);
        clauses.push(format!("gave a lock two holders for up to {time}"));
    }
    clauses
}

/// Describes the long periods in which a lock had no holder, or a reachable service was not listed.
fn application_outages(found: &Findings) -> Vec<String> {
    let mut clauses = Vec::new();
    if let Some(lock) = &found.lock
        && lock.vacant.longest_ms >= CLEAR_DIFFERENCE_MS
    {
        clauses.push(format!("left a lock vacant for {}", duration(lock.vacant.longest_ms)));
    }

    let missing = found.impact.iter().flat_map(|place| &place.reachable_service_missing);
    if let Some(missing_ms) = longest(missing.map(|time| time.longest_ms))
        && missing_ms >= CLEAR_DIFFERENCE_MS
    {
        clauses.push(format!("dropped a reachable service for {}", duration(missing_ms)));
    }
    clauses
}
