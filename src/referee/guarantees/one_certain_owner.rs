//! Two clients are never both sure, from the responses that they have received, that they hold the
//! same name. Locks depend on this guarantee.
//!
//! For example, Alice owns `job-1` under a lease with a TTL of 5 s. Her last acknowledged
//! keep-alive was sent at 10 s, so she is sure of the name until 15 s, even if she can no longer
//! reach any server. It is a violation if Bob is granted `job-1` at 14 s.
//!
//! The check cannot accuse a correct system, because it takes the shortest periods that the history
//! allows. A client is sure only from the arrival of its response. It stops being sure as soon as
//! any client sends a request that may release the name, and it counts the TTL from when it sent a
//! keep-alive, which is before any server can have restarted the TTL.

use std::collections::{BTreeMap, HashMap};

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::applications::{ApplicationLog, DoubleHold};
use crate::analysis::faults::Span;
use crate::analysis::grants::AckedGrant;
use crate::analysis::leased::{self, UsedLease};
use crate::analysis::timeline::Timeline;
use crate::analysis::words::{seconds, servers};
use crate::shared::history::Operation;
use crate::shared::noticed::lock_name;

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::OneCertainOwner,
    title: "At most one client is sure of a name",
    rule: "A client is sure that it owns a name from the response that grants the name until any \
        client requests its release, or until the lease may have expired. Two clients are never \
        sure of the same name at the same time. Each owner that was sure while a competing client \
        got a response counts as one case. Nor do two applications ever hold the same lock.",
    case: ("challenged owner", "challenged owners"),
    applies: |run| run.capabilities.names,
    guaranteed: |guarantees| guarantees.one_order,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    let leases = leased::all(timeline);
    let attempts_by_name = attempts_by_name(timeline);

    let mut result = GuaranteeResult::default();
    for name in timeline.names.keys() {
        let attempts = attempts_by_name.get(name).map(Vec::as_slice).unwrap_or_default();
        let mut claims = Vec::new();
        for grant in timeline.names.of(name) {
            claims.push(Claim { grant, sure: leased::certain(timeline, &leases, grant) });
        }

        // A claim that nobody has challenged could not have been violated, so it is not a case.
        for (position, claim) in claims.iter().enumerate() {
            if let Some(overlap) = claim.first_overlap(&claims[position + 1..]) {
                result.add(Some(both_sure(&leases, claim.grant, overlap)));
            } else if attempts.iter().any(|attempt| claim.is_challenged_by(attempt)) {
                result.add(None);
            }
        }
    }

    // Some runs also have applications that take locks through a client library. The history lacks
    // their requests, but has the periods in which they held each lock.
    if let Some(log) = ApplicationLog::of(timeline) {
        for hold in log.double_holds(timeline) {
            result.add(Some(held_twice(hold)));
        }
    }
    result
}

/// A grant, with the periods in which its owner was sure of it.
struct Claim<'t> {
    grant: &'t AckedGrant<'t>,
    sure: Vec<Span>,
}

/// A period in which another owner was sure of the same name.
struct Overlap<'t> {
    competitor: &'t AckedGrant<'t>,
    span: Span,
}

/// A registration that got a response, whether or not the name was granted.
struct Attempt<'t> {
    owner: &'t str,
    responded: u64,
}

impl<'t> Claim<'t> {
    fn first_overlap(&self, others: &[Claim<'t>]) -> Option<Overlap<'t>> {
        for other in others.iter().filter(|other| other.grant.owner != self.grant.owner) {
            for own_span in &self.sure {
                if let Some(span) = other.sure.iter().find_map(|span| own_span.meet(*span)) {
                    return Some(Overlap { competitor: other.grant, span });
                }
            }
        }
        None
    }

    /// Returns whether the attempt is another owner's, and ended while this owner was sure.
    fn is_challenged_by(&self, attempt: &Attempt) -> bool {
        attempt.owner != self.grant.owner
            && self.sure.iter().any(|span| span.touches(Span::at(attempt.responded)))
    }
}

fn attempts_by_name<'t>(timeline: &Timeline<'t>) -> HashMap<&'t str, Vec<Attempt<'t>>> {
    let mut attempts: HashMap<&str, Vec<Attempt>> = HashMap::new();
    for op in &timeline.ops {
        if let Operation::Register { name, owner, .. } = op.operation
            && let Some(responded) = op.acked()
        {
            attempts.entry(name).or_default().push(Attempt { owner, responded });
        }
    }
    attempts
}

fn both_sure(
    leases: &BTreeMap<&str, UsedLease>,
    grant: &AckedGrant,
    Overlap { competitor, span }: Overlap,
) -> Violation {
    let text = format!(
        "{} and {} were both sure that they owned the name from {} to {}",
        grant.owner,
        competitor.owner,
        seconds(span.from),
        seconds(span.to)
    );

    // The evidence includes the response that had last assured each owner of its lease.
    let mut calls = vec![grant.op, competitor.op];
    for id in [grant.lease, competitor.lease].into_iter().flatten() {
        calls.extend(leases.get(id).and_then(|lease| lease.last_proof(span.from)));
    }
    Violation::new(grant.key, text, span, calls)
}

fn held_twice(DoubleHold { lock, homes, span }: DoubleHold) -> Violation {
    let text = format!(
        "the applications at {} both held the lock from {} to {}",
        servers(&homes),
        seconds(span.from),
        seconds(span.to)
    );
    Violation::new(&lock_name(lock), text, span, [])
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
#[cfg(test)]
pub mod tests {
    use crate::analysis::grants::AckedGrant;
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::mutations::{Edit, MS, Mutation};
    use crate::guarantees::no_early_expiry::tests::{grant_to_competitor, ran_out};
    use crate::shared::history::Operation;

    /// Grants a name briefly to a competing client, just before or after the owner's lease may have
    /// expired.
    fn competitor_near_due(real: &Timeline, edit: &mut Edit, offset_ms: i64) -> Option<String> {
        let (grant, lease) = ran_out(real, edit, false)?;
        let at = lease.due().saturating_add_signed(offset_ms * MS as i64);
        edit.call(
            at + 2_000,
            1,
            Operation::Unregister { name: grant.key.into(), token: Some("0".into()), result: None },
        );
        grant_to_competitor(edit, grant, at, "0")
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected(
            "cp",
            "a name is granted again before anybody deletes it",
            |real, edit| {
                let is_held = |grant: &&AckedGrant| {
                    real.names.surely_held(grant, real.run_end()).len() > 10 * MS
                };
                let grant = edit
                    .pick(real.names.all().filter(|grant| grant.lease.is_none()).filter(is_held))?;
                grant_to_competitor(edit, grant, grant.acked + MS, "0")
            },
        ),
        Mutation::detected(
            "cp",
            "a name is granted again just before its lease may expire",
            |real, edit| competitor_near_due(real, edit, -5),
        ),
        Mutation::harmless(
            "cp",
            "a name is granted again when its lease may expire",
            |real, edit| competitor_near_due(real, edit, 1),
        ),
        Mutation::unknown("cp", "nobody asks for a name that is taken", |_, edit| {
            let first = |operation: &Operation| match operation {
                Operation::Register { owner, .. } => owner == "worker-1",
                _ => false,
            };
            edit.remove(|event| !first(&event.operation));
            Some(String::new())
        }),
    ];
}
