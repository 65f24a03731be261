//! The summary at the top of the page and the terminal report: which faults were injected, and how
//! each system behaved.

use serde::Serialize;

use super::CheckedRuns;
use super::figures::{
    duration, some_partitions_without_ack, time_of_disagreement, time_with_two_owners,
};
use super::findings::{FaultFound, Findings};
use crate::analysis::availability::Period;
use crate::analysis::words::{enumerate, plural};
use crate::guarantees::Verdict;
use crate::run::faults::kinds::FaultKind;
use crate::run::history::FaultState;
use crate::run::system::SERVERS;

/// Maximum number of fault kinds that the summary names. Beyond this, it only gives a count.
const KINDS_NAMED: usize = 3;
const TO_SERVERS_UP: &str = " to servers that were up";

#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Opening {
    /// A description of the faults.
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
            runs.max_by_key(|(_, found)| (installed(found).count(), is_touched(found)))
        else {
            return Self { faults: "Nothing was run.".to_owned(), systems: Vec::new() };
        };
        let mut alike: Vec<(Vec<&str>, String)> = Vec::new();
        for (run, found) in checked.set.runs.iter().zip(&checked.findings) {
            let mut words = format!("{}{}", fewer_faults(found, most), behaviour(found));
            if let Some(servers) = run.fact(SERVERS) {
                let rest = words.replace(TO_SERVERS_UP, " at nodes that were up");
                let and = if rest.contains(", and ") { "" } else { "and " };
                words = format!(
                    "ran on only {servers} of them with clients on the others, {and}{rest}"
                );
            }
            match alike.iter_mut().find(|(_, other)| *other == words) {
                Some((names, _)) => names.push(&found.system),
                None => alike.push((vec![&found.system], words)),
            }
        }
        Self {
            faults: format!(
                "{}, {}.",
                servers(run.header.nodes.len()),
                faults(most, &checked.findings)
            ),
            systems: alike.into_iter().map(|(names, words)| (enumerate(&names), words)).collect(),
        }
    }

    pub fn sentence(&self) -> String {
        let systems = self.systems.iter().map(|(names, outcome)| format!(" {names} {outcome}."));
        [self.faults.clone()].into_iter().chain(systems).collect()
    }
}

/// Says which of Quorate's two modes suits which job, if both were run.
pub(super) fn advice(checked: &CheckedRuns) -> Option<&'static str> {
    let was_run = |system: &str| checked.findings.iter().any(|found| found.system == system);
    (was_run("cp") && was_run("ap")).then_some(
        "Use cp for what must exist only once: leaders, schedulers, locks. \
         Use ap where stale data is better than none: service discovery, presence.",
    )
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

fn installed(found: &Findings) -> impl Iterator<Item = &FaultFound> {
    found.faults.iter().filter(|fault| fault.state == FaultState::Installed)
}

fn is_touched(found: &Findings) -> bool {
    found.faults.iter().any(|fault| fault.state != FaultState::Skipped)
}

fn faults(found: &Findings, all: &[Findings]) -> String {
    let mut times: Vec<(FaultKind, usize)> = Vec::new();
    for fault in installed(found) {
        let Some(kind) = FaultKind::ALL.into_iter().find(|kind| kind.as_str() == fault.kind) else {
            continue;
        };
        match times.iter_mut().find(|(other, _)| *other == kind) {
            Some((_, times)) => *times += 1,
            None => times.push((kind, 1)),
        }
    }
    if times.is_empty() {
        return if is_touched(found) {
            "with faults that may not have taken effect"
        } else {
            "without faults"
        }
        .to_owned();
    }
    if times.len() > KINDS_NAMED {
        return format!(
            "put through {} of {} kinds",
            plural(installed(found).count(), "fault"),
            times.len()
        );
    }
    let phrases = times.into_iter().map(|(kind, times)| {
        // The sentence covers all systems, including leaderless ones.
        let mut of_kind =
            all.iter().flat_map(installed).filter(|fault| fault.kind == kind.as_str());
        let phrase = match of_kind.all(|fault| fault.leader.is_some()) {
            true => kind.spec().phrase.to_owned(),
            false if kind == FaultKind::Transfer => "leaders (if any) changed".to_owned(),
            false => kind
                .spec()
                .phrase
                .replace("the leader's", "one")
                .replace("the leader", "one of them"),
        };
        match times {
            n if n == 1 || kind.has_several_steps() => phrase,
            2 => format!("{phrase} twice"),
            n => format!("{phrase} {n} times"),
        }
    });
    join_clauses(&phrases.collect::<Vec<_>>())
}

/// Returns a caveat if `found` did not experience all the faults of `most`.
fn fewer_faults(found: &Findings, most: &Findings) -> String {
    let met =
        installed(most).filter(|fault| installed(found).any(|own| own.id == fault.id)).count();
    let is_unsure = found.faults.iter().any(|fault| fault.state == FaultState::Indeterminate);
    let qualifier = if is_unsure { "is known to have " } else { "" };
    match (met, installed(most).count()) {
        (met, all) if met == all => String::new(),
        (0, _) => format!("{qualifier}experienced none of these faults, "),
        (met, all) => format!("{qualifier}experienced only {met} of these {all} faults, "),
    }
}

/// Describes what a system's clients observed, as a phrase that follows the system's name.
pub(super) fn behaviour(found: &Findings) -> String {
    let mut clauses = Vec::new();
    if let Some(registers) =
        found.guarantee("linearizable-registers").filter(|_| found.verdict == Verdict::Holds)
    {
        return format!("was linearizable on all {}", plural(registers.cases, "key"));
    }
    if majority_kept_working(found) {
        clauses.push("kept working where it had a majority".to_owned());
    }
    clauses.push(responses(found));
    clauses.extend(outages(found));
    let reads_lagged = found.stale_reads.stale > 0 && found.allows_lagging_reads();
    if reads_lagged {
        let age = duration(found.stale_reads.age_max_ms);
        clauses.push(format!(
            "served {} (up to {age} old)",
            plural(found.stale_reads.stale, "stale read")
        ));
    }
    // Below a violation, this clause would either repeat a consequence or sound like a pass.
    if found.has_names() && (found.problems.is_empty() || !found.claims("one-owner")) {
        clauses.push(match time_with_two_owners(found) {
            Some(time) => {
                format!("{} had two owners {time}", plural(found.duplicates.names, "name"))
            }
            None => "no name had two owners".to_owned(),
        });
    }
    // Divergence that clients never see belongs in the table, not in the summary.
    let is_hidden = found.serves_no_old_list() || found.availability.minority_serves_no_list();
    if let Some(time) = time_of_disagreement(found).filter(|_| !is_hidden && !reads_lagged) {
        let subject = if found.is_broadcast { "messages" } else { "group members" };
        clauses.push(format!("servers disagreed about {subject} {time}"));
    }
    if let differing @ 1.. = found.convergence.differing_at_end.len() {
        let keys = match (found.has_names(), found.member_disagreements.is_some()) {
            (true, true) if differing > 1 => format!("{differing} names or groups"),
            (true, true) => "1 name or group".to_owned(),
            (true, false) => plural(differing, "name"),
            (false, _) if found.is_broadcast => plural(differing, "message group"),
            (false, _) => plural(differing, "group"),
        };
        clauses.push(format!("{keys} still differed between servers at the end"));
    }
    join_clauses(&clauses)
}

/// Returns whether the majority acknowledged writes in every partition, within the time allowed.
fn majority_kept_working(found: &Findings) -> bool {
    let majority = found.availability.of(Period::LargeSide);
    let was_in_time = found
        .guarantee("majority-goes-on")
        .is_some_and(|guarantee| guarantee.verdict == Verdict::Holds);
    was_in_time && majority.partitions > 0 && majority.partitions_without_ack == 0
}

/// Joins phrases that are too long for a bare "and".
fn join_clauses(clauses: &[String]) -> String {
    match clauses {
        [first @ .., last] if !first.is_empty() => format!("{}, and {last}", first.join(", ")),
        _ => clauses.concat(),
    }
}

/// Names the sides that acknowledged no write in some of the partitions.
fn outages(found: &Findings) -> Option<String> {
    let of = |(side, name)| {
        Some(format!(
            "on the {name} side in {}",
            some_partitions_without_ack(found.availability.of(side))?
        ))
    };
    let sides: Vec<String> = [(Period::SmallSide, "minority"), (Period::LargeSide, "majority")]
        .into_iter()
        .filter_map(of)
        .collect();
    // Under `--faults stress`, most partitions end before the majority has to have a new leader.
    let partitions = found.availability.of(Period::LargeSide).partitions;
    let is_excused = found.guarantee("majority-goes-on").is_some_and(|guarantee| {
        guarantee.verdict == Verdict::Holds
            && guarantee.cases < partitions
            && of((Period::LargeSide, "majority")).is_some()
    });
    let excuse = if is_excused { " (some were too short for an election)" } else { "" };
    (!sides.is_empty()).then(|| format!("acknowledged no write {}{excuse}", sides.join(" and ")))
}

fn responses(found: &Findings) -> String {
    let of = |period| found.availability.of(period);
    let small = of(Period::SmallSide);
    let large = of(Period::LargeSide);
    let not_counted = of(Period::NotCounted).calls;
    let all = found
        .availability
        .periods
        .values()
        .map(|counts| counts.calls.all() - counts.calls.responded);
    let excused = not_counted.all() - not_counted.responded;
    let dropped = found.availability.dropped;
    let were_up = if excused > dropped { TO_SERVERS_UP } else { "" };
    let but_dropped = match dropped {
        0 => String::new(),
        dropped => {
            format!(" (not counting {} that the referee dropped)", plural(dropped, "response"))
        }
    };
    match all.sum::<usize>() - excused {
        _ if found.operations == not_counted.all() => format!("received no request{were_up}"),
        0 => format!("served every request{were_up}{but_dropped}"),
        _ if small.writes.all_failed() && large.writes.all_failed() => {
            "blocked new writes on both sides".to_owned()
        }
        _ if small.calls.all_failed() => "served no request on the minority side".to_owned(),
        // A single database server may happen to be on the minority side.
        _ if large.calls.all_failed() => "served no request on the majority side".to_owned(),
        _ if small.writes.all_failed() => "acknowledged no write on the minority side".to_owned(),
        _ if large.writes.all_failed() => "acknowledged no write on the majority side".to_owned(),
        failed => {
            let calls = found.operations - not_counted.all();
            format!(
                "served {} of {}{were_up}{but_dropped}",
                calls - failed,
                plural(calls, "request")
            )
        }
    }
}
