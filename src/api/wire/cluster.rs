//! The JSON bodies of changes to the cluster, of a caller's rights, and of conflicts.

use serde::{Deserialize, Serialize};

use super::error::DecodeError;
use super::json::{parse_time, time};
use crate::model::entry::{ConflictRecord, Contender};
use crate::model::ident::{Mode, Token};

/// The cluster version after an upgrade.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UpgradeBody {
    pub cluster_version: u16,
    /// False if the cluster had this version already.
    pub raised: bool,
}

/// A node that was promoted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MemberBody {
    pub id: u64,
    pub peer: String,
    /// `leader`, `voter` or `learner`.
    pub role: String,
}

/// A node that was removed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RemovedBody {
    pub id: u64,
    /// `now`, or `before` if it had been removed already.
    pub removed: String,
}

/// The request to change the leader.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TransferBody {
    /// The id of a voter. Without one, the cluster chooses the most up-to-date voter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<u64>,
}

/// The leader.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeaderBody {
    pub leader: u64,
}

/// A snapshot that a node has written.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SnapshotBody {
    pub node: u64,
    /// The last log entry in the snapshot.
    pub index: u64,
}

/// The rights of the caller. A prefix covers the names and groups that begin with it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CredentialBody {
    /// Null at a server without credentials.
    pub name: Option<String>,
    /// May end all leases, and change the cluster.
    pub admin: bool,
    /// All prefixes that the caller may read. The empty one covers everything.
    pub read: Vec<String>,
    /// All prefixes that the caller may write.
    pub write: Vec<String>,
}

/// One page of conflict records, oldest first.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ConflictsBody {
    pub conflicts: Vec<ConflictBody>,
    /// The `after=` of the next page; null at the end.
    pub next: Option<String>,
}

/// A grant that has lost its name: in `ap` by a conflict after a partition, in `cp` by a takeover.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ConflictBody {
    /// The same on all nodes.
    pub id: String,
    pub name: String,
    pub loser: ContenderBody,
    /// The grant that won.
    pub winner: ContenderBody,
    /// By the clock of the node that ended the losing grant.
    #[cfg_attr(feature = "openapi", schema(format = "date-time"))]
    pub at: String,
    pub acknowledged: bool,
}

impl ConflictBody {
    /// Returns the body of a record.
    pub fn of(record: &ConflictRecord) -> Self {
        let contender = |contender: &Contender| ContenderBody {
            owner: contender.owner.to_string(),
            token: contender.token.to_string(),
            node: contender.node,
        };
        Self {
            id: record.id.to_string(),
            name: record.name.to_string(),
            loser: contender(&record.loser),
            winner: contender(&record.winner),
            at: time(record.at).to_string(),
            acknowledged: record.acknowledged,
        }
    }

    /// Returns the record that this body was written from.
    pub fn record(self, mode: Mode) -> Result<ConflictRecord, DecodeError> {
        let contender = |body: ContenderBody| {
            let token = Token::parse(mode, &body.token)?;
            Ok::<_, DecodeError>(Contender { owner: body.owner.parse()?, token, node: body.node })
        };
        Ok(ConflictRecord {
            id: self.id.parse()?,
            name: self.name.parse()?,
            loser: contender(self.loser)?,
            winner: contender(self.winner)?,
            at: parse_time(&self.at)?,
            acknowledged: self.acknowledged,
        })
    }
}

/// One of the two owners of a conflict.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ContenderBody {
    pub owner: String,
    pub token: String,
    pub node: u64,
}

/// The answer to an acknowledgement.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AcknowledgedBody {
    pub acknowledged: bool,
}

/// The answer of `/readyz`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReadyBody {
    pub node: u64,
    pub ready: bool,
}
