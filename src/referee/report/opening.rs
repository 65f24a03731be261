//! The summary at the top of the page and the terminal report: what happened to the servers, and
//! the worst that each system's clients noticed. All of it comes from the histories, and none from
//! the name of a fault.

use std::collections::BTreeSet;

use quorate_api::NodeId;
use serde::Serialize;

use super::CheckedRuns;
use super::figures::{duration, longest, time_with_two_owners};
use super::findings::{FaultFound, Findings};
use super::overview::CLEAR_DIFFERENCE_MS;
use crate::analysis::impact::{Downtime, EVERYWHERE, LatencyChange, LostWrites, NO_MAJORITY};
use crate::analysis::words::{enumerate, plural};
use crate::guarantees::{GuaranteeId, Verdict};
use crate::shared::facts::FactKind;
use crate::shared::faults::actions::ActionName;
use crate::shared::finished::FinishedRun;
use crate::shared::history::{FaultState, Header};

/// Maximum number of different faults for which the summary says which servers they hit.
const FAULTS_DETAILED: usize = 3;
/// Maximum number of kinds of fault that the summary names. Beyond this, it only gives a count.
const KINDS_NAMED: usize = 5;
/// Faults that begin within this time of each other count as simultaneous.
const TOGETHER_MS: f64 = 100.0;
/// A median latency has clearly risen if it has grown by this factor, and by [`SLOWER_MS`].
const SLOWER_FACTOR: f64 = 1.25;
const SLOWER_MS: f64 = 10.0;

#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Opening {
    /// The headline: the servers and their faults, and whether the result is inconclusive.
    pub faults: String,
    /// Pairs of system names and their behaviour. Systems that behaved alike share a pair.
    pub systems: Vec<(String, String)>,
}

impl Opening {
    /// Describes the faults of the system that experienced the most, and points out each system
    /// that experienced fewer.
    pub fn of(checked: &CheckedRuns) -> Self {
        let runs = checked.set.runs.iter().zip(&checked.findings);
        let Some((run, most)) =
            runs.max_by_key(|(_, found)| (found.installed_faults().count(), found.has_faults()))
        else {
            return Self { faults: "Nothing was run.".to_owned(), systems: Vec::new() };
        };
        let mut alike: Vec<(Vec<&str>, String)> = Vec::new();
        for (run, found) in checked.set.runs.iter().zip(&checked.findings) {
            let servers = run.fact(FactKind::Servers);
            let servers = servers.map(|count| format!("had a server on only {count} of the nodes"));
            let caveats = servers.into_iter().chain(fewer_faults(found, most));
            let mut words = join_clauses(&caveats.chain(behaviour(run, found)).collect::<Vec<_>>());
            if run.early_end().is_some() {
                words = format!("did not finish its run. Until then, it {words}");
            }
            match alike.iter_mut().find(|(_, other)| *other == words) {
                Some((names, _)) => names.push(&found.system),
                None => alike.push((vec![&found.system], words)),
            }
        }
        let header = &run.header;
        Self {
            faults: format!(
                "{}{}, {}.{}",
                inconclusive(checked),
                cluster(header),
                faults(header, most, &checked.findings),
                fault_lengths(most, checked).unwrap_or_default()
            ),
            systems: alike.into_iter().map(|(names, words)| (enumerate(&names), words)).collect(),
        }
    }

    pub fn sentence(&self) -> String {
        let systems = self.systems.iter().map(|(names, outcome)| format!(" {names} {outcome}."));
        [self.faults.clone()].into_iter().chain(systems).collect()
    }
}

/// Returns a sentence that names the systems without a verdict, or nothing if all have one.
fn inconclusive(checked: &CheckedRuns) -> String {
    let unknown = checked.findings.iter().filter(|found| found.verdict == Verdict::Unknown);
    let systems: Vec<&str> = unknown.map(|found| found.system.as_str()).collect();
    match systems[..] {
        [] => String::new(),
        _ => format!("Inconclusive for {}. ", enumerate(&systems)),
    }
}

fn cluster(header: &Header) -> String {
    let servers = servers(header.nodes.len());
    let round_trip = header.regions.longest_round_trip().as_millis();
    match header.regions.0.len() {
        0 | 1 => servers,
        2 => format!("{servers} in 2 regions (round trip {round_trip} ms)"),
        count => format!("{servers} in {count} regions (round trips up to {round_trip} ms)"),
    }
}

fn servers(nodes: usize) -> String {
    const WORDS: [&str; 9] =
        ["One", "Two", "Three", "Four", "Five", "Six", "Seven", "Eight", "Nine"];
    match nodes {
        1 => "One server".to_owned(),
        n => format!(
            "{} servers",
            WORDS.get(n.wrapping_sub(1)).map_or(n.to_string(), |word| (*word).to_owned())
        ),
    }
}

/// Returns a sentence that says how long the faults lasted, because many harms last just as long.
fn fault_lengths(most: &Findings, checked: &CheckedRuns) -> Option<String> {
    let runs = checked.set.runs.iter().zip(&checked.findings);
    let finished = runs.filter(|(run, _)| run.early_end().is_none());
    let faults = finished.flat_map(|(_, found)| found.installed_faults());
    let lengths = Vec::from_iter(faults.map(|fault| fault.length_ms));
    let shortest = lengths.iter().copied().reduce(f64::min)?;
    let longest = longest(lengths.into_iter())?;

    let is_single = merged_faults(most).len() == 1;
    if longest - shortest < TOGETHER_MS {
        let subject = if is_single { "It" } else { "Each" };
        return Some(format!(" {subject} lasted {}.", duration(longest)));
    }

    let subject = if is_single { "It" } else { "They" };
    Some(format!(" {subject} lasted between {} and {}.", duration(shortest), duration(longest)))
}

/// Returns the installed faults. Servers that were stopped together are one fault, even if they
/// were started again one by one.
fn merged_faults(found: &Findings) -> Vec<FaultFound> {
    let mut faults: Vec<FaultFound> = found.installed_faults().cloned().collect();
    faults.dedup_by(|next, last| {
        let is_same =
            last.stops && next.action == last.action && next.from_ms - last.from_ms < TOGETHER_MS;
        if is_same {
            last.nodes.append(&mut next.nodes);
        }
        is_same
    });
    faults
}

fn faults(header: &Header, found: &Findings, all: &[Findings]) -> String {
    let merged = merged_faults(found);
    let mut described: Vec<_> = merged.iter().map(|fault| describe(header, fault, all)).collect();
    if described.iter().collect::<BTreeSet<_>>().len() > FAULTS_DETAILED {
        described.iter_mut().for_each(|(_, details)| details.clear());
    }
    let mut counted: Vec<((&str, String), usize)> = Vec::new();
    for words in described {
        match counted.iter_mut().find(|(other, _)| *other == words) {
            Some((_, count)) => *count += 1,
            None => counted.push((words, 1)),
        }
    }
    let phrases = counted.iter().map(|((noun, details), count)| match count {
        1 => format!("a {noun}{details}"),
        _ => format!("{}{details}", plural(*count, noun)),
    });
    match counted.len() {
        0 if found.has_faults() => "with faults that may not have taken effect".to_owned(),
        0 => "without faults".to_owned(),
        1..=KINDS_NAMED => format!("with {}", join_clauses(&phrases.collect::<Vec<_>>())),
        kinds => format!("with {} of {kinds} kinds", plural(merged.len(), "fault")),
    }
}

/// Returns the servers that a fault hit, or that a partition cut off from the others.
fn targets(fault: &FaultFound) -> &[NodeId] {
    fault.sides.first().unwrap_or(&fault.nodes)
}

/// Returns a name for a fault's targets that is true in all systems, which have different leaders.
fn name_targets(header: &Header, fault: &FaultFound, all: &[Findings]) -> Option<String> {
    let in_all: Vec<&FaultFound> =
        all.iter().flat_map(Findings::installed_faults).filter(|it| it.id == fault.id).collect();
    let is_same =
        in_all.iter().all(|other| targets(other).iter().all(|node| targets(fault).contains(node)));
    let hits_leader = in_all.iter().filter_map(|it| Some(targets(it) == [it.leader?])).min();
    match header.regions.names_of(targets(fault)) {
        _ if targets(fault).len() == header.nodes.len() => Some("all servers".to_owned()),
        Some(regions) if is_same => Some(enumerate(&regions)),
        _ if targets(fault).len() == 1 && hits_leader == Some(true) => {
            Some("the leader".to_owned())
        }
        _ => None,
    }
}

/// Returns a noun for what a fault did, and the details that may follow the noun.
fn describe(header: &Header, fault: &FaultFound, all: &[Findings]) -> (&'static str, String) {
    let name = name_targets(header, fault, all);
    let servers = name.clone().unwrap_or_else(|| match fault.nodes.len() {
        1 => "a single server".to_owned(),
        count => plural(count, "server"),
    });
    let of = format!(" of {servers}");
    let at = format!(" at {servers}");
    match fault.action {
        ActionName::Partition => {
            let noun = if fault.is_one_way { "one-way partition" } else { "partition" };
            let sizes = fault.sides.iter().rev().map(|side| side.len().to_string());
            match (&fault.sides[..], name) {
                ([], _) => {
                    let ends = BTreeSet::from_iter(fault.partition.iter().map(|(from, _)| *from));
                    match header.regions.names_of(&Vec::from_iter(ends)).as_deref() {
                        Some([one, other]) => {
                            ("broken link", format!(" between {one} and {other}"))
                        }
                        _ => ("partial partition", String::new()),
                    }
                }
                ([small, large], name) if small.len() < large.len() => {
                    let name = name.unwrap_or_else(|| plural(small.len(), "server"));
                    (noun, format!(" that cut off {name}"))
                }
                _ => (noun, format!(" into groups of {}", enumerate(&sizes.collect::<Vec<_>>()))),
            }
        }
        ActionName::Lose => ("message-loss period", String::new()),
        ActionName::Delay => ("slow-link period", String::new()),
        ActionName::DropResponses => ("lost-response period", String::new()),
        ActionName::Skew => ("clock jump", String::new()),
        ActionName::Transfer => ("leadership transfer", String::new()),
        ActionName::Kill => ("kill", of),
        ActionName::Terminate => ("restart", of),
        ActionName::PowerFailure => ("power failure", of),
        ActionName::Pause => ("pause", of),
        ActionName::Replace => ("replacement", of),
        ActionName::FillDisk => ("full disk", at),
        ActionName::HangDisk => ("hanging disk", at),
        ActionName::SlowDisk => ("slow disk", at),
        ActionName::Corrupt => ("corrupted disk", at),
    }
}

/// Returns a caveat if `found` did not experience all the faults of `most`.
fn fewer_faults(found: &Findings, most: &Findings) -> Option<String> {
    let met = most
        .installed_faults()
        .filter(|fault| found.installed_faults().any(|own| own.id == fault.id))
        .count();
    let is_unsure = found.faults.iter().any(|fault| fault.state == FaultState::Indeterminate);
    let qualifier = if is_unsure { "is known to have " } else { "" };
    match (met, most.installed_faults().count()) {
        (met, all) if met == all => None,
        (0, _) => Some(format!("{qualifier}experienced none of these faults")),
        (met, all) => Some(format!("{qualifier}experienced only {met} of these {all} faults")),
    }
}

/// Describes the worst that a system's clients noticed, as phrases that follow the system's name.
pub(super) fn behaviour(run: &FinishedRun, found: &Findings) -> Vec<String> {
    let mut clauses = Vec::new();
    if found.verdict == Verdict::Holds
        && let Some(registers) = found.guarantee(GuaranteeId::LinearizableRegisters)
    {
        clauses.push(format!("was linearizable on all {}", plural(registers.cases, "key")));
    }
    clauses.push(longest_outages(run, found));
    clauses.extend(slowdown(found));
    let two_owners = time_with_two_owners(found, found.duplicates.acknowledged());
    match found.lost_writes() {
        None | Some(LostWrites { count: 0, .. }) => {}
        // The clause about two owners covers these.
        Some(lost) if lost.count == lost.in_conflicts && two_owners.is_some() => {}
        Some(_) => clauses.push("lost acknowledged writes".to_owned()),
    }
    if found.stale_reads.stale > 0 && found.allows_lagging_reads() {
        let age = duration(found.stale_reads.age_max_ms);
        clauses.push(format!("served stale reads (up to {age} old)"));
    }
    if let Some(time) = two_owners {
        clauses.push(format!("gave names two owners {time}"));
    } else if let Some(lock) = found.lock.as_ref().filter(|it| it.held_twice.longest_ms > 0.0) {
        let time = duration(lock.held_twice.longest_ms);
        clauses.push(format!("gave a lock two holders for up to {time}"));
    }
    let vacant = found.lock.as_ref().map(|lock| lock.vacant.longest_ms);
    if let Some(ms @ CLEAR_DIFFERENCE_MS..) = vacant {
        clauses.push(format!("left a lock vacant for {}", duration(ms)));
    }
    let missing = found.impact.iter().flat_map(|place| &place.reachable_service_missing);
    if let Some(ms @ CLEAR_DIFFERENCE_MS..) = longest(missing.map(|time| time.longest_ms)) {
        clauses.push(format!("dropped a reachable service for {}", duration(ms)));
    }
    if let differing @ 1.. = found.convergence.differing_at_end.len() {
        clauses.push(format!("ended with servers that differed on {}", plural(differing, "key")));
    }
    clauses
}

/// Describes the longest write outage of each place that had one.
fn longest_outages(run: &FinishedRun, found: &Findings) -> String {
    let measured =
        found.impact.iter().filter_map(|it| Some((&it.place, it.write_outage.as_ref()?)));
    let mut outages: Vec<(&String, &Downtime)> = measured.collect();
    if outages.is_empty() {
        return "received no write".to_owned();
    }

    // If at some time no side had a majority, the clients of the larger side waited then too. A
    // shorter time "in the majority" would seem to deny that.
    let without_majority = outages.iter().find(|(place, _)| *place == NO_MAJORITY);
    let least_ms = without_majority.map_or(0.0, |(_, time)| time.longest_ms);
    outages.retain(|(_, time)| time.longest_ms > 0.0 && time.longest_ms >= least_ms);
    if outages.is_empty() {
        return "kept accepting writes".to_owned();
    }

    let phrases = Vec::from_iter(outages.iter().map(|(place, time)| outage(run, place, time)));
    format!("blocked writes for up to {}", enumerate(&phrases))
}

/// Says how long an outage lasted and whom it hit, as in "5.2 s at one client in the majority".
fn outage(run: &FinishedRun, place: &str, time: &Downtime) -> String {
    let clients = match time.only_at.len() {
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
    format!("{}{clients}{place}", duration(time.longest_ms))
}

/// Says by how much requests slowed down, in a run with a fault that is meant to slow them. The
/// table has only outages, and would make such a fault look harmless.
fn slowdown(found: &Findings) -> Option<String> {
    let slowing = [ActionName::Delay, ActionName::Lose, ActionName::SlowDisk];
    if !found.installed_faults().any(|fault| slowing.contains(&fault.action)) {
        return None;
    }

    // In `ap`, only a new name waits for another server, which the median of all writes would hide.
    let places = || found.impact.iter();
    let mut kinds = vec![
        ("registration", worst_medians(places().filter_map(|it| it.register_latency))),
        ("join", worst_medians(places().filter_map(|it| it.join_latency))),
    ];
    if !found.has_names() {
        kinds = vec![("write", worst_medians(places().filter_map(|it| it.write_latency)))];
    }
    kinds.push(("read", worst_medians(places().filter_map(|it| it.read_latency))));

    let mut phrases = Vec::new();
    for (kind, medians) in kinds {
        if let Some((before, during)) = medians
            && during > (before * SLOWER_FACTOR).max(before + SLOWER_MS)
        {
            phrases.push(format!("{kind} from {} to {}", duration(before), duration(during)));
        }
    }
    (!phrases.is_empty()).then(|| format!("slowed the median {}", enumerate(&phrases)))
}

/// Returns the medians without a fault and during one, at the place where they differed most.
fn worst_medians(places: impl Iterator<Item = LatencyChange>) -> Option<(f64, f64)> {
    let medians = places.filter_map(|it| Some((it.no_fault?.p50_ms, it.in_faults?.p50_ms)));
    let rise = |(before, during): &(f64, f64)| during - before;
    medians.max_by(|one, other| rise(one).total_cmp(&rise(other)))
}

/// Joins phrases that are too long for a bare "and".
pub(super) fn join_clauses(clauses: &[String]) -> String {
    match clauses {
        [first @ .., last] if !first.is_empty() => format!("{}, and {last}", first.join(", ")),
        _ => clauses.concat(),
    }
}
