//! A keep-alive response contains the digest of the fencing tokens that the lease holds (protocol
//! H1). This is the only way for a holder to learn that another client has deleted one of its
//! entries.
//!
//! A *grant* is one registration or membership, and has a fencing token. The *digest* is the XOR of
//! the hashes of a lease's fencing tokens. This history is a violation:
//!
//! ```text
//! 1.0 s   alice registers job-1 under her lease, and gets the fencing token 7
//! 2.0 s   bob deletes job-1, and the server acknowledges that
//! 3.0 s   the same server responds to alice's keep-alive with a digest that still includes 7
//! ```
//!
//! For each keep-alive, the check decides from the history whether each grant of the lease was
//! held, lost or uncertain at the responding server. A correct system is not accused, because the
//! digest may include any subset of the uncertain grants, and a keep-alive is left out if the lease
//! may have a fencing token that no client has seen.

use quorate_api::{NodeId, TokenDigest};

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
use crate::analysis::grants::GrantIndex;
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

/// Maximum number of uncertain grants for one keep-alive. Each doubles the possible digests.
const UNCERTAIN_MAX: usize = 8;

/// Maximum gap between two views of a node. It equals the shortest TTL, so that a lease cannot
/// appear and expire unobserved.
const VIEWS_APART_NS: u64 = 1_000_000_000;

/// A grant of a lease, as the server of one keep-alive must have seen it.
struct GrantState<'a> {
    leased: &'a LeasedGrant<'a>,
    presence: Presence,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    /// The digest must include the grant.
    Held,
    /// The digest must omit the grant.
    Lost,
    /// The history allows both.
    Uncertain,
}

/// The result of checking the digest of one keep-alive.
enum DigestCheck {
    Correct {
        has_lost_grant: bool,
    },
    Wrong(Violation),
    /// The history does not determine the digest, so the keep-alive is not a case.
    Undecided,
}

fn check(timeline: &Timeline) -> GuaranteeResult {
    let horizons = Horizons::of(timeline);
    let mut result = GuaranteeResult::default();
    let mut after_loss = 0;
    let mut undecided = 0;

    for lease in leased::all(timeline).values() {
        for (call, op) in &lease.calls {
            let Some(digest) = reported_digest(op) else { continue };

            // A revocation may already have deleted the lease's entries.
            if lease.may_be_revoked(op.span().to, None) {
                continue;
            }

            match check_digest(timeline, &horizons, lease, *call, digest) {
                DigestCheck::Correct { has_lost_grant } => {
                    result.add(None);
                    after_loss += usize::from(has_lost_grant);
                }
                DigestCheck::Wrong(violation) => result.add(Some(violation)),
                DigestCheck::Undecided => undecided += 1,
            }
        }
    }

    if result.cases + undecided == 0 {
        result.doubt = Some("no response had a digest".to_owned());
    }
    let left_out = plural(undecided, "keep-alive");
    result.note = Some(format!(
        "{after_loss} followed the loss of an entry; not checked: {left_out} while the state of an \
         entry was uncertain"
    ));
    result
}

/// Returns the digest in the response, if the operation is a successful keep-alive that has one.
fn reported_digest<'a>(op: &ClientOp<'a>) -> Option<&'a str> {
    match op.operation {
        Operation::KeepAlive { result: Some(KeepAliveResult::Alive { digest, .. }), .. } => {
            digest.as_deref()
        }
        _ => None,
    }
}

/// Compares the digest that a keep-alive reported with those that the history allows.
fn check_digest(
    timeline: &Timeline,
    horizons: &Horizons,
    lease: &UsedLease,
    call: OpIndex,
    reported: &str,
) -> DigestCheck {
    let keep_alive = &timeline.ops[call];
    if has_unknown_token(lease, keep_alive) {
        return DigestCheck::Undecided;
    }

    // Only a grant that was requested before the response can be in the digest.
    let mut states = Vec::new();
    for leased in lease.grants.iter().filter(|leased| leased.grant.invoked < keep_alive.span().to) {
        let presence = presence(timeline, horizons, leased, keep_alive);
        states.push(GrantState { leased, presence });
    }
    let uncertain = tokens(&states, Presence::Uncertain).count();
    if uncertain > UNCERTAIN_MAX {
        return DigestCheck::Undecided;
    }

    // Uncertain grants cannot excuse a digest that matches no combination of them.
    let possible = possible_digests(&states);
    if !possible.iter().any(|digest| digest.to_string() == reported) {
        let wrong = states.iter().find(|state| explains_mismatch(state, &possible, reported));
        return DigestCheck::Wrong(violation(timeline, lease, call, wrong));
    }

    // A match is a case only if no other digest would have matched too.
    if uncertain > 0 {
        return DigestCheck::Undecided;
    }
    let has_lost_grant = states.iter().any(|state| state.presence == Presence::Lost);
    DigestCheck::Correct { has_lost_grant }
}

/// Returns whether a request without a response may have attached a grant to the lease.
fn has_unknown_token(lease: &UsedLease, keep_alive: &ClientOp) -> bool {
    lease.calls.iter().any(|(_, op)| {
        let attaches = matches!(op.operation, Operation::Register { .. } | Operation::Join { .. });
        attaches && op.invoked < keep_alive.span().to && op.possible() && op.acked().is_none()
    })
}

/// Returns the fencing tokens of the grants with this presence.
fn tokens<'a>(states: &[GrantState<'a>], presence: Presence) -> impl Iterator<Item = &'a str> {
    let matching = states.iter().filter(move |state| state.presence == presence);
    matching.map(|state| state.leased.grant.token)
}

/// Returns the digests of all held grants together with each subset of the uncertain grants.
fn possible_digests(states: &[GrantState]) -> Vec<TokenDigest> {
    let mut digests = vec![TokenDigest::from_iter(tokens(states, Presence::Held))];
    for token in tokens(states, Presence::Uncertain) {
        let hash = TokenDigest::from_iter([token]);
        for mut digest in digests.clone() {
            digest.toggle_all(hash);
            digests.push(digest);
        }
    }
    digests
}

/// Returns whether the reported digest differs from a possible one by exactly this grant.
fn explains_mismatch(state: &GrantState, possible: &[TokenDigest], reported: &str) -> bool {
    possible.iter().copied().any(|mut digest| {
        digest.toggle(state.leased.grant.token);
        digest.to_string() == reported
    })
}

/// Decides whether the lease held the grant at the node that served the keep-alive.
fn presence(
    timeline: &Timeline,
    horizons: &Horizons,
    leased: &LeasedGrant,
    keep_alive: &ClientOp,
) -> Presence {
    let span = keep_alive.span();
    let Some(node) = keep_alive.node else { return Presence::Uncertain };
    if knows_of_deletion(timeline, leased, node, span) {
        return Presence::Lost;
    }

    // Without consensus, a response from one node says nothing about the state of another.
    if !timeline.one_order() {
        return presence_in_views(timeline, horizons, leased, node, span);
    }

    // With consensus, a grant exists from its acknowledgement until a request may have deleted it.
    if leased.grant.acked < span.from && span.to < leased.given_up {
        Presence::Held
    } else {
        Presence::Uncertain
    }
}

/// Returns whether the node must have known, before the keep-alive began, that a client had deleted
/// the grant. The end of the whole lease does not count as a deletion.
fn knows_of_deletion(
    timeline: &Timeline,
    leased: &LeasedGrant,
    node: NodeId,
    keep_alive: Span,
) -> bool {
    grant_index(timeline, leased).ended_by(leased.grant).any(|end| {
        let is_earlier = end.acked.is_some_and(|acked| acked < keep_alive.from);
        let is_end_of_lease = timeline.ops[end.call].operation.lease().is_some();
        if !is_earlier || is_end_of_lease {
            return false;
        }

        // Without consensus, only the process that acknowledged the deletion is sure to know of it.
        let since_deletion = Span { from: end.span.from, to: keep_alive.to };
        timeline.one_order() || (end.node == node && !was_killed(timeline, node, since_deletion))
    })
}

/// Infers the presence of a grant from two *views*, which are snapshots of the node's local state:
/// the last view before the keep-alive, and the first view after it.
fn presence_in_views(
    timeline: &Timeline,
    horizons: &Horizons,
    leased: &LeasedGrant,
    node: NodeId,
    keep_alive: Span,
) -> Presence {
    let grant = leased.grant;
    let (Some(before), Some(after)) = horizons.around(node, keep_alive) else {
        return Presence::Uncertain;
    };

    // The views stand for the time between them only if no expiry, deletion or restart can have
    // intervened, and if they can tell this grant from all others.
    let between = Span { from: before.seen.from, to: after.seen.at };
    let is_steady = between.len() < VIEWS_APART_NS
        && between.to < leased.given_up
        && !was_killed(timeline, node, between);
    if !is_steady || !leased.is_distinct {
        return Presence::Uncertain;
    }

    let is_shown = leased.is_in(before.seen.view);
    if is_shown != leased.is_in(after.seen.view) {
        return Presence::Uncertain;
    }

    // Both views show the grant. But after a partition heals, an older grant of the name may
    // arrive, shadow this one, and be deleted between the two views.
    if is_shown {
        let may_be_shadowed = has_older_competitor(timeline, leased) && !is_calm(timeline, between);
        return if may_be_shadowed { Presence::Uncertain } else { Presence::Held };
    }

    // Neither view shows the grant. That proves a loss only at the node that had granted the name.
    // At any other node, the grant may have arrived and been deleted between the views.
    let was_granted_here =
        !leased.of_group && grant.node == Some(node) && grant.acked < between.from;
    let Some(lease) = grant.lease.and_then(|id| timeline.leases.get(id)) else {
        return Presence::Uncertain;
    };
    let may_be_revoked = lease.revoked.is_some_and(|revoked| revoked.invoked <= between.to);
    if was_granted_here && !may_be_revoked { Presence::Lost } else { Presence::Uncertain }
}

/// Returns whether the grant is of a name that another owner may have been granted earlier.
fn has_older_competitor(timeline: &Timeline, leased: &LeasedGrant) -> bool {
    if leased.of_group {
        return false;
    }
    let grant = leased.grant;
    let of_name = timeline.names.of(grant.key);
    of_name.iter().any(|other| other.owner != grant.owner && other.invoked < grant.acked)
}

/// Returns the index that contains the grant: that of the groups, or that of the names.
fn grant_index<'a>(timeline: &'a Timeline, leased: &LeasedGrant) -> &'a GrantIndex<'a> {
    if leased.of_group { &timeline.groups } else { &timeline.names }
}

/// Describes a wrong digest. `wrong` is the single grant that explains the mismatch, if one does.
fn violation(
    timeline: &Timeline,
    lease: &UsedLease,
    call: OpIndex,
    wrong: Option<&GrantState>,
) -> Violation {
    let keep_alive = &timeline.ops[call];
    let id = lease.id;
    let (key, error) = match wrong {
        Some(GrantState { leased, presence: Presence::Held }) => (
            leased.grant.key,
            format!("omits fencing token {}, which the lease held", leased.grant.token),
        ),
        Some(GrantState { leased, .. }) => (
            leased.grant.key,
            format!("includes fencing token {}, which the lease had lost", leased.grant.token),
        ),
        None => (id, "does not match the fencing tokens that the lease held".to_owned()),
    };
    let text = format!(
        "the digest that {} returned for lease {id} at {} {error}",
        keep_alive.server(),
        seconds(keep_alive.span().to)
    );

    // Cite the earlier requests that deleted or created the lease's grants of this key.
    let mut cited = Vec::new();
    for leased in &lease.grants {
        if leased.grant.key == key && leased.grant.invoked < keep_alive.invoked {
            let ends = grant_index(timeline, leased).endings_of(leased.grant);
            let earlier_ends = ends.filter(|end| end.span.from < keep_alive.invoked);
            cited.extend(earlier_ends.map(|end| end.call));
            cited.push(leased.grant.op);
        }
    }
    Violation { key: key.to_owned(), ..Violation::of_call(timeline, call, text, cited) }
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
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
