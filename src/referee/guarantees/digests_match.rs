//! A keep-alive response contains the digest of the fencing tokens that the lease holds (protocol
//! H1). This is the only way for a holder to learn that another client has deleted one of its
//! entries.

use quorate_api::TokenDigest;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
use crate::analysis::horizons::{Horizons, is_calm, was_killed};
use crate::analysis::leased::{self, LeasedGrant, UsedLease};
use crate::analysis::ops::{ClientOp, OpIndex};
use crate::analysis::timeline::Timeline;
use crate::analysis::words::{plural, seconds};
use crate::shared::history::{KeepAliveResult, Operation};

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::DigestsMatch,
    title: "Keep-alives report a lease’s entries",
    rule: "The digest in a keep-alive response covers exactly the fencing tokens that the lease \
        still holds. Without consensus, it is compared with the entries that the server shows just \
        before and after the keep-alive.",
    case: ("keep-alive", "keep-alives"),
    applies: |run| run.capabilities.leases && run.capabilities.tokens,
    guaranteed: |_| true,
    check,
};

/// Maximum number of a lease's grants whose presence in a digest is uncertain. Each one doubles the
/// search.
const DOUBTFUL_MAX: usize = 8;
/// Maximum gap between two views of a node. It equals the shortest TTL, so that a lease cannot
/// appear and expire unobserved.
const VIEWS_APART_NS: u64 = 1_000_000_000;

fn check(timeline: &Timeline) -> GuaranteeResult {
    let horizons = Horizons::of(timeline);
    let mut result = GuaranteeResult::default();
    let mut after_loss = 0;
    let mut open = 0;
    for lease in leased::all(timeline).values() {
        for (call, op) in
            lease.calls.iter().filter(|(_, op)| !lease.may_be_revoked(op.span().to, None))
        {
            let Operation::KeepAlive {
                result: Some(KeepAliveResult::Alive { digest: Some(digest), .. }),
                ..
            } = op.operation
            else {
                continue;
            };
            let asked = lease.grants.iter().filter(|leased| leased.grant.invoked < op.span().to);
            let states: Vec<_> =
                asked.map(|leased| (leased, is_held(timeline, &horizons, leased, op))).collect();
            let tokens = |state| {
                states
                    .iter()
                    .filter(move |(_, is)| *is == state)
                    .map(|(leased, _)| leased.grant.token)
            };
            let doubtful: Vec<&str> = tokens(None).collect();
            if has_unknown_token(lease, op) || doubtful.len() > DOUBTFUL_MAX {
                open += 1;
                continue;
            }
            // Returns whether the digest matches once the fencing token `wrong` is toggled.
            let fits = |wrong: Option<&str>| {
                (0..1 << doubtful.len()).any(|choice: u32| {
                    let chosen =
                        doubtful.iter().enumerate().filter(|(at, _)| (choice >> at) & 1 == 1);
                    let mut made = TokenDigest::from_iter(
                        tokens(Some(true)).chain(chosen.map(|(_, token)| *token)),
                    );
                    wrong.into_iter().for_each(|token| made.toggle(token));
                    made.to_string() == *digest
                })
            };
            if fits(None) {
                match doubtful.is_empty() {
                    true => result.add(None),
                    false => open += 1,
                }
                after_loss +=
                    usize::from(doubtful.is_empty() && tokens(Some(false)).next().is_some());
                continue;
            }
            let wrong = states.iter().find(|(leased, _)| fits(Some(leased.grant.token)));
            result.add(Some(violation(timeline, lease, *call, wrong.copied())));
        }
    }
    result.doubt = (result.cases + open == 0).then(|| "no response had a digest".to_owned());
    let left_out = plural(open, "keep-alive");
    result.note = Some(format!(
        "{after_loss} followed the loss of an entry; not checked: {left_out} while the state of an \
         entry was uncertain"
    ));
    result
}

/// Returns whether a request without a response may have attached a grant to the lease.
fn has_unknown_token(lease: &UsedLease, keep_alive: &ClientOp) -> bool {
    let binds =
        |op: &ClientOp| matches!(op.operation, Operation::Register { .. } | Operation::Join { .. });
    let mut earlier = lease.calls.iter().filter(|(_, op)| op.invoked < keep_alive.span().to);
    earlier.any(|(_, op)| binds(op) && op.possible() && op.acked().is_none())
}

/// Returns whether the lease held the grant at the node that served the keep-alive, or `None` if
/// that is uncertain.
fn is_held(
    timeline: &Timeline,
    horizons: &Horizons,
    leased: &LeasedGrant,
    keep_alive: &ClientOp,
) -> Option<bool> {
    let grant = leased.grant;
    let span = keep_alive.span();
    let node = keep_alive.node?;
    let grants = if leased.of_group { &timeline.groups } else { &timeline.names };
    let is_restarted = |from: u64| was_killed(timeline, node, Span { from, to: span.to });
    let is_gone = grants.ended_by(grant).any(|end| {
        let is_known = timeline.one_order() || (end.node == node && !is_restarted(end.span.from));
        is_known
            && end.acked.is_some_and(|acked| acked < span.from)
            && timeline.ops[end.call].operation.lease().is_none()
    });
    if is_gone {
        return Some(false);
    }
    if timeline.one_order() {
        return (grant.acked < span.from && span.to < leased.given_up).then_some(true);
    }
    let (Some(before), Some(after)) = horizons.around(node, span) else { return None };
    let before = before.seen;
    let after = after.seen;
    let both = Span { from: before.from, to: after.at };
    let is_steady = both.len() < VIEWS_APART_NS
        && both.to < leased.given_up
        && !was_killed(timeline, node, both);
    let has_older_competitor = || {
        grants.of(grant.key).iter().any(|it| it.owner != grant.owner && it.invoked < grant.acked)
    };
    match (leased.is_in(before.view), leased.is_in(after.view)) {
        _ if !is_steady || !leased.is_distinct => None,
        // After a partition heals, an older grant of the name may arrive and be deleted between the
        // two views.
        (true, true) if !leased.of_group && has_older_competitor() && !is_calm(timeline, both) => {
            None
        }
        (true, true) => Some(true),
        // At any other node, the grant may have arrived and been deleted between the views.
        (false, false)
            if grant.node == Some(node) && grant.acked < both.from && !leased.of_group =>
        {
            let lease = timeline.leases.get(grant.lease?)?;
            lease.revoked.is_none_or(|revoked| both.to < revoked.invoked).then_some(false)
        }
        _ => None,
    }
}

/// Describes a wrong digest. `wrong` is the single grant that explains the mismatch, together with
/// whether the lease held it.
fn violation(
    timeline: &Timeline,
    lease: &UsedLease,
    call: OpIndex,
    wrong: Option<(&LeasedGrant, Option<bool>)>,
) -> Violation {
    let op = &timeline.ops[call];
    let id = lease.id;
    let (key, what) = match wrong {
        Some((leased, Some(true))) => (
            leased.grant.key,
            format!("omits fencing token {}, which the lease held", leased.grant.token),
        ),
        Some((leased, _)) => (
            leased.grant.key,
            format!("includes fencing token {}, which the lease had lost", leased.grant.token),
        ),
        None => (id, "does not match the fencing tokens that the lease held".to_owned()),
    };
    let text = format!(
        "the digest that {} returned for lease {id} at {} {what}",
        op.server(),
        seconds(op.span().to)
    );
    let concerned = lease
        .grants
        .iter()
        .filter(|leased| leased.grant.key == key && leased.grant.invoked < op.invoked);
    let calls = concerned.flat_map(|leased| {
        let grants = if leased.of_group { &timeline.groups } else { &timeline.names };
        let ends = grants.endings_of(leased.grant).filter(|end| end.span.from < op.invoked);
        ends.map(|end| end.call).chain([leased.grant.op]).collect::<Vec<_>>()
    });
    Violation { key: key.to_owned(), ..Violation::of_call(timeline, call, text, calls) }
}

#[cfg(test)]
pub mod tests {
    use quorate_api::TokenDigest;

    use crate::analysis::grants::AckedGrant;
    use crate::analysis::ops::{ClientOp, OpIndex};
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::mutations::{Edit, Mutation};
    use crate::guarantees::no_early_expiry::tests::all_expired;
    use crate::shared::history::{EventKind, KeepAliveResult, Operation};

    fn is_alive(op: &ClientOp) -> bool {
        matches!(
            op.operation,
            Operation::KeepAlive { result: Some(KeepAliveResult::Alive { .. }), .. }
        )
    }

    /// Returns the successful keep-alives of a lease whose other operations all have responses.
    fn keep_alives<'a>(real: &'a Timeline, lease: Option<&'a str>) -> Vec<&'a ClientOp<'a>> {
        let calls =
            || real.ops.iter().filter(|op| lease.is_some() && op.operation.lease() == lease);
        let has_response = calls().all(|op| op.acked().is_some());
        calls().filter(|op| has_response && is_alive(op)).collect()
    }

    /// Adds a fencing token to the digest of a keep-alive, or takes it out.
    fn toggle(edit: &mut Edit, op: &ClientOp, token: &str) -> Option<()> {
        let Operation::KeepAlive {
            result: Some(KeepAliveResult::Alive { digest: Some(text), .. }),
            ..
        } = &mut edit.response_mut(op).operation
        else {
            return None;
        };
        let mut digest: TokenDigest = text.parse().ok()?;
        digest.toggle(token);
        *text = digest.to_string();
        Some(())
    }

    /// Chooses a grant that was deleted by force. Returns it with the deletion and the next
    /// keep-alive at that node.
    fn forced<'a>(
        real: &'a Timeline,
        edit: &mut Edit,
    ) -> Option<(&'a AckedGrant<'a>, OpIndex, &'a ClientOp<'a>)> {
        let places = [&real.names, &real.groups].into_iter().flat_map(|grants| {
            grants.all().filter_map(move |grant| {
                let end = grants
                    .ended_by(grant)
                    .find(|end| real.ops[end.call].operation.lease().is_none())?;
                let next = keep_alives(real, grant.lease)
                    .into_iter()
                    .find(|op| op.invoked > end.span.from)?;
                (next.node == Some(end.node)).then_some((grant, end.call, next))
            })
        });
        edit.pick(places)
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp,ap", "a digest hides the loss of an entry", |real, edit| {
            let (grant, _, next) = forced(real, edit)?;
            toggle(edit, next, grant.token)?;
            Some(grant.key.into())
        }),
        Mutation::detected(
            "cp,ap",
            "digests lack a membership that the lease holds",
            |real, edit| {
                let is_kept = |grant: &AckedGrant| {
                    let later = keep_alives(real, grant.lease)
                        .into_iter()
                        .filter(|op| op.invoked > grant.acked);
                    later.filter(|op| op.node == grant.node).count() > 2
                };
                let (grant, _) =
                    edit.pick(all_expired(real, true).filter(|(grant, _)| is_kept(grant)))?;
                for op in
                    keep_alives(real, grant.lease).into_iter().filter(|op| op.invoked > grant.acked)
                {
                    toggle(edit, op, grant.token)?;
                }
                Some(grant.key.into())
            },
        ),
        Mutation::detected(
            "cp,ap",
            "a digest has a fencing token that nobody was given",
            |real, edit| {
                let op = edit
                    .pick(real.leases.keys().flat_map(|lease| keep_alives(real, Some(*lease))))?;
                toggle(edit, op, "0")?;
                op.operation.lease().map(Into::into)
            },
        ),
        Mutation::harmless(
            "cp,ap",
            "a deletion without a response has not arrived yet",
            |real, edit| {
                let (grant, end, next) = forced(real, edit)?;
                edit.remove_response(&real.ops[end], EventKind::Info);
                toggle(edit, next, grant.token)?;
                Some(grant.key.into())
            },
        ),
        Mutation::unknown("cp,ap", "no keep-alive is acknowledged", |real, edit| {
            real.ops
                .iter()
                .filter(|op| is_alive(op))
                .for_each(|op| edit.remove_response(op, EventKind::Info));
            Some(String::new())
        }),
    ];
}
