//! The encoding of openraft's values, on disk and in messages to peers.
//!
//! Votes, log ids and memberships are openraft's types, and an update of openraft may change their
//! fields. If we serialised them directly, such an update would silently change our formats. Each
//! value is therefore copied to a *record*, a plain struct in this file, and the record is encoded
//! with postcard. For example, the log id of term 3 and index 7 becomes `LogIdRecord { term: 3,
//! index: 7 }`, and then the bytes `03 07`.
//!
//! openraft is built without its `serde` feature, so none of its types can be encoded by accident.
//!
//! postcard writes no field names, so the order of the fields defines the format.
//! `tests/data/golden/cp/` has the bytes of every record.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;
use quorate_table::Damage;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::cluster::ClusterMember;
use crate::raft::types::{LogId, RaftMembership, SnapshotMeta, StoredMembership, Vote};

/// An openraft value that can be converted to and from a record.
pub trait Encodable: Sized {
    /// The type that is serialised in place of this one.
    type Record: Serialize + DeserializeOwned;

    fn to_record(&self) -> Self::Record;

    /// Fails if the record is inconsistent. A peer or a damaged disk can produce any record.
    fn from_record(record: Self::Record) -> Result<Self, Damage>;

    fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(&self.to_record()).expect("a record is plain data")
    }

    fn decode(bytes: &[u8]) -> Result<Self, Damage> {
        Self::from_record(postcard::from_bytes(bytes)?)
    }
}

impl<T: Encodable> Encodable for Option<T> {
    type Record = Option<T::Record>;

    fn to_record(&self) -> Self::Record {
        self.as_ref().map(T::to_record)
    }

    fn from_record(record: Self::Record) -> Result<Self, Damage> {
        record.map(T::from_record).transpose()
    }
}

/// Lets a field of our own struct have one of openraft's types: `#[serde(with = "as_record")]`.
pub mod as_record {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::Encodable;

    pub fn serialize<T: Encodable, S: Serializer>(
        value: &T,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        value.to_record().serialize(serializer)
    }

    pub fn deserialize<'de, T: Encodable, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<T, D::Error> {
        T::from_record(T::Record::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

/// The stored form of a [`LogId`].
#[derive(Serialize, Deserialize)]
pub struct LogIdRecord {
    term: u64,
    index: u64,
}

impl Encodable for LogId {
    type Record = LogIdRecord;

    fn to_record(&self) -> LogIdRecord {
        LogIdRecord { term: self.committed_leader_id().term, index: self.index() }
    }

    fn from_record(LogIdRecord { term, index }: LogIdRecord) -> Result<Self, Damage> {
        Ok(Self::new_term_index(term, index))
    }
}

/// The stored form of a [`Vote`].
#[derive(Serialize, Deserialize)]
pub struct VoteRecord {
    term: u64,
    candidate: NodeId,
    /// True if a majority has granted the vote, so that the candidate leads.
    is_won: bool,
}

impl Encodable for Vote {
    type Record = VoteRecord;

    fn to_record(&self) -> VoteRecord {
        let leader = self.leader_id();
        VoteRecord { term: leader.term, candidate: leader.voted_for, is_won: self.is_committed() }
    }

    fn from_record(VoteRecord { term, candidate, is_won }: VoteRecord) -> Result<Self, Damage> {
        Ok(if is_won { Self::new_committed(term, candidate) } else { Self::new(term, candidate) })
    }
}

/// The stored form of a [`RaftMembership`].
#[derive(Serialize, Deserialize)]
pub struct MembershipRecord {
    /// One set of voters, or two during joint consensus. Empty before the first membership entry.
    voters: Vec<BTreeSet<NodeId>>,
    /// Voters and learners.
    members: BTreeMap<NodeId, ClusterMember>,
}

impl Encodable for RaftMembership {
    type Record = MembershipRecord;

    fn to_record(&self) -> MembershipRecord {
        let members = self.nodes().map(|(id, member)| (*id, member.clone())).collect();
        MembershipRecord { voters: self.get_joint_config().clone(), members }
    }

    /// Fails for an empty set of voters, and for a voter that is not a member.
    fn from_record(MembershipRecord { voters, members }: MembershipRecord) -> Result<Self, Damage> {
        // An empty set has no majority, but openraft would accept one from a log or from a leader.
        if voters.iter().any(BTreeSet::is_empty) {
            return Err(Damage("a membership has an empty set of voters".to_owned()));
        }

        Self::new(voters, members).map_err(|e| Damage(e.to_string()))
    }
}

/// The stored form of a [`SnapshotMeta`].
#[derive(Serialize, Deserialize)]
pub struct SnapshotMetaRecord {
    /// The last entry that the snapshot covers.
    last: Option<LogIdRecord>,
    /// The id of the log entry that introduced `membership`.
    membership_at: Option<LogIdRecord>,
    membership: MembershipRecord,
}

impl Encodable for SnapshotMeta {
    type Record = SnapshotMetaRecord;

    fn to_record(&self) -> SnapshotMetaRecord {
        SnapshotMetaRecord {
            last: self.last_log_id.to_record(),
            membership_at: self.last_membership.log_id().to_record(),
            membership: self.last_membership.membership().to_record(),
        }
    }

    fn from_record(record: SnapshotMetaRecord) -> Result<Self, Damage> {
        let membership_at = Option::from_record(record.membership_at)?;
        let membership = Encodable::from_record(record.membership)?;
        Ok(Self {
            last_log_id: Option::from_record(record.last)?,
            last_membership: StoredMembership::new(membership_at, membership),
        })
    }
}
