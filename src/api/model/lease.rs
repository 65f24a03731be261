//! Leases as clients see them: their status, keep-alives, and the pagination of their entries.
//!
//! A lease ties entries to a running process. The process sends a [`KeepAlive`] regularly. If none
//! arrives for the lease's time to live (TTL), the lease expires, and its entries are deleted.
//!
//! An entry can also disappear while its lease lives, for example through a takeover. So that the
//! client notices, each [`KeepAliveReply`] has a [`TokenDigest`] of the fencing tokens that the
//! lease still holds (protocol H1). For example:
//!
//! - Alice holds the tokens 7 and 9, and Bob takes over the name with token 7.
//! - Her next reply has the digest of 9 alone, which differs from the digest that she computes.
//! - She sends a keep-alive with the tokens 7 and 9, and the reply lists 7 as `ended`.
//!
//! [`TokenDigest`] is [frozen](super#frozen-types). The JSON of these types is in `wire/lease.rs`.

use std::fmt;
use std::str::FromStr;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::entry::{ConflictRecord, Entry, Holder};
use super::ident::{CredentialName, ID_LEN_MAX, IdentError, LeaseId, Owner, RecordId};
use super::token::Token;

/// Minimum TTL of a lease.
pub const TTL_MS_MIN: u64 = 1_000;
/// Maximum TTL of a lease: one day.
pub const TTL_MS_MAX: u64 = 86_400_000;
/// Maximum number of leases, fencing tokens or conflict records in one keep-alive.
pub const KEEP_ALIVE_LEN_MAX: usize = 1_000;

/// Maximum number of entries of a lease with [`LeaseTerms`], because they all change in one step.
pub const LINGERING_ENTRIES_MAX: u64 = 10_000;

/// `cp`: what becomes of a lease's entries once it has expired or was revoked (protocol C24).
///
/// The lease first *lingers*: it takes no keep-alive or entry, its names stay taken, and its
/// members are hidden. Then its names pass to the heir, and all other entries are deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTerms {
    /// The least time for which the lease lingers, up to [`TTL_MS_MAX`].
    pub linger_ms: u64,
    /// The owner that gets the names, with their metadata and without a lease. It has at most 128
    /// bytes. If a name's owner begins with the lease's id, the heir replaces only that part.
    pub heir: Option<Owner>,
}

impl LeaseTerms {
    /// Returns whether the terms are within their limits.
    pub fn is_valid(&self) -> bool {
        self.linger_ms <= TTL_MS_MAX
            && self.heir.as_ref().is_none_or(|heir| heir.as_str().len() <= ID_LEN_MAX)
    }
}

/// A summary of a lease, as used in lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    /// The id that the client or the registry chose.
    pub lease: LeaseId,
    /// The time after which the lease expires without a keep-alive.
    pub ttl_ms: u64,
    /// The creator of the lease, if credentials were required.
    pub credential: Option<CredentialName>,
    /// `cp`: true if the holder was asked to yield, so that nothing renews the lease again.
    pub yielded: bool,
    /// `cp`: if the lease has ended and [lingers](LeaseTerms), about how long it still does so.
    pub lingers_ms: Option<u64>,
}

impl LeaseInfo {
    /// Returns the summary of a lease that can be renewed.
    pub fn new(lease: LeaseId, ttl_ms: u64, credential: Option<CredentialName>) -> Self {
        Self { lease, ttl_ms, credential, yielded: false, lingers_ms: None }
    }
}

/// A live lease with its entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseStatus {
    /// The lease's id, TTL and creator.
    pub info: LeaseInfo,
    /// The time until the lease expires unless it is kept alive, as far as the responding server
    /// knows.
    pub expires_in_ms: u64,
    /// One page of the entries that are bound to the lease.
    pub entries: Vec<Entry>,
    /// The `after` of the next page.
    pub next: Option<String>,
}

/// Leases to keep alive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeepAlive {
    /// The leases to renew. Each succeeds or fails separately.
    pub leases: Vec<LeaseId>,
    /// The fencing tokens that the client believes the first lease holds. The HTTP API accepts
    /// tokens only in a keep-alive for a single lease.
    pub tokens: Vec<Token>,
    /// `ap`: conflict records that the client has seen, and that need not be sent again.
    pub seen: Vec<RecordId>,
    /// The client's credential, or `None` if the client may keep any lease alive.
    pub by: Option<CredentialName>,
}

impl KeepAlive {
    /// Returns each lease with the fencing tokens to check for it. Only the first lease has any.
    pub fn each(&self) -> impl Iterator<Item = (&LeaseId, &[Token])> {
        self.leases.iter().enumerate().map(|(index, lease)| {
            let tokens: &[Token] = if index == 0 { &self.tokens } else { &[] };
            (lease, tokens)
        })
    }
}

/// The response to a keep-alive. It confirms that the lease is alive, and lets the client check
/// whether its entries still exist (protocol H1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeepAliveReply {
    /// The time until the lease expires, measured from when the client *sent* the keep-alive.
    pub expires_in_ms: u64,
    /// The digest of the fencing tokens that the lease holds.
    pub digest: TokenDigest,
    /// `ap`: the digest of the revisions of the same grants, which changes with their metadata
    /// (protocol H11).
    pub meta_digest: Option<TokenDigest>,
    /// The tokens of the request that the lease no longer holds.
    pub ended: Vec<Token>,
    /// `ap`: the tokens of the request whose grants are neither visible on this server nor known to
    /// have been deleted.
    pub unconfirmed: Vec<Token>,
    /// `ap`: the conflicts that the lease has lost. Each is repeated until a keep-alive lists it as
    /// seen.
    pub lost: Vec<ConflictRecord>,
}

impl KeepAliveReply {
    /// Returns whether the lease holds every token of the request.
    pub fn holds_all(&self) -> bool {
        self.ended.is_empty() && self.unconfirmed.is_empty()
    }
}

/// A digest of a set of tokens: the XOR of the first 8 bytes of the SHA-256 of each token's text.
/// In JSON it is 16 hexadecimal digits. The default is the digest of no tokens. The digest of a set
/// of revisions is computed in the same way. Snapshots contain digests, so the encoding is frozen.
///
/// ```
/// use quorate_api::{Token, TokenDigest};
///
/// let mut digest = TokenDigest::default();
/// digest.toggle(Token::Cp(7));
/// assert_eq!(digest.to_string(), "7902699be42c8a8e");
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenDigest(u64);

impl TokenDigest {
    /// Adds a token that is not in the set, or removes one that is.
    pub fn toggle(&mut self, token: impl fmt::Display) {
        let hash = digest(&SHA256, token.to_string().as_bytes());
        self.0 ^= u64::from_be_bytes(*hash.as_ref().first_chunk().expect("a SHA-256 has 32 bytes"));
    }

    /// Toggles all tokens of another digest: adds a disjoint set, or removes a subset.
    pub fn toggle_all(&mut self, other: Self) {
        self.0 ^= other.0;
    }
}

impl From<TokenDigest> for u64 {
    fn from(digest: TokenDigest) -> Self {
        digest.0
    }
}

impl From<u64> for TokenDigest {
    fn from(bits: u64) -> Self {
        Self(bits)
    }
}

impl<T: fmt::Display> FromIterator<T> for TokenDigest {
    fn from_iter<I: IntoIterator<Item = T>>(tokens: I) -> Self {
        let mut digest = Self::default();
        for token in tokens {
            digest.toggle(token);
        }
        digest
    }
}

impl fmt::Display for TokenDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for TokenDigest {
    type Err = IdentError;

    fn from_str(text: &str) -> Result<Self, IdentError> {
        let malformed =
            IdentError::Malformed { what: "a digest", reason: "must be 16 hexadecimal digits" };
        u64::from_str_radix(text, 16).map(Self).map_err(|_| malformed)
    }
}

/// The character between the group and the member in a [`cursor`]. It is a control character,
/// which neither of them can contain.
const CURSOR_SEPARATOR: char = '\u{1f}';

/// Returns the `after` cursor that continues a lease's entries after this holder, for example
/// `name:scheduler`. The prefix is needed because the list has names first, and then memberships.
/// Clients treat the cursor as opaque.
pub fn cursor(holder: &Holder) -> String {
    match holder {
        Holder::Owner(name, _) => format!("name:{name}"),
        Holder::Member(group, member) => format!("member:{group}{CURSOR_SEPARATOR}{member}"),
    }
}

/// Returns the holder at which to begin scanning a sorted map for the entries after a [`cursor`],
/// or `None` if the cursor is malformed. The scan can still include the cursor's own entry, so
/// filter it with [`is_after`].
pub fn first_after(cursor: &str) -> Option<Holder> {
    if let Some(name) = cursor.strip_prefix("name:") {
        // The cursor does not contain the owner, so use the smallest valid one: a single space.
        return Some(Holder::Owner(name.parse().ok()?, " ".parse().ok()?));
    }

    let (group, member) = cursor.strip_prefix("member:")?.split_once(CURSOR_SEPARATOR)?;
    Some(Holder::Member(group.parse().ok()?, member.parse().ok()?))
}

/// Returns whether an entry follows a [`cursor`], or `None` if the cursor is malformed. All names
/// come before all memberships.
pub fn is_after(holder: &Holder, cursor: &str) -> Option<bool> {
    if let Some(last) = cursor.strip_prefix("name:") {
        return Some(match holder {
            Holder::Owner(name, _) => name.as_str() > last,
            Holder::Member(..) => true,
        });
    }

    let (last_group, last_member) = cursor.strip_prefix("member:")?.split_once(CURSOR_SEPARATOR)?;
    Some(match holder {
        Holder::Owner(..) => false,
        Holder::Member(group, member) => {
            (group.as_str(), member.as_str()) > (last_group, last_member)
        }
    })
}
