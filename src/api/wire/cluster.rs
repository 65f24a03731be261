//! The JSON bodies of the small administrative endpoints, in this order:
//!
//! - Changes to the cluster: upgrading it, promoting and removing servers, transferring leadership,
//!   and taking a snapshot.
//! - The client's own permissions ([`CredentialBody`]), with the checks that interpret them.
//! - Conflict records ([`ConflictBody`]). In `ap`, both sides of a partition can grant the same
//!   name. When the partition heals, one grant is removed, and a record says who lost to whom.
//! - Readiness ([`ReadyBody`]).
//!
//! The body of `GET /v1/cluster` is in `cluster_status.rs`.

use serde::{Deserialize, Serialize};

use super::error::DecodeError;
use super::json::{parse_time, time};
use crate::model::entry::{ConflictRecord, Contender};
use crate::model::ident::Mode;
use crate::model::token::Token;

/// The cluster version after an upgrade.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UpgradeBody {
    /// The protocol version whose formats the servers may now write.
    pub cluster_version: u16,
    /// False if the cluster already had this version.
    pub raised: bool,
}

/// A server that was promoted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MemberBody {
    /// The node id of the server.
    pub id: u64,
    /// The address at which other servers reach the server.
    pub peer: String,
    /// `leader`, `voter` or `learner`.
    pub role: String,
}

/// A server that was removed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RemovedBody {
    /// The node id of the server, which cannot be used again.
    pub id: u64,
    /// `now`, or `before` if the server had already been removed.
    pub removed: String,
}

/// The request to transfer leadership.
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
    /// The node id of the leader.
    pub leader: u64,
}

/// A snapshot that a server has written.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SnapshotBody {
    /// The node id of the server that wrote the snapshot.
    pub node: u64,
    /// The last log entry in the snapshot.
    pub index: u64,
}

/// The response to the report that a backup has been stored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BackupReportBody {
    /// The node id of the server whose metrics show the backup.
    pub node: u64,
}

/// The client's permissions. A prefix covers the names and groups that begin with it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CredentialBody {
    /// The credential's name. Null if the server has no credentials configured.
    pub name: Option<String>,
    /// True if the client may revoke any lease and change the cluster.
    pub admin: bool,
    /// The prefixes that the client may read. The empty prefix covers everything.
    pub read: Vec<String>,
    /// The prefixes that the client may write.
    pub write: Vec<String>,
    /// The exact names and groups that the client may also read. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub read_exact: Vec<String>,
    /// The exact names and groups that the client may also write. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub write_exact: Vec<String>,
    /// The prefixes of the groups that the client may also read. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub read_groups: Vec<String>,
    /// True if the client has the permission to see all leases and the usage. Absent otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub inspect: bool,
    /// True if the client has the permission to take a backup. Absent otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backup: bool,
    /// The time at which the client's access token expires. Absent if it does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(format = "date-time"))]
    pub expires_at: Option<String>,
}

impl CredentialBody {
    /// Returns whether the client may read this group.
    pub fn may_read_group(&self, group: &str) -> bool {
        self.may_read(group) || self.read_groups.iter().any(|prefix| group.starts_with(prefix))
    }

    /// Returns whether the client may read this key, whether it is a name or a group. A group can
    /// also be readable through `read_groups`: see [`may_read_group`](Self::may_read_group).
    pub fn may_read(&self, key: &str) -> bool {
        self.read.iter().any(|prefix| key.starts_with(prefix))
            || self.read_exact.iter().any(|exact| exact == key)
    }

    /// Returns whether the client may write this name or group.
    pub fn may_write(&self, key: &str) -> bool {
        self.may_write_prefix(key) || self.write_exact.iter().any(|exact| exact == key)
    }

    /// Returns whether the client may write every name and group that begins with this prefix.
    pub fn may_write_prefix(&self, prefix: &str) -> bool {
        self.write.iter().any(|writable| prefix.starts_with(writable))
    }
}

/// One page of conflict records, oldest first.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ConflictsBody {
    /// The records of this page.
    pub conflicts: Vec<ConflictBody>,
    /// The `after=` of the next page; null at the end.
    pub next: Option<String>,
}

/// `ap`: the record of a grant that lost its name in a conflict, for example after a partition.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ConflictBody {
    /// The record's id, which is the same on all servers.
    pub id: String,
    /// The name that was granted twice.
    pub name: String,
    /// The grant that was removed.
    pub loser: ContenderBody,
    /// The grant that won.
    pub winner: ContenderBody,
    /// The time at which the losing grant was removed, by the clock of the server that removed it.
    #[cfg_attr(feature = "openapi", schema(format = "date-time"))]
    pub at: String,
    /// True if a client has acknowledged the record.
    pub acknowledged: bool,
}

impl ConflictBody {
    /// Returns the body of a record.
    pub fn of(record: &ConflictRecord) -> Self {
        Self {
            id: record.id.to_string(),
            name: record.name.to_string(),
            loser: ContenderBody::from_contender(&record.loser),
            winner: ContenderBody::from_contender(&record.winner),
            at: time(record.at).to_string(),
            acknowledged: record.acknowledged,
        }
    }

    /// Converts this body back to a record.
    pub fn record(self, mode: Mode) -> Result<ConflictRecord, DecodeError> {
        Ok(ConflictRecord {
            id: self.id.parse()?,
            name: self.name.parse()?,
            loser: self.loser.into_contender(mode)?,
            winner: self.winner.into_contender(mode)?,
            at: parse_time(&self.at)?,
            acknowledged: self.acknowledged,
        })
    }
}

/// One of the two owners of a conflict.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ContenderBody {
    /// The owner to which the name was granted.
    pub owner: String,
    /// The fencing token of the grant.
    pub token: String,
    /// The node id of the server that made the grant.
    pub node: u64,
}

impl ContenderBody {
    fn from_contender(contender: &Contender) -> Self {
        Self {
            owner: contender.owner.to_string(),
            token: contender.token.to_string(),
            node: contender.node,
        }
    }

    fn into_contender(self, mode: Mode) -> Result<Contender, DecodeError> {
        let token = Token::parse(mode, &self.token)?;
        Ok(Contender { owner: self.owner.parse()?, token, node: self.node })
    }
}

/// The response to acknowledging a conflict record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AcknowledgedBody {
    /// True if the record is now acknowledged.
    pub acknowledged: bool,
}

/// The response of `/readyz`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReadyBody {
    /// The node id of the responding server, or 0 if it has not joined a cluster yet.
    pub node: u64,
    /// True if the server is ready to serve requests.
    pub ready: bool,
}
