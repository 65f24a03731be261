//! Judges promise by promise: kept, broken, or unknown. The worst verdict is the run's verdict.
//!
//! - `leases`: promises about leases and tokens
//! - `notices`: promises about what watchers, losers of conflicts and readers of lists receive

mod leases;
mod notices;

use std::collections::BTreeMap;

use quorate_api::NodeId;
use serde::Serialize;

use super::Findings;
use super::faults::{RecordedFault, Span, ms, ns};
use super::linearizable::Linearizability;
use super::ops::{ClientOp, OpOutcome};
use super::timeline::Timeline;
use crate::run::history::{ANSWER_DROPPED, FaultState, Operation, Side};
use crate::run::system::Abilities;

/// Verdicts from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Holds,
    /// Too little was seen to decide. This is never a pass.
    Unknown,
    Violated,
}

impl Verdict {
    pub fn as_str(self) -> &'static str {
        match self {
            Verdict::Holds => "holds",
            Verdict::Unknown => "unknown",
            Verdict::Violated => "violated",
        }
    }
}

/// Property of a system, with its verdict in one run.
#[derive(Clone, Debug, Serialize)]
pub struct Promise {
    /// Word for scripts, which never changes.
    pub id: &'static str,
    pub title: &'static str,
    /// False: the property is measured and shown, but does not count for the run's verdict.
    pub promised: bool,
    /// False: the run gave no occasion to break the promise, so it does not count either.
    pub tested: bool,
    pub verdict: Verdict,
    /// The finding, or the reason why the verdict is unknown, in one line.
    pub detail: String,
    /// Proof of a violation, at most [`EVIDENCE_MAX`] lines.
    pub evidence: Vec<String>,
}

impl Promise {
    /// Returns whether the run's verdict depends on this promise.
    pub fn counts(&self) -> bool {
        self.promised && self.tested
    }
}

/// Time after which clients have certainly tried a write on each side.
const TRIED_NS: u64 = 1_000_000_000;

pub const EVIDENCE_MAX: usize = 20;

/// Verdict on one question, with its reasons.
struct Judgement {
    verdict: Verdict,
    tested: bool,
    detail: String,
    evidence: Vec<String>,
}

fn holds(detail: impl Into<String>) -> Judgement {
    Judgement { verdict: Verdict::Holds, tested: true, detail: detail.into(), evidence: Vec::new() }
}

fn unknown(why: impl Into<String>) -> Judgement {
    Judgement { verdict: Verdict::Unknown, tested: true, detail: why.into(), evidence: Vec::new() }
}

/// Returns the verdict on a promise that the run gave no occasion to break.
fn untested(why: impl Into<String>) -> Judgement {
    Judgement { tested: false, ..unknown(why) }
}

fn violated(detail: impl Into<String>, mut evidence: Vec<String>) -> Judgement {
    evidence.truncate(EVIDENCE_MAX);
    Judgement { verdict: Verdict::Violated, tested: true, detail: detail.into(), evidence }
}

/// Returns all promises that the run tested, or should have tested.
pub fn promises(timeline: &Timeline, found: &Findings) -> Vec<Promise> {
    let promises = timeline.run.promises;
    let keeps = promises.one_order || promises.converges;
    let mut list = Vec::new();
    let mut add = |id, title, promised, answer: Judgement| {
        let Judgement { verdict, tested, detail, evidence } = answer;
        list.push(Promise { id, title, promised, tested, verdict, detail, evidence });
    };
    let abilities = timeline.run.abilities;
    if abilities.names {
        add("linearizable-names", "Names are linearizable", promises.linearizable, linearizable(&found.names, "name"));
    }
    if abilities.groups {
        let groups = linearizable(&found.groups, "group");
        add("linearizable-groups", "Groups are linearizable", promises.linearizable, groups);
    }
    add("linearizable-writes", "Writes are linearizable", promises.one_order, linearizable(&found.writes, "key"));
    let Abilities { names, groups, tokens, leases, watch, conflicts, .. } = abilities;
    if names {
        add("one-owner", "Never two owners at once", promises.one_order, one_owner(found));
        let title = "Never two owners who can be certain";
        add("one-certain-owner", title, promises.one_order, leases::one_certain_owner(found));
    }
    if tokens {
        add("tokens-rise", "Tokens rise from grant to grant", promises.one_order, leases::tokens_rise(found));
    }
    if tokens && leases {
        let title = "A former owner's write is stopped";
        add("stale-owners-fenced", title, promises.one_order, leases::stale_owners_are_fenced(found));
    }
    if leases {
        let title = "No lease ends before its time";
        add("no-early-expiry", title, promises.lease_lives, leases::never_early(timeline, found));
        let title = "Leases end in time";
        add("no-late-expiry", title, promises.lease_ends, leases::never_late(found));
    }
    if groups {
        add("no-member-twice", "No member is listed twice", true, notices::no_member_twice(found));
    }
    if watch {
        let title = "A watch reports each change once, in order";
        add("watch-exact", title, promises.one_order, notices::watch_exact(found));
    }
    if watch && !promises.one_order {
        let title = "A watch reports each change at least once";
        add("watch-at-least-once", title, true, notices::watch_at_least_once(found));
    }
    add("nothing-lost", "Nothing acknowledged is lost", keeps, nothing_lost(found));
    add("nothing-resurrected", "Nothing ended comes back", keeps, nothing_resurrected(found));
    let cuts = timeline.faults.all.iter().any(|fault| !fault.cut.is_empty());
    if promises.majority && timeline.faults.all.iter().any(|fault| leaves_minority(timeline, fault)) {
        add("minority-refuses", "The minority side refuses writes", true, minority_refuses(timeline));
    }
    if promises.majority && timeline.faults.all.iter().any(|fault| leaves_majority(timeline, fault)) {
        add("majority-goes-on", "The majority side goes on", true, majority_goes_on(timeline));
    }
    add("all-answer", "Every node that is up answers", promises.available, all_answer(timeline, found));
    add("agreement", "All nodes agree after the heal", promises.converges, agreement(timeline, found));
    if promises.records && cuts {
        add("one-record-per-loser", "One conflict record for each loser", true, one_record(timeline, found));
    }
    if promises.records && conflicts && leases && cuts {
        add("losers-notified", "Every loser is notified", true, notices::losers_are_notified(found));
    }
    add("tested", "The run tested what it should", true, tested(timeline, found));
    list
}

/// Returns the worst verdict on the promises that count.
pub fn worst(promises: &[Promise]) -> Verdict {
    let judged = promises.iter().filter(|promise| promise.counts()).map(|promise| promise.verdict);
    judged.max().unwrap_or(Verdict::Unknown)
}

fn linearizable(found: &Linearizability, noun: &str) -> Judgement {
    let keys = plural(found.checked, noun);
    if !found.not_linearizable.is_empty() {
        let detail = format!("the answers on {} of {keys} fit no order of the calls", found.not_linearizable.len());
        let examples = found.counter_examples.iter().map(|example| format!("{}: {}", example.key, example.reason));
        return violated(detail, examples.collect());
    }
    if let Some((key, why)) = found.unknown.first_key_value() {
        return unknown(format!("{} of {keys} not decided, {key} among them: {why}", found.unknown.len()));
    }
    if found.checked == 0 {
        return unknown(format!("no call was about a {noun}"));
    }
    holds(format!("every answer on {keys} fits one order of the calls"))
}

fn one_owner(found: &Findings) -> Judgement {
    let duplicates = &found.duplicates;
    if found.names.checked == 0 {
        return unknown("no call was about a name");
    }
    if duplicates.list.is_empty() {
        return holds("no name had two owners");
    }
    let evidence = duplicates.list.iter().map(|dup| {
        let owners = dup.owners.iter().cloned().collect::<Vec<_>>().join(" and ");
        format!("{}: {owners} from {:.3} s to {:.3} s", dup.name, dup.from_ms / 1e3, dup.to_ms / 1e3)
    });
    let detail =
        format!("{} had two owners at once, for {:.1} s in sum", plural(duplicates.names, "name"), duplicates.seconds);
    violated(detail, evidence.collect())
}

fn nothing_lost(found: &Findings) -> Judgement {
    let losses = &found.losses;
    let at_risk = match losses.at_risk.len() {
        0 => String::new(),
        n => format!("; {} gone with a killed node that alone had it", plural(n, "grant")),
    };
    if !losses.lost.is_empty() {
        let evidence = losses.lost.iter().map(|case| format!("{} ({}): {}", case.key, case.owner, case.why));
        let detail = format!("{} of {} gone{at_risk}", losses.lost.len(), plural(losses.judged, "grant"));
        return violated(detail, evidence.collect());
    }
    if losses.judged == 0 {
        return unknown("no grant remained that could have been lost");
    }
    if losses.unseen > 0 {
        return unknown(format!("{} not looked for at the end", plural(losses.unseen, "grant")));
    }
    holds(format!("{} looked for at the end, none missing{at_risk}", plural(losses.judged, "grant")))
}

fn nothing_resurrected(found: &Findings) -> Judgement {
    let losses = &found.losses;
    if !losses.resurrected.is_empty() {
        let evidence = losses.resurrected.iter().map(|case| format!("{} ({}): {}", case.key, case.owner, case.why));
        return violated(format!("{} came back", plural(losses.resurrected.len(), "ended grant")), evidence.collect());
    }
    if losses.ended_judged == 0 {
        return unknown("no grant was surely ended that could have come back");
    }
    holds(format!("{} looked for at the end, none there", plural(losses.ended_judged, "ended grant")))
}

/// Returns whether the fault left a node without a majority long enough for a write to be tried.
fn leaves_minority(timeline: &Timeline, fault: &RecordedFault) -> bool {
    let nodes = &timeline.run.header.nodes;
    !fault.cut.is_empty()
        && leaves_time(timeline, fault)
        && nodes.iter().any(|node| {
            let open = |peer: &u64| !fault.cut.contains(&(*node, *peer)) && !fault.cut.contains(&(*peer, *node));
            nodes.iter().filter(|peer| *peer == node || open(peer)).count() * 2 <= nodes.len()
        })
}

/// Returns whether the fault lasted long enough that clients tried every kind of call on each side.
fn leaves_time(timeline: &Timeline, fault: &RecordedFault) -> bool {
    steady_ns(timeline, fault).is_none_or(|steady| steady > TRIED_NS)
}

/// Returns the longest time in which the fault was in force and no other fault began or ended.
/// None: it is not certain that the fault ever was in force.
fn steady_ns(timeline: &Timeline, fault: &RecordedFault) -> Option<u64> {
    let steady = || fault.in_force(timeline.run_end()).map_or(0, |span| timeline.faults.longest_steady(span));
    (fault.state == FaultState::Installed).then(steady)
}

/// Checks that a minority acknowledges nothing while no fault begins or ends.
fn minority_refuses(timeline: &Timeline) -> Judgement {
    let whole = |op: &&ClientOp| {
        timeline.faults.steady(Span { from: op.invoked, to: op.ended.unwrap_or_else(|| timeline.run_end()) })
    };
    let writes: Vec<&ClientOp> =
        timeline.ops.iter().filter(|op| op.side == Some(Side::Minority) && op.writes()).filter(whole).collect();
    if writes.is_empty() {
        return unknown("no write was tried on a minority side for the whole of a fault");
    }
    let acked: Vec<String> = writes
        .iter()
        .filter(|op| op.outcome == OpOutcome::Ok)
        .map(|op| format!("{:.3} s on node {}: {}", ms(op.invoked) / 1e3, op.node.unwrap_or(0), op.describe()))
        .collect();
    if !acked.is_empty() {
        return violated(format!("{} answered of {}", acked.len(), plural(writes.len(), "write")), acked);
    }
    let refused = writes.iter().filter(|op| op.outcome == OpOutcome::Fail).count();
    let left = writes.len() - refused;
    holds(format!("{}: {refused} refused, {left} left unknown, none acknowledged", plural(writes.len(), "write")))
}

/// Returns whether the fault lasted long enough, and left enough nodes, that the others had to
/// elect a leader and go on.
fn leaves_majority(timeline: &Timeline, fault: &RecordedFault) -> bool {
    let nodes = timeline.run.header.nodes.len();
    let long = steady_ns(timeline, fault).is_none_or(|steady| steady > ns(timeline.run.bounds.election));
    let left = nodes - if fault.stops() { fault.nodes.len() } else { 0 };
    // If all links are cut, no node reaches another.
    long && left * 2 > nodes && fault.cut.len() < nodes * (nodes - 1)
}

/// Checks that a majority acknowledges writes, from one election after any change of faults.
fn majority_goes_on(timeline: &Timeline) -> Judgement {
    let election = ns(timeline.run.bounds.election);
    let (mut judged, mut tried, mut acked, mut evidence) = (0, 0, 0, Vec::new());
    for fault in timeline.faults.all.iter().filter(|fault| leaves_majority(timeline, fault)) {
        let Some(span) = fault.in_force(timeline.run_end()) else { continue };
        let writes = timeline.ops.iter().filter(|op| {
            let ended = op.ended.unwrap_or(u64::MAX);
            let since = op.invoked.saturating_sub(election);
            op.side == Some(Side::Majority)
                && op.writes()
                && op.error != Some(ANSWER_DROPPED)
                && since >= span.from
                && ended <= span.to
                && timeline.faults.steady(Span { from: since + 1, to: ended - 1 })
        });
        // Nodes count, not writes. A node that reaches a majority but not the leader, as in a ring,
        // refuses at once, and so more often than others acknowledge.
        let mut by_node = BTreeMap::<Option<NodeId>, (usize, usize)>::new();
        for op in writes {
            let (ok, all) = by_node.entry(op.node).or_default();
            *ok += usize::from(op.outcome == OpOutcome::Ok);
            *all += 1;
        }
        if by_node.is_empty() {
            continue;
        }
        let (ok, all) = by_node.values().fold((0, 0), |(ok, all), node| (ok + node.0, all + node.1));
        let going_on = by_node.values().filter(|(ok, all)| ok * 2 >= *all).count();
        judged += 1;
        tried += all;
        acked += ok;
        if going_on * 2 < by_node.len() {
            let from = ms(span.from) / 1e3;
            evidence.push(format!("{} at {from:.3} s: {ok} of {all} writes acknowledged", fault.kind));
        }
    }
    if !evidence.is_empty() {
        return violated(format!("not after {} of {}", evidence.len(), plural(judged, "fault")), evidence);
    }
    if judged == 0 {
        let bound = ms(election) / 1e3;
        return unknown(format!("no write was tried on a majority side more than {bound:.1} s after a fault began"));
    }
    holds(format!("{acked} of {tried} writes acknowledged, in {}", plural(judged, "fault")))
}

fn all_answer(timeline: &Timeline, found: &Findings) -> Judgement {
    let total = found.availability.total();
    let unanswered = total.fail + total.info;
    let percent = total.percent().unwrap_or_default();
    if unanswered > 0 {
        let detail =
            format!("{unanswered} of {} without an answer ({percent:.2} % answered)", plural(total.all(), "call"));
        return violated(detail, found.availability.unanswered.clone());
    }
    if total.all() == 0 {
        return unknown("no call was made to a node that was up");
    }
    if leave_somebody(timeline) && found.availability.in_faults.all() == 0 {
        return unknown("no call was made while a fault was in force");
    }
    holds(format!(
        "{} answered, {} of them during faults",
        plural(total.all(), "call"),
        found.availability.in_faults.ok
    ))
}

fn agreement(timeline: &Timeline, found: &Findings) -> Judgement {
    let convergence = &found.convergence;
    let failures = convergence.failures(timeline.run.bounds.convergence);
    if !failures.is_empty() {
        let evidence = failures.iter().map(|heal| {
            let after = heal.agreed_after_ms.map_or("never".to_owned(), |after| format!("after {after:.0} ms"));
            let differing = heal.differing.join(", ");
            format!("{} healed at {:.3} s: agreed {after}; still differing: {differing}", heal.kind, heal.at_ms / 1e3)
        });
        return violated(format!("not within the bound after {}", plural(failures.len(), "heal")), evidence.collect());
    }
    if !convergence.differing_at_end.is_empty() {
        let watched = timeline.faults.last_heal().map_or(0, |healed| timeline.run_end().saturating_sub(healed));
        if watched < ns(timeline.run.bounds.convergence) {
            return unknown("the nodes still differed when the run ended, before the bound");
        }
        let keys = convergence.differing_at_end.clone();
        return violated(format!("{} differ between nodes at the end", plural(keys.len(), "key")), keys);
    }
    if timeline.faults.felt().next().is_none() {
        return match convergence.divergence.is_empty() {
            true => unknown("fewer than two nodes were observed"),
            false => holds("all nodes agree at the end"),
        };
    }
    match convergence.heals.last() {
        Some(heal) if heal.agreed_after_ms.is_some() => {
            let slowest = convergence.slowest_ms().unwrap_or_default();
            let agreed = convergence.heals.iter().filter(|heal| heal.agreed_after_ms.is_some()).count();
            // After the other heals, the next fault came too early to decide.
            let after = match convergence.heals.len() {
                all if all == agreed => "each heal".to_owned(),
                all => format!("{agreed} of {all} heals, the others not watched for long enough"),
            };
            holds(format!("after {after}; the slowest took {slowest:.0} ms"))
        }
        Some(_) => unknown("the nodes were not watched for long enough after the last heal"),
        None => unknown("no fault was lifted"),
    }
}

fn one_record(timeline: &Timeline, found: &Findings) -> Judgement {
    let conflicts = &found.conflicts;
    if !conflicts.is_clean() {
        let (missing, duplicate, wrong) = (&conflicts.missing, &conflicts.duplicate, &conflicts.wrong);
        let detail = format!("{} missing, {} duplicate, {} wrong", missing.len(), duplicate.len(), wrong.len());
        return violated(detail, missing.iter().chain(duplicate).chain(wrong).cloned().collect());
    }
    if conflicts.reported_by.len() < timeline.core().len() {
        return unknown("not every node reported its conflict records");
    }
    if conflicts.losing_grants == 0 {
        // In a ring or over a bridge, each node soon learns what every other one does.
        let parted =
            |fault: &RecordedFault| fault.separates(&timeline.run.header.nodes) && leaves_time(timeline, fault);
        let kills_all = |fault: &RecordedFault| fault.kills() && fault.nodes.len() >= timeline.run.header.nodes.len();
        let emptied = timeline.faults.felt().filter(|fault| kills_all(fault)).map(|fault| fault.begin.from).max();
        return match timeline.faults.all.iter().filter(|fault| parted(fault)).map(|cut| cut.begin.from).max() {
            None => untested("no cut kept two nodes from learning of each other's names"),
            cut if cut < emptied => untested("all nodes were restarted after the last cut, and forgot their records"),
            Some(_) => unknown("no name was granted on both sides of a cut"),
        };
    }
    let losers = plural(conflicts.losing_grants, "losing grant");
    let names = plural(conflicts.contested.len(), "contested name");
    holds(format!("{losers} in {names}, one record each, the same on every node"))
}

/// Returns whether some fault left nodes up that could have answered.
fn leave_somebody(timeline: &Timeline) -> bool {
    let nodes = timeline.run.header.nodes.len();
    timeline.faults.felt().any(|fault| !fault.stops() || fault.nodes.len() < nodes)
}

/// Checks that the run tested what it should. A run that checked nothing has proved nothing.
fn tested(timeline: &Timeline, found: &Findings) -> Judgement {
    for kind in &timeline.run.required {
        let installed = |fault: &&RecordedFault| &fault.kind == kind && fault.state == FaultState::Installed;
        if !timeline.faults.all.iter().any(|fault| installed(&fault)) {
            let why = timeline.faults.all.iter().find(|fault| &fault.kind == kind).map(|fault| fault.detail.as_str());
            let why = why.filter(|why| !why.is_empty()).map(|why| format!(": {why}")).unwrap_or_default();
            return unknown(format!("the fault {kind} was never installed{why}"));
        }
    }
    let doubtful = timeline.faults.all.iter().filter(|fault| fault.is_doubtful()).count();
    if doubtful > 0 {
        return unknown(format!("it is not certain that {} took hold", plural(doubtful, "fault")));
    }
    if let Some(at) = unlike_intended(timeline) {
        let at = ms(at) / 1e3;
        return unknown(format!("the probe at {at:.3} s found links that were not as the schedule wants them"));
    }
    if timeline.ops.is_empty() {
        return unknown("no client called");
    }
    if timeline.faults.felt().next().is_none() {
        return holds(format!("{}, no faults", plural(timeline.ops.len(), "call")));
    }
    let used: std::collections::BTreeSet<&str> = timeline.ops.iter().map(ClientOp::f).collect();
    // Clients revoke and renew only every few seconds, so not during every fault.
    for f in used.into_iter().filter(|f| leave_somebody(timeline) && !matches!(*f, "revoke" | "renew")) {
        let in_fault = |op: &&ClientOp| {
            op.f() == f && op.outcome == OpOutcome::Ok && op.side.is_some_and(|side| side != Side::Whole)
        };
        if !timeline.ops.iter().any(|op| in_fault(&op)) {
            return unknown(format!("no {f} was answered during a fault"));
        }
    }
    let faults = timeline.faults.felt().count();
    holds(format!(
        "{} and {}{}",
        plural(found.operations, "call"),
        plural(faults, "fault"),
        if leave_somebody(timeline) {
            "; every kind of call was answered during a fault"
        } else {
            " that left nobody to call"
        }
    ))
}

/// Returns the time of a failed probe, if no later probe succeeded.
fn unlike_intended(timeline: &Timeline) -> Option<u64> {
    let mut doubt = None;
    for event in &timeline.run.events {
        if let Operation::Probe { as_intended, .. } = event.operation {
            doubt = if as_intended { None } else { Some(event.time) };
        }
    }
    doubt
}

pub fn plural(n: usize, noun: &str) -> String {
    match (n, noun) {
        (1, _) => format!("1 {noun}"),
        _ => format!("{n} {noun}s"),
    }
}
