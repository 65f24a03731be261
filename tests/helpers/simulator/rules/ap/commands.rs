//! Each command and query has the result that the node's tables call for at that moment, and a
//! command changes what its result says (protocol A1, A4, A6, A7, A9, T5, H11).

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use quorate_api::{
    Action, Condition, CredentialName, DeleteOutcome, Entry, HiddenOwner, Holder, LeaseId, Outcome,
    Query, QueryResult, Rejection, Token,
};
use quorate_gossip::OpId;
use quorate_gossip::insight::{CurrentGrant, GrantKey, Observation, Operation};

use super::history::removed_by;
use super::timers::may_reuse;
use super::view::{self, LeaseStanding, Listed, best, entry_of, id_of, lease_rejection};
use super::{Check, Context};

/// The number of entries of a list that are compared.
const COMPARED_LEN_MAX: usize = 10;
/// The number of grants that a revocation removes in its first operation.
const REVOKED_LEN_MAX: usize = 500;

#[derive(Debug)]
enum Expected {
    /// A new grant that replaces some others.
    Grant {
        takes: BTreeSet<OpId>,
        lineage: Option<(u64, u32)>,
        hides: Option<HiddenOwner>,
    },
    /// This grant stays, and gets the new metadata.
    Keep(OpId),
    /// These grants and timers are removed.
    Removal(BTreeSet<OpId>),
    /// The grant has not arrived. The node may reject a token that it takes for forged.
    UnseenRemoval,
    NewLease,
    /// Nothing changes.
    Only(Outcome),
}

#[derive(Default)]
pub struct Commands {
    /// What the current command must do, and the operations that it has created.
    current: Option<(Expected, Vec<Operation>)>,
}

impl Check for Commands {
    fn observe(&mut self, at: &Context, observation: &Observation) -> Result<()> {
        match observation {
            Observation::Executing(by, action) => {
                self.current = Some((expect(at, *by, action), Vec::new()));
            }
            Observation::Created(operation) => {
                if let Some((_, created)) = &mut self.current {
                    created.push(Operation::clone(operation));
                }
            }
            Observation::Executed(action, outcome) => {
                let Some((expected, created)) = self.current.take() else { return Ok(()) };
                if !is_fulfilled(at, &expected, action, outcome, &created) {
                    bail!(
                        "executes {action:?} with {outcome:?} and {created:?}, instead of \
                         {expected:?} (protocol A9)"
                    );
                }
            }
            Observation::Queried { query, include_hidden, result } => ensure!(
                is_right_result(at, query, *include_hidden, result),
                "responds to {query:?} with {result:?}, which its grants and timers contradict \
                 (protocol A1)"
            ),
            _ => {}
        }
        Ok(())
    }
}

fn rejected(rejection: Rejection) -> Expected {
    Expected::Only(Outcome::Rejected(rejection))
}

fn ids<'a>(grants: impl IntoIterator<Item = &'a CurrentGrant>) -> BTreeSet<OpId> {
    grants.into_iter().map(|held| held.grant.id).collect()
}

fn expect(at: &Context, by: Option<&CredentialName>, action: &Action) -> Expected {
    if let Action::Register { lease: Some(lease), .. } | Action::Join { lease: Some(lease), .. } =
        action
        && let Some(rejection) = lease_rejection(at, lease, by)
    {
        return rejected(rejection);
    }

    match action {
        Action::Register { name, owner, lease, condition, .. } => {
            expect_registration(at, &Holder::Owner(name.clone(), owner.clone()), lease, condition)
        }
        Action::Join { group, member, lease, .. } => {
            expect_join(at, &Holder::Member(group.clone(), member.clone()), lease)
        }
        Action::Unregister { name, token } => {
            expect_delete(at, &GrantKey::Name(name.clone()), token)
        }
        Action::Leave { group, member, token } => {
            expect_delete(at, &GrantKey::Member(group.clone(), member.clone()), token)
        }
        Action::CreateLease { lease: None, .. } => Expected::NewLease,
        Action::CreateLease { lease: Some(lease), ttl_ms, credential } => {
            expect_chosen_lease(at, lease, *ttl_ms, credential)
        }
        Action::RevokeLease { lease, by } => expect_revocation(at, lease, by.as_ref()),
    }
}

fn expect_registration(
    at: &Context,
    holder: &Holder,
    lease: &Option<LeaseId>,
    condition: &Condition,
) -> Expected {
    let key = GrantKey::of(holder);
    let all = at.table.grants_of(&key);
    let Some(visible) = Listed::visible(at.table, &key) else {
        return match condition {
            Condition::Free | Condition::Absent => expect_grant(at, holder, Vec::new()),
            Condition::Takeover => expect_grant(at, holder, all.iter().collect()),
            Condition::Token(_) => rejected(Rejection::TokenStale { current: None }),
            Condition::Unchanged(_) | Condition::Present => {
                rejected(Rejection::RevisionStale { current: None })
            }
        };
    };

    let current = visible.entry();
    let own =
        visible.grants.iter().find(|it| it.grant.holder == *holder && it.grant.lease == *lease);
    // The retry of a handover still has the token that the handover has replaced.
    let is_retry = |token| {
        let has_taken = |id| visible.grants.iter().any(|held| held.grant.takes.contains(&id));
        own.is_some() && id_of(token).is_some_and(has_taken)
    };
    match (condition, own) {
        (Condition::Takeover, _) => expect_grant(at, holder, all.iter().collect()),
        (Condition::Absent, _) => rejected(Rejection::NameExists { current }),
        (Condition::Free, None) => rejected(Rejection::NameTaken { current }),
        (Condition::Unchanged(revision), _) if *revision != current.revision => {
            rejected(Rejection::RevisionStale { current: Some(current) })
        }
        (Condition::Token(token), _) if !visible.has_token(token) && !is_retry(token) => {
            rejected(Rejection::TokenStale { current: Some(current) })
        }
        (_, Some(own)) => Expected::Keep(own.grant.id),
        (_, None) => {
            let is_replaced = |held: &&CurrentGrant| {
                held.grant.holder == current.holder || view::is_active(at.table, &held.grant)
            };
            expect_grant(at, holder, all.iter().filter(is_replaced).collect())
        }
    }
}

fn expect_join(at: &Context, holder: &Holder, lease: &Option<LeaseId>) -> Expected {
    let visible = Listed::visible(at.table, &GrantKey::of(holder));
    let grants = visible.map(|visible| visible.grants).unwrap_or_default();
    if let (None, Some(leased)) = (lease, grants.iter().find(|it| it.grant.lease.is_some())) {
        return rejected(Rejection::MemberLeased { current: entry_of(leased) });
    }
    match grants.iter().find(|held| held.grant.lease == *lease) {
        Some(own) => Expected::Keep(own.grant.id),
        None => expect_grant(at, holder, grants),
    }
}

fn expect_grant(at: &Context, holder: &Holder, replaced: Vec<&CurrentGrant>) -> Expected {
    let victim = best(at.table, replaced.iter().copied());
    let lineage = victim.map(|victim| view::lineage(&victim.grant));
    let lineage = lineage.map(|(root, takeovers)| (root, takeovers + 1));
    let takes = ids(replaced);

    let hidden = at.table.grants_of(&GrantKey::of(holder)).iter().filter(|held| {
        held.grant.holder != *holder
            && view::standing_of(at.table, &held.grant) == LeaseStanding::Hidden
    });
    let hides = best(at.table, hidden).and_then(|held| match &held.grant.holder {
        Holder::Owner(_, owner) if !takes.contains(&held.grant.id) => {
            Some(HiddenOwner { owner: owner.clone(), token: Token::Ap(held.grant.token()) })
        }
        _ => None,
    });
    Expected::Grant { takes, lineage, hides }
}

fn expect_delete(at: &Context, key: &GrantKey, token: &Option<Token>) -> Expected {
    let all = at.table.grants_of(key);
    let visible = Listed::visible(at.table, key);
    let target = match token {
        Some(token) => all.iter().find(|held| Token::Ap(held.grant.token()) == *token),
        None => visible.as_ref().map(|visible| visible.best),
    };
    if let Some(target) = target {
        let of_holder = all.iter().filter(|held| held.grant.holder == target.grant.holder);
        return Expected::Removal(ids(of_holder));
    }

    let Some(token) = token else { return rejected(Rejection::NotFound) };
    match id_of(token).filter(|id| id.number > 0 && at.table.grant(*id).is_none()) {
        Some(id) if at.table.version().covers(id) => {
            Expected::Only(Outcome::Ended(DeleteOutcome::Before))
        }
        Some(_) => Expected::UnseenRemoval,
        None => rejected(Rejection::TokenStale { current: visible.map(|it| it.entry()) }),
    }
}

fn expect_chosen_lease(
    at: &Context,
    lease: &LeaseId,
    ttl_ms: u64,
    credential: &Option<CredentialName>,
) -> Expected {
    let terms = view::terms(at.table, lease);
    let is_same = terms.is_some_and(|it| it.ttl_ms == ttl_ms && it.credential == *credential);
    if is_same && view::standing(at.table, lease) == LeaseStanding::Live {
        return Expected::Only(Outcome::LeaseHeld { lease: lease.clone(), ttl_ms });
    }

    let is_generated = OpId::parse(lease.as_str()).is_some();
    let is_unused = !is_generated && terms.is_none() && at.table.bound_to(lease, 1).is_empty();
    let may_clear = may_reuse(at, lease) && !view::is_foreign(at.table, lease, credential.as_ref());
    if is_unused || may_clear { Expected::NewLease } else { rejected(Rejection::LeaseTaken) }
}

fn expect_revocation(at: &Context, lease: &LeaseId, by: Option<&CredentialName>) -> Expected {
    let timers = at.table.timers_of(lease);
    if timers.is_empty() {
        return match lease_rejection(at, lease, by) {
            Some(Rejection::LeaseExpired) => Expected::Only(Outcome::Ended(DeleteOutcome::Before)),
            _ => rejected(Rejection::LeaseUnknown),
        };
    }
    if view::is_foreign(at.table, lease, by) {
        return rejected(Rejection::LeaseForeign);
    }

    let mut removed = ids(at.table.bound_to(lease, REVOKED_LEN_MAX));
    removed.extend(timers.iter().map(|timer| timer.id));
    Expected::Removal(removed)
}

fn is_fulfilled(
    at: &Context,
    expected: &Expected,
    action: &Action,
    outcome: &Outcome,
    created: &[Operation],
) -> bool {
    let removed = BTreeSet::from_iter(created.iter().flat_map(removed_by));
    match (expected, outcome, created.last()) {
        (
            Expected::Grant { takes, lineage, hides },
            Outcome::Granted { entry, hides: reported },
            Some(Operation::Add(grant)),
        ) => {
            let actual_lineage = grant.lineage.map(|it| (it.root, it.takeovers));
            (takes, lineage, hides) == (&removed, &actual_lineage, reported)
                && is_written(at, grant.id, action, entry)
        }
        (Expected::Keep(id), Outcome::Held { entry }, _) => {
            removed.is_empty() && is_written(at, *id, action, entry)
        }
        (Expected::Removal(expected), Outcome::Ended(DeleteOutcome::Now), _) => {
            *expected == removed
        }
        (
            Expected::UnseenRemoval,
            Outcome::Ended(DeleteOutcome::Now),
            Some(Operation::RemoveUnseen { grant, .. }),
        ) => {
            let named = Some(Token::Ap(grant.id.token(grant.hlc)));
            matches!(action, Action::Unregister { token, .. } | Action::Leave { token, .. }
                if *token == named)
        }
        (Expected::UnseenRemoval, Outcome::Rejected(Rejection::TokenStale { .. }), None) => true,
        (
            Expected::NewLease,
            Outcome::LeaseCreated { lease, ttl_ms },
            Some(Operation::StartTimer(timer)),
        ) => timer.lease == *lease && timer.ttl_ms == *ttl_ms,
        (Expected::Only(expected), outcome, None) => expected == outcome,
        _ => false,
    }
}

/// Returns whether a response describes the client's own grant, and the entry has its metadata.
fn is_written(at: &Context, id: OpId, action: &Action, entry: &Entry) -> bool {
    let (Action::Register { meta, lease, .. } | Action::Join { meta, lease, .. }) = action else {
        return false;
    };
    let visible = Listed::visible(at.table, &GrantKey::of(&entry.holder));
    at.table.grant(id).is_some_and(|held| entry_of(held) == *entry)
        && (&entry.meta, &entry.lease) == (meta, lease)
        && visible.is_some_and(|visible| visible.entry().meta == *meta)
}

fn is_right_result(
    at: &Context,
    query: &Query,
    include_hidden: bool,
    result: &QueryResult,
) -> bool {
    let listed = |key: &GrantKey| match Listed::visible(at.table, key) {
        None if include_hidden => Listed::of(at.table, key, LeaseStanding::Hidden),
        visible => visible,
    };
    let is_listed = |entry: &Entry| {
        listed(&GrantKey::of(&entry.holder)).is_some_and(|listed| listed.entry() == *entry)
    };
    let lookup = |key, token: &Option<Token>| match (listed(&key), token) {
        (None, None) => QueryResult::Rejected(Rejection::NotFound),
        (Some(listed), token) if token.is_none_or(|token| listed.has_token(&token)) => {
            QueryResult::Entry(listed.entry())
        }
        (listed, _) => {
            QueryResult::Rejected(Rejection::TokenStale { current: listed.map(|it| it.entry()) })
        }
    };

    match (query, result) {
        (Query::Whereis { name, token }, _) => {
            *result == lookup(GrantKey::Name(name.clone()), token)
        }
        (Query::Membership { group, member, token }, _) => {
            *result == lookup(GrantKey::Member(group.clone(), member.clone()), token)
        }
        (Query::Lease { lease, .. }, QueryResult::Rejected(rejection)) => {
            lease_rejection(at, lease, None).as_ref() == Some(rejection)
        }
        (Query::Lease { lease, .. }, _) => lease_rejection(at, lease, None).is_none(),
        (_, QueryResult::Entries { entries, .. }) => {
            entries.iter().take(COMPARED_LEN_MAX).all(is_listed)
        }
        (_, QueryResult::Leases { leases, .. }) => {
            leases.iter().all(|info| lease_rejection(at, &info.lease, None).is_none())
        }
        _ => true,
    }
}
