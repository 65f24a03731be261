//! Leases as callers see them, and the pages of their entries.

use std::fmt::Write;

use serde::{Deserialize, Serialize};

use super::entry::{ConflictRecord, Entry, Holder};
use super::ident::{CredentialName, LeaseId};

/// The shortest time to live.
pub const TTL_MS_MIN: u64 = 1_000;
/// The longest time to live: a day.
pub const TTL_MS_MAX: u64 = 86_400_000;
/// The most leases that one call keeps alive.
pub const KEEP_ALIVE_LEN_MAX: usize = 1_000;

/// A live lease, as a list shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseInfo {
    pub lease: LeaseId,
    pub ttl_ms: u64,
    /// The creator of the lease, if credentials were required.
    pub credential: Option<CredentialName>,
}

/// A live lease with its entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseStatus {
    pub info: LeaseInfo,
    /// The time until the lease expires unless it is kept alive, as far as the answering node
    /// knows.
    pub expires_in_ms: u64,
    /// One page of the entries that are bound to the lease.
    pub entries: Vec<Entry>,
    /// The `after` of the next page.
    pub next: Option<String>,
}

/// The answer to a keep-alive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeepAliveReply {
    /// The time until the lease expires, from when the caller *sent* the keep-alive.
    pub expires_in_ms: u64,
    /// Names that this lease no longer holds. Each is repeated until a keep-alive lists it as seen.
    pub lost: Vec<ConflictRecord>,
    /// `ap`: another node keeps the lease from now on. That node may not know all entries of the
    /// lease: register them again.
    pub moved: bool,
}

/// Returns the `after` for the entries of a lease that follow this one. Opaque to callers.
pub fn cursor(holder: &Holder) -> String {
    let mut text = String::new();
    match holder {
        Holder::Owner(name, _) => write!(text, "name:{name}"),
        // No name has a control character, so this one shows where the group ends.
        Holder::Member(group, member) => write!(text, "member:{group}\u{1f}{member}"),
    }
    .expect("writing to a String cannot fail");
    text
}

/// Returns a holder that is not after any that follow a [`cursor`]. None if the cursor is
/// malformed.
pub fn first_after(cursor: &str) -> Option<Holder> {
    if let Some(name) = cursor.strip_prefix("name:") {
        // No owner is before a space.
        return Some(Holder::Owner(name.parse().ok()?, " ".parse().ok()?));
    }
    let (group, member) = cursor.strip_prefix("member:")?.split_once('\u{1f}')?;
    Some(Holder::Member(group.parse().ok()?, member.parse().ok()?))
}

/// Returns whether an entry follows a [`cursor`]. None if the cursor is malformed.
pub fn is_after(holder: &Holder, cursor: &str) -> Option<bool> {
    if let Some(last) = cursor.strip_prefix("name:") {
        return Some(match holder {
            Holder::Owner(name, _) => name.as_str() > last,
            Holder::Member(..) => true,
        });
    }
    let (last_group, last_member) = cursor.strip_prefix("member:")?.split_once('\u{1f}')?;
    Some(match holder {
        Holder::Owner(..) => false,
        Holder::Member(group, member) => (group.as_str(), member.as_str()) > (last_group, last_member),
    })
}
