//! Finds the grants that have definitely lost a conflict, but have no conflict record.
//!
//! Two overlapping grants do not prove a loss, because one may have been deleted before any server
//! knew both. Only two things are proof:
//!
//! - A *notice*: a server has notified the owner, or a watcher, that the grant has lost.
//! - A *replacement*: a server that knew the grant shows a competitor in its place, although
//!   neither a deletion nor the lease can have removed the grant.
//!
//! Records are kept in memory, so a proof counts only if its server cannot have been killed before
//! it had passed the record on.

use std::collections::BTreeMap;

use quorate_api::NodeId;

use super::contest::NameContest;
use crate::analysis::faults::Span;
use crate::analysis::knowledge::Basis;
use crate::analysis::observations::{Observation, Shown, ViewpointIndex};
use crate::analysis::ops::OpIndex;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::seconds;
use crate::guarantees::Violation;
use crate::shared::history::{Conflict, KeepAliveResult, Operation};
use crate::shared::watched::{ChangeKind, WatcherEvent};

/// Returns a violation for each grant of the name that has provably lost, and has no record.
pub(super) fn losers_without_record(
    contest: &NameContest,
    notices: &[LossNotice],
) -> Vec<Violation> {
    let entry = contest.knowledge.entry;
    let mut violations = Vec::new();
    for (grant, request) in entry.grants.iter().enumerate() {
        let Some(token) = request.token else { continue };
        if contest.records.contains_key(token) {
            continue;
        }

        let notice = notices
            .iter()
            .find(|notice| notice.token == token && is_remembered(contest, notice.node, notice.at));
        let proof = match notice {
            Some(notice) => Some(notice.to_proof(request.owner)),
            None => find_replacement(contest, grant),
        };
        let Some(proof) = proof else { continue };

        let loser = entry.describe(grant);
        let text = format!("{loser} has no conflict record, although {}", proof.text);
        let span = Span { from: request.span.from, to: proof.at };
        let calls = [request.call].into_iter().chain(proof.call);
        violations.push(Violation::new(entry.key, text, span, calls));
    }
    violations
}

/// Evidence that a grant has lost a conflict.
struct ProofOfLoss {
    /// A clause that describes the evidence.
    text: String,
    at: u64,
    /// The operation, if the evidence is a response.
    call: Option<OpIndex>,
}

/// A response or event in which a server says that a grant has lost a conflict.
pub(super) struct LossNotice<'t> {
    /// The loser's fencing token.
    token: &'t str,
    node: NodeId,
    at: u64,
    /// The keep-alive, or `None` if a watcher received the notice.
    call: Option<OpIndex>,
}

impl LossNotice<'_> {
    fn to_proof(&self, owner: &str) -> ProofOfLoss {
        let Self { node, at, call, .. } = *self;
        let recipient = if call.is_some() { owner } else { "a watcher" };
        let text = format!("server {node} told {recipient} at {} that it had lost", seconds(at));
        ProofOfLoss { text, at, call }
    }
}

/// Returns the notices of each name.
pub(super) fn loss_notices<'t>(timeline: &Timeline<'t>) -> BTreeMap<&'t str, Vec<LossNotice<'t>>> {
    let mut notices = BTreeMap::<&str, Vec<_>>::new();

    // An owner learns of its losses from the responses to its keep-alives.
    for (call, op) in timeline.indexed_ops() {
        let Operation::KeepAlive { result, .. } = op.operation else { continue };
        let Some(KeepAliveResult::Alive { lost, .. }) = result else { continue };
        let node = op.node.unwrap_or_default();
        for Conflict { name, loser: (_, token), .. } in lost {
            let notice = LossNotice { token, node, at: op.span().to, call: Some(call) };
            notices.entry(name).or_default().push(notice);
        }
    }

    // A watcher receives a change of the kind `Conflict`. The kind `Replaced` does not prove a
    // loss: if the winner had already been deleted, the entry comes back (protocol A5).
    for event in &timeline.run.events {
        let Operation::Watched(WatcherEvent::Change { changes, .. }) = &event.operation else {
            continue;
        };
        let node = event.node.unwrap_or_default();
        for change in changes.iter().filter(|change| change.kind == ChangeKind::Conflict) {
            let notice = LossNotice { token: &change.token, node, at: event.time, call: None };
            notices.entry(&change.key).or_default().push(notice);
        }
    }
    notices
}

/// Finds a server that knew the grant, and then showed a competitor that had replaced it.
fn find_replacement(contest: &NameContest, grant: usize) -> Option<ProofOfLoss> {
    let knowledge = &contest.knowledge;
    for (&viewpoint, known) in knowledge.known(grant) {
        for (observation, seen) in knowledge.seen_by(viewpoint) {
            let Some(look) = seen.after(known.at) else { continue };
            let shows_competitor = seen.is_own
                && matches!(seen.shown, Shown::Holder(..))
                && knowledge.may_be_shadowed(grant, observation, look);

            if shows_competitor && proves_loss(contest, grant, viewpoint, seen, look) {
                let shown = knowledge.entry.report(contest.timeline, seen, look);
                let text = format!("{shown} in its place");
                return Some(ProofOfLoss { text, at: look.to, call: seen.call });
            }
        }
    }
    None
}

/// Returns whether a server that showed a competitor during `look` proves that the grant must have
/// a record. `viewpoint` is that server's incarnation.
fn proves_loss(
    contest: &NameContest,
    grant: usize,
    viewpoint: ViewpointIndex,
    seen: &Observation,
    look: Span,
) -> bool {
    let NameContest { knowledge, propagation, .. } = contest;

    // From this time on, a deletion or the lease may explain the grant's absence.
    let excused_from = knowledge.excused_from(grant, seen.node, None);
    if look.to >= excused_from {
        return false;
    }

    // The server that created the grant writes the record, so it must not be killed either.
    let request = &knowledge.entry.grants[grant];
    if !is_remembered(contest, seen.node, look.to)
        || !is_remembered(contest, request.home, request.span.to.min(look.to))
    {
        return false;
    }

    // Until the conflict is resolved, the competitor merely hides the grant, and there is no record
    // yet. Any of three signs shows that it was resolved: the grant was later seen to be gone, the
    // run ended in this state, or the state lasted for twice the time that replication may take.
    let was_seen_gone = knowledge
        .gone(grant)
        .get(&viewpoint)
        .is_some_and(|gone| matches!(gone.basis, Basis::Observation(..)) && gone.at < excused_from);
    let is_final = seen.is_last_view()
        && contest.final_state == Some(seen.shown)
        && seen.last().to < excused_from;
    let resolved_by = propagation.settled(propagation.settled(look.to));
    let has_lasted = seen.after(resolved_by).is_some_and(|late| late.to < excused_from);
    was_seen_gone || is_final || has_lasted
}

/// Returns whether some server must still know at the end what `node` knew at the given time.
fn is_remembered(contest: &NameContest, node: NodeId, at: u64) -> bool {
    contest.propagation.kept_until(node, at) == u64::MAX
}
