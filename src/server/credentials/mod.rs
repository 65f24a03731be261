//! Credentials and their access tokens, as plain values.
//!
//! A *credential* is a name with permissions. A client proves that it has one by presenting a
//! random *access token*. Servers store only the token's hash. To rotate a token, an operator adds
//! a second one to the credential, and later revokes the first.
//!
//! - this file: permissions, access tokens and their hashes
//! - [`replicated`]: the credentials that the cluster keeps, and the edits that change them
//! - [`plan`](mod@plan): the rules by which the leader turns a request into edits
//! - [`file`](mod@file): the credentials in a server's own file

mod file;
mod plan;
mod replicated;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use quorate_api::{CredentialName, Name, Permissions};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};

pub use self::file::{CredentialsError, CredentialsFile, create_credential};
pub use self::plan::{CredentialChange, CredentialRejection, NewToken, plan};
pub use self::replicated::{ClusterCredentials, CredentialEdit, IssuedToken};

/// The prefix of every access token, which lets secret scanners recognise it.
const TOKEN_PREFIX: &str = "quorate_";
/// The random bytes in an access token. With this much entropy, the hash needs neither a salt nor a
/// slow function.
const TOKEN_LEN: usize = 32;
/// The bytes of a hash that make up the id of its access token.
const TOKEN_ID_LEN: usize = 6;

/// The permissions of a credential. A prefix covers the names and the groups that begin with it;
/// the empty one covers all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rights {
    pub name: CredentialName,
    /// Prefixes that may be read.
    pub read: Vec<String>,
    /// Prefixes that may be written, and therefore also read.
    pub write: Vec<String>,
    /// Exact keys that may be read. Each covers only the name and the group that equal it, and
    /// never an operation on a prefix.
    pub read_exact: Vec<Name>,
    /// Exact keys that may be written, and therefore also read.
    pub write_exact: Vec<Name>,
    /// Prefixes under which groups may be read, but neither names nor messages.
    pub read_groups: Vec<String>,
    /// May read all names, groups and leases, and the usage.
    pub inspect: bool,
    /// May take a backup.
    pub backup: bool,
    /// May read and write everything, revoke any lease, change the cluster, and inject faults.
    pub admin: bool,
}

impl Rights {
    pub fn new(name: CredentialName, permissions: Permissions) -> Self {
        let Permissions {
            read,
            write,
            read_exact,
            write_exact,
            read_groups,
            inspect,
            backup,
            admin,
        } = permissions;
        Self { name, read, write, read_exact, write_exact, read_groups, inspect, backup, admin }
    }

    /// Returns a credential without any permission.
    pub fn none(name: CredentialName) -> Self {
        Self::new(name, Permissions::default())
    }

    pub fn permissions(&self) -> Permissions {
        let Self {
            name: _,
            read,
            write,
            read_exact,
            write_exact,
            read_groups,
            inspect,
            backup,
            admin,
        } = self.clone();
        Permissions { read, write, read_exact, write_exact, read_groups, inspect, backup, admin }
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

/// Returns a new random access token.
pub fn generate_token() -> String {
    let mut random = [0; TOKEN_LEN];
    SystemRandom::new().fill(&mut random).expect("the operating system has randomness");
    format!("{TOKEN_PREFIX}{}", HEXLOWER.encode(&random))
}

/// Rejects an access token that was given in place of a name, an id or a prefix.
pub fn check_not_token(text: &str) -> Result<(), &'static str> {
    if quorate_input::has_secret(text) {
        return Err("this is an access token, which is not shown: give a name or an id instead");
    }
    Ok(())
}

/// Parses the id of an access token. The error never quotes the text, which may be the token.
pub fn parse_token_id(text: &str) -> Result<String, &'static str> {
    if text.len() != 2 * TOKEN_ID_LEN || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err("the id of an access token has 12 digits: see `quorate credential list`");
    }
    Ok(text.to_ascii_lowercase())
}
