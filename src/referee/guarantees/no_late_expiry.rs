//! A lease that is not kept alive expires on time, together with all its entries (protocol C5, A2).
//!
//! Each lease gets a deadline, and must be absent from any state that is provably more recent. A
//! lagging node or watcher shows an older state, so it proves nothing.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::{Span, ms, ns};
use crate::analysis::horizons::{DatedView, Horizons, fresh_grants};
use crate::analysis::leased::{self, EXPIRY_DELAY_NS, UsedLease, says_alive};
use crate::analysis::ops::OpIndex;
use crate::analysis::propagation::Propagation;
use crate::analysis::timeline::Timeline;
use crate::analysis::timers::LeaseTimers;
use crate::analysis::watches::{WatchedSlot, watchers};
use crate::analysis::words::{plural, seconds};
use crate::shared::faults::actions::ActionName;
use crate::shared::history::{Operation, RegisterResult};
use crate::shared::watched::{ChangeKind, WatcherEvent};

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::NoLateExpiry,
    title: "No lease expires late",
    rule: "One second after its TTL has elapsed, a lease and its entries are absent from every \
        response, server state and watch that is up to date. The TTL counts from the last \
        keep-alive, whether or not it got a response. With consensus, the TTL restarts with each \
        new leader and after a loss of quorum. Without consensus, it restarts when a server that \
        received a keep-alive dies or is partitioned away, and one more second is allowed.",
    case: ("expired lease", "expired leases"),
    applies: |run| run.capabilities.leases,
    guaranteed: |guarantees| guarantees.lease_ends,
    check,
};

/// Length of a gap between completed writes in which a leader could be re-elected, or lose its
/// quorum (protocol C16), without being observed.
const ELECTION_NS: u64 = 500_000_000;

/// A lease with the deadline by which it must have expired.
struct DueLease<'t> {
    lease: &'t UsedLease<'t>,
    deadline: u64,
    /// True if anything shows the state after the deadline.
    is_seen: bool,
    /// The first violation for each key.
    found: BTreeMap<&'t str, Violation>,
}

fn check(timeline: &Timeline) -> GuaranteeResult {
    let leases = leased::all(timeline);
    let elections = elections(timeline);
    let horizons = Horizons::of(timeline);
    let propagation = Propagation::of(timeline);
    let mut due = BTreeMap::new();
    for (id, lease) in &leases {
        let timers =
            (!timeline.one_order()).then(|| LeaseTimers::of(timeline, &propagation, lease));
        let deadline = timers
            .as_ref()
            .map_or_else(|| deadline(timeline, lease, &elections), LeaseTimers::deadline);
        let mut lease = DueLease { lease, deadline, is_seen: false, found: BTreeMap::new() };
        check_views(timeline, &horizons, timers.as_ref(), &mut lease);
        due.insert(*id, lease);
    }
    let mut result = GuaranteeResult::default();
    if timeline.one_order() {
        check_responses(timeline, &mut due);
        check_watchers(timeline, &mut due);
        result.skipped = elections;
    }
    result.skipped.extend(timeline.stalls.all());

    let mut unseen = 0;
    for DueLease { lease, is_seen, found, .. } in due.into_values() {
        let had_entries = lease.grants.iter().any(|leased| leased.given_up == u64::MAX);
        let ran_out = had_entries && !lease.may_be_revoked(u64::MAX, None);
        result.cases += usize::from((ran_out && is_seen) || !found.is_empty());
        unseen += usize::from(ran_out && !is_seen);
        result.violations.extend(found.into_values());
    }
    result.note = (unseen > 0).then(|| {
        format!("not checked: {} not observed after the expiry deadline", plural(unseen, "lease"))
    });
    result.untested_reason = Some("no lease had time to expire between the faults".to_owned());
    result
}

/// Returns the periods in which a new leader may have taken over, or no leader could commit.
fn elections(timeline: &Timeline) -> Vec<Span> {
    let mut spans = Vec::new();
    let mut named = HashMap::new();
    let mut leader = None;
    for seen in &timeline.views {
        let has_changed = named.insert(seen.node, seen.view.leader) != Some(seen.view.leader);
        // A node that rejoins learns of the current leader, which is not an election.
        if has_changed
            && seen
                .view
                .leader
                .is_some_and(|new| leader.replace(new) != Some(new) || new == seen.node)
        {
            spans.push(Span { from: seen.from.saturating_sub(ELECTION_NS), to: seen.at });
        }
    }
    // A leader that cannot commit may still serve reads and keep-alives (protocol C15).
    let acked = timeline.ops.iter().filter(|op| op.writes() && op.acked().is_some());
    let mut writes: Vec<Span> = acked.map(|op| op.span()).collect();
    writes.sort_unstable_by_key(|write| write.to);
    // A write proves only that a quorum has responded since its request. Its acknowledgement can
    // arrive in the middle of an outage, for example because a packet was retransmitted.
    let mut quorum_seen = 0;
    for pair in writes.windows(2) {
        quorum_seen = pair[0].from.max(quorum_seen);
        let gap = Span { from: quorum_seen, to: pair[1].to };
        if gap.len() > ELECTION_NS {
            spans.push(gap);
        }
    }
    // After the last write, there is no evidence of whether a fault has deposed the leader.
    let last = writes.last().map_or(0, |write| write.to);
    let election = ns(timeline.run.bounds.election);
    for fault in timeline.faults.felt() {
        let felt = fault.felt(timeline.run_end());
        if felt.to >= last {
            spans.push(Span { from: last, to: felt.to + election });
        }
        match fault.action {
            // Leadership can move to another node and back between two views.
            ActionName::Transfer => spans.extend([fault.begin].into_iter().chain(fault.end)),
            // An expiry is a write, so slow disks delay it too.
            ActionName::HangDisk | ActionName::SlowDisk => spans.push(felt),
            _ => {}
        }
    }
    spans.extend(
        timeline.stalls.all().iter().filter(|stall| stall.to > last && stall.len() > ELECTION_NS),
    );
    spans
}

/// Returns the time by which the lease must have expired in a system with consensus.
fn deadline(timeline: &Timeline, lease: &UsedLease, elections: &[Span]) -> u64 {
    let mut restarts: Vec<Span> = lease.restarts().iter().map(|restart| restart.span).collect();
    restarts.extend(elections);
    restarts.sort_unstable();
    let after = |since: u64| timeline.stalls.after(since, lease.history.ttl_ns + EXPIRY_DELAY_NS);
    let created = lease.calls.first().map_or(0, |(_, op)| op.invoked);
    restarts.iter().fold(after(created), |end, span| {
        if span.from <= end { end.max(after(span.to)) } else { end }
    })
}

impl<'t> DueLease<'t> {
    /// Records a violation because the lease or its entry was still visible at `at`. `how` is a
    /// clause that describes the evidence.
    fn report_violation(
        &mut self,
        timeline: &Timeline,
        key: &'t str,
        how: String,
        at: u64,
        call: Option<OpIndex>,
    ) {
        let lease = self.lease;
        let proof = self.lease.last_proof(self.deadline);
        let since = proof.map_or(0, |proof| timeline.ops[proof].invoked);
        let id = lease.id;
        let ttl = ms(lease.history.ttl_ns);
        let deadline = seconds(self.deadline);
        let text = format!(
            "{how} at {}, but lease {id} (TTL {ttl:.0} ms) should have expired by {deadline}",
            seconds(at)
        );
        let made = lease
            .grants
            .iter()
            .filter(|leased| leased.grant.key == key)
            .map(|leased| leased.grant.op);
        let violation =
            Violation::new(key, text, Span { from: since, to: at }, made.chain(proof).chain(call));
        self.found.entry(key).or_insert(Violation { culprit: call, ..violation });
    }
}

/// Checks each node's first view of the state after the deadline.
fn check_views(
    timeline: &Timeline,
    horizons: &Horizons,
    timers: Option<&LeaseTimers>,
    due: &mut DueLease,
) {
    let lease = due.lease;
    let deadline = due.deadline;
    let is_late = |view: &&DatedView| match timers {
        None => view.includes.values().any(|time| *time > deadline),
        Some(timers) => timers.are_over(
            view.seen.node,
            Span { from: view.seen.from, to: view.seen.at },
            Some(view),
            None,
        ),
    };
    for seen in horizons
        .after(deadline)
        .filter_map(|views| views.iter().find(is_late))
        .map(|view| view.seen)
    {
        due.is_seen = true;
        for (slot, owner) in entries(lease) {
            let is_shown = match slot.member {
                Some(member) => {
                    seen.view.groups.get(slot.key).is_some_and(|members| members.contains(member))
                }
                None => seen.view.names.get(slot.key).is_some_and(|(shown, _)| shown == owner),
            };
            if is_shown {
                due.report_violation(
                    timeline,
                    slot.key,
                    format!("server {} still showed {owner}", seen.node),
                    seen.at,
                    None,
                );
            }
        }
    }
}

/// Returns all entries that were requested under the lease, with or without a response. No owner
/// has two leases.
fn entries<'t>(lease: &UsedLease<'t>) -> BTreeSet<(WatchedSlot<'t>, &'t str)> {
    let asked = lease.calls.iter().filter_map(|(_, op)| match op.operation {
        Operation::Register { name, owner, .. } => {
            Some((WatchedSlot { key: name, member: None }, owner.as_str()))
        }
        Operation::Join { group, member, .. } => {
            Some((WatchedSlot { key: group, member: Some(member) }, member.as_str()))
        }
        _ => None,
    });
    asked.collect()
}

/// Checks the responses that have to show the latest state.
fn check_responses<'t>(timeline: &'t Timeline, due: &mut BTreeMap<&'t str, DueLease<'t>>) {
    let mut by_key: HashMap<&str, BTreeMap<&str, &str>> = HashMap::new();
    for (id, due) in due.iter() {
        for (slot, owner) in entries(due.lease) {
            by_key.entry(slot.key).or_default().insert(owner, *id);
        }
    }
    for (call, op) in timeline.indexed_ops() {
        let how = || format!("{} responded “{}”", op.server(), op.describe());
        let own = op.operation.lease().and_then(|id| due.get_mut(id));
        if let Some(due) =
            own.filter(|due| op.invoked > due.deadline && says_alive(op) == Some(true))
        {
            due.report_violation(timeline, due.lease.key_of(op), how(), op.span().to, Some(call));
        }
        let shown: Vec<&str> = match op.operation {
            operation if operation.is_read() && !timeline.run.guarantees.linearizable => continue,
            Operation::Whereis { result: Some(found), .. } => {
                found.owner.as_deref().into_iter().collect()
            }
            Operation::Members { result: Some(found), .. } => {
                found.members.iter().map(String::as_str).collect()
            }
            Operation::Register { result: Some(RegisterResult::Taken { owner, .. }), .. } => {
                vec![owner.as_str()]
            }
            _ => continue,
        };
        let key = op.key().as_str();
        for (owner, id) in by_key.get(key).into_iter().flatten() {
            let Some(due) = due.get_mut(id).filter(|due| op.invoked > due.deadline) else {
                continue;
            };
            due.is_seen = true;
            if shown.contains(owner) {
                due.report_violation(timeline, key, how(), op.span().to, Some(call));
            }
        }
    }
}

/// Finds watchers that receive a grant from after the deadline without having received the entry's
/// deletion.
fn check_watchers<'t>(timeline: &'t Timeline, due: &mut BTreeMap<&'t str, DueLease<'t>>) {
    let grants = fresh_grants(timeline);
    for watcher in watchers(timeline) {
        let mut standing = BTreeMap::new();
        for received in &watcher.events {
            let changes = match received.event {
                WatcherEvent::State { entries, .. } => {
                    standing.clear();
                    entries
                }
                WatcherEvent::Change { changes, .. } => changes,
                _ => continue,
            };
            let mut includes = 0;
            for change in changes {
                if change.kind != ChangeKind::Granted {
                    standing.remove(&WatchedSlot::of(change));
                    continue;
                }
                let grant = grants.get(&(change.key.as_str(), change.token.as_str()));
                includes = grant.map_or(0, |grant| grant.invoked).max(includes);
                standing.extend(
                    change
                        .lease
                        .as_deref()
                        .map(|id| (WatchedSlot::of(change), (id, &change.owner))),
                );
            }
            standing.retain(|slot, (id, owner)| {
                let Some(due) = due.get_mut(*id).filter(|due| includes > due.deadline) else {
                    return true;
                };
                due.report_violation(
                    timeline,
                    slot.key,
                    format!("{watcher} had not received the deletion of {owner}"),
                    received.at,
                    None,
                );
                false
            });
        }
    }
}

#[cfg(test)]
pub mod tests {
    use crate::analysis::faults::Span;
    use crate::analysis::grants::AckedGrant;
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::mutations::{Edit, Mutation, SECOND};
    use crate::guarantees::no_early_expiry::tests::{all_expired, keep_alive};
    use crate::guarantees::watch_exact::tests::drop_changes;
    use crate::shared::history::{EventKind, KeepAliveResult, Operation, View};

    /// Chooses an entry whose lease expired long before the last operation. Returns it with the
    /// period after the expiry.
    fn overdue<'a>(
        real: &'a Timeline,
        edit: &mut Edit,
        of_group: bool,
    ) -> Option<(&'a AckedGrant<'a>, Span)> {
        let last_call = real.names.all().map(|grant| grant.invoked).max()?;
        let places = all_expired(real, of_group).map(|(grant, lease)| (grant, lease.due()));
        let (grant, due) = edit.pick(places.filter(|(grant, due)| {
            let life = Span { from: grant.invoked, to: due + 2 * SECOND };
            let is_killed =
                real.faults.felt().any(|fault| fault.kills() && fault.felt(life.to).touches(life));
            due + 5 * SECOND < last_call && !is_killed
        }))?;
        Some((grant, Span { from: due, to: u64::MAX }))
    }

    fn show(view: &mut View, grant: &AckedGrant, of_group: bool) {
        match of_group {
            true => {
                view.groups.entry(grant.key.into()).or_default().insert(grant.owner.into());
            }
            false => {
                view.names.insert(grant.key.into(), (grant.owner.into(), grant.token.into()));
            }
        }
    }

    fn stay(real: &Timeline, edit: &mut Edit, of_group: bool) -> Option<String> {
        let (grant, after) = overdue(real, edit, of_group)?;
        edit.views(after).for_each(|view| show(view, grant, of_group));
        Some(grant.key.into())
    }

    /// Keeps all members visible for `time` after their leases should have expired. Returns the
    /// group with the most expiries, because an election can excuse some of them.
    fn linger(real: &Timeline, edit: &mut Edit, time: u64) -> Option<String> {
        for (grant, lease) in all_expired(real, true) {
            edit.views(Span { from: lease.due(), to: lease.due() + time })
                .for_each(|view| show(view, grant, true));
        }
        let groups = || all_expired(real, true).map(|(grant, _)| grant.key);
        groups().max_by_key(|group| groups().filter(|other| other == group).count()).map(Into::into)
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp,ap", "a name stays in the views", |real, edit| {
            stay(real, edit, false)
        }),
        Mutation::detected("cp,ap", "a member stays in the views", |real, edit| {
            stay(real, edit, true)
        }),
        Mutation::detected("cp,ap", "members stay two seconds too long", |real, edit| {
            linger(real, edit, 3 * SECOND)
        }),
        Mutation::detected("cp", "no watcher gets an expiry", |real, edit| {
            let (grant, _) = overdue(real, edit, true)?;
            drop_changes(edit, None, |change| change.kind.is_expiry());
            Some(grant.key.into())
        }),
        Mutation::detected(
            "cp",
            "a keep-alive finds a lease alive long after its time",
            |real, edit| {
                let (grant, _) = overdue(real, edit, true)?;
                let alive = KeepAliveResult::Alive { lost: Vec::new(), digest: None };
                edit.call(real.run_end(), 1, keep_alive(grant.lease?, alive));
                grant.lease.map(Into::into)
            },
        ),
        Mutation::harmless("cp,ap", "members stay for the allowed second", |real, edit| {
            linger(real, edit, SECOND)
        }),
        Mutation::harmless(
            "cp,ap",
            "a member stays while keep-alives get no response",
            |real, edit| {
                let (grant, after) = overdue(real, edit, true)?;
                for at in (after.from..real.run_end()).step_by(SECOND as usize) {
                    let indeterminate = Operation::KeepAlive {
                        lease: grant.lease?.into(),
                        seen: Vec::new(),
                        result: None,
                    };
                    edit.call(at, 1, indeterminate);
                    edit.events.last_mut()?.kind = EventKind::Info;
                }
                edit.views(after).for_each(|view| show(view, grant, true));
                Some(grant.key.into())
            },
        ),
        Mutation::harmless("cp,ap", "a member stays while the machine stalls", |real, edit| {
            let (grant, after) = overdue(real, edit, true)?;
            let stall = Span { from: after.from, to: after.from + 3 * SECOND };
            edit.stall(stall);
            edit.views(stall).for_each(|view| show(view, grant, true));
            Some(grant.key.into())
        }),
        Mutation::unknown("cp,ap", "nobody observes the leases", |_, edit| {
            edit.remove(|event| {
                event.operation.is_read() || matches!(event.operation, Operation::Register { .. })
            });
            Some(String::new())
        }),
    ];
}
