//! Operations: the changes to the replicated state that nodes send each other.
//!
//! A node turns a client's write into an operation, applies it, and sends it to its peers. Each
//! operation has an id, which consists of the incarnation (one lifetime of a node's process) that
//! created it and a sequence number. Later operations refer to a grant or timer by the id of the
//! operation that added it. For example, with the incarnations A and B:
//!
//! | id  | operation                     | cause                                      |
//! |-----|-------------------------------|--------------------------------------------|
//! | A.1 | `StartTimer` for lease L      | a client creates L                         |
//! | A.2 | `Add` of name x, bound to L   | the client registers x                     |
//! | B.1 | `SetMeta` of grant A.2        | the client changes the metadata, through B |
//! | B.2 | `Remove` of grant A.2         | the client unregisters x                   |
//!
//! Every node applies A.1 before A.2, but a third node may apply B.2 before either of them.
//!
//! This file also defines the grants that operations carry, and estimates their *weight*: the size
//! in bytes, by which messages are limited.

use std::sync::Arc;

use quorate_api::{ApToken, Group, Holder, LeaseId, Member, Meta, Name, Owner, UnixMillis};
use serde::{Deserialize, Serialize};

use super::lease_timers::LeaseTimer;
use super::version_vector::{ID_LEN, OpId, Stamp, VersionVector};

/// The bytes that each removed grant or timer adds to [`Operation::cost`]. This limits a batch of
/// operations to about 500 removals.
const REMOVAL_COST: usize = 250;

/// One change to the replicated state.
///
/// Operations of different incarnations arrive in any order, so an operation may refer to a grant,
/// timer or record that has not arrived yet. The map then keeps the change until it does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Registers a name or joins a group, and removes the grants that the new grant takes over.
    Add(Arc<Grant>),
    /// Replaces the metadata of a grant.
    SetMeta { grant: OpId, change: MetaChange },
    /// Removes the listed grants. Concurrent grants of the same keys are not affected.
    Remove { stamp: Stamp, grants: Vec<OpId>, reason: RemoveReason },
    /// The issuing node has created a lease or received a keep-alive for it, and runs a timer from
    /// now on.
    StartTimer(Arc<LeaseTimer>),
    /// Ends timers. A lease ends with its last timer.
    EndTimers { stamp: Stamp, timers: Vec<OpId>, reason: TimerEnd },
    /// The loser of a conflict has seen its record. `record` is the operation that the record came
    /// with.
    Acknowledge { stamp: Stamp, loser: OpId, record: OpId },
    /// Removes a grant that a client named by its fencing token, although the issuing node had not
    /// received the grant yet. It has no effect if no such grant exists.
    RemoveUnseen { stamp: Stamp, grant: UnseenGrant },
    /// Publishes a version vector, so that the revisions that clients get can omit its
    /// incarnations, also called runs (protocol A14).
    CloseRuns { stamp: Stamp, incarnations: Arc<VersionVector> },
}

/// One registration or membership, from its creation to its removal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The operation that added the grant.
    pub id: OpId,
    /// The hybrid logical clock's time of that operation. It is part of the fencing token.
    pub hlc: u64,
    /// The chain of takeovers, or `None` if the grant did not take over another.
    pub lineage: Option<Lineage>,
    /// The name and its owner, or the group and the member.
    pub holder: Holder,
    /// The lease that the grant is bound to.
    pub lease: Option<LeaseId>,
    /// The initial metadata, until a [`CurrentGrant`] drops it. No other field ever changes.
    pub meta: Meta,
    /// The creation time, by the wall clock of the node that made the grant.
    pub since: UnixMillis,
    /// The grants that this operation removes. A takeover is a single operation, so that no node
    /// mistakes the old and new grants for a conflict.
    pub takes: Vec<OpId>,
}

/// A grant with its latest metadata change.
///
/// A changed grant drops its initial metadata, so that an overwrite needs no extra memory (protocol
/// M2). Such a grant must therefore never be sent without its change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CurrentGrant {
    pub grant: Arc<Grant>,
    /// `None` while the grant has its initial metadata.
    pub change: Option<Box<MetaChange>>,
}

impl CurrentGrant {
    /// Combines a grant with its latest change, and drops the metadata that the change replaces.
    pub fn new(mut grant: Arc<Grant>, change: Option<MetaChange>) -> Self {
        if change.is_some() && grant.meta != Meta::empty() {
            // The log of operations may share the grant, and has to keep the original.
            Arc::make_mut(&mut grant).meta = Meta::empty();
        }
        Self { grant, change: change.map(Box::new) }
    }

    pub fn meta(&self) -> &Meta {
        self.change.as_ref().map_or(&self.grant.meta, |change| &change.meta)
    }

    /// Returns about how many bytes the grant takes with its current metadata, in a message or in
    /// the map.
    pub fn weight(&self) -> usize {
        self.grant.weight() - self.grant.meta.size() + self.meta().size()
    }

    /// Returns when the grant last changed.
    pub fn changed(&self) -> Stamp {
        match &self.change {
            Some(change) => change.stamp,
            None => Stamp { hlc: self.grant.hlc, id: self.grant.id },
        }
    }
}

/// The chain of takeovers that a grant belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The timestamp of the first grant in the chain.
    pub root: u64,
    /// The number of takeovers since the first grant.
    pub takeovers: u32,
}

/// A name or a member of a group, regardless of its holder.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum GrantKey {
    Name(Name),
    Member(Group, Member),
}

/// A reference to a grant that was removed by fencing token before it arrived. Clients can forge
/// tokens, so all fields must match. Otherwise a client could guess an id, and remove a grant of
/// another key (protocol T5).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UnseenGrant {
    pub id: OpId,
    pub hlc: u64,
    pub key: GrantKey,
}

/// New metadata for a grant. The last writer wins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaChange {
    pub stamp: Stamp,
    pub meta: Meta,
}

/// The reason for a [`Remove`](Operation::Remove), which determines the events that watchers get.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RemoveReason {
    /// A client gave the entry up: it unregistered the name or left the group.
    Given,
    /// The lease had ended. Watchers already got an event from the operation that ended it.
    LeaseEnded,
    /// The grant lost a conflict. Its record travels with the operation.
    Conflict(Box<Defeat>),
}

/// The reason for an [`EndTimers`](Operation::EndTimers).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TimerEnd {
    /// The timers expired. `others` are the timers of the same leases that still run. A node that
    /// has not received their `StartTimer` yet would otherwise see a live lease end.
    Expired { others: Vec<Arc<LeaseTimer>> },
    /// The lease was revoked. These grants, which were known to be bound to it, are removed too.
    Revoked { grants: Vec<OpId> },
}

/// The name, loser and winner of a conflict.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Defeat {
    pub name: Name,
    /// The owner and the fencing token of the grant that was removed.
    pub loser: (Owner, ApToken),
    /// The lease of the losing grant: its keep-alives report the loss.
    pub lease: Option<LeaseId>,
    /// The owner and the fencing token of the grant that kept the name.
    pub winner: (Owner, ApToken),
    /// The time of the resolution, by the wall clock of the node that removed the loser.
    pub at: UnixMillis,
}

impl Defeat {
    /// Returns about how many bytes the conflict record takes in a message.
    pub fn weight(&self) -> usize {
        let owners = self.loser.0.as_str().len() + self.winner.0.as_str().len();
        let lease = self.lease.as_ref().map_or(0, |lease| lease.as_str().len());
        self.name.as_str().len() + owners + lease + 4 * ID_LEN
    }
}

impl Grant {
    /// Returns the grant's chain of takeovers. A grant that took over nothing is its own root.
    pub fn lineage(&self) -> Lineage {
        self.lineage.unwrap_or(Lineage { root: self.hlc, takeovers: 0 })
    }

    pub fn token(&self) -> ApToken {
        self.id.token(self.hlc)
    }

    /// Returns about how many bytes the grant takes in a message.
    pub fn weight(&self) -> usize {
        let lease = self.lease.as_ref().map_or(0, |lease| lease.as_str().len());
        let holder = match &self.holder {
            Holder::Owner(name, owner) => name.as_str().len() + owner.as_str().len(),
            Holder::Member(group, member) => group.as_str().len() + member.as_str().len(),
        };
        holder + lease + self.meta.size() + ID_LEN * self.takes.len()
    }
}

impl GrantKey {
    pub fn of(holder: &Holder) -> Self {
        match holder {
            Holder::Owner(name, _) => GrantKey::Name(name.clone()),
            Holder::Member(group, member) => GrantKey::Member(group.clone(), member.clone()),
        }
    }
}

impl UnseenGrant {
    /// Returns whether `grant` is the grant that the removal refers to.
    pub fn is(&self, grant: &Grant) -> bool {
        self.id == grant.id && self.hlc == grant.hlc && self.key == GrantKey::of(&grant.holder)
    }
}

impl Operation {
    pub fn stamp(&self) -> Stamp {
        match self {
            Operation::Add(grant) => Stamp { hlc: grant.hlc, id: grant.id },
            Operation::SetMeta { change, .. } => change.stamp,
            Operation::StartTimer(timer) => timer.stamp(),
            Operation::Remove { stamp, .. }
            | Operation::EndTimers { stamp, .. }
            | Operation::Acknowledge { stamp, .. }
            | Operation::CloseRuns { stamp, .. }
            | Operation::RemoveUnseen { stamp, .. } => *stamp,
        }
    }

    pub fn id(&self) -> OpId {
        self.stamp().id
    }

    /// Returns the lease timers that come with the operation.
    pub fn timers(&self) -> &[Arc<LeaseTimer>] {
        match self {
            Operation::StartTimer(timer) => std::slice::from_ref(timer),
            Operation::EndTimers { reason: TimerEnd::Expired { others }, .. } => others,
            _ => &[],
        }
    }

    /// Returns how much of a batch's capacity the operation uses. Removals cost extra, because they
    /// are small on the wire but expensive to apply.
    pub fn cost(&self) -> usize {
        let removed = match self {
            Operation::Remove { grants, .. } => grants.len(),
            Operation::EndTimers { timers, reason: TimerEnd::Revoked { grants }, .. } => {
                timers.len() + grants.len()
            }
            Operation::EndTimers { timers, .. } => timers.len(),
            _ => 0,
        };

        self.weight() + removed * REMOVAL_COST
    }

    /// Returns about how many bytes the operation takes in a message.
    pub fn weight(&self) -> usize {
        let payload = match self {
            Operation::Add(grant) => grant.weight(),
            Operation::SetMeta { change, .. } => ID_LEN + change.meta.size(),
            Operation::Remove { grants, reason, .. } => match reason {
                RemoveReason::Given | RemoveReason::LeaseEnded => ID_LEN * grants.len(),
                RemoveReason::Conflict(defeat) => ID_LEN * grants.len() + defeat.weight(),
            },
            Operation::StartTimer(timer) => timer.weight(),
            Operation::EndTimers { timers, reason, .. } => {
                let details = match reason {
                    TimerEnd::Expired { others } => others.iter().map(|timer| timer.weight()).sum(),
                    TimerEnd::Revoked { grants } => ID_LEN * grants.len(),
                };
                ID_LEN * timers.len() + details
            }
            Operation::Acknowledge { .. } => 2 * ID_LEN,
            Operation::CloseRuns { incarnations, .. } => incarnations.len() * ID_LEN,
            Operation::RemoveUnseen { grant, .. } => {
                let key = match &grant.key {
                    GrantKey::Name(name) => name.as_str().len(),
                    GrantKey::Member(group, member) => group.as_str().len() + member.as_str().len(),
                };
                ID_LEN + key
            }
        };

        2 * ID_LEN + payload
    }
}
