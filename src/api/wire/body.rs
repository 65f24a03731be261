//! The response bodies for names and groups: single entries, pages of lists, and errors
//! ([`ProblemBody`]). The server serialises and the client parses each body with the same type.
//!
//! Most of them contain an [`EntryBody`], which for a name looks like this:
//!
//! ```text
//! {"name":"reporter","owner":"w1","meta":{},"lease":null,"token":"5","revision":"5",
//!  "node":1,"registered_at":"2026-12-17T11:17:06.016Z"}
//! ```
//!
//! The bodies borrow their strings where they can, so that a server does not copy the entries of a
//! page. The strings are not validated until a body is converted back to the model.
//!
//! Fencing tokens, revisions and lease ids are strings, because many JSON parsers round numbers
//! above 2^53. Times are RFC 3339 in UTC.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::error::DecodeError;
use super::json::{NumberText, is_false, rfc3339};
use crate::model::entry::{Counters, Entry, Holder, UnixMillis};
use crate::model::ident::{LARGE_META_LEN_MAX, Meta, Mode};
use crate::model::outcome::{DeleteOutcome, HiddenOwner};

/// A name with its owner, or a group with one member.
///
/// A name has `name`, `owner` and `registered_at`. A membership has `group`, `member` and
/// `joined_at`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EntryBody<'a> {
    /// The registered name. Absent for a membership.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub name: Option<Cow<'a, str>>,
    /// The owner of the name. Absent for a membership.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub owner: Option<Cow<'a, str>>,
    /// The group that the member joined. Absent for a name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub group: Option<Cow<'a, str>>,
    /// The member of the group. Absent for a name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub member: Option<Cow<'a, str>>,
    /// The metadata: a JSON object, which is `{}` if none was given.
    #[serde(borrow)]
    #[cfg_attr(feature = "openapi", schema(value_type = Object))]
    pub meta: &'a RawValue,
    /// True if `meta` is `{}` in place of metadata that only a lookup returns: above 16 KiB,
    /// beyond 1 MiB in the response to a batch, or in a list with `meta=false`.
    #[serde(default, skip_serializing_if = "is_false")]
    pub meta_omitted: bool,
    /// The lease that the entry is bound to. The entry is deleted when the lease expires or is
    /// revoked.
    pub lease: Option<Cow<'a, str>>,
    /// The fencing token of this grant. It does not change while the grant exists.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub token: NumberText<'a>,
    /// The revision at which the entry last changed. Also its ETag.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub revision: NumberText<'a>,
    /// The node id of the server that made the grant.
    pub node: u64,
    /// The time of the registration, by the clock of the server that made the grant.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "rfc3339")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, format = "date-time"))]
    pub registered_at: Option<UnixMillis>,
    /// The time of the join, by the clock of the server that made the grant.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "rfc3339")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, format = "date-time"))]
    pub joined_at: Option<UnixMillis>,
    /// True if ordinary reads omit the entry. In `ap`, this server has not heard from any server
    /// that keeps the entry's lease alive, for longer than the TTL. In `cp`, it is a member that
    /// has joined as hidden, or whose lease lingers.
    #[serde(default, skip_serializing_if = "is_false")]
    pub hidden: bool,
    /// `cp`: true if the entry's lease has ended, and only lingers.
    #[serde(default, skip_serializing_if = "is_false")]
    pub lingering: bool,
    /// `cp`: for a name that was written with `edit`, the revision that created it. It is 0 if the
    /// name was deleted, and only stays taken while its lease lingers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub created: Option<Cow<'a, str>>,
    /// `cp`: for a name that was written with `edit`, the number of times that it was locked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub locks: Option<u64>,
    /// `ap` registration responses only. A grant from the other side of a partition, which this
    /// grant hides.
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    pub hides: Option<HiddenBody<'a>>,
}

/// A grant that is currently hidden.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HiddenBody<'a> {
    /// The owner on the other side of the partition.
    #[serde(borrow)]
    pub owner: Cow<'a, str>,
    /// The fencing token of the hidden grant.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub token: NumberText<'a>,
}

impl<'a> From<&'a Entry> for EntryBody<'a> {
    fn from(entry: &'a Entry) -> Self {
        Self::granted(entry, None)
    }
}

impl<'a> EntryBody<'a> {
    /// Returns the response to a registration, which may hide another owner's grant.
    pub fn granted(entry: &'a Entry, hides: Option<&'a HiddenOwner>) -> Self {
        let mut body = Self {
            name: None,
            owner: None,
            group: None,
            member: None,
            meta: serde_json::from_str(entry.meta.or_empty()).expect("metadata is JSON"),
            meta_omitted: entry.meta.is_omitted(),
            lease: entry.lease.as_ref().map(|lease| lease.as_str().into()),
            token: (&entry.token).into(),
            revision: (&entry.revision).into(),
            node: entry.node,
            registered_at: None,
            joined_at: None,
            hidden: entry.hidden,
            lingering: entry.lingering,
            created: entry.counters.as_ref().map(|it| it.created.to_string().into()),
            locks: entry.counters.as_ref().map(|it| it.locks),
            hides: None,
        };

        match &entry.holder {
            Holder::Owner(name, owner) => {
                body.name = Some(name.as_str().into());
                body.owner = Some(owner.as_str().into());
                body.registered_at = Some(entry.since);
                body.hides = hides.map(|hidden| HiddenBody {
                    owner: hidden.owner.as_str().into(),
                    token: (&hidden.token).into(),
                });
            }
            Holder::Member(group, member) => {
                body.group = Some(group.as_str().into());
                body.member = Some(member.as_str().into());
                body.joined_at = Some(entry.since);
            }
        }
        body
    }

    /// Validates this body, and converts it back to an entry. `mode` determines the format of the
    /// fencing token and the revision.
    pub fn entry(&self, mode: Mode) -> Result<Entry, DecodeError> {
        // The body has no tag, so the fields that are present tell a membership from a name.
        let (holder, since) = match self {
            Self { group: Some(group), member: Some(member), joined_at: Some(since), .. } => {
                (Holder::Member(group.parse()?, member.parse()?), *since)
            }
            Self {
                group: None,
                name: Some(name),
                owner: Some(owner),
                registered_at: Some(since),
                ..
            } => (Holder::Owner(name.parse()?, owner.parse()?), *since),
            _ => return Err(DecodeError::NoHolder),
        };

        let counters = match (&self.created, self.locks) {
            (Some(created), Some(locks)) => {
                Some(Box::new(Counters { created: serde_json::from_str(created)?, locks }))
            }
            _ => None,
        };

        Ok(Entry {
            holder,
            meta: if self.meta_omitted {
                Meta::omitted()
            } else {
                Meta::from_json(self.meta, LARGE_META_LEN_MAX)?
            },
            lease: self.lease.as_ref().map(|id| id.parse()).transpose()?,
            token: self.token.token(mode)?,
            revision: self.revision.revision(mode)?,
            node: self.node,
            since,
            hidden: self.hidden,
            lingering: self.lingering,
            counters,
        })
    }

    /// Returns the owner that the registration hides.
    pub fn hidden_owner(&self, mode: Mode) -> Result<Option<HiddenOwner>, DecodeError> {
        let Some(HiddenBody { owner, token }) = &self.hides else { return Ok(None) };
        Ok(Some(HiddenOwner { owner: owner.parse()?, token: token.token(mode)? }))
    }
}

/// The response to unregistering a name or leaving a group.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EndedBody {
    /// `now` if this request deleted it, or `before` if it had already been deleted.
    #[cfg_attr(feature = "openapi", schema(value_type = String, examples("now", "before")))]
    pub ended: DeleteOutcome,
}

/// One page of names in byte order.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NamesBody<'a> {
    /// The entries of this page. A page before the last one may be short or empty.
    #[serde(borrow)]
    pub names: Vec<EntryBody<'a>>,
    /// The `after=` of the next page; null at the end.
    pub next: Option<Cow<'a, str>>,
    /// The revision of the state that this page reflects.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub revision: NumberText<'a>,
}

/// One page of a group's members in byte order.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MembersBody<'a> {
    /// The group that was requested.
    #[serde(borrow)]
    pub group: Cow<'a, str>,
    /// The entries of this page. A page before the last one may be short or empty.
    #[serde(borrow)]
    pub members: Vec<EntryBody<'a>>,
    /// The `after=` of the next page; null at the end.
    pub next: Option<Cow<'a, str>>,
    /// The revision of the state that this page reflects.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub revision: NumberText<'a>,
}

/// One page of groups in byte order.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GroupsBody<'a> {
    /// The groups of this page. Groups without members are not listed.
    #[serde(borrow)]
    pub groups: Vec<GroupBody<'a>>,
    /// The `after=` of the next page; null at the end.
    pub next: Option<Cow<'a, str>>,
    /// The revision of the state that this page reflects.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub revision: NumberText<'a>,
}

/// A non-empty group and its number of members.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GroupBody<'a> {
    /// The name of the group.
    #[serde(borrow)]
    pub group: Cow<'a, str>,
    /// The number of members, at least 1.
    pub count: u64,
}

/// The body of every response with a status of 400 or above (RFC 9457, `application/problem+json`).
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProblemBody<'a> {
    /// A human-readable summary of the error code.
    #[serde(borrow)]
    pub title: Cow<'a, str>,
    /// The HTTP status code.
    pub status: u16,
    /// The machine-readable error code.
    #[serde(borrow)]
    pub code: Cow<'a, str>,
    /// The reason why this request failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<Cow<'a, str>>,
    /// Writes only: `not_applied`, or `unknown` if the write may have been applied or may still be
    /// applied later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<Cow<'a, str>>,
    /// True if the same request is safe to retry and may succeed.
    pub retryable: bool,
    /// The current entry.
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    pub current: Option<EntryBody<'a>>,
    /// The epoch of the lease, if the write had a lower one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// True if the lease's holder was asked to yield. Stop, and then revoke the lease: it keeps its
    /// entries until one TTL after its last keep-alive.
    #[serde(default, skip_serializing_if = "is_false")]
    pub yielded: bool,
    /// The number of holders and waiters ahead in the queue of a semaphore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ahead: Option<u64>,
    /// The name whose guard does not hold. `current` is the entry of that name. Absent for a guard
    /// on a prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guard: Option<Cow<'a, str>>,
    /// The index of the command whose rejection has stopped a guarded batch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<usize>,
    /// The node id of the leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<u64>,
    /// The leader's client address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader_http: Option<Cow<'a, str>>,
    /// The revision that this server has applied, if it is behind the requested revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub applied: Option<NumberText<'a>>,
    /// The oldest position in the history, if the requested position has been compacted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub oldest: Option<NumberText<'a>>,
}

/// Converts bodies back to entries.
pub(super) fn entries(mode: Mode, bodies: &[EntryBody]) -> Result<Vec<Entry>, DecodeError> {
    bodies.iter().map(|body| body.entry(mode)).collect()
}
