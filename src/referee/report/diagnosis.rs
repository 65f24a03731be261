//! Reduces the violations of a run to the few problems that cause them.
//!
//! One bug usually violates several guarantees. A stale read looks like a lost write to the client
//! that gets it, and a lost write makes every later read look stale. So [`SYMPTOMS`] is ordered
//! from causes to effects, and from safety to liveness. The first symptom that a run shows becomes
//! a problem, and absorbs the violated guarantees that it explains.
//!
//! Invariant: each violated guarantee that the system claims belongs to exactly one problem. The
//! diagnosis changes no verdict.

use serde::Serialize;

use super::counterexample::ShortestCounterexample;
use crate::analysis::grants::AckedGrant;
use crate::analysis::interrupted::{self, InterruptedRegistration, InterruptionOutcome};
use crate::analysis::losses;
use crate::analysis::ops::{ClientOp, OpIndex};
use crate::analysis::timeline::Timeline;
use crate::analysis::words::{plural, servers};
use crate::guarantees::GuaranteeId::*;
use crate::guarantees::{CheckedGuarantee, GuaranteeId, Verdict, Violation};
use crate::shared::facts::FactKind;
use crate::shared::history::Operation;
use crate::shared::registers::ReadResult;

/// Something that went wrong in a run, and that no earlier problem explains.
#[derive(Clone, Debug, Serialize)]
pub struct Problem {
    /// Id of the violated guarantee.
    #[serde(rename = "promise")]
    pub guarantee: GuaranteeId,
    /// Title of that guarantee.
    pub title: &'static str,
    /// One sentence that begins with the name of the system.
    pub sentence: String,
    pub counterexample: ShortestCounterexample,
    /// Ids of the other violated guarantees that this problem explains.
    pub consequences: Vec<GuaranteeId>,
}

/// One interpretation of a violated guarantee.
struct Symptom {
    guarantee: GuaranteeId,
    wording: Wording,
    /// Lists of the guarantees that the same bug can violate as well.
    explains: &'static [&'static [GuaranteeId]],
}

enum Wording {
    /// Words after the system's name that are true of every violation.
    Always(&'static str),
    /// A function that returns `None` if no violation supports this interpretation.
    Checked(fn(&Timeline, &CheckedGuarantee) -> Option<Evidence>),
}

/// Words after the system's name, and the counterexample that supports them.
type Evidence = (String, ShortestCounterexample);

/// Guarantees that a wrong response to a read can violate.
const READS: &[GuaranteeId] = &[
    LinearizableNames,
    LinearizableGroups,
    LinearizableRegisters,
    FreshReads,
    Durable,
    NothingLost,
    NothingResurrected,
    NeverGoesBack,
];
/// Further guarantees that fail when servers hold a wrong state.
const STATE: &[GuaranteeId] = &[
    LinearizableWrites,
    OneOwner,
    OneCertainOwner,
    TokensRise,
    StaleOwnersFenced,
    Agreement,
    NoEarlyExpiry,
    DigestsMatch,
    WatchExact,
    WatchView,
];

impl Symptom {
    const fn always(
        guarantee: GuaranteeId,
        words: &'static str,
        explains: &'static [&[GuaranteeId]],
    ) -> Self {
        Self { guarantee, wording: Wording::Always(words), explains }
    }
}

const SYMPTOMS: &[Symptom] = &[
    Symptom {
        guarantee: NothingLost,
        wording: Wording::Checked(split_commit),
        explains: &[READS, STATE],
    },
    Symptom {
        guarantee: NothingLost,
        wording: Wording::Checked(permanent_loss),
        explains: &[READS, STATE],
    },
    Symptom {
        guarantee: NothingLost,
        wording: Wording::Checked(loss_after_restart),
        explains: &[READS, STATE],
    },
    Symptom::always(AnswersFit, "sent a response that does not match its request", &[READS, STATE]),
    Symptom::always(NoEarlyExpiry, "expired a lease too early", &[READS, STATE]),
    Symptom::always(
        OneOwner,
        "gave one name to two owners at the same time (split brain)",
        &[READS, STATE],
    ),
    Symptom::always(
        NothingInvented,
        "returned data that no accepted request can have written",
        &[READS, STATE],
    ),
    Symptom::always(TokensRise, "issued fencing tokens that do not increase", &[READS, STATE]),
    Symptom::always(
        NoLeaseRevives,
        "revived a lease that had expired or was revoked",
        &[READS, STATE],
    ),
    Symptom::always(
        LinearizableWrites,
        "is not linearizable: its writes contradict each other",
        &[READS, STATE],
    ),
    Symptom { guarantee: FreshReads, wording: Wording::Checked(stale_reads), explains: &[READS] },
    Symptom {
        guarantee: LinearizableRegisters,
        wording: Wording::Checked(lost_values),
        explains: &[READS],
    },
    Symptom {
        guarantee: LinearizableRegisters,
        wording: Wording::Checked(stale_values),
        explains: &[READS],
    },
    Symptom {
        guarantee: LinearizableRegisters,
        wording: Wording::Checked(no_valid_order),
        explains: &[READS],
    },
    Symptom {
        guarantee: LinearizableNames,
        wording: Wording::Checked(no_valid_order),
        explains: &[READS],
    },
    Symptom {
        guarantee: LinearizableGroups,
        wording: Wording::Checked(no_valid_order),
        explains: &[READS],
    },
    Symptom::always(MinorityRefuses, "responded to writes without a majority", &[]),
    Symptom::always(
        NothingLost,
        "lost a write on at least one server, or did not replicate it in time",
        &[READS, STATE],
    ),
    Symptom::always(Durable, "lost an acknowledged write", &[READS, STATE]),
    Symptom::always(
        NothingResurrected,
        "showed an entry after it had been deleted or missing",
        &[READS, STATE],
    ),
    Symptom::always(NeverGoesBack, "let a server go back to an older state", &[]),
    Symptom::always(OneCertainOwner, "let two clients be certain that they own one name", &[STATE]),
    Symptom::always(
        StaleOwnersFenced,
        "issued fencing tokens that did not protect a resource",
        &[],
    ),
    Symptom::always(GrantedOnce, "granted a name twice although no fault was near", &[]),
    Symptom::always(NoMemberTwice, "listed a group member twice", &[]),
    Symptom::always(
        Agreement,
        "did not converge: its servers kept disagreeing",
        &[&[OneRecordPerLoser]],
    ),
    Symptom::always(
        OneRecordPerLoser,
        "has missing or wrong conflict records",
        &[&[LosersNotified]],
    ),
    Symptom::always(LosersNotified, "did not correctly notify the loser of a conflict", &[]),
    Symptom::always(DigestsMatch, "misreported what a lease holds", &[]),
    Symptom::always(WatchExact, "sent a watcher a wrong sequence of events", &[&[WatchView]]),
    Symptom::always(WatchView, "let a watcher's state differ from that of its server", &[]),
    Symptom::always(NoLateExpiry, "expired a lease too late", &[]),
    Symptom::always(
        ServesAgain,
        "had a server that was unavailable while no fault was active",
        &[&[AllAnswer]],
    ),
    Symptom::always(
        MajorityGoesOn,
        "failed writes although a majority of its servers was connected",
        &[],
    ),
    Symptom::always(AllAnswer, "failed requests at a server that was up", &[]),
];

/// Returns the problems of a run, the most fundamental one first.
pub(super) fn problems(timeline: &Timeline, guarantees: &[CheckedGuarantee]) -> Vec<Problem> {
    let violated = guarantees
        .iter()
        .filter(|guarantee| guarantee.counts() && guarantee.verdict == Verdict::Violated);
    let mut unexplained: Vec<&CheckedGuarantee> = violated.collect();
    let mut problems = Vec::new();
    for symptom in SYMPTOMS {
        let Some(at) = unexplained.iter().position(|guarantee| guarantee.id == symptom.guarantee)
        else {
            continue;
        };
        let cause = unexplained[at];
        let evidence = match symptom.wording {
            Wording::Always(words) => ShortestCounterexample::among(timeline, &cause.violations)
                .map(|example| (words.to_owned(), example)),
            Wording::Checked(check) => check(timeline, cause),
        };
        let Some((words, counterexample)) = evidence else { continue };

        unexplained.remove(at);
        let explained = symptom.explains.concat();
        let consequences = unexplained
            .extract_if(.., |other| explained.contains(&other.id) && are_related(cause, other));
        problems.push(Problem {
            guarantee: cause.id,
            title: cause.title,
            sentence: format!("{} {words}.", timeline.run.header.system),
            counterexample,
            consequences: consequences.map(|other| other.id).collect(),
        });
    }
    problems
}

/// Returns whether two guarantees were ever violated on the same key, or at the same time.
fn are_related(one: &CheckedGuarantee, other: &CheckedGuarantee) -> bool {
    let overlaps = |violation: &Violation| {
        other.violations.iter().any(|other| other.span.touches(violation.span))
    };
    !one.keys().is_disjoint(&other.keys()) || one.violations.iter().any(overlaps)
}

/// Finds a transaction of a teaching model that some servers committed and the others aborted.
fn split_commit(timeline: &Timeline, losses: &CheckedGuarantee) -> Option<Evidence> {
    let registrations = interrupted::find(timeline);
    let splits =
        registrations.iter().filter_map(|InterruptedRegistration { name, owner, outcome }| {
            let InterruptionOutcome::Split { committed, aborted } = outcome else { return None };
            let interruption = timeline.run.fact(FactKind::interruption(name, owner))?;
            let of_name = losses.violations.iter().filter(|violation| violation.key == *name);
            let mut counterexample = ShortestCounterexample::among(timeline, of_name)?;
            counterexample.explain(interruption);

            let committed = servers(committed);
            let aborted = servers(aborted);
            let words = format!(
                "had a split brain: {committed} committed a write to {name}, but {aborted} aborted \
                 it"
            );
            Some((words, counterexample))
        });
    splits.min_by_key(|(_, example)| (!example.has_culprit(), example.requests.len()))
}

/// Finds acknowledged writes that no request deleted, and that no server has at the end of the run.
/// A write that only some reads missed is not among them.
fn permanent_loss(timeline: &Timeline, losses: &CheckedGuarantee) -> Option<Evidence> {
    let is_permanent = |violation: &&Violation| {
        let is_cited = |grant: &&AckedGrant| violation.calls.first() == Some(&grant.op);
        let name = timeline.names.of(&violation.key).iter().find(is_cited);
        let member = timeline.groups.of(&violation.key).iter().find(is_cited);
        name.and_then(|grant| losses::is_name_lost(timeline, grant)) == Some(true)
            || member.and_then(|grant| losses::is_member_lost(timeline, grant)) == Some(true)
    };
    let lost: Vec<&Violation> = losses.violations.iter().filter(is_permanent).collect();
    let words = format!("lost at least {}", plural(lost.len(), "acknowledged write"));
    let mut counterexample = ShortestCounterexample::among(timeline, lost)?;
    counterexample.explain(
        "No request deleted the acknowledged entry, and it was still missing at the end of the \
         run.",
    );
    Some((words, counterexample))
}

/// Finds acknowledged writes that were missing after a kill, in a run that has no final state to
/// prove their loss. Their names get new owners, which would otherwise be called a split brain.
fn loss_after_restart(timeline: &Timeline, losses: &CheckedGuarantee) -> Option<Evidence> {
    if timeline.faults.last_heal().is_some() {
        return None;
    }

    let spans_restart = |violation: &&Violation| {
        let acked = violation.calls.first().and_then(|write| timeline.ops[*write].acked());
        timeline.faults.felt().filter(|fault| fault.kills()).any(|kill| {
            acked.is_some_and(|acked| acked < kill.begin.to)
                && kill.end.is_some_and(|restart| restart.from < violation.span.to)
        })
    };
    let lost: Vec<&Violation> = losses.violations.iter().filter(spans_restart).collect();
    let writes = plural(lost.len(), "acknowledged write");
    let words = format!("was missing at least {writes} after a restart");
    Some((words, ShortestCounterexample::among(timeline, lost)?))
}

fn stale_reads(timeline: &Timeline, reads: &CheckedGuarantee) -> Option<Evidence> {
    let words =
        format!("is not linearizable: it served {}", plural(reads.violations.len(), "stale read"));
    let mut counterexample = ShortestCounterexample::among(timeline, &reads.violations)?;
    counterexample.explain(
        "The read began after the write had been acknowledged, but it returned an older state.",
    );
    Some((words, counterexample))
}

/// Finds registers that still lacked an acknowledged write at their final read.
fn lost_values(timeline: &Timeline, guarantee: &CheckedGuarantee) -> Option<Evidence> {
    let healed = timeline.faults.last_heal()?;
    let lost = guarantee.violations.iter().filter_map(|violation| {
        let is_response =
            |op: &ClientOp| op.key().as_str() == violation.key && op.acked().is_some();
        let last = timeline
            .ops
            .iter()
            .rposition(is_response)
            .map(OpIndex)
            .filter(|last| timeline.ops[*last].invoked > healed)?;
        let at_end = missed_write(timeline, last)?;
        // The first read that shows the loss is closer to its cause.
        let first = violation.culprit.and_then(|read| missed_write(timeline, read));
        let returned = |found: &Violation| found.culprit.map(|read| timeline.ops[read].operation);
        Some(first.filter(|first| returned(first) == returned(&at_end)).unwrap_or(at_end))
    });
    let lost: Vec<Violation> = lost.collect();
    let words = format!(
        "is not linearizable: it lost at least {}",
        plural(lost.len(), "acknowledged write")
    );
    let mut counterexample = ShortestCounterexample::among(timeline, &lost)?;
    counterexample.explain(
        "The acknowledged write was still missing when the key was read at the end of the run.",
    );
    Some((words, counterexample))
}

fn stale_values(timeline: &Timeline, guarantee: &CheckedGuarantee) -> Option<Evidence> {
    let stale = guarantee
        .violations
        .iter()
        .filter_map(|violation| missed_write(timeline, violation.culprit?));
    let stale: Vec<Violation> = stale.collect();
    let words =
        format!("is not linearizable: it served at least {}", plural(stale.len(), "stale read"));
    Some((words, ShortestCounterexample::among(timeline, &stale)?))
}

/// Returns the proof that a read of a register missed an acknowledged write, if it did. This relies
/// on the workload, which writes no value to a key twice.
fn missed_write(timeline: &Timeline, read: OpIndex) -> Option<Violation> {
    let reader = &timeline.ops[read];
    let Operation::Read { result: Some(result), .. } = reader.operation else { return None };
    let writes =
        || timeline.indexed_ops().filter(|(_, op)| op.key() == reader.key() && op.changes());
    let source = match result {
        ReadResult::Missing => None,
        ReadResult::Value(returned) => Some(writes().find(|(_, op)| {
            matches!(
                op.operation,
                Operation::Write { value, .. } | Operation::Cas { to: value, .. }
                    if value == returned
            )
        })?),
    };
    let written = source.map_or(Some(0), |(_, op)| op.acked())?;
    let (missed, _) = writes().rfind(|(_, op)| {
        op.invoked > written && op.acked().is_some_and(|acked| acked < reader.invoked)
    })?;
    let text =
        "the read began after the write had been acknowledged, but it returned an older state";
    Some(Violation::of_call(
        timeline,
        read,
        text,
        source.map(|(call, _)| call).into_iter().chain([missed]),
    ))
}

fn no_valid_order(timeline: &Timeline, guarantee: &CheckedGuarantee) -> Option<Evidence> {
    let counterexample = ShortestCounterexample::among(timeline, &guarantee.violations)?;
    let key = &counterexample.key;
    let words =
        format!("is not linearizable: no order of the requests for {key} explains their responses");
    Some((words, counterexample))
}

#[cfg(test)]
mod tests {
    use super::SYMPTOMS;

    #[test]
    fn every_guarantee_has_a_symptom() {
        for id in crate::guarantees::ids() {
            assert!(SYMPTOMS.iter().any(|symptom| symptom.guarantee == id), "add {id} to SYMPTOMS");
        }
    }
}
