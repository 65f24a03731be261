//! A lease and its entries last for the TTL, counted from when the last request that proved the
//! lease alive was *sent* (protocol C5, A2).
//!
//! An early expiry can show up in a response, a watch event, a node's view, or a grant to a
//! competing client.

use std::collections::{BTreeMap, HashMap};

use quorate_api::NodeId;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::{Span, ms, ns};
use crate::analysis::horizons::{Horizons, is_calm};
use crate::analysis::leased::{self, LeasedGrant, UsedLease, says_alive};
use crate::analysis::ops::{ClientOp, OpIndex};
use crate::analysis::timeline::Timeline;
use crate::analysis::watches::key_of;
use crate::analysis::words::seconds;
use crate::shared::history::{EndResult, KeepAliveResult, ObjectKey, Operation, RegisterResult};

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::NoEarlyExpiry,
    title: "No lease expires early",
    rule: "A lease and its entries last for one TTL after the last successful keep-alive was sent. \
        Until then, no response, watch event or server state shows them as expired. Without \
        consensus, a server only has to honour keep-alives sent to other servers if no fault \
        interfered.",
    case: ("lease", "leases"),
    applies: |run| run.capabilities.leases,
    guaranteed: |guarantees| guarantees.lease_lives,
    check,
};

/// An observation of whether a lease, or one of its entries, exists.
struct Look<'t> {
    key: &'t str,
    span: Span,
    /// `None` if the observation applies to all nodes.
    node: Option<NodeId>,
    call: Option<OpIndex>,
    /// The operation that made the entry.
    granted_by: Option<OpIndex>,
    /// A clause that describes the evidence of expiry, or `None` if nothing had expired.
    end: Option<String>,
}

fn check(timeline: &Timeline) -> GuaranteeResult {
    let horizons = Horizons::of(timeline);
    let mut by_key: HashMap<ObjectKey, Vec<OpIndex>> = HashMap::new();
    for (call, op) in timeline.indexed_ops().filter(|(_, op)| op.acked().is_some()) {
        by_key.entry(op.key()).or_default().push(call);
    }
    let mut result = GuaranteeResult::default();
    for lease in leased::all(timeline).values() {
        let mut looks: Vec<Look> = responses(lease).chain(events(lease)).collect();
        for leased in &lease.grants {
            let of_entry = views(timeline, &horizons, leased).into_iter().chain(reads(
                timeline,
                &by_key[&leased.key()],
                leased,
            ));
            looks.extend(of_entry.filter(|look| look.span.to < leased.given_up));
        }
        looks.sort_by_key(|look| look.span.to);
        let mut is_case = false;
        let mut found = BTreeMap::new();
        for look in looks.iter().filter(|look| !lease.may_be_revoked(look.span.to, look.call)) {
            let Some(proof) = lease.must_live(look.node, look.span) else { continue };
            is_case = true;
            if let Some(end) = &look.end {
                found
                    .entry(look.key)
                    .or_insert_with(|| violation(timeline, lease, look, end, proof));
            }
        }
        result.cases += usize::from(is_case);
        result.violations.extend(found.into_values());
    }
    result
}

fn violation(
    timeline: &Timeline,
    lease: &UsedLease,
    look: &Look,
    end: &str,
    proof: OpIndex,
) -> Violation {
    let span = Span { from: timeline.ops[proof].invoked, to: look.span.to };
    let at = seconds(span.to);
    let id = lease.id;
    let ttl = ms(lease.history.ttl_ns);
    let passed = ms(span.len());
    let text = format!(
        "{end} at {at}, only {passed:.0} ms after lease {id} was given a TTL of {ttl:.0} ms"
    );
    let calls = look.granted_by.into_iter().chain([proof]).chain(look.call);
    Violation { culprit: look.call, ..Violation::new(look.key, text, span, calls) }
}

fn describe_response(op: &ClientOp) -> String {
    format!("{} responded “{}”", op.server(), op.describe())
}

/// Returns the responses that reveal whether the lease is alive.
fn responses<'t>(lease: &UsedLease<'t>) -> impl Iterator<Item = Look<'t>> {
    lease.calls.iter().filter_map(|(call, op)| {
        let end = (!says_alive(op)?).then(|| describe_response(op));
        // Unlike "unknown lease", these responses claim that the lease is gone on all nodes.
        let is_final = matches!(
            op.operation,
            Operation::KeepAlive { result: Some(KeepAliveResult::Ended), .. }
                | Operation::Revoke { result: Some(EndResult::Before), .. }
        );
        let node = if is_final { None } else { op.node };
        Some(Look {
            key: lease.key_of(op),
            span: op.span(),
            node,
            call: Some(*call),
            granted_by: None,
            end,
        })
    })
}

fn events<'t>(lease: &UsedLease<'t>) -> impl Iterator<Item = Look<'t>> {
    lease.expiries.iter().map(|(event, change)| {
        let key = key_of(change);
        let end = Some(format!(
            "server {} sent an expiry event to a watcher",
            event.node.unwrap_or_default()
        ));
        let granted_by = lease
            .grants
            .iter()
            .find(|leased| leased.grant.key == key)
            .map(|leased| leased.grant.op);
        Look { key, span: Span::at(event.time), node: event.node, call: None, granted_by, end }
    })
}

/// Returns each node's last view with the entry, and the one after it.
fn views<'t>(timeline: &Timeline, horizons: &Horizons, leased: &LeasedGrant<'t>) -> Vec<Look<'t>> {
    let grant = leased.grant;
    // Without consensus, a fault or a race can admit a competing grant, which may win the name.
    let may_lose = |until: u64| {
        let race = grant.invoked.saturating_sub(ns(timeline.run.bounds.confirmation));
        let competitors = timeline
            .names
            .of(grant.key)
            .iter()
            .filter(|competitor| competitor.owner != grant.owner);
        let indeterminate =
            timeline.names.indeterminate(grant.key).map(|competitor| competitor.span.from);
        let mut asked = competitors
            .filter(|competitor| competitor.acked >= race)
            .map(|competitor| competitor.invoked)
            .chain(indeterminate);
        asked.any(|invoked| invoked < until) || !is_calm(timeline, Span { from: race, to: until })
    };
    let mut looks = Vec::new();
    for [with, next] in leased.last_seen(timeline, horizons) {
        let end = format!("server {} no longer showed {}", next.node, grant.owner);
        for (seen, end) in [(with, None), (next, Some(end))] {
            if timeline.one_order() || leased.of_group || !may_lose(seen.at) {
                let span = Span { from: seen.from, to: seen.at };
                looks.push(Look {
                    key: grant.key,
                    span,
                    node: Some(seen.node),
                    call: None,
                    granted_by: Some(grant.op),
                    end,
                });
            }
        }
    }
    looks
}

/// Returns the responses about the entry's key that have to show the latest state.
fn reads<'t>(timeline: &Timeline, calls: &[OpIndex], leased: &LeasedGrant<'t>) -> Vec<Look<'t>> {
    let grant = leased.grant;
    let guarantees = timeline.run.guarantees;
    let later = calls
        .iter()
        .map(|call| (*call, &timeline.ops[*call]))
        .filter(|(_, op)| op.invoked > grant.acked);
    let ordered = later.filter(|(_, op)| {
        if op.operation.is_read() { guarantees.linearizable } else { guarantees.one_order }
    });
    let looks = ordered.filter_map(|(call, op)| {
        let is_there = match op.operation {
            Operation::Whereis { result: Some(found), .. } => {
                found.token.as_deref() == Some(grant.token)
            }
            Operation::Members { result: Some(found), .. } => found.members.contains(grant.owner),
            Operation::Register { result: Some(result), .. } => result.token()? == grant.token,
            Operation::Renew { token, result: Some(result), .. } if token == grant.token => {
                *result != RegisterResult::Stale
            }
            _ => return None,
        };
        let end =
            (!is_there).then(|| format!("{} was gone when {}", grant.owner, describe_response(op)));
        Some(Look {
            key: grant.key,
            span: op.span(),
            node: None,
            call: Some(call),
            granted_by: Some(grant.op),
            end,
        })
    });
    looks.collect()
}

#[cfg(test)]
pub mod tests {
    use crate::analysis::faults::Span;
    use crate::analysis::grants::AckedGrant;
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::mutations::{Edit, MS, Mutation};
    use crate::shared::history::{
        JoinResult, KeepAliveResult, Operation, Process, RegisterResult, View,
    };
    use crate::shared::leases::LeaseHistory;
    use crate::shared::watched::{ChangeKind, WatchedChange, WatcherEvent};

    pub type Leased<'a> = (&'a AckedGrant<'a>, &'a LeaseHistory);

    /// Returns the names or memberships that were deleted only by the expiry of their leases.
    pub fn all_expired<'a>(real: &'a Timeline, of_group: bool) -> impl Iterator<Item = Leased<'a>> {
        let grants = if of_group { &real.groups } else { &real.names };
        let leased = grants.all().filter_map(|grant| Some((grant, real.leases.get(grant.lease?)?)));
        leased.filter(move |(grant, lease)| {
            let is_alone =
                grants.of(grant.key).iter().filter(|other| other.owner == grant.owner).count() == 1;
            let is_kept = grants.given_up_at(grant).is_none_or(|at| at >= lease.due())
                && lease.revoked.is_none();
            let is_plain = lease.doubtful.is_empty() && lease.certain().len() == 1 && grant.fresh;
            is_alone
                && is_kept
                && is_plain
                && grant.acked + 100 * MS < lease.due()
                && lease.due() < real.run_end()
        })
    }

    pub fn ran_out<'a>(real: &'a Timeline, edit: &mut Edit, of_group: bool) -> Option<Leased<'a>> {
        edit.pick(all_expired(real, of_group))
    }

    pub fn keep_alive(lease: &str, result: KeepAliveResult) -> Operation {
        Operation::KeepAlive { lease: lease.into(), seen: Vec::new(), result: Some(result) }
    }

    pub fn join(lease: &str, no_lease: bool) -> Operation {
        let result =
            Some(JoinResult { token: "0".into(), new: !no_lease, no_lease, revision: None });
        Operation::Join {
            group: "new-group".into(),
            member: lease.into(),
            lease: Some(lease.into()),
            result,
        }
    }

    /// Grants the same name to a new owner.
    pub fn grant_to_competitor(
        edit: &mut Edit,
        grant: &AckedGrant,
        at: u64,
        token: &str,
    ) -> Option<String> {
        let name = grant.key.to_owned();
        let result = Some(RegisterResult::granted(token.to_owned()));
        edit.call(
            at,
            1,
            Operation::Register { name, owner: "rival".to_owned(), lease: None, result },
        );
        Some(grant.key.into())
    }

    /// Chooses a grant just after its acknowledgement, while the lease's initial TTL is still
    /// running at its node.
    fn young<'a>(
        real: &'a Timeline,
        edit: &mut Edit,
    ) -> Option<(&'a AckedGrant<'a>, &'a str, u64)> {
        let is_young = |(grant, lease): &Leased| {
            let life = Span { from: lease.proofs[0].sent, to: grant.acked + MS };
            life.len() < lease.ttl_ns / 2 && !real.faults.stopped_within(grant.node.unwrap(), life)
        };
        let (grant, _) = edit.pick(all_expired(real, true).filter(is_young))?;
        Some((grant, grant.lease?, grant.acked + MS))
    }

    fn respond(
        real: &Timeline,
        edit: &mut Edit,
        result: KeepAliveResult,
        is_home: bool,
    ) -> Option<String> {
        let (grant, lease, at) = young(real, edit)?;
        let node =
            real.run.header.nodes.iter().find(|node| (grant.node == Some(**node)) == is_home)?;
        edit.call(at, *node, keep_alive(lease, result));
        Some(lease.into())
    }

    fn expiry_event(edit: &mut Edit, grant: &AckedGrant, at: u64) -> Option<String> {
        let key = grant.key.into();
        let lease = grant.lease.map(Into::into);
        let changes =
            vec![WatchedChange { key, lease, ..WatchedChange::of_kind(ChangeKind::Expired) }];
        let event = Operation::Watched(WatcherEvent::Change { revision: None, changes });
        edit.add(at, Process::Watcher(0), grant.node, event);
        Some(grant.key.into())
    }

    /// Removes an entry from its node's views, while that node's own timer still keeps the lease
    /// alive.
    fn vanish(real: &Timeline, edit: &mut Edit, of_group: bool) -> Option<String> {
        let places = all_expired(real, of_group).filter_map(|(grant, lease)| {
            let life = Span {
                from: lease.proofs[0].sent,
                to: lease.proofs[0].sent + lease.ttl_ns - 2 * MS,
            };
            let shows = |view: &View| match of_group {
                true => {
                    view.groups.get(grant.key).is_some_and(|members| members.contains(grant.owner))
                }
                false => view.names.get(grant.key).is_some_and(|(owner, _)| owner == grant.owner),
            };
            let mut views = real
                .views_from(grant.acked)
                .filter(|seen| Some(seen.node) == grant.node && shows(seen.view));
            let second = views
                .nth(1)
                .filter(|seen| seen.at < life.to && !real.faults.stopped_within(seen.node, life))?;
            Some((grant, second))
        });
        let (grant, seen) = edit.pick(places)?;
        for view in
            edit.views(Span { from: seen.at, to: u64::MAX }).filter(|view| view.node == seen.node)
        {
            view.names.remove(grant.key);
            view.groups.remove(grant.key);
        }
        Some(grant.key.into())
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected(
            "cp,ap",
            "any node says that a live lease has been deleted",
            |real, edit| respond(real, edit, KeepAliveResult::Ended, false),
        ),
        Mutation::detected(
            "cp,ap",
            "a node does not know the lease that it has created",
            |real, edit| respond(real, edit, KeepAliveResult::Unknown, true),
        ),
        Mutation::detected("cp", "another node does not know a new lease", |real, edit| {
            respond(real, edit, KeepAliveResult::Unknown, false)
        }),
        Mutation::detected("cp,ap", "a join under a live lease is rejected", |real, edit| {
            let (grant, lease, at) = young(real, edit)?;
            edit.call(at, grant.node?, join(lease, true));
            Some("new-group".into())
        }),
        Mutation::detected("cp,ap", "a watcher is told of an expiry too early", |real, edit| {
            let (grant, _, at) = young(real, edit)?;
            expiry_event(edit, grant, at)
        }),
        Mutation::detected("cp,ap", "a member vanishes from the views", |real, edit| {
            vanish(real, edit, true)
        }),
        Mutation::detected("cp", "a name vanishes from the views", |real, edit| {
            vanish(real, edit, false)
        }),
        Mutation::detected(
            "cp",
            "a competitor gets the name just before the lease may expire",
            |real, edit| {
                let (grant, lease) = ran_out(real, edit, false)?;
                grant_to_competitor(edit, grant, lease.due() - 2 * MS, "0")
            },
        ),
        Mutation::harmless(
            "cp",
            "a competitor gets the name when the lease may expire",
            |real, edit| {
                let (grant, lease) = ran_out(real, edit, false)?;
                grant_to_competitor(edit, grant, lease.due(), "0")
            },
        ),
        Mutation::harmless("cp,ap", "a watcher is told of an expiry on time", |real, edit| {
            let (grant, lease) = ran_out(real, edit, true)?;
            expiry_event(edit, grant, lease.due())
        }),
        Mutation::harmless("ap", "another node has not heard of a new lease", |real, edit| {
            let (id, lease) =
                edit.pick(real.leases.iter().filter(|(_, lease)| !lease.proofs.is_empty()))?;
            let home = real.run.events[lease.created_at].node;
            let other = real.run.header.nodes.iter().find(|node| home != Some(**node))?;
            edit.call(lease.proofs[0].acked + MS, *other, keep_alive(id, KeepAliveResult::Unknown));
            Some(id.to_string())
        }),
        Mutation::unknown("cp,ap", "no lease is used", |_, edit| {
            edit.remove(|event| event.operation.lease().is_some());
            Some(String::new())
        }),
    ];
}
