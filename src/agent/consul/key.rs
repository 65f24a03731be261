//! The mapping between a Consul key and a name in the registry (protocol G2). This module does no
//! I/O.
//!
//! A Consul key has a value and flags, and a session may hold its lock. A name has an owner and
//! metadata, and may be bound to a lease. The key `config/port` with the value `80` is stored as:
//!
//! | part of the name | content |
//! |---|---|
//! | name | `config/port` |
//! | metadata | `{"value":"80"}` |
//! | owner | `consul:HASH`, or `LEASE:HASH` while the key is locked |
//! | lease | the lease of the session that holds the lock, if any |
//!
//! `HASH` covers the value and the flags. Such a name is a *value* with the stem `consul` (protocol
//! C27). Any other name is called *foreign*. The owner alone tells two values apart, so a write
//! need not fetch a large one.

use std::hash::{Hash, Hasher};

use data_encoding::{BASE64, HEXLOWER};
use quorate_api::{
    Action, Condition, Counters, DIGEST_LEN, Entry, Holder, LeaseId, Meta, Name, Owner, Revision,
    Token,
};
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use super::response::ApiError;
use super::session_id::{SessionId, UNLOCKED_OWNER};

/// Maximum length of a value in bytes, as in Consul.
pub(super) const VALUE_LEN_MAX: usize = 512 * 1024;
/// Text stays readable up to this length of its metadata, even if Base64 would be shorter.
const READABLE_LEN_MAX: usize = 4 * 1024;

/// A value with its flags.
#[derive(Clone, Debug, Default)]
pub(super) struct Content {
    pub value: Vec<u8>,
    /// A number that clients store with the value. It has no meaning for the agent.
    pub flags: u64,
}

/// The metadata of a key. A text value is stored unencoded, so that it is readable on the live page
/// and in `quorate whereis`.
#[derive(Debug, Serialize, Deserialize)]
struct ContentMeta {
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    base64: Option<String>,
    /// A string, because many JSON parsers round 64-bit numbers.
    #[serde(skip_serializing_if = "Option::is_none")]
    flags: Option<String>,
}

/// A name as Consul's clients see it.
#[derive(Clone, Debug)]
pub(super) struct Key {
    pub name: Name,
    pub owner: Owner,
    /// `None` if the value is large, and was not asked for.
    pub content: Option<Content>,
    /// The lease that holds the key's lock.
    pub lease: Option<LeaseId>,
    /// The fencing token of the name's grant.
    pub token: Token,
    /// The revision of the name's last change.
    pub revision: Revision,
    /// True if the name was not written through an agent. Such a key is read-only, and its value is
    /// the name's owner.
    pub is_foreign: bool,
    /// True if the key's session has ended, and its lease lingers for the lock delay (protocol G4).
    pub lingers: bool,
    /// True if the key's session has expired, and its lease lives on for the lock delay.
    pub has_lapsed: bool,
    /// Absent in `ap`, and after a write by an agent of 0.7.0.
    pub counters: Option<Counters>,
}

/// A key as Consul's API shows it. The default is the empty result for a key that does not exist.
#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Pair<'a> {
    pub key: &'a str,
    pub value: Option<String>,
    pub flags: u64,
    pub lock_index: u64,
    pub create_index: u64,
    pub modify_index: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session: Option<String>,
}

/// Hashes what changes whenever the key does, which the content need not be part of.
impl Hash for Key {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (&self.name, &self.owner, &self.revision, self.has_lapsed).hash(hasher);
    }
}

impl Content {
    /// Returns the command that gives a name this content, and locks it if there is a lease.
    pub fn register(
        &self,
        name: &Name,
        lease: Option<&LeaseId>,
        condition: Condition,
    ) -> Result<Action, ApiError> {
        let name = name.clone();
        let owner = self.owner(lease)?;
        let meta = self.to_meta()?;
        Ok(Action::Register { name, owner, meta, lease: lease.cloned(), condition })
    }

    /// Returns an owner derived from a hash of the content. Each new value is therefore a new
    /// grant, and its fencing token identifies the value.
    pub fn owner(&self, lease: Option<&LeaseId>) -> Result<Owner, ApiError> {
        let mut hash = Context::new(&SHA256);
        hash.update(&self.flags.to_be_bytes());
        hash.update(&self.value);
        let hex = HEXLOWER.encode(&hash.finish().as_ref()[..DIGEST_LEN / 2]);

        let writer = lease.map_or(UNLOCKED_OWNER, LeaseId::as_str);
        Ok(format!("{writer}:{hex}").parse()?)
    }

    /// Encodes the content as the metadata of a name. Fails if the value is too large.
    pub fn to_meta(&self) -> Result<Meta, ApiError> {
        let flags = if self.flags == 0 { None } else { Some(self.flags.to_string()) };

        // Text is preferred. However, JSON's escapes can make it six times as long.
        let len_max = READABLE_LEN_MAX.max(BASE64.encode_len(self.value.len()));
        if let Ok(text) = String::from_utf8(self.value.clone()) {
            let as_text = ContentMeta { value: Some(text), base64: None, flags: flags.clone() };
            if let Ok(meta) = Meta::encode(&as_text)
                && meta.size() <= len_max
            {
                return Ok(meta);
            }
        }

        let as_base64 =
            ContentMeta { value: None, base64: Some(BASE64.encode(&self.value)), flags };
        Meta::encode(&as_base64).map_err(|_| ApiError::too_large())
    }

    /// Decodes metadata, unless another program has replaced it.
    fn of(meta: &Meta) -> Option<Self> {
        let meta = serde_json::from_str::<ContentMeta>(meta.as_str()).ok()?;
        let value = match meta.value {
            Some(text) => text.into_bytes(),
            None => BASE64.decode(meta.base64?.as_bytes()).ok()?,
        };
        let flags = match meta.flags {
            Some(text) => text.parse().ok()?,
            None => 0,
        };
        Some(Self { value, flags })
    }

    fn of_text(text: &str) -> Self {
        Self { value: text.into(), flags: 0 }
    }
}

impl Key {
    /// Converts the entry of a name. Only a server knows whether the key's session has lapsed, so a
    /// caller that needs `has_lapsed` has to set it.
    pub fn of(entry: Entry) -> Result<Self, ApiError> {
        let is_foreign = !entry.is_value(UNLOCKED_OWNER);
        let Holder::Owner(name, owner) = entry.holder else {
            return Err(ApiError::unexpected(&entry.holder));
        };

        let content = match &entry.meta {
            _ if is_foreign => Some(Content::of_text(owner.as_str())),
            meta if meta.is_omitted() => None,
            meta => Some(Content::of(meta).unwrap_or_else(|| Content::of_text(meta.as_str()))),
        };
        Ok(Self {
            name,
            owner,
            content,
            lease: entry.lease,
            token: entry.token,
            revision: entry.revision,
            is_foreign,
            lingers: entry.lingering,
            has_lapsed: false,
            counters: entry.counters.as_deref().copied(),
        })
    }

    /// Returns the lease that holds the lock, unless its session has ended.
    pub fn lock(&self) -> Option<&LeaseId> {
        self.lease.as_ref().filter(|_| !self.lingers && !self.has_lapsed)
    }

    /// Returns whether clients see the key. One that was deleted during the lock delay, or with its
    /// session, only keeps its name taken until the delay is over.
    pub fn exists(&self) -> bool {
        !self.has_ended_with_session() && self.counters != Some(Counters::DELETED)
    }

    pub fn has_ended_with_session(&self) -> bool {
        self.lingers && self.session().is_some_and(|session| session.settings().deletes)
    }

    /// Changes the key as its deletion during the lock delay does.
    pub fn mark_deleted(&mut self) {
        self.counters = Some(Counters::DELETED);
    }

    /// Returns whether a list has the key. A foreign name could not be written back from an export.
    pub fn is_listed(&self) -> bool {
        self.exists() && !self.is_foreign
    }

    /// Returns the session that holds the lock. A lease that no agent has created has no session.
    pub fn session(&self) -> Option<SessionId> {
        SessionId::of_lease(self.lease.as_ref()?)
    }

    /// Returns Consul's `ModifyIndex`, which changes whenever the key does. A lock can lapse
    /// without a write, so the lowest bit records the lapse.
    pub fn index(&self) -> u64 {
        revision_index(&self.revision).unwrap_or_default() | u64::from(self.has_lapsed)
    }

    /// Returns the holder as clients see it. During the lock delay, the lock is shown as released,
    /// so that its holder stops.
    pub fn shown_session(&self) -> Option<String> {
        let lease = self.lock()?;
        Some(self.session().map_or_else(|| lease.to_string(), |session| session.to_string()))
    }

    /// Returns the key as Consul's API shows it. The caller has asked for its value.
    pub fn pair(&self) -> Pair<'_> {
        // These are the counters that the next edit starts from. `ap` has none.
        let Counters { created, locks } = self.counters.unwrap_or(match self.token {
            Token::Cp(token) => Counters { created: token, locks: 0 },
            Token::Ap(_) => Counters { created: 0, locks: 0 },
        });
        let value = self.content.as_ref().map(|content| &content.value);
        Pair {
            key: self.name.as_str(),
            value: value.filter(|value| !value.is_empty()).map(|value| BASE64.encode(value)),
            flags: self.content.as_ref().map_or(0, |content| content.flags),
            lock_index: locks,
            create_index: created.wrapping_mul(2),
            modify_index: self.index(),
            session: self.shown_session(),
        }
    }
}

/// Converts the key in a request's path into a name.
pub(super) fn parse_name(key: &str) -> Result<Name, ApiError> {
    if key.is_empty() {
        return Err(ApiError::bad("Missing key name"));
    }
    Ok(key.parse()?)
}

/// Converts a revision into an index: twice the revision in `cp`, or twice the clock value of an
/// entry's revision in `ap`. The doubling frees the lowest bit for [`Key::index`].
///
/// Returns `None` for the revision of a whole `ap` response, which is not a number.
pub(super) fn revision_index(revision: &Revision) -> Option<u64> {
    let number = match revision {
        Revision::Cp(revision) => *revision,
        Revision::Ap(text) => match Token::parse(revision.mode(), text).ok()? {
            Token::Ap(token) => token.hlc,
            Token::Cp(_) => return None,
        },
    };

    // Clients do not block at index 0, which an empty cluster would have.
    Some(number.wrapping_mul(2).max(1))
}
