//! The bodies with which an operator finds out who fills a server, and frees that space.
//!
//! [`UsageBody`] breaks the memory of each registry down in two independent ways: by the credential
//! that created the leases, and by the first segment of the key (`jobs/` for `jobs/17`). It also
//! lists the connections of each credential. All sizes are estimates.
//!
//! Once a leaking credential is found, its leases can be revoked page by page
//! ([`RevokedLeasesBody`]).

use serde::{Deserialize, Serialize};

/// The usage of both registries, as one server sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UsageBody {
    /// Null while `cp` has not started on the server, for example on a full disk.
    pub cp: Option<RegistryUsage>,
    /// The usage of this server's replica of `ap`.
    pub ap: RegistryUsage,
    /// The clients of this server alone, ordered by credential.
    pub connections: Vec<ConnectionUsage>,
}

/// The connections and streams that one credential holds at one server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ConnectionUsage {
    /// Null for all clients that have not presented an access token.
    pub credential: Option<String>,
    /// The number of connections, including those that carry a stream.
    pub connections: u64,
    /// The number of open streams, such as watches.
    pub streams: u64,
    /// The memory that these connections and streams use.
    pub bytes: u64,
}

/// The usage of one registry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RegistryUsage {
    /// The live entries and leases.
    pub used_bytes: u64,
    /// The limit that follows from the memory budget and, in `cp`, from the disks.
    pub limit_bytes: u64,
    /// The part of `used_bytes` that belongs to no lease, and so to no credential.
    pub unleased_bytes: u64,
    /// Data that awaits garbage collection. It is not included in `used_bytes`.
    pub garbage_bytes: u64,
    /// The credentials that have live leases, largest first.
    pub credentials: Vec<CredentialUsage>,
    /// The 20 largest top-level prefixes, largest first.
    pub prefixes: Vec<PrefixUsage>,
}

/// The live leases of one credential.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CredentialUsage {
    /// Null for leases that were created while the servers had no credentials.
    pub credential: Option<String>,
    /// The number of live leases.
    pub leases: u64,
    /// The size of the leases together with their entries.
    pub bytes: u64,
}

/// The names and groups that have the same top-level prefix, with or without leases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PrefixUsage {
    /// The text up to and including the first `/`. Empty for all names and groups without one.
    pub prefix: String,
    /// The number of registered names with this prefix.
    pub names: u64,
    /// The number of memberships in groups with this prefix.
    pub members: u64,
    /// The size of those names, groups and memberships.
    pub bytes: u64,
}

/// The result of revoking one page of a credential's leases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RevokedLeasesBody {
    /// The number of leases that this request has revoked.
    pub revoked: u64,
    /// `cp`: the number of leases of this page that still linger, because they have names.
    #[serde(default)]
    pub lingering: u64,
    /// About how long the last of those still lingers.
    #[serde(default)]
    pub lingers_ms: u64,
    /// The `after` of the next request. Null after the last page.
    pub next: Option<String>,
}
