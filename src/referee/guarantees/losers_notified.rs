//! The owner of a leased grant learns from its keep-alives that it has lost a conflict (protocol
//! A6).

use std::collections::{BTreeMap, HashMap};

use quorate_api::NodeId;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::{Span, ns};
use crate::analysis::grants::AckedGrant;
use crate::analysis::ops::OpIndex;
use crate::analysis::propagation::Propagation;
use crate::analysis::timeline::{ObservedView, Timeline};
use crate::analysis::words::{plural, seconds};
use crate::shared::history::{Conflict, KeepAliveResult, Operation};
use crate::shared::watched::{ChangeKind, WatcherEvent};

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::LosersNotified,
    title: "The loser of a conflict is notified",
    rule: "A server that knows of a conflict reports it in every keep-alive response for the \
        loser's lease, until the loser acknowledges it. No other lease is notified.",
    case: ("loser", "losers"),
    applies: |run| run.guarantees.records && run.capabilities.conflicts && run.capabilities.leases,
    guaranteed: |guarantees| guarantees.records,
    check,
};

/// Evidence that a node had a loser's conflict record at some point within a span.
struct RecordAt {
    node: NodeId,
    by: Span,
    /// True if the node notified the loser, and false if it sent an event to a watcher.
    is_notice: bool,
}

fn check(timeline: &Timeline) -> GuaranteeResult {
    let propagation = Propagation::of(timeline);
    let reported = timeline.reports.iter().flat_map(|report| report.records);
    let records: BTreeMap<&str, &Conflict> =
        reported.map(|record| (record.id.as_str(), record)).collect();
    let mut result = GuaranteeResult::default();
    let mut unchecked = 0;
    let mut keep_alives: HashMap<&str, Vec<OpIndex>> = HashMap::new();
    let mut had = conflict_events(timeline);
    let mut misled = BTreeMap::new();
    for (call, op) in timeline.indexed_ops() {
        let Operation::KeepAlive { lease, .. } = op.operation else { continue };
        keep_alives.entry(lease).or_default().push(call);
        for record in lost(op.operation).unwrap_or_default() {
            had.entry(&record.loser.1).or_default().extend(op.node.map(|node| RecordAt {
                node,
                by: op.span(),
                is_notice: true,
            }));
            if let Some(text) = find_error(timeline, lease, record, &records) {
                let violation = Violation {
                    key: record.name.clone(),
                    ..Violation::of_call(timeline, call, text, [])
                };
                misled.entry((lease, &record.id)).or_insert(violation);
            }
        }
    }
    misled.into_values().for_each(|violation| result.add(Some(violation)));
    for record in records.values() {
        let Some(grant) = timeline.grant(&record.name, &record.loser.1) else { continue };
        let Some(lease) = grant.lease else { continue };
        let calls = keep_alives.get(lease).map_or(&[][..], Vec::as_slice);
        let had = had.get(grant.token).map_or(&[][..], Vec::as_slice);
        match check_loser(timeline, &propagation, record, grant, calls, had) {
            Some(violation) => result.add(violation),
            None => unchecked += 1,
        }
    }
    result.untested_reason =
        Some("no grant lost a conflict while its lease was kept alive".to_owned());
    result.note = (unchecked > 0).then(|| {
        format!(
            "not checked: {} that sent no keep-alive to a server that must have known of the \
             conflict",
            plural(unchecked, "loser")
        )
    });
    result
}

/// Returns the lost conflicts in a keep-alive response, or `None` unless the keep-alive succeeded.
fn lost(operation: &Operation) -> Option<&[Conflict]> {
    match operation {
        Operation::KeepAlive { result: Some(KeepAliveResult::Alive { lost, .. }), .. } => {
            Some(lost)
        }
        _ => None,
    }
}

/// Checks that one loser was notified. The outer `None` means that no keep-alive had to report the
/// loss.
fn check_loser(
    timeline: &Timeline,
    propagation: &Propagation,
    record: &Conflict,
    grant: &AckedGrant,
    keep_alives: &[OpIndex],
    had: &[RecordAt],
) -> Option<Option<Violation>> {
    let acknowledges = |call: &OpIndex| {
        matches!(
            timeline.ops[*call].operation,
            Operation::KeepAlive { seen, .. } if seen.contains(&record.id)
        )
    };
    let reports = |call: OpIndex| {
        lost(timeline.ops[call].operation).map(|lost| lost.iter().any(|lost| lost.id == record.id))
    };
    let dropped_at = dropped_everywhere_at(timeline, grant);
    let mut is_checked = false;
    let mut is_acknowledged = false;
    for call in keep_alives.iter().copied() {
        is_acknowledged |= acknowledges(&call);
        let op = &timeline.ops[call];
        let (Some(is_reported), Some(node)) = (reports(call), op.node) else { continue };
        // After the acknowledgement, a keep-alive counts as a case only if a missing notification
        // would have been detected. That requires evidence other than the notification itself.
        let knew = had.iter().filter(|had| !is_acknowledged || !had.is_notice).filter(
            |RecordAt { node: other, by, .. }| {
                let until_response = Span { from: by.from, to: op.span().to };
                let is_same_process =
                    *other == node && !timeline.faults.stopped_within(node, until_response);
                let kept_until = propagation.kept_until(*other, by.to);
                let is_due =
                    propagation.due(by.to, kept_until, node, 0).is_some_and(|due| due < op.invoked)
                        && propagation.is_calm(op.span(), &[node]);
                by.to < op.invoked && (is_same_process || is_due)
            },
        );
        // A watch starts from the current state, so it is possible that no watcher received the
        // event.
        let all_knew = dropped_at.filter(|at| {
            timeline.stalls.after(*at, ns(timeline.run.bounds.confirmation)) < op.invoked
                && timeline.faults.steady(Span { from: *at, to: op.span().to })
                && !timeline.faults.during(*at)
        });
        let Some(since) = knew.map(|had| had.by.to).chain(all_knew).min() else { continue };
        if !is_reported && !is_acknowledged {
            let loser = &record.loser.0;
            let since_text = seconds(since);
            let at = seconds(op.invoked);
            let text = format!(
                "{loser} had lost the name by {since_text}, but {} did not report that in a \
                 keep-alive response at {at}",
                op.server()
            );
            return Some(Some(Violation {
                key: record.name.clone(),
                ..Violation::of_call(timeline, call, text, [grant.op])
            }));
        }
        is_checked = true;
    }
    is_checked.then_some(None)
}

/// Returns which nodes sent a conflict event to a watcher and when, keyed by the loser's fencing
/// token.
fn conflict_events<'t>(timeline: &Timeline<'t>) -> HashMap<&'t str, Vec<RecordAt>> {
    let mut had: HashMap<&str, Vec<RecordAt>> = HashMap::new();
    for event in &timeline.run.events {
        let Operation::Watched(WatcherEvent::Change { changes, .. }) = &event.operation else {
            continue;
        };
        // A slow watcher may read what a process sent before it was killed.
        let Some(node) =
            event.node.filter(|node| !timeline.faults.stopped_within(*node, Span::at(event.time)))
        else {
            continue;
        };
        for change in changes.iter().filter(|change| change.kind == ChangeKind::Conflict) {
            had.entry(&change.token).or_default().push(RecordAt {
                node,
                by: Span::at(event.time),
                is_notice: false,
            });
        }
    }
    had
}

/// Returns when all nodes had been observed after the losing grant was last shown.
fn dropped_everywhere_at(timeline: &Timeline, grant: &AckedGrant) -> Option<u64> {
    let shows = |seen: &&ObservedView| {
        seen.view.names.get(grant.key).is_some_and(|(_, token)| token == grant.token)
    };
    let last = timeline.views[timeline.showing(grant.key)]
        .iter()
        .filter(shows)
        .map(|seen| seen.at)
        .max()?;
    let mut looked_at = BTreeMap::new();
    for seen in timeline.views_from(last) {
        looked_at.entry(seen.node).or_insert(seen.at);
        if looked_at.len() == timeline.run.header.nodes.len() {
            return looked_at.into_values().max();
        }
    }
    None
}

/// Describes the error in a notification to the lease, if there is one.
fn find_error(
    timeline: &Timeline,
    lease: &str,
    notice: &Conflict,
    records: &BTreeMap<&str, &Conflict>,
) -> Option<String> {
    let name = &notice.name;
    let (loser, token) = &notice.loser;
    let acked = timeline
        .names
        .of(name)
        .iter()
        .filter(|grant| grant.token == token)
        .map(|grant| (grant.owner, grant.lease));
    let indeterminate = timeline.names.indeterminate(name).map(|grant| (grant.owner, grant.lease));
    if !acked
        .chain(indeterminate)
        .any(|(owner, bound_to)| owner == loser && bound_to == Some(lease))
    {
        return Some(format!(
            "lease {lease} was notified that {loser} (token {token}) had lost, but that grant is \
             not attached to the lease"
        ));
    }
    // If two records are written concurrently, the earlier one is kept, and it may name a different
    // winner.
    let differs = records
        .get(notice.id.as_str())
        .is_some_and(|record| (&record.name, &record.loser) != (name, &notice.loser));
    let is_competitor = |owner: &str| owner == notice.winner.0 && owner != loser;
    let acked = timeline
        .names
        .of(name)
        .iter()
        .any(|grant| is_competitor(grant.owner) && grant.token == notice.winner.1);
    let is_asked =
        acked || timeline.names.indeterminate(name).any(|grant| is_competitor(grant.owner));
    match (differs, is_asked) {
        (true, _) => Some(format!(
            "record {} reached lease {lease} with a different loser from the one that the servers \
             recorded",
            notice.id
        )),
        (_, false) => Some(format!(
            "{loser} was told that it lost to {}, who had no such grant",
            notice.winner.0
        )),
        _ => None,
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::guarantees::entry_edits::*;
    use crate::guarantees::mutations::{Edit, Mutation, SECOND};
    use crate::shared::history::EventKind;

    fn keep_alive(lease: &str, seen: Vec<String>, lost: Vec<Conflict>) -> Operation {
        Operation::KeepAlive {
            lease: lease.into(),
            seen,
            result: Some(KeepAliveResult::Alive { lost, digest: None }),
        }
    }

    /// Chooses a notice, and returns its lease, its node, the time of its response and its record.
    fn notice<'t>(
        real: &'t Timeline<'t>,
        edit: &mut Edit,
    ) -> Option<(&'t str, NodeId, u64, &'t Conflict)> {
        let (op, record) = edit.pick(notices(real))?;
        let Operation::KeepAlive { lease, .. } = op.operation else { return None };
        Some((lease, op.node?, op.ended?, record))
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("ap", "a loser is never notified", |real, edit| {
            let (lease, node, _, record) = notice(real, edit)?;
            for event in &mut edit.events {
                if let Operation::KeepAlive { seen, result, .. } = &mut event.operation {
                    seen.retain(|id| *id != record.id);
                    if let Some(KeepAliveResult::Alive { lost, .. }) = result {
                        lost.retain(|lost| lost != record);
                    }
                }
            }
            edit.call(real.run_end() + SECOND, node, keep_alive(lease, Vec::new(), Vec::new()));
            Some(record.name.clone())
        }),
        Mutation::detected(
            "ap",
            "a notice is not repeated, although it was not acknowledged",
            |real, edit| {
                let (lease, node, at, record) = notice(real, edit)?;
                edit.call(at + 1, node, keep_alive(lease, Vec::new(), Vec::new()));
                Some(record.name.clone())
            },
        ),
        Mutation::detected("ap", "another lease is notified", |real, edit| {
            let (_, node, at, record) = notice(real, edit)?;
            edit.call(at + 1, node, keep_alive("bystander", Vec::new(), vec![record.clone()]));
            Some(record.name.clone())
        }),
        Mutation::detected("ap", "a notice names a winner that never registered", |real, edit| {
            let (lease, node, at, record) = notice(real, edit)?;
            let untrue = Conflict { winner: ("intruder".into(), "9".into()), ..record.clone() };
            edit.call(at + 1, node, keep_alive(lease, Vec::new(), vec![untrue]));
            Some(record.name.clone())
        }),
        Mutation::harmless("ap", "a notice is repeated", |real, edit| {
            let (op, record) = edit.pick(notices(real))?;
            edit.call(op.ended? + 1, op.node?, op.operation.clone());
            Some(record.name.clone())
        }),
        Mutation::harmless("ap", "the response with a notice is lost", |real, edit| {
            let (op, record) = edit.pick(notices(real))?;
            edit.remove_response(op, EventKind::Info);
            edit.call(op.ended? + 1, op.node?, op.operation.clone());
            Some(record.name.clone())
        }),
        Mutation::unknown("ap", "no lease is kept alive", |_, edit| {
            edit.remove(|event| matches!(event.operation, Operation::KeepAlive { .. }));
            Some(String::new())
        }),
    ];
}
