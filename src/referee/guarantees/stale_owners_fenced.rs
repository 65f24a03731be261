//! An end-to-end check of fencing: a resource that compares fencing tokens rejects former owners,
//! and only those.
//!
//! The workload simulates a resource for each name. Owners write to the resource with their fencing
//! token, and the resource rejects any fencing token below the highest that it has seen.
//!
//! For example, Alice owns `job-1` with fencing token 7, and pauses before her first write until
//! her lease expires. Bob is then granted the name with fencing token 5, and writes. Two violations
//! can follow: the resource accepts Alice's late write, and then rejects Bob, the rightful owner.
//!
//! The check cannot accuse a correct system. An owner counts as *later* only if it requested its
//! grant after the other grant was acknowledged, so its fencing token must be higher. An owner
//! counts as *sure* only while nothing can have released its name, so no later owner can exist.

use std::collections::{BTreeMap, HashMap};

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
use crate::analysis::grants::AckedGrant;
use crate::analysis::leased::{self, UsedLease};
use crate::analysis::timeline::Timeline;
use crate::analysis::words::{plural, seconds};
use crate::shared::history::{HistoryEvent, Operation};

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::StaleOwnersFenced,
    title: "Former owners are fenced off",
    rule: "Owners write to a resource that rejects any fencing token lower than the highest that \
        it has seen. Once a later owner has written, the resource rejects every former owner. It \
        never rejects an owner who is sure that it still holds the name.",
    case: ("late write", "late writes"),
    applies: |run| run.capabilities.tokens && run.capabilities.leases,
    guaranteed: |guarantees| guarantees.one_order,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    let leases = leased::all(timeline);

    let mut result = GuaranteeResult::default();
    let mut other_writes = 0;
    // For each name, the most recently requested grant under which a write was accepted.
    let mut latest_writers: HashMap<&str, &AckedGrant> = HashMap::new();
    for event in &timeline.run.events {
        let Some(write) = ResourceWrite::of(timeline, event) else { continue };
        let grant = write.grant;
        let latest = latest_writers.get(grant.key).copied();

        if !write.is_accepted && write.is_owner_sure(timeline, &leases) {
            result.add(Some(write.wrongly_rejected(&leases)));
        } else if let Some(later) = latest
            && is_later_owner(later, grant)
        {
            result.cases += 1;
            if write.is_accepted {
                result.violations.push(write.wrongly_accepted(later));
            }
        } else {
            other_writes += 1;
        }

        if write.is_accepted && latest.is_none_or(|latest| latest.invoked < grant.invoked) {
            latest_writers.insert(grant.key, grant);
        }
    }

    result.untested_reason = Some("no former owner wrote after a later one".to_owned());
    if other_writes > 0 {
        let writes = plural(other_writes, "other write");
        result.note = Some(format!("{writes} did not follow a write by a later owner"));
    }
    result
}

/// Returns whether `later` is another owner's grant, and was definitely created after `earlier`.
fn is_later_owner(later: &AckedGrant, earlier: &AckedGrant) -> bool {
    // A grant that is not fresh was created by an earlier request, whose response was lost.
    later.fresh && later.owner != earlier.owner && earlier.acked < later.invoked
}

/// An owner's write to the resource that its name guards.
struct ResourceWrite<'t> {
    /// The grant whose fencing token the write carried.
    grant: &'t AckedGrant<'t>,
    at: u64,
    is_accepted: bool,
    /// The highest fencing token that the resource had seen before.
    highest_token: Option<&'t str>,
}

impl<'t> ResourceWrite<'t> {
    /// Returns `None` unless the event is a write under an acknowledged grant.
    fn of(timeline: &'t Timeline, event: &'t HistoryEvent) -> Option<Self> {
        let Operation::GuardedWrite { name, owner, token, accepted, greatest } = &event.operation
        else {
            return None;
        };
        let grants = timeline.names.of(name);
        let grant = grants.iter().find(|grant| grant.owner == owner && grant.token == token)?;
        let highest_token = greatest.as_deref();
        Some(Self { grant, at: event.time, is_accepted: *accepted, highest_token })
    }

    fn is_owner_sure(&self, timeline: &Timeline, leases: &BTreeMap<&str, UsedLease>) -> bool {
        let sure = leased::certain(timeline, leases, self.grant);
        sure.iter().any(|span| span.touches(Span::at(self.at)))
    }

    fn wrongly_rejected(&self, leases: &BTreeMap<&str, UsedLease>) -> Violation {
        let AckedGrant { key, owner, token, lease, op, acked, .. } = *self.grant;
        let text = format!(
            "{owner} was sure that it owned the name at {}, but its fencing token {token} was \
             rejected because the resource had seen {}",
            seconds(self.at),
            self.highest_token.unwrap_or("none")
        );

        let last_alive = lease.and_then(|id| leases.get(id)?.last_proof(self.at));
        let calls = last_alive.into_iter().chain([op]);
        Violation::new(key, text, Span { from: acked, to: self.at }, calls)
    }

    fn wrongly_accepted(&self, later: &AckedGrant) -> Violation {
        let AckedGrant { key, owner, token, op, acked, .. } = *self.grant;
        let text = format!(
            "{owner} wrote with fencing token {token} at {}, after the later owner {} had written",
            seconds(self.at),
            later.owner
        );
        Violation::new(key, text, Span { from: acked, to: self.at }, [op, later.op])
    }
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
#[cfg(test)]
pub mod tests {
    use crate::analysis::grants::AckedGrant;
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::mutations::{Edit, MS, Mutation};
    use crate::guarantees::no_early_expiry::tests::ran_out;
    use crate::shared::history::{Operation, Process};

    fn write(edit: &mut Edit, grant: &AckedGrant, at: u64, accepted: bool) -> Option<String> {
        let name = grant.key.into();
        let owner = grant.owner.into();
        let token = grant.token.into();
        edit.add(
            at,
            Process::Resource,
            None,
            Operation::GuardedWrite { name, owner, token, accepted, greatest: None },
        );
        Some(grant.key.into())
    }

    /// Lets an owner write after the next owner has written.
    fn late_write(real: &Timeline, edit: &mut Edit, accepted: bool) -> Option<String> {
        let pairs = real.names.keys().flat_map(|name| real.names.of(name).windows(2));
        let is_pair = |pair: &&[AckedGrant]| {
            pair[0].owner != pair[1].owner && pair[0].acked < pair[1].invoked
        };
        let pair = edit.pick(pairs.filter(is_pair).filter(|pair| pair[1].fresh))?;
        write(edit, &pair[1], pair[1].acked + 1, true);
        write(edit, &pair[0], pair[1].acked + 2, accepted)
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp", "a former owner's write is accepted", |real, edit| {
            late_write(real, edit, true)
        }),
        Mutation::detected(
            "cp",
            "an owner is rejected before its lease may expire",
            |real, edit| {
                let (grant, lease) = ran_out(real, edit, false)?;
                write(edit, grant, lease.due() - MS, false)
            },
        ),
        Mutation::harmless("cp", "a former owner's write is rejected", |real, edit| {
            late_write(real, edit, false)
        }),
        Mutation::harmless("cp", "an owner is rejected when its lease may expire", |real, edit| {
            let (grant, lease) = ran_out(real, edit, false)?;
            write(edit, grant, lease.due() + 2 * MS, false)
        }),
        Mutation::unknown("cp", "no former owner writes late", |_, edit| {
            edit.remove(|event| {
                matches!(event.operation, Operation::GuardedWrite { accepted: false, .. })
            });
            Some(String::new())
        }),
    ];
}
