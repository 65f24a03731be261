//! First screen of the page and the terminal: the run in a few words and figures.

use std::collections::BTreeMap;

use serde::Serialize;

use super::JudgedRuns;
use super::findings::Findings;
use crate::analysis::words::plural;
use crate::promises::Verdict;
use crate::run::faults::kinds::FaultKind;
use crate::run::history::{FaultState, Side};

/// Number of kinds of fault that are named. If there are more, they are counted.
const KINDS_NAMED: usize = 3;
/// Time without answers on the large side of a cut that a reader would notice.
const PAUSE_MS: f64 = 400.0;

#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Opening {
    /// A description of the faults.
    pub faults: String,
    /// Names of systems with the same outcome, and that outcome.
    pub systems: Vec<(String, String)>,
}

impl Opening {
    pub fn of(judged: &JudgedRuns) -> Self {
        let felt = |found: &&Findings| found.faults.iter().filter(|fault| fault.state == FaultState::Installed).count();
        let nodes = judged.set.runs.first().map_or(0, |run| run.header.nodes.len());
        let faults = match judged.findings.iter().max_by_key(felt) {
            Some(found) => format!("{}, {}.", servers(nodes), faults(found)),
            None => "Nothing was run.".to_owned(),
        };
        let mut alike: Vec<(Behaviour, Vec<&Findings>)> = Vec::new();
        for found in &judged.findings {
            let behaviour = Behaviour::of(found);
            match alike.iter_mut().find(|(other, _)| *other == behaviour) {
                Some((_, group)) => group.push(found),
                None => alike.push((behaviour, vec![found])),
            }
        }
        let names =
            |group: &[&Findings]| enumerate(&group.iter().map(|found| found.system.as_str()).collect::<Vec<_>>());
        Self {
            faults,
            systems: alike.iter().map(|(behaviour, group)| (names(group), behaviour.describe(group))).collect(),
        }
    }

    pub fn sentence(&self) -> String {
        let systems = self.systems.iter().map(|(names, outcome)| format!(" {names} {outcome}."));
        [self.faults.clone()].into_iter().chain(systems).collect()
    }
}

fn servers(nodes: usize) -> String {
    const WORDS: [&str; 9] = ["One", "Two", "Three", "Four", "Five", "Six", "Seven", "Eight", "Nine"];
    match nodes {
        1 => "One server".to_owned(),
        n => format!("{} servers", WORDS.get(n.wrapping_sub(1)).map_or(n.to_string(), |word| (*word).to_owned())),
    }
}

fn faults(found: &Findings) -> String {
    let mut times: Vec<(FaultKind, usize)> = Vec::new();
    for fault in found.faults.iter().filter(|fault| fault.state != FaultState::Skipped) {
        let Some(kind) = FaultKind::ALL.into_iter().find(|kind| kind.as_str() == fault.kind) else { continue };
        match times.iter_mut().find(|(other, _)| *other == kind) {
            Some((_, times)) => *times += 1,
            None => times.push((kind, 1)),
        }
    }
    if times.is_empty() {
        return "left in peace".to_owned();
    }
    if times.len() > KINDS_NAMED {
        return format!("put through {} of {} kinds", plural(found.faults.len(), "fault"), times.len());
    }
    let phrases = times.into_iter().map(|(kind, times)| match times {
        n if n == 1 || kind.has_several_steps() => kind.spec().phrase.to_owned(),
        2 => format!("{} twice", kind.spec().phrase),
        n => format!("{} {n} times", kind.spec().phrase),
    });
    enumerate(&phrases.collect::<Vec<_>>())
}

/// Returns the percentage of unanswered calls on the smaller side of a partition, if there was one.
fn unanswered(found: &Findings) -> Option<f64> {
    let count = found.availability.sides.get(&Side::Minority)?;
    (count.all() > 0).then(|| (count.fail + count.info) as f64 * 100.0 / count.all() as f64)
}

/// Behaviour of a system in partitions. Systems that behaved alike share a clause.
#[derive(PartialEq, Eq)]
struct Behaviour {
    /// The small side refused calls.
    refuses: bool,
    /// Neither side accepted a write.
    stops: bool,
    /// The small side refused calls, and the large side went on without a pause.
    goes_on: bool,
    two_owners: bool,
    /// The servers disagree at the end.
    splits: bool,
}

impl Behaviour {
    fn of(found: &Findings) -> Self {
        let changes = &found.availability.changes_in_partitions;
        let pause = found.availability.longest_unavailable_ms.get(&Side::Majority);
        let refuses = unanswered(found) > Some(0.0);
        let stops = changes.contains_key(&Side::Majority) && changes.values().all(|count| count.ok == 0);
        Self {
            refuses,
            stops,
            goes_on: refuses && !stops && pause.is_some_and(|pause| *pause < PAUSE_MS),
            two_owners: found.duplicates.names > 0,
            splits: !found.convergence.differing_at_end.is_empty(),
        }
    }

    fn describe(&self, group: &[&Findings]) -> String {
        let answers = self.answers(group);
        // Systems without names have nothing more to show.
        if group.iter().all(|found| !found.has_names()) {
            return answers;
        }
        let up_to = if group.len() > 1 { "up to " } else { "" };
        let most = |count: fn(&Findings) -> usize| group.iter().map(|found| count(found)).max().unwrap_or(0);
        if self.two_owners {
            let names = plural(most(|found| found.duplicates.names), "name");
            let longest = group.iter().map(|found| longest_double(found)).fold(0.0, f64::max) / 1e3;
            format!("{answers}, and {up_to}{names} had two owners for up to {longest:.1} s")
        } else if self.splits {
            let names = plural(most(|found| found.convergence.differing_at_end.len()), "name");
            format!("{answers}, and its servers never agreed again on {up_to}{names}")
        } else {
            format!("{answers}, and no name had two owners")
        }
    }

    fn answers(&self, group: &[&Findings]) -> String {
        let shares = group.iter().filter_map(|found| unanswered(found)).collect::<Vec<_>>();
        if shares.is_empty() {
            return answered_in_faults(group);
        }
        if self.stops {
            return "refused every write on both sides".to_owned();
        }
        if !self.refuses {
            return "answered everywhere".to_owned();
        }
        let (least, most) = (shares.iter().copied().fold(100.0, f64::min), shares.iter().copied().fold(0.0, f64::max));
        let share = match (percent(least), percent(most)) {
            (least, most) if least == most => most,
            (least, most) => format!("{} to {most}", least.trim_end_matches(" %")),
        };
        let large_side = if self.goes_on { ", went on at once on the large side" } else { "" };
        format!("refused {share} of the calls on the small side{large_side}")
    }
}

fn answered_in_faults(group: &[&Findings]) -> String {
    let counts = group.iter().map(|found| found.availability.in_faults);
    match counts.filter_map(|count| count.percent()).fold(100.0, f64::min) {
        all if all >= 100.0 => "answered every call".to_owned(),
        least => format!("answered {} of the calls during the faults", percent(least)),
    }
}

/// Rounds a percentage, but never to all or nothing.
fn percent(of: f64) -> String {
    match of {
        p if p <= 0.0 || p >= 100.0 => format!("{p:.0} %"),
        p => format!("{:.0} %", p.clamp(1.0, 99.0)),
    }
}

fn longest_double(found: &Findings) -> f64 {
    found.duplicates.list.iter().map(|period| period.to_ms - period.from_ms).fold(0.0, f64::max)
}

pub(super) fn enumerate(words: &[impl AsRef<str>]) -> String {
    match words {
        [] => String::new(),
        [one] => one.as_ref().to_owned(),
        [first @ .., last] => {
            let first = first.iter().map(AsRef::as_ref).collect::<Vec<_>>();
            format!("{} and {}", first.join(", "), last.as_ref())
        }
    }
}

/// Returns what a table shows for a system.
pub(super) type Figure = fn(&Findings) -> Option<String>;

/// Three figures in which systems differ most.
pub(super) const FIGURES: [(&str, Figure); 3] = [
    ("Writes accepted, small / large side", |found| {
        let changes = &found.availability.changes_in_partitions;
        let accepted = |side| changes.get(&side)?.percent().map(percent);
        Some(format!("{} / {}", accepted(Side::Minority)?, accepted(Side::Majority)?))
    }),
    ("Names with two owners", |found| {
        found.has_names().then(|| match found.duplicates.names {
            0 => "none".to_owned(),
            n => format!("{n}, up to {:.1} s", longest_double(found) / 1e3),
        })
    }),
    ("Half of the calls took at most", |found| {
        let quantiles = found.latency.phases.values().next()?;
        Some(format!("{:.1} ms", quantiles.p50_ms))
    }),
];

/// Counts the promises that a system kept, with the sign of the worst verdict: `✓ all 20 kept`.
pub(super) fn promises(found: &Findings) -> String {
    let mut counts: BTreeMap<Verdict, usize> = BTreeMap::new();
    for promise in found.promises.iter().filter(|promise| promise.counts()) {
        *counts.entry(promise.verdict).or_default() += 1;
    }
    let all = counts.values().sum::<usize>();
    match (counts.get(&Verdict::Violated), counts.get(&Verdict::Unknown)) {
        (Some(broken), _) => format!("✗ {broken} of {all} broken"),
        (None, Some(unknown)) => format!("? {unknown} of {all} unclear"),
        (None, None) => format!("✓ all {all} kept"),
    }
}
