//! The JSON bodies of the credentials that a cluster keeps.
//!
//! A *credential* is a name with permissions, and has any number of *access tokens*. The cluster
//! stores only a token's SHA-256 hash. The beginning of that hash is the token's id.

use serde::{Deserialize, Serialize};

use crate::model::ident::{CredentialName, Name};

/// What a credential allows. A prefix covers the names and groups that begin with it, and the empty
/// prefix covers all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct Permissions {
    /// The prefixes that may be read.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub read: Vec<String>,
    /// The prefixes that may be read and written.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub write: Vec<String>,
    /// The exact names and groups that may be read.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub read_exact: Vec<Name>,
    /// The exact names and groups that may be read and written.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub write_exact: Vec<Name>,
    /// The prefixes under which groups may be read, but no names.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub read_groups: Vec<String>,
    /// Allows reading all names, groups and leases, and the usage.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub inspect: bool,
    /// Allows taking a backup.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub backup: bool,
    /// Allows everything.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub admin: bool,
}

/// The request to add access tokens. Either all of them are accepted, or none.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AddTokensBody {
    /// The access tokens to create or import.
    pub tokens: Vec<NewTokenBody>,
}

/// An access token to create or import.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewTokenBody {
    /// The name of the token's credential, which is created unless it exists.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub name: CredentialName,
    /// The permissions, which a new credential needs, even if they are `{}`. For an existing one,
    /// omit or repeat its permissions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permissions: Option<Permissions>,
    /// The SHA-256 hash of the token, in hexadecimal. Without it, the server creates a token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sha256: Option<String>,
    /// The time after which the token expires. Without it, the token is valid until it is revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
}

/// The result of a change of the credentials, which a quorum has stored.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CredentialChangeBody {
    /// The access tokens of the request in its order, or those that it has revoked.
    pub tokens: Vec<ChangedTokenBody>,
    /// The node names of the servers that have not confirmed the change. They apply it when they
    /// reach the other servers again.
    pub unconfirmed: Vec<String>,
}

/// An access token after a change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChangedTokenBody {
    /// The name of the token's credential.
    pub name: String,
    /// The token's id: the first 12 digits of its hash.
    pub id: String,
    /// True if the token is revoked. Importing such a token does not make it valid again.
    pub revoked: bool,
    /// The time at which the token expires, or null if it does not.
    #[cfg_attr(feature = "openapi", schema(format = "date-time"))]
    pub expires_at: Option<String>,
    /// The access token itself, if the server has created it. It is never shown again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// All credentials of the cluster. Those in a server's own file are not included.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CredentialListBody {
    /// The credentials, in the order of their names.
    pub credentials: Vec<ListedCredentialBody>,
    /// The latest start of a server. A restart forgets uses, so earlier ones may be missing.
    #[cfg_attr(feature = "openapi", schema(format = "date-time"))]
    pub uses_since: String,
    /// The node names of the servers that have not confirmed this list. Their uses may be missing.
    pub unconfirmed: Vec<String>,
}

/// A credential of the cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ListedCredentialBody {
    /// The credential's name, to which its leases belong.
    pub name: String,
    /// What its access tokens allow.
    pub permissions: Permissions,
    /// Its access tokens, oldest first.
    pub tokens: Vec<ListedTokenBody>,
}

/// An access token of the cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ListedTokenBody {
    /// The token's id: the first 12 digits of its hash.
    pub id: String,
    /// The time at which the token was created or imported.
    #[cfg_attr(feature = "openapi", schema(format = "date-time"))]
    pub created_at: String,
    /// The time at which the token expires, or null if it does not.
    #[cfg_attr(feature = "openapi", schema(format = "date-time"))]
    pub expires_at: Option<String>,
    /// The token's latest use at any server, or null if none is known. A token with an open stream
    /// is in use now.
    #[cfg_attr(feature = "openapi", schema(format = "date-time"))]
    pub last_used_at: Option<String>,
}
