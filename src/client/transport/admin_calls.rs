//! The [`Call`]s that change the cluster or its credentials.

use hyper::Method;
use quorate_api::path::quote;
use quorate_api::{
    AddTokensBody, BackupReportBody, CredentialChangeBody, CredentialListBody, CredentialName,
    LeaderBody, MemberBody, NodeId, Permissions, RemovedBody, SnapshotBody, TransferBody,
    UpgradeBody,
};
use serde::Serialize;

use super::call::{Call, NO_BODY, Target, ask_node, change};
use crate::error::{Cause, CommandError};

/// Cluster changes. They can be sent to any server, and all are idempotent. Any rejection is final,
/// even a transient one, and is reported with [`Cause::Rejected`]. The change was then not applied,
/// unless an earlier attempt has an unknown outcome.
impl<'a> Call<'a, (), ()> {
    /// Raises the cluster version to the highest that all members support. This cannot be undone.
    pub fn upgrade() -> Call<'a, UpgradeBody, CommandError> {
        let path = "/v1/cluster/upgrade?".to_owned();
        change(Target::Leader { removes: None }, Method::POST, path, NO_BODY)
    }

    /// Promotes a learner that has caught up to a voter.
    pub fn promote_node(id: NodeId) -> Call<'a, MemberBody, CommandError> {
        let path = format!("/v1/cluster/nodes/{id}/promote?");
        change(Target::Leader { removes: None }, Method::POST, path, NO_BODY)
    }

    /// Removes a node permanently. Its id cannot be reused.
    pub fn remove_node(id: NodeId) -> Call<'a, RemovedBody, CommandError> {
        let path = format!("/v1/cluster/nodes/{id}?");
        change(Target::Leader { removes: Some(id) }, Method::DELETE, path, NO_BODY)
    }

    /// Transfers leadership to a voter, or to the most suitable voter for `None`.
    pub fn transfer_leader(to: Option<NodeId>) -> Call<'a, LeaderBody, CommandError> {
        let path = "/v1/cluster/transfer-leader?".to_owned();
        change(Target::AnyNode, Method::POST, path, Some(TransferBody { to }))
    }

    /// Reports that a backup has been stored, for the alert on backups that are too old.
    pub fn report_backup() -> Call<'a, BackupReportBody, Cause> {
        ask_node(Method::PUT, "/v1/cluster/backup?".to_owned(), NO_BODY)
    }

    /// Makes the responding server write its `cp` table to disk now.
    pub fn take_snapshot() -> Call<'a, SnapshotBody, CommandError> {
        change(Target::AnyNode, Method::POST, "/v1/cluster/snapshot?".to_owned(), NO_BODY)
    }
}

/// The cluster's credentials, for admins. A change can be sent to any server, and is never repeated
/// once it may have been applied.
impl<'a> Call<'a, (), ()> {
    /// Lists the credentials, with the last use of each access token.
    pub fn list_credentials() -> Call<'a, CredentialListBody, Cause> {
        ask_node(Method::GET, "/v1/credentials?".to_owned(), NO_BODY)
    }

    /// Creates or imports up to 1,000 access tokens.
    pub fn add_access_tokens(
        tokens: &'a AddTokensBody,
    ) -> Call<'a, CredentialChangeBody, CommandError> {
        change_credentials(Method::POST, "/v1/credentials?".to_owned(), Some(tokens))
    }

    /// Replaces the permissions of a credential.
    pub fn update_credential(
        name: &CredentialName,
        permissions: &'a Permissions,
    ) -> Call<'a, CredentialChangeBody, CommandError> {
        let path = format!("/v1/credentials/{}?", quote(name.as_str()));
        change_credentials(Method::PUT, path, Some(permissions))
    }

    /// Revokes the access token with this id, or else deletes the credential with all its tokens.
    pub fn revoke_credential(
        name: &CredentialName,
        id: Option<&str>,
    ) -> Call<'a, CredentialChangeBody, CommandError> {
        let token = id.map(|id| format!("/tokens/{}", quote(id))).unwrap_or_default();
        let path = format!("/v1/credentials/{}{token}?", quote(name.as_str()));
        change_credentials(Method::DELETE, path, NO_BODY)
    }
}

fn change_credentials<'a>(
    method: Method,
    path: String,
    body: Option<impl Serialize + Send + Sync + 'a>,
) -> Call<'a, CredentialChangeBody, CommandError> {
    change(Target::Leader { removes: None }, method, path, body).at_most_once()
}
