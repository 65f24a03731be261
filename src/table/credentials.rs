//! The credentials that the cluster keeps, as a part of the `cp` table.
//!
//! The leader decides what a request means, and writes the result to the log as plain *edits*. A
//! replica therefore needs no rule and no clock. A snapshot and a server's copy are edits too:
//! those that build the credentials from nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use quorate_api::{CredentialName, Permissions, UnixMillis};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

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

    /// Returns a hash by which two servers compare a credential.
    pub fn digest(&self) -> u64 {
        let json = serde_json::to_vec(&(&self.name, &self.permissions)).expect("it is plain data");
        u64::from_be_bytes(*TokenHash::of(&json).0.first_chunk().expect("a hash has 32 bytes"))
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
        HEXLOWER.encode(&self.id_bytes())
    }

    pub fn id_bytes(self) -> [u8; TOKEN_ID_LEN] {
        *self.0.first_chunk().expect("a hash has 32 bytes")
    }

    /// Returns all hashes that have this id.
    fn with_id(id: [u8; TOKEN_ID_LEN]) -> RangeInclusive<Self> {
        let padded = |byte| Self(std::array::from_fn(|at| id.get(at).copied().unwrap_or(byte)));
        padded(u8::MIN)..=padded(u8::MAX)
    }
}

/// The grounds on which a server has admitted a request. Its copy of the credentials may be old, so
/// the quorum checks them again (protocol T17). The encoding with postcard is frozen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    /// The generation of the server's copy.
    pub generation: u64,
    /// The id of the access token, or `None` if the server has required none.
    pub token: Option<[u8; TOKEN_ID_LEN]>,
    /// The [digest](Rights::digest) of the token's rights, unless it is from the server's own file.
    pub rights: Option<u64>,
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

    /// Returns whether these credentials would admit a request on the same terms, or are no newer
    /// than those that have admitted it.
    pub fn uphold(&self, admission: &Admission) -> bool {
        if self.generation <= admission.generation {
            return true;
        }

        let Some(hashes) = admission.token.map(TokenHash::with_id) else { return false };
        match admission.rights {
            Some(digest) => self.tokens.range(hashes).any(|(_, token)| {
                self.rights.get(&token.name).is_some_and(|rights| rights.digest() == digest)
            }),
            None => self.revoked.range(hashes).next().is_none(),
        }
    }

    /// Returns whether the cluster decides about this access token, so that no file does.
    pub fn knows(&self, hash: &TokenHash) -> bool {
        self.tokens.contains_key(hash) || self.revoked.contains(hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn t17_only_a_change_of_its_own_terms_rejects_an_admitted_request() {
        let name: CredentialName = "team".parse().unwrap();
        let rights = Arc::new(Rights::none(name.clone()));
        let admin = Permissions { admin: true, ..Permissions::default() };
        let [hash, in_file, other] = [b"a", b"b", b"c"].map(|token| TokenHash::of(token));
        let token = IssuedToken { name: name.clone(), created_at: UnixMillis(0), expires_at: None };

        let mut before = ClusterCredentials { generation: 1, ..ClusterCredentials::default() };
        before.apply(CredentialEdit::Define(rights.clone()));
        before.apply(CredentialEdit::Issue(hash, token.clone()));
        let admissions = [
            Admission {
                generation: 1,
                token: Some(hash.id_bytes()),
                rights: Some(rights.digest()),
            },
            Admission { generation: 1, token: Some(in_file.id_bytes()), rights: None },
            Admission::default(),
        ];

        for (edit, expected) in [
            (CredentialEdit::Issue(other, token), [true, true, false]),
            (CredentialEdit::Revoke(other), [true, true, false]),
            (CredentialEdit::Revoke(hash), [false, true, false]),
            (CredentialEdit::Discard(hash), [false, true, false]),
            (CredentialEdit::Revoke(in_file), [true, false, false]),
            (CredentialEdit::Define(Arc::new(Rights::new(name, admin))), [false, true, false]),
        ] {
            let mut after = ClusterCredentials { generation: 2, ..before.clone() };
            after.apply(edit.clone());
            assert_eq!(admissions.map(|it| after.uphold(&it)), expected, "{edit:?}");
        }

        // A table that is replaying its log knows less than the copy that has admitted a request.
        assert!(admissions.iter().all(|it| ClusterCredentials::default().uphold(it)));
    }
}
