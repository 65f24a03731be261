//! Frozen copies of the domain types, as cluster version 3 encodes them.
//!
//! serde derives the conversions from the attribute `remote`, so a change of a domain type does not
//! compile until its copy is adjusted. Mark a new field with `#[serde(skip)]`, which decodes it as
//! its default. Mark a new variant likewise, and put it last.

use quorate_api::{
    Action, Command, Condition, ConflictRecord, Contender, CredentialName, DeleteOutcome,
    EndReason, Entry, FailureReason, Group, HiddenOwner, Holder, KeepAlive, KeepAliveReply,
    LeaseId, LeaseTerms, Member, Meta, Name, NodeId, Outcome, Owner, RecordId, Rejection, Revision,
    Token, TokenDigest, UnixMillis,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::raft::log_command::CommandResult;
use crate::raft::table::{Grant, GrantState, Key, Lease, LeaseEnd};
use crate::registry::CommandFailure;

/// A domain type that has an encoding in version 3. Use it as `#[serde(with = "Frozen")]`.
pub trait Frozen: Sized {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error>;

    fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error>;
}

/// A value that is serialised in its frozen encoding.
#[derive(Serialize)]
pub struct Freeze<'a, T: Frozen>(#[serde(serialize_with = "serialize_referent")] pub &'a T);

fn serialize_referent<T: Frozen, S: Serializer>(
    value: &&T,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    T::serialize(value, serializer)
}

/// A value that was deserialised from its frozen encoding.
#[derive(Deserialize)]
pub struct Thaw<T: Frozen>(#[serde(with = "Frozen")] pub T);

impl<T: Frozen> Frozen for Option<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Serialize::serialize(&self.as_ref().map(Freeze), serializer)
    }

    fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value: Option<Thaw<T>> = Deserialize::deserialize(deserializer)?;
        Ok(value.map(|Thaw(value)| value))
    }
}

impl<T: Frozen> Frozen for Vec<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter().map(Freeze))
    }

    fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let values: Vec<Thaw<T>> = Deserialize::deserialize(deserializer)?;
        Ok(values.into_iter().map(|Thaw(value)| value).collect())
    }
}

impl<T: Frozen, E: Frozen> Frozen for Result<T, E> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Serialize::serialize(&self.as_ref().map(Freeze).map_err(Freeze), serializer)
    }

    fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let result: Result<Thaw<T>, Thaw<E>> = Deserialize::deserialize(deserializer)?;
        Ok(result.map(|Thaw(value)| value).map_err(|Thaw(error)| error))
    }
}

/// Implements [`Frozen`] for each domain type through its copy.
macro_rules! frozen {
    ($($domain:ident: $copy:ident),* $(,)?) => {
        $(impl Frozen for $domain {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                $copy::serialize(self, serializer)
            }

            fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                $copy::deserialize(deserializer)
            }
        })*
    };
}

frozen! {
    Command: CommandV3,
    Action: ActionV3,
    Condition: ConditionV3,
    CommandResult: CommandResultV3,
    Outcome: OutcomeV3,
    HiddenOwner: HiddenOwnerV3,
    Rejection: RejectionV3,
    Entry: EntryV3,
    CommandFailure: CommandFailureV3,
    FailureReason: FailureReasonV3,
    KeepAlive: KeepAliveV3,
    KeepAliveReply: KeepAliveReplyV3,
    ConflictRecord: ConflictRecordV3,
    Contender: ContenderV3,
    Grant: GrantV3,
    Lease: LeaseV3,
    Key: KeyV3,
    EndReason: EndReasonV3,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Command")]
struct CommandV3 {
    #[serde(with = "Frozen")]
    action: Action,
    node: NodeId,
    at: UnixMillis,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Action")]
enum ActionV3 {
    Register {
        name: Name,
        owner: Owner,
        meta: Meta,
        lease: Option<LeaseId>,
        #[serde(with = "Frozen")]
        condition: Condition,
    },
    Unregister {
        name: Name,
        token: Option<Token>,
    },
    Join {
        group: Group,
        member: Member,
        meta: Meta,
        lease: Option<LeaseId>,
    },
    Leave {
        group: Group,
        member: Member,
        token: Option<Token>,
    },
    CreateLease {
        lease: Option<LeaseId>,
        ttl_ms: u64,
        credential: Option<CredentialName>,
    },
    RevokeLease {
        lease: LeaseId,
        by: Option<CredentialName>,
    },
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Condition")]
enum ConditionV3 {
    Free,
    Takeover,
    Token(Token),
    Unchanged(Revision),
    Present,
    Absent,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "CommandResult")]
struct CommandResultV3 {
    #[serde(with = "Frozen")]
    outcome: Outcome,
    revision: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Outcome")]
enum OutcomeV3 {
    Granted {
        #[serde(with = "Frozen")]
        entry: Entry,
        #[serde(with = "Frozen")]
        hides: Option<HiddenOwner>,
    },
    Held {
        #[serde(with = "Frozen")]
        entry: Entry,
    },
    Ended(DeleteOutcome),
    LeaseCreated {
        lease: LeaseId,
        ttl_ms: u64,
    },
    LeaseHeld {
        lease: LeaseId,
        ttl_ms: u64,
    },
    Rejected(#[serde(with = "Frozen")] Rejection),
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "HiddenOwner")]
struct HiddenOwnerV3 {
    owner: Owner,
    token: Token,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Rejection")]
enum RejectionV3 {
    NameTaken {
        #[serde(with = "Frozen")]
        current: Entry,
    },
    NotFound,
    TokenStale {
        #[serde(with = "Frozen")]
        current: Option<Entry>,
    },
    RevisionStale {
        #[serde(with = "Frozen")]
        current: Option<Entry>,
    },
    NameExists {
        #[serde(with = "Frozen")]
        current: Entry,
    },
    LeaseUnknown,
    LeaseExpired,
    LeaseTaken,
    LeaseForeign,
    MemberLeased {
        #[serde(with = "Frozen")]
        current: Entry,
    },
    #[serde(skip)]
    EpochStale {
        epoch: u64,
    },
    #[serde(skip)]
    Queued {
        current: Entry,
    },
    #[serde(skip)]
    GuardFailed {
        name: Name,
        current: Option<Entry>,
    },
    #[serde(skip)]
    Aborted,
    #[serde(skip)]
    LeaseFull,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Entry")]
struct EntryV3 {
    holder: Holder,
    meta: Meta,
    lease: Option<LeaseId>,
    token: Token,
    revision: Revision,
    node: NodeId,
    since: UnixMillis,
    hidden: bool,
    #[serde(skip)]
    lingering: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "CommandFailure")]
enum CommandFailureV3 {
    NotApplied(#[serde(with = "Frozen")] FailureReason),
    Unknown(#[serde(with = "Frozen")] FailureReason),
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "FailureReason")]
enum FailureReasonV3 {
    NoLeader,
    NoQuorum,
    Starting,
    Behind { applied: Revision },
    Overloaded,
    Timeout,
    NotLeader { leader: Option<NodeId> },
    Internal(String),
    Full,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "KeepAlive")]
struct KeepAliveV3 {
    leases: Vec<LeaseId>,
    tokens: Vec<Token>,
    seen: Vec<RecordId>,
    by: Option<CredentialName>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "KeepAliveReply")]
struct KeepAliveReplyV3 {
    expires_in_ms: u64,
    digest: TokenDigest,
    ended: Vec<Token>,
    unconfirmed: Vec<Token>,
    #[serde(with = "Frozen")]
    lost: Vec<ConflictRecord>,
    #[serde(skip)]
    meta_digest: Option<TokenDigest>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "ConflictRecord")]
struct ConflictRecordV3 {
    id: RecordId,
    name: Name,
    #[serde(with = "Frozen")]
    loser: Contender,
    #[serde(with = "Frozen")]
    winner: Contender,
    at: UnixMillis,
    acknowledged: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Contender")]
struct ContenderV3 {
    owner: Owner,
    token: Token,
    node: NodeId,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Grant")]
struct GrantV3 {
    meta: Meta,
    lease: Option<LeaseId>,
    token: u64,
    superseded: Option<u64>,
    changed: u64,
    node: NodeId,
    since: UnixMillis,
    #[serde(skip)]
    state: GrantState,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Lease")]
struct LeaseV3 {
    number: u64,
    ttl_ms: u64,
    credential: Option<CredentialName>,
    entries: u64,
    digest: TokenDigest,
    #[serde(skip)]
    epoch: Option<u64>,
    #[serde(skip)]
    terms: Option<LeaseTerms>,
    #[serde(skip)]
    end: Option<LeaseEnd>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Key")]
enum KeyV3 {
    Name(Name),
    Member(Group, Member),
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "EndReason")]
enum EndReasonV3 {
    Given,
    LeaseExpired,
    LeaseRevoked,
    Conflict { winner: Token },
}
