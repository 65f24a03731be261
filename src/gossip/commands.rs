//! Executes client commands against this node's own state: register, unregister, join and leave.
//! Commands for leases are passed on to `leases.rs`.
//!
//! A command is checked in the same order as in `cp` (protocol C6), and then becomes an operation
//! that is applied immediately and replicated later. The registration of a free name may first
//! wait for another node: see [`CommandHandler::attempt`]. `catch_up.rs` has the other waits.
//!
//! A *grant* is one registration or membership, and its *holder* is a name with its owner, or a
//! group with its member. Nodes grant independently, so one key (a name, or a member of a group)
//! can have several grants. After a partition, a name might have these:
//!
//! | owner | lease | the grant is |
//! |---|---|---|
//! | Alice | live | active and best-ranked, so clients see Alice's entry |
//! | Alice | another live one | active, and a *sibling*: part of the same visible entry |
//! | Bob | live | active, until the conflict is resolved against it |
//! | Carol | hidden, as its nodes are silent | inactive, but it may come back |
//!
//! A registration can replace grants in two ways. A *takeover* replaces all of them, whoever holds
//! them. A *handover* has a condition that the visible entry meets, such as its fencing token, and
//! leaves the inactive grants of other owners alone.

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
use crate::crdt::rank::{Rank, RankPolicy};
use crate::crdt::version_vector::OpId;
use crate::crdt::visibility::Visibility;
use crate::effects::Executed;
use crate::leases::{LeaseHandler, may_act};
use crate::reservations::{Advice, Attempt, Claims, Inquiry};

/// Maximum number of removals that wait for their grant to arrive from a peer. The limit is needed
/// because clients can forge fencing tokens (protocol T7).
const PENDING_REMOVALS_MAX: usize = 4_096;

/// A rejection, which is boxed because it may contain a whole entry.
type Rejected = Box<Rejection>;

/// The facts about a name's current holder that are needed to check a registration.
struct CurrentHolder {
    /// The name's visible entry.
    entry: Entry,
    /// The holder's grant with the request's owner and lease. If there is one, the request repeats
    /// an earlier registration.
    own_grant: Option<OpId>,
    /// True if the request's fencing token is that of one of the holder's active grants.
    token_matches: bool,
    /// True if the holder got the name by replacing the grant with the request's fencing token.
    token_superseded: bool,
    /// The grants that a handover replaces: all active grants, and the holder's inactive ones.
    replaced_grants: Vec<OpId>,
}

/// The relation of a new grant to the grants that its key has already.
struct Succession {
    /// The grants that it replaces.
    takes: Vec<OpId>,
    hides: Option<HiddenOwner>,
    lineage: Option<Lineage>,
}

impl Succession {
    fn of(
        slot: Option<&GrantSlot>,
        visibility: &Visibility,
        holder: &Holder,
        takes: Vec<OpId>,
    ) -> Self {
        let hides = slot.and_then(|slot| hidden_owner(slot, visibility, holder, &takes));
        let lineage = slot.and_then(|slot| lineage(slot, &takes, visibility.policy));
        Self { takes, hides, lineage }
    }
}

/// The executor of client commands, for the duration of one call.
pub struct CommandHandler<'a> {
    /// The handler for leases, through which commands also reach the replica and the current time.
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
        if let Some(lease) = action.lease_bound_to()
            && self.is_foreign(lease, by)
        {
            return Rejection::LeaseForeign.into();
        }

        match action {
            Action::Register { name, owner, meta, lease, condition } => self
                .register(name, owner, meta, lease.as_ref(), condition)
                .unwrap_or_else(|rejection| Executed::from(*rejection)),
            Action::Unregister { name, token } => {
                self.remove(GrantKey::Name(name.clone()), token.as_ref())
            }
            Action::Join { group, member, meta, lease } => {
                let holder = Holder::Member(group.clone(), member.clone());
                self.join(holder, meta, lease.as_ref())
                    .unwrap_or_else(|rejection| Executed::from(*rejection))
            }
            Action::Leave { group, member, token } => {
                self.remove(GrantKey::Member(group.clone(), member.clone()), token.as_ref())
            }
            Action::CreateLease { lease, ttl_ms, credential } => {
                self.leases.create(lease.as_ref(), *ttl_ms, credential.as_ref())
            }
            Action::RevokeLease { lease, by } => self.leases.revoke(lease, by.as_ref()),
        }
    }

    /// Returns whether a lease belongs to another credential. A lease that is not live never does,
    /// because the client has to learn first that the lease is gone.
    fn is_foreign(&self, lease: &LeaseId, by: Option<&CredentialName>) -> bool {
        let leases = self.leases.view();
        let is_live = leases.rejection(lease).is_none();
        is_live && leases.terms(lease).is_some_and(|terms| !may_act(by, &terms))
    }

    /// Executes a command, unless it would grant a free name that is not reserved yet (protocol
    /// A16).
    ///
    /// To keep two nodes from granting a name simultaneously, each first sends a *claim* to the
    /// name's *arbiter*, a node that reserves the name for one claim at a time. `claims` sends
    /// those messages, and `inquiry` is the progress of this request, which the caller keeps
    /// between attempts.
    pub fn attempt(
        &mut self,
        claims: &mut Claims,
        inquiry: &mut Inquiry,
        by: Option<&CredentialName>,
        action: &Action,
    ) -> Attempt {
        // Only a registration that depends on its name being free asks an arbiter.
        let Action::Register {
            name,
            owner,
            lease,
            condition: condition @ (Condition::Free | Condition::Absent),
            ..
        } = action
        else {
            let executed = self.conclude(claims, inquiry, by, action);
            return Attempt::Executed { executed, is_reserved: false };
        };

        let advice = self.advise(claims, inquiry, name, lease.as_ref());
        let competitors = &mut self.leases.replica.competitors;
        match advice {
            Advice::Execute { is_reserved } => {
                let executed = self.conclude(claims, inquiry, by, action);
                Attempt::Executed { executed, is_reserved }
            }
            Advice::Wait { until_ms } => Attempt::Pending { until_ms },

            // Another owner may be about to get the name. If so, remember its grant for `GiveUp`.
            Advice::Defer { until_ms } => {
                inquiry.watch(competitors, name, owner);
                Attempt::Pending { until_ms }
            }

            Advice::GiveUp => {
                let competing_grant = inquiry.unwatch(competitors);
                let executed = match competing_grant {
                    // Availability comes first, so the request goes ahead without a reservation.
                    None => self.conclude(claims, inquiry, by, action),
                    // A name that others keep getting is busy, and no reason to risk a conflict.
                    Some(grant) => {
                        claims.withdraw(inquiry);
                        Box::new(rejection_naming(grant, condition).into())
                    }
                };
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
    ) -> Box<Executed> {
        inquiry.unwatch(&mut self.leases.replica.competitors);

        // A grant ends the reservation when it reaches the arbiter. After any other outcome, the
        // arbiter needs a message to release the name.
        let executed = Box::new(self.execute(by, action));
        match executed.outcome {
            Outcome::Granted { .. } => inquiry.note_granted(),
            _ => claims.withdraw(inquiry),
        }

        debug_assert!(!inquiry.is_open(), "an executed command has left {inquiry:?} open");
        executed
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

        // A command that will not grant the name needs no reservation.
        let is_taken = slot.is_some_and(|slot| slot.shown(&grants.visibility).is_some());
        if is_taken || self.check_lease(lease).is_err() {
            return Advice::Execute { is_reserved: false };
        }

        // The name has only inactive grants. A peer that has not heard of a lease's expiry could
        // still accept a keep-alive and bring one back, so wait until all peers have heard of it.
        if slot.is_some() {
            inquiry.await_peers(&replica.map, *now);
        }

        if let Some(wait_ms_max) = lease.and_then(|lease| self.leases.view().wait_ms_max(lease)) {
            inquiry.limit(wait_ms_max);
        }

        claims.advise(inquiry, name, &replica.reservations, &replica.map, contacts, *now)
    }

    /// Grants a name, hands it over, or confirms a grant that the client already has.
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
        let grants = &self.leases.replica.map.grants;
        let slot = grants.slot(&holder);
        let current = slot.and_then(|slot| self.current_holder(slot, &holder, lease, condition));
        check_condition(condition, current.as_ref())?;

        let takes = match current {
            // A takeover removes every grant of the name that this node knows, even a hidden one.
            _ if *condition == Condition::Takeover => {
                slot.into_iter().flat_map(GrantSlot::all).map(|held| held.grant.id).collect()
            }
            // A retry after an unknown outcome must get the same fencing token again.
            Some(CurrentHolder { own_grant: Some(own_grant), .. }) => {
                return Ok(self.confirm_grant(&holder, own_grant, meta));
            }
            Some(current) => current.replaced_grants,
            None => Vec::new(),
        };
        let succession = Succession::of(slot, &grants.visibility, &holder, takes);
        Ok(self.create_grant(holder, lease, meta, succession))
    }

    /// Adds a member to a group, or confirms a membership that the client already has.
    fn join(
        &mut self,
        holder: Holder,
        meta: &Meta,
        lease: Option<&LeaseId>,
    ) -> Result<Executed, Rejected> {
        self.check_lease(lease)?;

        // A join without a lease would make a leased membership outlive its process.
        let grants = &self.leases.replica.map.grants;
        let slot = grants.slot(&holder);
        let shown = slot.and_then(|slot| ShownEntry::of(slot, &grants.visibility));
        let siblings = shown.map(|shown| shown.siblings).unwrap_or_default();
        if lease.is_none()
            && let Some(leased) = siblings.iter().find(|held| held.grant.lease.is_some())
        {
            return Err(Box::new(Rejection::MemberLeased { current: entries::of_grant(leased) }));
        }

        if let Some(own) = siblings.iter().find(|held| held.grant.lease.as_ref() == lease) {
            let own_grant = own.grant.id;
            return Ok(self.confirm_grant(&holder, own_grant, meta));
        }

        // Joining again with another lease moves the membership to that lease.
        let takes = siblings.iter().map(|held| held.grant.id).collect();
        let succession = Succession::of(slot, &grants.visibility, &holder, takes);
        Ok(self.create_grant(holder, lease, meta, succession))
    }

    /// Rejects a lease that is not live.
    fn check_lease(&self, lease: Option<&LeaseId>) -> Result<(), Rejected> {
        match lease.and_then(|lease| self.leases.view().rejection(lease)) {
            None => Ok(()),
            Some(rejection) => Err(Box::new(rejection)),
        }
    }

    /// Compares a registration with the name's visible entry. Returns `None` if the name is free.
    fn current_holder(
        &self,
        slot: &GrantSlot,
        holder: &Holder,
        lease: Option<&LeaseId>,
        condition: &Condition,
    ) -> Option<CurrentHolder> {
        let grants = &self.leases.replica.map.grants;
        let shown = ShownEntry::of(slot, &grants.visibility)?;

        let token = match condition {
            Condition::Token(Token::Ap(token)) => Some(token),
            _ => None,
        };
        let own_grant = shown
            .siblings
            .iter()
            .find(|held| held.grant.holder == *holder && held.grant.lease.as_ref() == lease);
        let replaced = slot.all().iter().map(|held| &held.grant).filter(|grant| {
            grants.visibility.is_active(grant) || grant.holder == shown.best.grant.holder
        });

        Some(CurrentHolder {
            entry: shown.entry(),
            own_grant: own_grant.map(|held| held.grant.id),
            token_matches: token.is_some_and(|token| shown.has(token)),
            token_superseded: token.is_some_and(|token| shown.has_taken(token)),
            replaced_grants: replaced.map(|grant| grant.id).collect(),
        })
    }

    /// Handles a repeated registration or join. The existing grant stays, and only its metadata may
    /// change.
    fn confirm_grant(&mut self, holder: &Holder, own_grant: OpId, meta: &Meta) -> Executed {
        let shown = self.visible_entry_for(holder).expect("the caller holds it");
        let newest = shown.newest();

        // Equal metadata is not enough if it is stored in a sibling grant, because it would
        // disappear when the sibling's lease expires.
        let is_up_to_date = newest.grant.id == own_grant && newest.meta() == meta;
        let operation =
            if is_up_to_date { newest.changed().id } else { self.set_meta(own_grant, meta) };

        // If a holder has several grants, each keeps its own fencing token.
        let held = self.leases.replica.map.grants.current(own_grant).expect("the caller holds it");
        let entry = entries::of_grant(held);
        Executed { outcome: Outcome::Held { entry }, operation: Some(operation) }
    }

    /// Changes a grant's metadata, and returns the id of that operation.
    fn set_meta(&mut self, grant: OpId, meta: &Meta) -> OpId {
        let stamp = self.leases.replica.next_stamp(self.leases.now);
        let change = MetaChange { stamp, meta: meta.clone() };
        self.leases.replica.commit(Operation::SetMeta { grant, change });
        stamp.id
    }

    /// Creates a grant, which replaces the grants `takes` in the same operation.
    fn create_grant(
        &mut self,
        holder: Holder,
        lease: Option<&LeaseId>,
        meta: &Meta,
        Succession { takes, hides, lineage }: Succession,
    ) -> Executed {
        let replica = &mut *self.leases.replica;
        let now = self.leases.now;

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
    fn remove(&mut self, key: GrantKey, token: Option<&Token>) -> Executed {
        let grants = &self.leases.replica.map.grants;
        let holder = match token {
            None => match self.visible_entry(&key) {
                Some(shown) => shown.best.grant.holder.clone(),
                None => return Rejection::NotFound.into(),
            },
            Some(Token::Ap(token)) => match grants.get(OpId::of(token)) {
                // The id is only part of the token, and may be that of an unrelated grant.
                Some(grant) if GrantKey::of(&grant.holder) == key && grant.token() == *token => {
                    grant.holder.clone()
                }
                Some(_) => return self.reject_stale_token(&key),
                None => return self.remove_absent(key, token),
            },
            Some(Token::Cp(_)) => return self.reject_stale_token(&key),
        };

        // A holder can have several grants. Any of their fencing tokens removes all of them that
        // this node knows (protocol A7).
        let removed = grants
            .slot(&holder)
            .into_iter()
            .flat_map(|slot| slot.all())
            .filter(|held| held.grant.holder == holder)
            .map(|held| held.grant.id)
            .collect();

        let stamp = self.leases.replica.next_stamp(self.leases.now);
        let removal = Operation::Remove { stamp, grants: removed, reason: RemoveReason::Given };
        self.leases.replica.commit(removal);
        Executed { outcome: Outcome::Ended(DeleteOutcome::Now), operation: Some(stamp.id) }
    }

    /// Removes a grant that this node does not have, because it was already removed or has not
    /// arrived yet.
    fn remove_absent(&mut self, key: GrantKey, token: &ApToken) -> Executed {
        // If this node has applied the operation that the token names, the grant was removed since.
        // Operations are numbered from 1, so a token with the number 0 is forged.
        let id = OpId::of(token);
        if id.number > 0 && self.leases.replica.map.version.covers(id) {
            return Executed { outcome: Outcome::Ended(DeleteOutcome::Before), operation: None };
        }

        // The fencing token may be forged, and each pending removal takes memory on every node.
        if !self.may_arrive(id) || self.leases.replica.map.unseen_len() >= PENDING_REMOVALS_MAX {
            return self.reject_stale_token(&key);
        }

        // The grant may still be on its way, and is removed wherever it meets this operation. The
        // operation carries the key and the full fencing token, so that a guessed id cannot
        // remove another client's grant (protocol T5).
        let stamp = self.leases.replica.next_stamp(self.leases.now);
        let grant = UnseenGrant { id, hlc: token.hlc, key };
        self.leases.replica.commit(Operation::RemoveUnseen { stamp, grant });
        Executed { outcome: Outcome::Ended(DeleteOutcome::Now), operation: Some(stamp.id) }
    }

    /// Returns whether a peer may have made a grant with this id that has not arrived here.
    fn may_arrive(&self, id: OpId) -> bool {
        let Some(peer) = self.leases.contacts.peers.get(&id.incarnation.node) else { return false };

        // A peer that is down or catching up may have had incarnations that are unknown here.
        let is_known = peer.incarnation == Some(id.incarnation)
            || self.leases.replica.map.version.get(id.incarnation) > 0;
        id.number > 0 && (is_known || peer.liveness != Liveness::Alive)
    }

    fn reject_stale_token(&self, key: &GrantKey) -> Executed {
        Rejection::TokenStale { current: self.visible_entry(key).map(|shown| shown.entry()) }.into()
    }

    fn visible_entry(&self, key: &GrantKey) -> Option<ShownEntry<'_>> {
        self.leases.replica.map.grants.shown_entry(key)
    }

    fn visible_entry_for(&self, holder: &Holder) -> Option<ShownEntry<'_>> {
        let grants = &self.leases.replica.map.grants;
        ShownEntry::of(grants.slot(holder)?, &grants.visibility)
    }
}

/// Checks a registration's condition against the name's current holder (protocol C6).
fn check_condition(condition: &Condition, current: Option<&CurrentHolder>) -> Result<(), Rejected> {
    let Some(current) = current else {
        let rejection = match condition {
            Condition::Free | Condition::Absent | Condition::Takeover => return Ok(()),
            Condition::Token(_) => Rejection::TokenStale { current: None },
            Condition::Unchanged(_) | Condition::Present => {
                Rejection::RevisionStale { current: None }
            }
        };
        return Err(Box::new(rejection));
    };

    let is_repeated = current.own_grant.is_some();
    let entry = &current.entry;
    let rejection = match condition {
        Condition::Takeover | Condition::Present => return Ok(()),
        Condition::Absent => Rejection::NameExists { current: entry.clone() },

        Condition::Free if is_repeated => return Ok(()),
        Condition::Free => Rejection::NameTaken { current: entry.clone() },

        Condition::Token(_) if current.token_matches => return Ok(()),
        // The retry of a handover that has succeeded still carries the previous fencing token.
        Condition::Token(_) if is_repeated && current.token_superseded => return Ok(()),
        Condition::Token(_) => Rejection::TokenStale { current: Some(entry.clone()) },

        Condition::Unchanged(revision) if *revision == entry.revision => return Ok(()),
        Condition::Unchanged(_) => Rejection::RevisionStale { current: Some(entry.clone()) },
    };
    Err(Box::new(rejection))
}

/// Returns the rejection that a registration would have got while this grant was visible.
fn rejection_naming(grant: Arc<Grant>, condition: &Condition) -> Rejection {
    let current = entries::of_grant(&CurrentGrant { grant, change: None });
    match condition {
        Condition::Absent => Rejection::NameExists { current },
        _ => Rejection::NameTaken { current },
    }
}

/// Returns another owner whose grant of the name has a hidden lease, unless the new grant replaces
/// it. The response warns the client, because the two grants conflict if the lease comes back
/// (protocol A6).
fn hidden_owner(
    slot: &GrantSlot,
    visibility: &Visibility,
    holder: &Holder,
    takes: &[OpId],
) -> Option<HiddenOwner> {
    let hidden = &slot.hidden(visibility, holder)?.grant;
    if takes.contains(&hidden.id) {
        return None;
    }

    let Holder::Owner(_, owner) = &hidden.holder else { return None };
    Some(HiddenOwner { owner: owner.clone(), token: Token::Ap(hidden.token()) })
}

/// Returns the lineage of a grant that replaces the grants `takes`: the first grant in its chain of
/// takeovers, and the length of that chain. Continuing the chain of the best replaced grant makes
/// the new grant outrank all of them on every node (protocol A4).
fn lineage(slot: &GrantSlot, takes: &[OpId], policy: RankPolicy) -> Option<Lineage> {
    let taken = slot.all().iter().filter(|held| takes.contains(&held.grant.id));
    let best = taken.min_by_key(|held| Rank::of(policy, &held.grant))?;
    let Lineage { root, takeovers } = best.grant.lineage();
    Some(Lineage { root, takeovers: takeovers.saturating_add(1) })
}
