//! Reduces the violations of a run to the few problems that cause them.
//!
//! One bug usually violates several guarantees. A stale read looks like a lost write to the client
//! that gets it, and a lost write makes every later read look stale. A *symptom* is one way to
//! interpret a violated guarantee, and [`SYMPTOMS`] is ordered from causes to effects, and from
//! safety to liveness. The first symptom that a run shows becomes a *problem*, and absorbs the
//! violated guarantees that it explains. The remaining guarantees are matched with later symptoms.
//!
//! Invariant: each violated guarantee that the system claims belongs to exactly one problem. The
//! diagnosis changes no verdict.

use serde::Serialize;

use super::counterexample::ShortestCounterexample;
use super::evidence::{self, Evidence};
use crate::analysis::timeline::Timeline;
use crate::guarantees::GuaranteeId::*;
use crate::guarantees::{CheckedGuarantee, GuaranteeId, Verdict};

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

/// Returns the problems of a run, the most fundamental one first.
pub(super) fn problems(timeline: &Timeline, guarantees: &[CheckedGuarantee]) -> Vec<Problem> {
    let mut unexplained: Vec<&CheckedGuarantee> = guarantees
        .iter()
        .filter(|guarantee| guarantee.counts() && guarantee.verdict == Verdict::Violated)
        .collect();

    let mut problems = Vec::new();
    for symptom in SYMPTOMS {
        let position = unexplained.iter().position(|guarantee| guarantee.id == symptom.guarantee);
        let Some(position) = position else { continue };
        let Some(evidence) = symptom.find_evidence(timeline, unexplained[position]) else {
            continue;
        };
        let cause = unexplained.remove(position);

        // A guarantee that was violated only on other keys and at other times may have a cause of
        // its own, so it stays unexplained.
        let explainable = symptom.explains.concat();
        let consequences = unexplained
            .extract_if(.., |other| explainable.contains(&other.id) && are_related(cause, other));

        problems.push(Problem {
            guarantee: cause.id,
            title: cause.title,
            sentence: format!("{} {}.", timeline.run.header.system, evidence.words),
            counterexample: evidence.counterexample,
            consequences: consequences.map(|other| other.id).collect(),
        });
    }
    problems
}

/// Returns whether two guarantees were ever violated on the same key, or at the same time.
fn are_related(one: &CheckedGuarantee, other: &CheckedGuarantee) -> bool {
    if !one.keys().is_disjoint(&other.keys()) {
        return true;
    }
    one.violations.iter().any(|violation| {
        other.violations.iter().any(|other_violation| other_violation.span.touches(violation.span))
    })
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
    Checked(FindEvidence),
}

type FindEvidence = fn(&Timeline, &CheckedGuarantee) -> Option<Evidence>;

impl Symptom {
    const fn always(
        guarantee: GuaranteeId,
        words: &'static str,
        explains: &'static [&[GuaranteeId]],
    ) -> Self {
        Self { guarantee, wording: Wording::Always(words), explains }
    }

    const fn checked(
        guarantee: GuaranteeId,
        find: FindEvidence,
        explains: &'static [&[GuaranteeId]],
    ) -> Self {
        Self { guarantee, wording: Wording::Checked(find), explains }
    }

    fn find_evidence(&self, timeline: &Timeline, violated: &CheckedGuarantee) -> Option<Evidence> {
        match self.wording {
            Wording::Always(words) => {
                let counterexample = ShortestCounterexample::among(timeline, &violated.violations)?;
                Some(Evidence { words: words.to_owned(), counterexample })
            }
            Wording::Checked(find) => find(timeline, violated),
        }
    }
}

/// Guarantees that a wrong response to a read can violate.
const READS: &[GuaranteeId] = &[
    LinearizableNames,
    LinearizableGroups,
    LinearizableRegisters,
    FreshReads,
    Durable,
    WritesStayDone,
    GuardsHold,
    CheckpointsAdvance,
    WholeReads,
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

/// All symptoms, with causes before their effects. A guarantee can have several, from the most
/// specific to the most general.
const SYMPTOMS: &[Symptom] = &[
    Symptom::checked(NothingLost, evidence::split_commit, &[READS, STATE]),
    Symptom::checked(NothingLost, evidence::permanent_loss, &[READS, STATE]),
    Symptom::checked(NothingLost, evidence::loss_after_restart, &[READS, STATE]),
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
    Symptom::checked(FreshReads, evidence::stale_reads, &[READS]),
    Symptom::checked(LinearizableRegisters, evidence::lost_values, &[READS]),
    Symptom::checked(LinearizableRegisters, evidence::stale_values, &[READS]),
    Symptom::checked(LinearizableRegisters, evidence::no_valid_order, &[READS]),
    Symptom::checked(LinearizableNames, evidence::no_valid_order, &[READS]),
    Symptom::checked(LinearizableGroups, evidence::no_valid_order, &[READS]),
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
    Symptom::always(
        WritesStayDone,
        "contradicted a result that its client library had returned",
        &[],
    ),
    Symptom::always(GuardsHold, "applied a guarded write that it had to reject", &[]),
    Symptom::always(CheckpointsAdvance, "let a holder's checkpoint go back", &[]),
    Symptom::always(WholeReads, "showed a part of a transaction", &[]),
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
