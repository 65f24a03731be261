//! The JSON bodies of names and groups. One definition writes and reads each of them.
//!
//! Tokens, revisions and lease ids are strings, as they exceed 2^53. Times are RFC 3339 in UTC.

use std::borrow::Cow;

use serde::de::{Error, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use super::error::DecodeError;
use super::json::{NumberText, is_false, raw, rfc3339};
use crate::model::entry::{Entry, Holder, UnixMillis};
use crate::model::ident::Mode;
use crate::model::outcome::{EndTime, HiddenOwner};

/// The request to register a name.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RegisterBody<'a> {
    /// An opaque text of 1 to 512 bytes without control characters.
    #[serde(borrow)]
    pub owner: Cow<'a, str>,
    /// A JSON object of at most 16 KiB. `{}` unless given.
    #[serde(borrow, default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub meta: Option<&'a RawValue>,
    /// The lease to bind the entry to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
}

/// The request to join a group. It may be omitted.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct JoinBody<'a> {
    /// A JSON object of at most 16 KiB. `{}` unless given.
    #[serde(borrow, default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub meta: Option<&'a RawValue>,
    /// The lease to bind the membership to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
}

/// A name and who holds it.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NameEntry<'a> {
    #[serde(borrow)]
    pub name: Cow<'a, str>,
    #[serde(borrow)]
    pub owner: Cow<'a, str>,
    #[serde(borrow)]
    #[cfg_attr(feature = "openapi", schema(value_type = Object))]
    pub meta: &'a RawValue,
    /// The lease that the entry ends with.
    pub lease: Option<Cow<'a, str>>,
    /// The fencing token of this grant.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub token: NumberText<'a>,
    /// When the entry last changed. Its ETag.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub revision: NumberText<'a>,
    /// The node at which it was registered.
    pub node: u64,
    /// By that node's clock.
    #[serde(with = "rfc3339")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, format = "date-time"))]
    pub registered_at: UnixMillis,
    /// `ap`, with `include=hidden` only: this node hides the entry, as it cannot reach the node
    /// that keeps it.
    #[serde(default, skip_serializing_if = "is_false")]
    pub hidden: bool,
    /// `ap`, in the answer to a registration only: a grant from the other side of a partition,
    /// which this one hides.
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    pub hides: Option<HiddenBody<'a>>,
}

/// A member of a group.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = Membership))]
pub struct MemberEntry<'a> {
    #[serde(borrow)]
    pub group: Cow<'a, str>,
    #[serde(borrow)]
    pub member: Cow<'a, str>,
    #[serde(borrow)]
    #[cfg_attr(feature = "openapi", schema(value_type = Object))]
    pub meta: &'a RawValue,
    /// The lease that the membership ends with.
    pub lease: Option<Cow<'a, str>>,
    /// Identifies this membership, from joining to leaving.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub token: NumberText<'a>,
    /// When the membership last changed. Its ETag.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub revision: NumberText<'a>,
    /// The node at which the member joined.
    pub node: u64,
    /// By that node's clock.
    #[serde(with = "rfc3339")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, format = "date-time"))]
    pub joined_at: UnixMillis,
    /// `ap`, with `include=hidden` only: this node hides the entry, as it cannot reach the node
    /// that keeps it.
    #[serde(default, skip_serializing_if = "is_false")]
    pub hidden: bool,
}

/// A grant that is hidden for now.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HiddenBody<'a> {
    #[serde(borrow)]
    pub owner: Cow<'a, str>,
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub token: NumberText<'a>,
}

/// A name with its owner, or a group with one member.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(untagged)]
pub enum EntryBody<'a> {
    Name(NameEntry<'a>),
    Member(MemberEntry<'a>),
}

impl<'de: 'a, 'a> Deserialize<'de> for EntryBody<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Kind {
            group: Option<IgnoredAny>,
        }
        // Two passes, as serde's untagged enums cannot hold raw values.
        let body = <&'de RawValue>::deserialize(deserializer)?.get();
        let read = || match serde_json::from_str::<Kind>(body)?.group {
            Some(_) => serde_json::from_str(body).map(Self::Member),
            None => serde_json::from_str(body).map(Self::Name),
        };
        read().map_err(D::Error::custom)
    }
}

impl<'a> From<&'a Entry> for EntryBody<'a> {
    fn from(entry: &'a Entry) -> Self {
        let (meta, lease) = (raw(&entry.meta), entry.lease.as_ref().map(|lease| lease.as_str().into()));
        let (token, revision) = (NumberText::from(&entry.token), NumberText::from(&entry.revision));
        let Entry { node, since, hidden, .. } = *entry;
        match &entry.holder {
            Holder::Owner(name, owner) => {
                let (name, owner) = (name.as_str().into(), owner.as_str().into());
                let registered_at = since;
                let hides = None;
                Self::Name(NameEntry { name, owner, meta, lease, token, revision, node, registered_at, hidden, hides })
            }
            Holder::Member(group, member) => {
                let (group, member) = (group.as_str().into(), member.as_str().into());
                let joined_at = since;
                Self::Member(MemberEntry { group, member, meta, lease, token, revision, node, joined_at, hidden })
            }
        }
    }
}

impl<'a> EntryBody<'a> {
    /// Returns the answer to a registration that hides another owner's.
    pub fn granted(entry: &'a Entry, hidden: Option<&'a HiddenOwner>) -> Self {
        let mut body = Self::from(entry);
        if let (Self::Name(name), Some(HiddenOwner { owner, token })) = (&mut body, hidden) {
            name.hides = Some(HiddenBody { owner: owner.as_str().into(), token: token.into() });
        }
        body
    }

    /// Returns the entry that this body was written from.
    pub fn entry(&self, mode: Mode) -> Result<Entry, DecodeError> {
        let (holder, meta, lease, token, revision, node, since, hidden) = match self {
            Self::Name(body) => {
                let holder = Holder::Owner(body.name.parse()?, body.owner.parse()?);
                let NameEntry { meta, lease, token, revision, node, registered_at, hidden, .. } = body;
                (holder, meta, lease, token, revision, node, registered_at, hidden)
            }
            Self::Member(body) => {
                let holder = Holder::Member(body.group.parse()?, body.member.parse()?);
                let MemberEntry { meta, lease, token, revision, node, joined_at, hidden, .. } = body;
                (holder, meta, lease, token, revision, node, joined_at, hidden)
            }
        };
        Ok(Entry {
            holder,
            meta: meta.get().parse()?,
            lease: lease.as_ref().map(|id| id.parse()).transpose()?,
            token: token.token(mode)?,
            revision: revision.revision(mode)?,
            node: *node,
            since: *since,
            hidden: *hidden,
        })
    }

    /// Returns the owner that the registration hides.
    pub fn hidden_owner(&self, mode: Mode) -> Result<Option<HiddenOwner>, DecodeError> {
        let Self::Name(NameEntry { hides: Some(HiddenBody { owner, token }), .. }) = self else { return Ok(None) };
        Ok(Some(HiddenOwner { owner: owner.parse()?, token: token.token(mode)? }))
    }
}

/// The answer to an unregistration or a leave.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EndedBody {
    /// `now`: ended by this call. `before`: had ended already.
    #[cfg_attr(feature = "openapi", schema(value_type = String, examples("now", "before")))]
    pub ended: EndTime,
}

/// One page of names in byte order.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NamesBody<'a> {
    #[serde(borrow)]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<NameEntry<'a>>))]
    pub names: Vec<EntryBody<'a>>,
    /// The `after=` of the next page; null at the end.
    pub next: Option<Cow<'a, str>>,
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub revision: NumberText<'a>,
}

/// One page of a group's members in byte order.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MembersBody<'a> {
    #[serde(borrow)]
    pub group: Cow<'a, str>,
    #[serde(borrow)]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<MemberEntry<'a>>))]
    pub members: Vec<EntryBody<'a>>,
    /// The `after=` of the next page; null at the end.
    pub next: Option<Cow<'a, str>>,
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub revision: NumberText<'a>,
}

/// One page of groups in byte order.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GroupsBody<'a> {
    #[serde(borrow)]
    pub groups: Vec<GroupBody<'a>>,
    /// The `after=` of the next page; null at the end.
    pub next: Option<Cow<'a, str>>,
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub revision: NumberText<'a>,
}

/// A group that has members, and how many.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GroupBody<'a> {
    #[serde(borrow)]
    pub group: Cow<'a, str>,
    pub count: u64,
}

/// Every answer of 400 and above (RFC 9457, `application/problem+json`).
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProblemBody<'a> {
    /// One sentence about the code.
    #[serde(borrow)]
    pub title: Cow<'a, str>,
    pub status: u16,
    /// One of the codes of the status table.
    #[serde(borrow)]
    pub code: Cow<'a, str>,
    /// The reason why this request failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<Cow<'a, str>>,
    /// Commands only: `not_applied`, or `unknown` if the command may be applied now or later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<Cow<'a, str>>,
    /// Whether the same request is safe to retry and may succeed.
    pub retryable: bool,
    /// The current entry.
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    pub current: Option<EntryBody<'a>>,
    /// The node that leads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<u64>,
    /// That node's address for clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader_http: Option<Cow<'a, str>>,
    /// The revision of this node, if it is behind the one asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub applied: Option<NumberText<'a>>,
    /// The oldest position that the history has, if the one asked for is gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub oldest: Option<NumberText<'a>>,
}

/// Returns the entries that bodies were written from.
pub(super) fn entries(mode: Mode, bodies: &[EntryBody]) -> Result<Vec<Entry>, DecodeError> {
    bodies.iter().map(|body| body.entry(mode)).collect()
}
