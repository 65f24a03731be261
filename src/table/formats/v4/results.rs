//! The results of a forwarded write from cluster version 4 on. The message around them is
//! positional, and contains them as a string of bytes: `#[serde(with = "v4::results")]`.

use minicbor::{Decode, Encode};
use quorate_api::{
    Counters, DeleteOutcome, Entry, Holder, Meta, Outcome, Rejection, Revision, Token, UnixMillis,
};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serializer};

use super::{append, meta_of, meta_text, optional_text, revision_number, text, token_number};
use crate::command::CommandResult;
use crate::formats::Damage;

/// The initial capacity of the buffer for each result. It fits a usual entry.
const RESULT_LEN_USUAL: usize = 128;

#[derive(Debug, Encode, Decode)]
pub(super) struct ResultRecord<'a> {
    #[b(0)]
    pub outcome: OutcomeRecord<'a>,
    #[n(1)]
    pub revision: u64,
}

/// An outcome or a rejection, without the fields that only `ap` uses.
#[derive(Debug, Encode, Decode)]
#[cbor(flat)]
pub(super) enum OutcomeRecord<'a> {
    #[n(0)]
    Granted {
        #[b(0)]
        entry: EntryRecord<'a>,
    },
    #[n(1)]
    Held {
        #[b(0)]
        entry: EntryRecord<'a>,
    },
    #[n(2)]
    EndedNow {},
    #[n(3)]
    EndedBefore {},
    #[n(4)]
    LeaseCreated {
        #[b(0)]
        lease: &'a str,
        #[n(1)]
        ttl_ms: u64,
    },
    #[n(5)]
    LeaseHeld {
        #[b(0)]
        lease: &'a str,
        #[n(1)]
        ttl_ms: u64,
    },
    #[n(6)]
    NameTaken {
        #[b(0)]
        current: EntryRecord<'a>,
    },
    #[n(7)]
    NotFound {},
    #[n(8)]
    TokenStale {
        #[b(0)]
        current: Option<EntryRecord<'a>>,
    },
    #[n(9)]
    RevisionStale {
        #[b(0)]
        current: Option<EntryRecord<'a>>,
    },
    #[n(10)]
    NameExists {
        #[b(0)]
        current: EntryRecord<'a>,
    },
    #[n(11)]
    LeaseUnknown {},
    #[n(12)]
    LeaseExpired {},
    #[n(13)]
    LeaseTaken {},
    #[n(14)]
    LeaseForeign {},
    #[n(15)]
    MemberLeased {
        #[b(0)]
        current: EntryRecord<'a>,
    },
    #[n(16)]
    EpochStale {
        #[n(0)]
        epoch: u64,
    },
    #[n(17)]
    Queued {
        #[b(0)]
        current: EntryRecord<'a>,
    },
    #[n(18)]
    GuardFailed {
        #[b(0)]
        name: &'a str,
        #[b(1)]
        current: Option<EntryRecord<'a>>,
    },
    #[n(19)]
    Aborted {},
    #[n(20)]
    LeaseFull {},
    #[n(21)]
    LeaseYielded {},
    #[n(22)]
    PrefixChanged {},
}

/// An entry. `key` is its name or group, and `holder` is its owner or member.
#[derive(Debug, Encode, Decode)]
pub(super) struct EntryRecord<'a> {
    #[n(0)]
    pub is_member: bool,
    #[b(1)]
    pub key: &'a str,
    #[b(2)]
    pub holder: &'a str,
    #[n(3)]
    pub token: u64,
    #[n(4)]
    pub revision: u64,
    #[n(5)]
    pub node: u64,
    #[n(6)]
    pub since: u64,
    #[b(7)]
    pub lease: Option<&'a str>,
    #[b(8)]
    pub meta: Option<&'a str>,
    #[n(9)]
    pub is_meta_omitted: Option<bool>,
    #[n(10)]
    pub hidden: Option<bool>,
    #[n(11)]
    pub lingering: Option<bool>,
    /// The revision that created a value, and its number of locks.
    #[n(12)]
    pub counters: Option<(u64, u64)>,
}

pub fn serialize<S: Serializer>(
    results: &[CommandResult],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let records = results.iter().map(|CommandResult { outcome, revision }| ResultRecord {
        outcome: outcome.into(),
        revision: *revision,
    });

    let mut bytes = Vec::with_capacity(RESULT_LEN_USUAL * results.len());
    append(&minicbor::encode::ArrayIter::new(records), &mut bytes);
    serializer.serialize_bytes(&bytes)
}

pub fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<CommandResult>, D::Error> {
    let decode = |bytes| {
        let mut results = Vec::new();
        for record in minicbor::Decoder::new(bytes).array_iter()? {
            let ResultRecord { outcome, revision } = record?;
            results.push(CommandResult { outcome: outcome.try_into()?, revision });
        }
        Ok::<_, Damage>(results)
    };
    decode(<&[u8]>::deserialize(deserializer)?).map_err(D::Error::custom)
}

impl<'a> From<&'a Outcome> for OutcomeRecord<'a> {
    fn from(outcome: &'a Outcome) -> Self {
        match outcome {
            Outcome::Granted { entry, hides: _ } => Self::Granted { entry: entry.into() },
            Outcome::Held { entry } => Self::Held { entry: entry.into() },
            Outcome::Ended(DeleteOutcome::Now) => Self::EndedNow {},
            Outcome::Ended(DeleteOutcome::Before) => Self::EndedBefore {},
            Outcome::LeaseCreated { lease, ttl_ms } => {
                Self::LeaseCreated { lease: lease.as_str(), ttl_ms: *ttl_ms }
            }
            Outcome::LeaseHeld { lease, ttl_ms } => {
                Self::LeaseHeld { lease: lease.as_str(), ttl_ms: *ttl_ms }
            }
            Outcome::Rejected(rejection) => match rejection {
                Rejection::NameTaken { current } => Self::NameTaken { current: current.into() },
                Rejection::NotFound => Self::NotFound {},
                Rejection::TokenStale { current } => {
                    Self::TokenStale { current: current.as_ref().map(Into::into) }
                }
                Rejection::RevisionStale { current } => {
                    Self::RevisionStale { current: current.as_ref().map(Into::into) }
                }
                Rejection::NameExists { current } => Self::NameExists { current: current.into() },
                Rejection::LeaseUnknown => Self::LeaseUnknown {},
                Rejection::LeaseExpired => Self::LeaseExpired {},
                Rejection::LeaseTaken => Self::LeaseTaken {},
                Rejection::LeaseForeign => Self::LeaseForeign {},
                Rejection::MemberLeased { current } => {
                    Self::MemberLeased { current: current.into() }
                }
                Rejection::EpochStale { epoch } => Self::EpochStale { epoch: *epoch },
                Rejection::Queued { current } => Self::Queued { current: current.into() },
                Rejection::GuardFailed { name, current } => {
                    let current = current.as_ref().map(Into::into);
                    Self::GuardFailed { name: name.as_str(), current }
                }
                Rejection::Aborted => Self::Aborted {},
                Rejection::LeaseFull => Self::LeaseFull {},
                Rejection::LeaseYielded => Self::LeaseYielded {},
                Rejection::PrefixChanged => Self::PrefixChanged {},
            },
        }
    }
}

impl TryFrom<OutcomeRecord<'_>> for Outcome {
    type Error = Damage;

    fn try_from(record: OutcomeRecord) -> Result<Self, Damage> {
        use OutcomeRecord as Record;

        let optional = |entry: Option<EntryRecord>| entry.map(Entry::try_from).transpose();
        let rejection = match record {
            Record::Granted { entry } => {
                return Ok(Self::Granted { entry: entry.try_into()?, hides: None });
            }
            Record::Held { entry } => return Ok(Self::Held { entry: entry.try_into()? }),
            Record::EndedNow {} => return Ok(Self::Ended(DeleteOutcome::Now)),
            Record::EndedBefore {} => return Ok(Self::Ended(DeleteOutcome::Before)),
            Record::LeaseCreated { lease, ttl_ms } => {
                return Ok(Self::LeaseCreated { lease: text(lease)?, ttl_ms });
            }
            Record::LeaseHeld { lease, ttl_ms } => {
                return Ok(Self::LeaseHeld { lease: text(lease)?, ttl_ms });
            }

            Record::NameTaken { current } => Rejection::NameTaken { current: current.try_into()? },
            Record::NotFound {} => Rejection::NotFound,
            Record::TokenStale { current } => Rejection::TokenStale { current: optional(current)? },
            Record::RevisionStale { current } => {
                Rejection::RevisionStale { current: optional(current)? }
            }
            Record::NameExists { current } => {
                Rejection::NameExists { current: current.try_into()? }
            }
            Record::LeaseUnknown {} => Rejection::LeaseUnknown,
            Record::LeaseExpired {} => Rejection::LeaseExpired,
            Record::LeaseTaken {} => Rejection::LeaseTaken,
            Record::LeaseForeign {} => Rejection::LeaseForeign,
            Record::MemberLeased { current } => {
                Rejection::MemberLeased { current: current.try_into()? }
            }
            Record::EpochStale { epoch } => Rejection::EpochStale { epoch },
            Record::Queued { current } => Rejection::Queued { current: current.try_into()? },
            Record::GuardFailed { name, current } => {
                Rejection::GuardFailed { name: text(name)?, current: optional(current)? }
            }
            Record::Aborted {} => Rejection::Aborted,
            Record::LeaseFull {} => Rejection::LeaseFull,
            Record::LeaseYielded {} => Rejection::LeaseYielded,
            Record::PrefixChanged {} => Rejection::PrefixChanged,
        };
        Ok(Self::Rejected(rejection))
    }
}

impl<'a> From<&'a Entry> for EntryRecord<'a> {
    fn from(entry: &'a Entry) -> Self {
        let Entry {
            holder,
            meta,
            lease,
            token,
            revision,
            node,
            since,
            hidden,
            lingering,
            counters,
        } = entry;
        let (is_member, key, holder) = match holder {
            Holder::Owner(name, owner) => (false, name.as_str(), owner.as_str()),
            Holder::Member(group, member) => (true, group.as_str(), member.as_str()),
        };
        Self {
            is_member,
            key,
            holder,
            token: token_number(*token),
            revision: revision_number(revision),
            node: *node,
            since: since.0,
            lease: lease.as_ref().map(|lease| lease.as_str()),
            meta: meta_text(meta),
            is_meta_omitted: meta.is_omitted().then_some(true),
            hidden: hidden.then_some(true),
            lingering: lingering.then_some(true),
            counters: counters.as_ref().map(|it| (it.created, it.locks)),
        }
    }
}

impl TryFrom<EntryRecord<'_>> for Entry {
    type Error = Damage;

    fn try_from(record: EntryRecord) -> Result<Self, Damage> {
        let holder = if record.is_member {
            Holder::Member(text(record.key)?, text(record.holder)?)
        } else {
            Holder::Owner(text(record.key)?, text(record.holder)?)
        };
        Ok(Self {
            holder,
            meta: if record.is_meta_omitted == Some(true) {
                Meta::omitted()
            } else {
                meta_of(record.meta)?
            },
            lease: optional_text(record.lease)?,
            token: Token::Cp(record.token),
            revision: Revision::Cp(record.revision),
            node: record.node,
            since: UnixMillis(record.since),
            hidden: record.hidden == Some(true),
            lingering: record.lingering == Some(true),
            counters: record.counters.map(|(created, locks)| Counters { created, locks }.into()),
        })
    }
}
