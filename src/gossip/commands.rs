//! Executes commands immediately against this node's local state. The checks are made in the order
//! of protocol C6.

use std::sync::Arc;

use quorate_api::{
    Action, ApToken, Condition, CredentialName, DeleteOutcome, Entry, HiddenOwner, Holder, LeaseId,
    Meta, Name, Outcome, Owner, Rejection, Token, UnixMillis,
};

use crate::contacts::Liveness;
use crate::crdt::entries::{self, GrantSlot, ShownEntry};
use crate::crdt::operation::{
    CurrentGrant, Grant, GrantKey, Lineage, MetaChange, Operation, RemoveReason, UnseenGrant,
};
use crate::crdt::rank::Rank;
use crate::crdt::version_vector::OpId;
use crate::effects::Executed;
use crate::leases::{LeaseHandler, LeaseView, may_act};
use crate::reservations::{Advice, Attempt, Claims, Inquiry};

/// Maximum number of pending removals of grants that have not arrived. The limit is needed because
/// clients can forge fencing tokens (protocol T7).
const UNSEEN_MAX: usize = 4_096;

/// Boxed because entries are large and rejections are rare.
type Rejected = Box<Rejection>;

/// The facts about a name's current holder that are needed to check a registration.
struct CurrentHolder {
    entry: Entry,
    /// The grant that the client already has with this lease, if any.
    own_grant: Option<OpId>,
    token_matches: bool,
    token_superseded: bool,
    /// The grants that a handover replaces: all active grants, and the holder's inactive ones.
    grants: Vec<OpId>,
}

pub struct CommandHandler<'a> {
    pub leases: LeaseHandler<'a>,
}

impl CommandHandler<'_> {
    /// Executes a command. A client with the credential `by` may bind entries only to its own
    /// leases. If `by` is `None`, it may use any lease.
    pub fn execute(&mut self, by: Option<&CredentialName>, action: &Action) -> Executed {
        observe!(self.leases.replica, Executing(by, action));
        let executed = self.dispatch(by, action);
        observe!(self.leases.replica, Executed(action, &executed.outcome));
        executed
    }

    fn dispatch(&mut self, by: Option<&CredentialName>, action: &Action) -> Executed {
        let leases = self.leases.view();
        let live = action.lease_bound_to().filter(|lease| leases.rejection(lease).is_none());
        if live.and_then(|lease| leases.terms(lease)).is_some_and(|terms| !may_act(by, &terms)) {
            return Rejection::LeaseForeign.into();
        }
        match action {
            Action::Register { name, owner, meta, lease, condition } => self
                .register(name, owner, meta, lease.as_ref(), condition)
                .unwrap_or_else(|rejection| Executed::from(*rejection)),
            Action::Unregister { name, token } => {
                self.end(GrantKey::Name(name.clone()), token.as_ref())
            }
            Action::Join { group, member, meta, lease } => {
                let holder = Holder::Member(group.clone(), member.clone());
                self.join(holder, meta, lease.as_ref())
                    .unwrap_or_else(|rejection| Executed::from(*rejection))
            }
            Action::Leave { group, member, token } => {
                self.end(GrantKey::Member(group.clone(), member.clone()), token.as_ref())
            }
            Action::CreateLease { lease, ttl_ms, credential } => {
                self.leases.create(lease.as_ref(), *ttl_ms, credential.as_ref())
            }
            Action::RevokeLease { lease, by } => self.leases.revoke(lease, by.as_ref()),
        }
    }

    /// Executes a command, unless it would grant a free name for which the inquiry has no
    /// reservation yet (protocol A16).
    pub fn attempt(
        &mut self,
        claims: &mut Claims,
        inquiry: &mut Inquiry,
        by: Option<&CredentialName>,
        action: &Action,
    ) -> Attempt {
        let Action::Register { name, owner, lease, condition, .. } = action else {
            return self.conclude(claims, inquiry, by, action, false);
        };
        if !matches!(condition, Condition::Free | Condition::Absent) {
            return self.conclude(claims, inquiry, by, action, false);
        }

        let advice = self.advise(claims, inquiry, name, lease.as_ref());
        let competitors = &mut self.leases.replica.competitors;
        match advice {
            Advice::Execute { is_reserved } => {
                self.conclude(claims, inquiry, by, action, is_reserved)
            }
            Advice::Wait { until_ms } => Attempt::Pending { until_ms },
            Advice::Defer { until_ms } => {
                inquiry.watch(competitors, name, owner);
                Attempt::Pending { until_ms }
            }
            Advice::GiveUp => {
                let Some(competitor) = inquiry.unwatch(competitors) else {
                    return self.conclude(claims, inquiry, by, action, false);
                };

                // A name that others keep getting is busy, which is no reason to risk a conflict.
                claims.withdraw(inquiry);
                let executed = Box::new(lost_to(competitor, condition).into());
                Attempt::Executed { executed, is_reserved: false }
            }
        }
    }

    /// Executes a command that has nothing more to wait for, and ends its inquiry.
    fn conclude(
        &mut self,
        claims: &mut Claims,
        inquiry: &mut Inquiry,
        by: Option<&CredentialName>,
        action: &Action,
        is_reserved: bool,
    ) -> Attempt {
        inquiry.unwatch(&mut self.leases.replica.competitors);

        let executed = Box::new(self.execute(by, action));
        match executed.outcome {
            Outcome::Granted { .. } => inquiry.note_granted(),
            _ => claims.withdraw(inquiry),
        }
        Attempt::Executed { executed, is_reserved }
    }

    /// Returns the next step of a registration that can succeed only if its name is free.
    fn advise(
        &self,
        claims: &mut Claims,
        inquiry: &mut Inquiry,
        name: &Name,
        lease: Option<&LeaseId>,
    ) -> Advice {
        let LeaseHandler { replica, contacts, now, .. } = &self.leases;
        let grants = &replica.map.grants;
        let slot = grants.names().get(name);
        let is_taken = slot.is_some_and(|slot| slot.shown(&grants.visibility).is_some());
        if is_taken || self.check_lease(lease).is_err() {
            return Advice::Execute { is_reserved: false };
        }

        if slot.is_some() {
            inquiry.await_peers(&replica.map, *now);
        }
        // The client may be unable to keep its lease alive until it has the response.
        if let Some(terms) = lease.and_then(|lease| self.leases.view().terms(lease)) {
            inquiry.limit(terms.ttl_ms * 3 / 4);
        }
        claims.advise(inquiry, name, &replica.reservations, &replica.map, contacts, *now)
    }

    fn register(
        &mut self,
        name: &Name,
        owner: &Owner,
        meta: &Meta,
        lease: Option<&LeaseId>,
        condition: &Condition,
    ) -> Result<Executed, Rejected> {
        self.check_lease(lease)?;
        let holder = Holder::Owner(name.clone(), owner.clone());
        let current = self.current_holder(&holder, lease, condition);
        if let (Condition::Absent, Some(current)) = (condition, &current) {
            return Err(Box::new(Rejection::NameExists { current: current.entry.clone() }));
        }
        if let Some(current) = &current
            && let Some(own_grant) = current.own_grant
            && *condition != Condition::Takeover
        {
            // A retry after an unknown outcome has to find its own grant before any condition is
            // checked.
            let entry = current.entry.clone();
            match condition {
                Condition::Token(_) if !current.token_matches && !current.token_superseded => {
                    return Err(Box::new(Rejection::TokenStale { current: Some(entry) }));
                }
                Condition::Unchanged(revision) if *revision != entry.revision => {
                    return Err(Box::new(Rejection::RevisionStale { current: Some(entry) }));
                }
                _ => return Ok(self.keep(&holder, own_grant, meta)),
            }
        }
        let entry = current.as_ref().map(|current| current.entry.clone());
        match (condition, &current) {
            (Condition::Token(_), Some(current)) if current.token_matches => {}
            (Condition::Token(_), _) => {
                return Err(Box::new(Rejection::TokenStale { current: entry }));
            }
            (Condition::Unchanged(revision), Some(current))
                if *revision == current.entry.revision => {}
            (Condition::Unchanged(_), _) | (Condition::Present, None) => {
                return Err(Box::new(Rejection::RevisionStale { current: entry }));
            }
            (Condition::Free | Condition::Absent, Some(current)) => {
                return Err(Box::new(Rejection::NameTaken { current: current.entry.clone() }));
            }
            (Condition::Present, Some(_)) | (Condition::Takeover, _) | (_, None) => {}
        }
        let takes = match condition {
            // A takeover removes every grant of the name that this node knows, including hidden
            // ones.
            Condition::Takeover => self.all_grants(&holder),
            _ => current.map(|current| current.grants).unwrap_or_default(),
        };
        Ok(self.grant(holder, lease, meta, takes))
    }

    fn join(
        &mut self,
        holder: Holder,
        meta: &Meta,
        lease: Option<&LeaseId>,
    ) -> Result<Executed, Rejected> {
        self.check_lease(lease)?;
        let siblings = self.shown(&holder).map(|shown| shown.siblings).unwrap_or_default();
        if lease.is_none()
            && let Some(leased) = siblings.iter().find(|held| held.grant.lease.is_some())
        {
            return Err(Box::new(Rejection::MemberLeased { current: entries::of_grant(leased) }));
        }
        let own_grant = siblings
            .iter()
            .find(|held| held.grant.lease.as_ref() == lease)
            .map(|held| held.grant.id);
        // Joining again with another lease moves the membership to that lease.
        let takes = siblings.iter().map(|held| held.grant.id).collect();
        Ok(match own_grant {
            Some(own_grant) => self.keep(&holder, own_grant, meta),
            None => self.grant(holder, lease, meta, takes),
        })
    }

    fn set_meta(&mut self, grant: OpId, meta: &Meta) -> OpId {
        let stamp = self.leases.replica.next_stamp(self.leases.now);
        self.leases
            .replica
            .commit(Operation::SetMeta { grant, change: MetaChange { stamp, meta: meta.clone() } });
        stamp.id
    }

    fn check_lease(&self, lease: Option<&LeaseId>) -> Result<(), Rejected> {
        match lease.and_then(|lease| self.leases.view().rejection(lease)) {
            None => Ok(()),
            Some(rejection) => Err(Box::new(rejection)),
        }
    }

    fn current_holder(
        &self,
        holder: &Holder,
        lease: Option<&LeaseId>,
        condition: &Condition,
    ) -> Option<CurrentHolder> {
        let grants = &self.leases.replica.map.grants;
        let slot = grants.slot(holder)?;
        let shown = ShownEntry::of(slot, &grants.visibility)?;
        let token = match condition {
            Condition::Token(Token::Ap(token)) => Some(token),
            _ => None,
        };
        let mut own_grant = shown.siblings.iter().filter(|held| held.grant.holder == *holder);
        let all = slot.all().iter().map(|held| &held.grant);
        let replaced = all.filter(|grant| {
            grants.visibility.is_active(grant) || grant.holder == shown.best.grant.holder
        });
        Some(CurrentHolder {
            entry: shown.entry(),
            own_grant: own_grant
                .find(|held| held.grant.lease.as_ref() == lease)
                .map(|held| held.grant.id),
            token_matches: token.is_some_and(|token| shown.has(token)),
            token_superseded: token.is_some_and(|token| shown.has_taken(token)),
            grants: replaced.map(|grant| grant.id).collect(),
        })
    }

    /// Handles a repeated registration or join. The existing grant stays, and only its metadata may
    /// change.
    fn keep(&mut self, holder: &Holder, own_grant: OpId, meta: &Meta) -> Executed {
        let shown = self.shown(holder).expect("the caller holds it");
        let newest = shown.newest();
        // Metadata that only a sibling grant has would disappear with that grant.
        let operation = if newest.grant.id == own_grant && newest.meta() == meta {
            newest.changed().id
        } else {
            self.set_meta(own_grant, meta)
        };
        // If a holder has several grants, each keeps its own fencing token.
        let held = self.leases.replica.map.grants.current(own_grant).expect("the caller holds it");
        let entry = entries::of_grant(held);
        Executed { outcome: Outcome::Held { entry }, operation: Some(operation) }
    }

    fn grant(
        &mut self,
        holder: Holder,
        lease: Option<&LeaseId>,
        meta: &Meta,
        takes: Vec<OpId>,
    ) -> Executed {
        let replica = &mut *self.leases.replica;
        let now = self.leases.now;
        let visibility = &replica.map.grants.visibility;
        let slot = replica.map.grants.slot(&holder);
        let hidden = slot.and_then(|slot| slot.hidden(visibility, &holder));
        let hides = hidden.filter(|held| !takes.contains(&held.grant.id)).and_then(|held| {
            match &held.grant.holder {
                Holder::Owner(_, owner) => {
                    Some(HiddenOwner { owner: owner.clone(), token: Token::Ap(held.grant.token()) })
                }
                Holder::Member(..) => None,
            }
        });
        let lineage =
            slot.and_then(|slot| lineage(slot, &takes, |grant| Rank::of(visibility.policy, grant)));
        let stamp = replica.next_stamp(now);
        let grant = Grant {
            id: stamp.id,
            hlc: stamp.hlc,
            lineage,
            holder,
            lease: lease.cloned(),
            meta: meta.clone(),
            since: UnixMillis(now.wall_ms),
            takes,
        };
        let held = CurrentGrant { grant: Arc::new(grant), change: None };
        let entry = entries::of_grant(&held);
        replica.commit(Operation::Add(held.grant));
        Executed { outcome: Outcome::Granted { entry, hides }, operation: Some(stamp.id) }
    }

    /// Removes one holder's grants of this key: the holder of the fencing token if one is given,
    /// otherwise the visible holder.
    fn end(&mut self, key: GrantKey, token: Option<&Token>) -> Executed {
        let grants = &self.leases.replica.map.grants;
        let holder = match token {
            None => match self.current(&key) {
                Some(shown) => shown.best.grant.holder.clone(),
                None => return Rejection::NotFound.into(),
            },
            Some(Token::Ap(token)) => match grants.get(OpId::of(token)) {
                Some(grant) if GrantKey::of(&grant.holder) == key && grant.token() == *token => {
                    grant.holder.clone()
                }
                Some(_) => return self.token_stale(&key),
                None => return self.end_absent(key, token),
            },
            Some(Token::Cp(_)) => return self.token_stale(&key),
        };
        // A holder can have several grants. Any of their fencing tokens removes all of them that
        // this node knows.
        let all = grants.slot(&holder).into_iter().flat_map(|slot| slot.all());
        let ended =
            all.filter(|held| held.grant.holder == holder).map(|held| held.grant.id).collect();
        let stamp = self.leases.replica.next_stamp(self.leases.now);
        self.leases.replica.commit(Operation::Remove {
            stamp,
            grants: ended,
            reason: RemoveReason::Given,
        });
        Executed { outcome: Outcome::Ended(DeleteOutcome::Now), operation: Some(stamp.id) }
    }

    /// Removes a grant that this node does not have, because it was already removed or has not
    /// arrived yet.
    fn end_absent(&mut self, key: GrantKey, token: &ApToken) -> Executed {
        let id = OpId::of(token);
        if id.number > 0 && self.leases.replica.map.version.covers(id) {
            return Executed { outcome: Outcome::Ended(DeleteOutcome::Before), operation: None };
        }
        if !self.may_arrive(id) || self.leases.replica.map.unseen_len() >= UNSEEN_MAX {
            return self.token_stale(&key);
        }
        let stamp = self.leases.replica.next_stamp(self.leases.now);
        let grant = UnseenGrant { id, hlc: token.hlc, key };
        self.leases.replica.commit(Operation::RemoveUnseen { stamp, grant });
        Executed { outcome: Outcome::Ended(DeleteOutcome::Now), operation: Some(stamp.id) }
    }

    /// Returns whether a peer may have made a grant with this id that has not arrived here.
    fn may_arrive(&self, id: OpId) -> bool {
        let Some(peer) = self.leases.contacts.peers.get(&id.incarnation.node) else { return false };
        let is_known = peer.incarnation == Some(id.incarnation)
            || self.leases.replica.map.version.get(id.incarnation) > 0;
        id.number > 0 && (is_known || peer.liveness != Liveness::Alive)
    }

    fn token_stale(&self, key: &GrantKey) -> Executed {
        Rejection::TokenStale { current: self.current(key).map(|shown| shown.entry()) }.into()
    }

    fn current(&self, key: &GrantKey) -> Option<ShownEntry<'_>> {
        self.leases.replica.map.grants.shown_entry(key)
    }

    fn shown(&self, holder: &Holder) -> Option<ShownEntry<'_>> {
        let grants = &self.leases.replica.map.grants;
        ShownEntry::of(grants.slot(holder)?, &grants.visibility)
    }

    fn all_grants(&self, holder: &Holder) -> Vec<OpId> {
        let slot = self.leases.replica.map.grants.slot(holder);
        slot.into_iter().flat_map(|slot| slot.all()).map(|held| held.grant.id).collect()
    }
}

/// Returns the rejection that a registration would have got while this grant was visible.
fn lost_to(grant: Arc<Grant>, condition: &Condition) -> Rejection {
    let current = entries::of_grant(&CurrentGrant { grant, change: None });
    match condition {
        Condition::Absent => Rejection::NameExists { current },
        _ => Rejection::NameTaken { current },
    }
}

/// Returns whether a command is a delete that would find nothing.
pub fn finds_nothing(leases: LeaseView, action: &Action) -> bool {
    let key = match action {
        Action::Unregister { name, token: None } => GrantKey::Name(name.clone()),
        Action::Leave { group, member, token: None } => {
            GrantKey::Member(group.clone(), member.clone())
        }
        Action::RevokeLease { lease, .. } => return !leases.is_decided(lease),
        // A delete with a fencing token also removes a grant that arrives later.
        Action::Unregister { .. }
        | Action::Leave { .. }
        | Action::Register { .. }
        | Action::Join { .. }
        | Action::CreateLease { .. } => return false,
    };
    leases.replica.map.grants.shown_entry(&key).is_none()
}

/// Returns the lineage of a grant that takes over others. It extends the lineage of the best of
/// them, so that the new grant outranks each of them on every node.
fn lineage(slot: &GrantSlot, takes: &[OpId], rank: impl Fn(&Grant) -> Rank) -> Option<Lineage> {
    let taken = slot.all().iter().filter(|held| takes.contains(&held.grant.id));
    let victim = taken.min_by_key(|held| rank(&held.grant))?;
    let Lineage { root, takeovers } = victim.grant.lineage();
    Some(Lineage { root, takeovers: takeovers.saturating_add(1) })
}
