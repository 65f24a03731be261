//! The credentials that the cluster keeps, as a part of the `cp` table.
//!
//! The leader decides what a request means, and writes the result to the log as plain *edits*. A
//! replica therefore needs no rule and no clock. A snapshot and a server's copy are edits too:
//! those that build the credentials from nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use quorate_api::{CredentialName, Permissions, UnixMillis};
use ring::digest::{SHA256, digest};

/// The bytes of a hash that make up the id of its access token.
pub const TOKEN_ID_LEN: usize = 6;

/// A credential, without its access tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rights {
    pub name: CredentialName,
    pub permissions: Permissions,
}

impl Rights {
    pub fn new(name: CredentialName, permissions: Permissions) -> Self {
        Self { name, permissions }
    }

    /// Returns a credential without any permission.
    pub fn none(name: CredentialName) -> Self {
        Self::new(name, Permissions::default())
    }
}

/// The SHA-256 hash of an access token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TokenHash(pub [u8; 32]);

impl TokenHash {
    pub fn of(token: &[u8]) -> Self {
        Self(digest(&SHA256, token).as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    pub fn from_hex(hex: &str) -> Option<Self> {
        let bytes = HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).ok()?;
        bytes.try_into().ok().map(Self)
    }

    pub fn to_hex(self) -> String {
        HEXLOWER.encode(&self.0)
    }

    /// Returns the id by which an operator refers to the access token.
    pub fn id(self) -> String {
        HEXLOWER.encode(&self.0[..TOKEN_ID_LEN])
    }
}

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
