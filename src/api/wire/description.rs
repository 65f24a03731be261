//! The JSON of the description of a lock, a semaphore or a pool of shards.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::history::PastGrantBody;
use super::json::is_false;

/// Who holds a name, its permits or its shards, who waits, and who has held them, at one revision.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DescriptionBody {
    /// The name that was asked for.
    pub name: String,
    /// The owner of the name, the holders of its permits, and the owners of `NAME/shards/*`.
    pub holders: Vec<ParticipantBody>,
    /// The waiters for the name, its permits and its shards, each in the order of their queue.
    pub waiters: Vec<ParticipantBody>,
    /// The number of waiters, including any that `waiters` omits.
    pub waiter_count: u64,
    /// The members of `NAME/workers`, oldest first. They compete for the shards.
    pub workers: Vec<ParticipantBody>,
    /// The last 32 grants of the name and its shards that have ended, oldest first.
    pub history: Vec<PastGrantBody>,
    /// True if a list is cut off after 1,000 items.
    #[serde(default, skip_serializing_if = "is_false")]
    pub truncated: bool,
    /// The groups and prefixes that are left out, because the credential may not read them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreadable: Vec<String>,
}

/// A holder, a waiter or a worker.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ParticipantBody {
    /// The name that it has or waits for. Absent for a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The group of which it is a member. Absent for a name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The owner, or the member id.
    pub owner: String,
    /// The fencing token. A waiter for a name has none yet.
    pub token: Option<String>,
    /// The metadata.
    #[cfg_attr(feature = "openapi", schema(value_type = Object))]
    pub meta: Box<RawValue>,
    /// True if `meta` is `{}` in place of metadata above 16 KiB, or beyond 1 MiB in all.
    #[serde(default, skip_serializing_if = "is_false")]
    pub meta_omitted: bool,
    /// The time at which it got the name or joined the queue or group, by the clock of a server.
    #[cfg_attr(feature = "openapi", schema(format = "date-time"))]
    pub since: String,
    /// The time that has passed since then, by the clock of the responding server.
    pub elapsed_ms: u64,
    /// The time of the last write that changed it. Null if the table does not know it.
    #[cfg_attr(feature = "openapi", schema(format = "date-time"))]
    pub changed_at: Option<String>,
    /// True if its lease has ended, and only lingers.
    #[serde(default, skip_serializing_if = "is_false")]
    pub lingering: bool,
    /// The id of its lease, if it has one.
    pub lease: Option<String>,
    /// The details of that lease, if the credential may see them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease_details: Option<DescribedLeaseBody>,
}

/// The details of a lease in a description.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DescribedLeaseBody {
    /// The TTL: the lease expires after this time without a keep-alive.
    pub ttl_ms: u64,
    /// The credential that created the lease, if the server requires one.
    pub credential: Option<String>,
    /// The time until the lease expires unless it is kept alive. Only the leader knows it, so it is
    /// null in a stale read, for waiters and workers, and after the first 64 holders.
    pub expires_in_ms: Option<u64>,
    /// True if the holder was asked to yield, so that nothing renews the lease again.
    #[serde(default, skip_serializing_if = "is_false")]
    pub yielded: bool,
    /// If the lease has ended and lingers, about how long it still does so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lingers_ms: Option<u64>,
}
