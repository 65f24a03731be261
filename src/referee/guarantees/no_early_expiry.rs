//! A lease and its entries last for the TTL, counted from when the last request that proved the
//! lease alive was *sent* (protocol C5, A2).
//!
//! The holder of a lock relies on this to know that nobody else has the lock. With a TTL of two
//! seconds, this history is a violation:
//!
//! ```text
//! 1.0 s   alice, who holds job-1 under her lease, sends a keep-alive that succeeds
//! 2.5 s   bob is granted job-1, although the lease had to last until 3.0 s
//! ```
//!
//! The check collects every *sighting* of a lease: a response, a watch event or a view (a snapshot
//! of one node's state) that shows whether the lease or one of its entries exists. No sighting may
//! show an expiry while [`UsedLease::must_live`] says that the lease has to be alive.
//!
//! A correct system is not accused, because a server restarts the TTL only after the keep-alive was
//! sent, and a sighting counts only if it was over before the TTL. A sighting is also left out if a
//! revocation, a deletion or a lost conflict may explain it.

use std::collections::{BTreeMap, HashMap};

use quorate_api::NodeId;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::{Span, ms, ns};
use crate::analysis::grants::AckedGrant;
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

/// Evidence of whether a lease, or one of its entries, exists.
struct LeaseSighting<'t> {
    /// The name, group or lease under which a violation is reported.
    key: &'t str,
    span: Span,
    /// The node whose state was seen, or `None` if the sighting applies to all nodes.
    node: Option<NodeId>,
    /// The operation whose response is the sighting, or `None` for a watch event or a view.
    call: Option<OpIndex>,
    /// The operation that created the entry.
    granted_by: Option<OpIndex>,
    /// A clause that describes the evidence of expiry, or `None` if nothing had expired.
    expiry: Option<String>,
}

/// The acknowledged operations about each name and group, in the order of their invocations.
type AckedByKey<'t> = HashMap<ObjectKey<'t>, Vec<OpIndex>>;

fn check(timeline: &Timeline) -> GuaranteeResult {
    let horizons = Horizons::of(timeline);
    let mut acked_by_key = AckedByKey::new();
    for (call, op) in timeline.indexed_ops().filter(|(_, op)| op.acked().is_some()) {
        acked_by_key.entry(op.key()).or_default().push(call);
    }

    let mut result = GuaranteeResult::default();
    for lease in leased::all(timeline).values() {
        let mut is_case = false;
        let mut first_violation_by_key = BTreeMap::new();

        for sighting in sightings(timeline, &horizons, &acked_by_key, lease) {
            if lease.may_be_revoked(sighting.span.to, sighting.call) {
                continue;
            }

            // The proof is the creation or keep-alive whose TTL was still running. A lease that was
            // never seen within a TTL could not have been caught expiring, and is not a case.
            let Some(proof) = lease.must_live(sighting.node, sighting.span) else { continue };
            is_case = true;

            if let Some(expiry) = &sighting.expiry {
                first_violation_by_key
                    .entry(sighting.key)
                    .or_insert_with(|| violation(timeline, lease, &sighting, expiry, proof));
            }
        }

        result.cases += usize::from(is_case);
        result.violations.extend(first_violation_by_key.into_values());
    }
    result
}

/// Returns all sightings of a lease and of its entries, in the order in which they ended.
fn sightings<'t>(
    timeline: &Timeline,
    horizons: &Horizons,
    acked_by_key: &AckedByKey<'t>,
    lease: &UsedLease<'t>,
) -> Vec<LeaseSighting<'t>> {
    let mut sightings = in_lease_responses(lease);
    sightings.extend(in_watch_events(lease));

    for leased in &lease.grants {
        let mut of_entry = in_views(timeline, horizons, leased);
        of_entry.extend(in_entry_responses(timeline, &acked_by_key[&leased.key()], leased));

        // Once a client may have deleted the entry, its absence says nothing about the lease.
        of_entry.retain(|sighting| sighting.span.to < leased.given_up);
        sightings.extend(of_entry);
    }

    sightings.sort_by_key(|sighting| sighting.span.to);
    sightings
}

/// Returns the responses that say whether the lease itself is alive.
fn in_lease_responses<'t>(lease: &UsedLease<'t>) -> Vec<LeaseSighting<'t>> {
    let mut sightings = Vec::new();
    for (call, op) in &lease.calls {
        let Some(is_alive) = says_alive(op) else { continue };

        // Unlike "unknown lease", these responses claim that the lease is gone on all nodes.
        let is_final = matches!(
            op.operation,
            Operation::KeepAlive { result: Some(KeepAliveResult::Ended), .. }
                | Operation::Revoke { result: Some(EndResult::Before), .. }
        );
        sightings.push(LeaseSighting {
            key: lease.key_of(op),
            span: op.span(),
            node: if is_final { None } else { op.node },
            call: Some(*call),
            granted_by: None,
            expiry: if is_alive { None } else { Some(describe_response(op)) },
        });
    }
    sightings
}

/// Returns the watch events that report the expiry of one of the lease's entries.
fn in_watch_events<'t>(lease: &UsedLease<'t>) -> Vec<LeaseSighting<'t>> {
    let mut sightings = Vec::new();
    for (event, change) in &lease.expiries {
        let key = key_of(change);
        let expired = lease.grants.iter().find(|leased| leased.grant.key == key);
        let server = event.node.unwrap_or_default();
        sightings.push(LeaseSighting {
            key,
            span: Span::at(event.time),
            node: event.node,
            call: None,
            granted_by: expired.map(|leased| leased.grant.op),
            expiry: Some(format!("server {server} sent an expiry event to a watcher")),
        });
    }
    sightings
}

/// Returns each node's last view with the entry, and its first view without the entry.
fn in_views<'t>(
    timeline: &Timeline,
    horizons: &Horizons,
    leased: &LeasedGrant<'t>,
) -> Vec<LeaseSighting<'t>> {
    let grant = leased.grant;
    let mut sightings = Vec::new();
    for [with, without] in leased.last_seen(timeline, horizons) {
        let vanished = format!("server {} no longer showed {}", without.node, grant.owner);
        for (seen, expiry) in [(with, None), (without, Some(vanished))] {
            if may_have_lost_conflict(timeline, leased, seen.at) {
                continue;
            }
            sightings.push(LeaseSighting {
                key: grant.key,
                span: Span { from: seen.from, to: seen.at },
                node: Some(seen.node),
                call: None,
                granted_by: Some(grant.op),
                expiry,
            });
        }
    }
    sightings
}

/// Returns whether a competing grant may have won the name by the time `until`. Without consensus,
/// a race or a fault can admit such a grant.
fn may_have_lost_conflict(timeline: &Timeline, leased: &LeasedGrant, until: u64) -> bool {
    if timeline.one_order() || leased.of_group {
        return false;
    }

    // A competing grant from shortly before may not have reached the granting node yet.
    let grant = leased.grant;
    let race_from = grant.invoked.saturating_sub(ns(timeline.run.bounds.confirmation));
    let has_competitor = timeline.names.of(grant.key).iter().any(|other| {
        other.owner != grant.owner && other.acked >= race_from && other.invoked < until
    });

    // A registration without a response may take effect at any later time.
    let mut unacked = timeline.names.indeterminate(grant.key);
    has_competitor
        || unacked.any(|request| request.span.from < until)
        || !is_calm(timeline, Span { from: race_from, to: until })
}

/// Returns the responses among `calls` that say whether the entry still exists.
fn in_entry_responses<'t>(
    timeline: &Timeline,
    calls: &[OpIndex],
    leased: &LeasedGrant<'t>,
) -> Vec<LeaseSighting<'t>> {
    let grant = leased.grant;
    let guarantees = timeline.run.guarantees;
    let mut sightings = Vec::new();

    for call in calls.iter().copied() {
        // A response has to include the grant only if it is linearizable, and was requested later.
        let op = &timeline.ops[call];
        let is_linearizable =
            if op.operation.is_read() { guarantees.linearizable } else { guarantees.one_order };
        if !is_linearizable || op.invoked <= grant.acked {
            continue;
        }

        let expiry = match shows_grant(op, grant) {
            Some(true) => None,
            Some(false) => Some(format!("{} was gone when {}", grant.owner, describe_response(op))),
            None => continue,
        };
        sightings.push(LeaseSighting {
            key: grant.key,
            span: op.span(),
            node: None,
            call: Some(call),
            granted_by: Some(grant.op),
            expiry,
        });
    }
    sightings
}

/// Returns whether a response about the grant's key shows the grant, or `None` if it does not say.
fn shows_grant(op: &ClientOp, grant: &AckedGrant) -> Option<bool> {
    match op.operation {
        Operation::Whereis { result: Some(found), .. } => {
            Some(found.token.as_deref() == Some(grant.token))
        }
        Operation::Members { result: Some(found), .. } => Some(found.members.contains(grant.owner)),
        Operation::Register { result: Some(result), .. } => Some(result.token()? == grant.token),
        Operation::Renew { token, result: Some(result), .. } if token == grant.token => {
            Some(*result != RegisterResult::Stale)
        }
        _ => None,
    }
}

fn describe_response(op: &ClientOp) -> String {
    format!("{} responded “{}”", op.server(), op.describe())
}

/// Describes an expiry that was seen before the TTL of the operation `proof` had run out.
fn violation(
    timeline: &Timeline,
    lease: &UsedLease,
    sighting: &LeaseSighting,
    expiry: &str,
    proof: OpIndex,
) -> Violation {
    let span = Span { from: timeline.ops[proof].invoked, to: sighting.span.to };
    let at = seconds(span.to);
    let id = lease.id;
    let ttl = ms(lease.history.ttl_ns);
    let passed = ms(span.len());
    let text = format!(
        "{expiry} at {at}, only {passed:.0} ms after lease {id} was given a TTL of {ttl:.0} ms"
    );

    let calls = sighting.granted_by.into_iter().chain([proof]).chain(sighting.call);
    Violation { culprit: sighting.call, ..Violation::new(sighting.key, text, span, calls) }
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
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

    /// Chooses one of [`all_expired`].
    pub fn ran_out<'a>(real: &'a Timeline, edit: &mut Edit, of_group: bool) -> Option<Leased<'a>> {
        edit.pick(all_expired(real, of_group))
    }

    pub fn keep_alive(lease: &str, result: KeepAliveResult) -> Operation {
        Operation::KeepAlive { lease: lease.into(), seen: Vec::new(), result: Some(result) }
    }

    /// Returns a join under the lease, whose response says "no lease" if `no_lease` is set.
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
    /// running at its node. Returns the grant, its lease and that time.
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

    /// The node that responds, relative to the node that made the grant.
    #[derive(PartialEq)]
    enum Responder {
        Home,
        Other,
    }

    /// Adds a keep-alive with this result, while the lease must still be alive.
    fn respond(
        real: &Timeline,
        edit: &mut Edit,
        result: KeepAliveResult,
        responder: Responder,
    ) -> Option<String> {
        let is_home = responder == Responder::Home;
        let (grant, lease, at) = young(real, edit)?;
        let node =
            real.run.header.nodes.iter().find(|node| (grant.node == Some(**node)) == is_home)?;
        edit.call(at, *node, keep_alive(lease, result));
        Some(lease.into())
    }

    /// Adds a watch event in which the grant's node reports that the grant has expired.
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
            |real, edit| respond(real, edit, KeepAliveResult::Ended, Responder::Other),
        ),
        Mutation::detected(
            "cp,ap",
            "a node does not know the lease that it has created",
            |real, edit| respond(real, edit, KeepAliveResult::Unknown, Responder::Home),
        ),
        Mutation::detected("cp", "another node does not know a new lease", |real, edit| {
            respond(real, edit, KeepAliveResult::Unknown, Responder::Other)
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
