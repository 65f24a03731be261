//! The credentials that the cluster keeps, as a part of the `cp` table.
//!
//! The leader decides what a request means, and writes the result to the log as plain *edits*. A
//! replica therefore needs no rule and no clock. A snapshot and a server's copy are edits too:
//! those that build the credentials from nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_api::{CredentialName, UnixMillis};

use super::{Rights, TokenHash};

/// The credentials of a cluster (protocol T16).
///
/// - Every change raises the generation, so that servers can tell whose copy is newer.
/// - A cluster whose generation is not 0 requires access tokens forever.
/// - A revoked hash stays in `revoked`, because a file or a late import may still have it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterCredentials {
    pub generation: u64,
    pub rights: BTreeMap<CredentialName, Arc<Rights>>,
    pub tokens: BTreeMap<TokenHash, IssuedToken>,
    pub revoked: BTreeSet<TokenHash>,
}

/// What the cluster knows about an access token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IssuedToken {
    pub name: CredentialName,
    pub created_at: UnixMillis,
    pub expires_at: Option<UnixMillis>,
}

/// One step of a change. Any edit can be applied to any state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CredentialEdit {
    Generation(u64),
    /// Creates a credential, or replaces its permissions.
    Define(Arc<Rights>),
    /// Deletes a credential.
    Forget(CredentialName),
    Issue(TokenHash, IssuedToken),
    /// Deletes an access token, and remembers its hash.
    Revoke(TokenHash),
    /// Deletes an access token with an expiry, and forgets its hash, so that a program can create
    /// short-lived tokens forever.
    Discard(TokenHash),
}

impl ClusterCredentials {
    pub fn apply(&mut self, edit: CredentialEdit) {
        match edit {
            CredentialEdit::Generation(generation) => self.generation = generation,
            CredentialEdit::Define(rights) => _ = self.rights.insert(rights.name.clone(), rights),
            CredentialEdit::Forget(name) => _ = self.rights.remove(&name),
            CredentialEdit::Issue(hash, token) => _ = self.tokens.insert(hash, token),
            CredentialEdit::Revoke(hash) => {
                self.tokens.remove(&hash);
                self.revoked.insert(hash);
            }
            CredentialEdit::Discard(hash) => _ = self.tokens.remove(&hash),
        }
    }

    /// Returns the edits that build these credentials from nothing.
    pub fn edits(&self) -> impl Iterator<Item = CredentialEdit> {
        let generation = (self.generation != 0).then_some(self.generation);
        let tokens = self.tokens.iter();
        generation
            .into_iter()
            .map(CredentialEdit::Generation)
            .chain(self.rights.values().cloned().map(CredentialEdit::Define))
            .chain(self.revoked.iter().copied().map(CredentialEdit::Revoke))
            .chain(tokens.map(|(hash, token)| CredentialEdit::Issue(*hash, token.clone())))
    }

    /// Returns whether the cluster decides about this access token, so that no file does.
    pub fn knows(&self, hash: &TokenHash) -> bool {
        self.tokens.contains_key(hash) || self.revoked.contains(hash)
    }
}
