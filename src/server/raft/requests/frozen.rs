//! Frozen copies of the domain types in forwarded keep-alives and in failures. Their encoding is
//! postcard, which has no field names and writes a variant as its position.
//!
//! serde derives the conversions from the attribute `remote`, so a change of a domain type does not
//! compile until its copy is adjusted. Mark a new field with `#[serde(skip)]`, which decodes it as
//! its default. Mark a new variant likewise, and put it last.

use quorate_api::{
    ConflictRecord, Contender, CredentialName, Entry, FailureReason, Holder, KeepAlive,
    KeepAliveReply, LeaseId, Meta, Name, NodeId, Owner, RecordId, Rejection, Revision, Token,
    TokenDigest, UnixMillis,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::registry::CommandFailure;

/// A domain type that has a frozen encoding. Use it as `#[serde(with = "Frozen")]`.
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
    Rejection: FrozenRejection,
    Entry: FrozenEntry,
    CommandFailure: FrozenCommandFailure,
    FailureReason: FrozenFailureReason,
    KeepAlive: FrozenKeepAlive,
    KeepAliveReply: FrozenKeepAliveReply,
    ConflictRecord: FrozenConflictRecord,
    Contender: FrozenContender,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Rejection")]
enum FrozenRejection {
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
    /// Only a cluster of version 5 has this rejection.
    LeaseYielded,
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
    PrefixChanged,
    #[serde(skip)]
    LeaseFull,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Entry")]
struct FrozenEntry {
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
    #[serde(skip)]
    counters: Option<Box<quorate_api::Counters>>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "CommandFailure")]
enum FrozenCommandFailure {
    NotApplied(#[serde(with = "Frozen")] FailureReason),
    Unknown(#[serde(with = "Frozen")] FailureReason),
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "FailureReason")]
enum FrozenFailureReason {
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
struct FrozenKeepAlive {
    leases: Vec<LeaseId>,
    tokens: Vec<Token>,
    seen: Vec<RecordId>,
    by: Option<CredentialName>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "KeepAliveReply")]
struct FrozenKeepAliveReply {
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
struct FrozenConflictRecord {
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
struct FrozenContender {
    owner: Owner,
    token: Token,
    node: NodeId,
}
