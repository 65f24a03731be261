//! The mapping between a Consul key and a name (protocol G2). This module does no I/O.

use data_encoding::{BASE64, HEXLOWER};
use quorate_api::{Action, Condition, Entry, Holder, LeaseId, Meta, Name, Owner, Revision, Token};
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::response::ApiError;
use super::session_id::SessionId;

/// A value with its flags.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Content {
    pub value: Vec<u8>,
    pub flags: u64,
}

/// The metadata of a key. A text value is stored unencoded, so that it is readable on the live page
/// and in `quorate whereis`.
#[derive(Debug, Default, Serialize, Deserialize)]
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
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub name: Name,
    pub content: Content,
    pub lease: Option<LeaseId>,
    pub token: Token,
    pub revision: Revision,
    /// True if the name was not written through an agent. Such a key is read-only, and its value is
    /// the name's owner.
    pub is_foreign: bool,
    /// True if the key's session has expired, and its lease remains only for the lock delay
    /// (protocol G4).
    pub has_lapsed: bool,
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
        let meta = self.meta()?;
        Ok(Action::Register { name, owner, meta, lease: lease.cloned(), condition })
    }

    /// Returns an owner derived from a hash of the content. Each new value is therefore a new
    /// grant, and its fencing token identifies the value.
    fn owner(&self, lease: Option<&LeaseId>) -> Result<Owner, ApiError> {
        let mut hash = Context::new(&SHA256);
        hash.update(&self.flags.to_be_bytes());
        hash.update(&self.value);
        let writer = lease.map_or("consul", LeaseId::as_str);
        Ok(format!("{writer}:{}", HEXLOWER.encode(&hash.finish().as_ref()[..16])).parse()?)
    }

    pub fn meta(&self) -> Result<Meta, ApiError> {
        let flags = (self.flags != 0).then(|| self.flags.to_string());
        let encode = |meta: ContentMeta| {
            json!(ContentMeta { flags: flags.clone(), ..meta }).to_string().parse().ok()
        };
        let text = String::from_utf8(self.value.clone()).ok();
        // Escapes can make text six times as long.
        text.and_then(|text| encode(ContentMeta { value: Some(text), ..ContentMeta::default() }))
            .or_else(|| {
                encode(ContentMeta {
                    base64: Some(BASE64.encode(&self.value)),
                    ..ContentMeta::default()
                })
            })
            .ok_or_else(ApiError::too_large)
    }

    /// Reads the content of an entry that an agent has written.
    fn of(entry: &Entry) -> Option<Self> {
        let meta = serde_json::from_str::<ContentMeta>(entry.meta.as_str()).ok()?;
        let value = match meta.value {
            Some(text) => text.into_bytes(),
            None => BASE64.decode(meta.base64?.as_bytes()).ok()?,
        };
        let content =
            Self { value, flags: meta.flags.map_or(Some(0), |flags| flags.parse().ok())? };
        (content.owner(entry.lease.as_ref()).ok()?.as_str() == entry.holder_text())
            .then_some(content)
    }
}

impl Key {
    pub fn of(entry: Entry) -> Result<Self, ApiError> {
        let own = Content::of(&entry);
        let Holder::Owner(name, owner) = entry.holder else {
            return Err(ApiError::unexpected(&entry.holder));
        };
        Ok(Self {
            name,
            is_foreign: own.is_none(),
            content: own
                .unwrap_or_else(|| Content { value: String::from(owner).into_bytes(), flags: 0 }),
            lease: entry.lease,
            token: entry.token,
            revision: entry.revision,
            has_lapsed: false,
        })
    }

    pub fn session(&self) -> Option<SessionId> {
        SessionId::of_lease(self.lease.as_ref()?)
    }

    /// Returns `ModifyIndex`. A lock can lapse without a write, so the lowest bit records the
    /// lapse.
    pub fn index(&self) -> u64 {
        revision_index(&self.revision).unwrap_or_default() | u64::from(self.has_lapsed)
    }

    pub fn json(&self) -> Value {
        let Content { value, flags } = &self.content;
        let mut pair = json!({
            "Key": self.name,
            "Value": (!value.is_empty()).then(|| BASE64.encode(value)),
            "Flags": flags,
            "LockIndex": 0,
            "CreateIndex": self.index(),
            "ModifyIndex": self.index(),
        });
        if !self.has_lapsed
            && let Some(lease) = &self.lease
        {
            pair["Session"] = self
                .session()
                .map_or_else(|| lease.to_string(), |session| session.to_string())
                .into();
        }
        pair
    }
}

/// Returns twice the revision in `cp`, or twice the clock value of an entry's revision in `ap`.
/// Returns `None` for the revision of a whole `ap` response, which is not a number.
pub(super) fn revision_index(revision: &Revision) -> Option<u64> {
    let number = match Token::parse(revision.mode(), &revision.to_string()).ok()? {
        Token::Cp(revision) => revision,
        Token::Ap(token) => token.hlc,
    };
    // Clients do not block at index 0, which an empty cluster would have.
    Some(number.wrapping_mul(2).max(1))
}
