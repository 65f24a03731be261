//! Commands as callers send them, alone or in a batch.
//!
//! A single call has its key in the path and its condition in parameters and headers. A batch has
//! both beside the fields of the body. Either way the same functions check them and make the
//! [`Action`]: [`ConditionFields::parse`], [`RegisterBody::action`] and [`JoinBody::action`].

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::json::{is_false, raw};
use crate::model::command::{Action, Condition};
use crate::model::ident::{Group, IdentError, LeaseId, Member, Meta, Mode, Name, Revision, Token};

/// Why a request is not a command.
#[derive(Debug, thiserror::Error)]
pub enum InvalidCommand {
    #[error("{0}")]
    Json(#[from] serde_json::Error),
    #[error("{0}")]
    Ident(#[from] IdentError),
    #[error("{0}")]
    Meta(IdentError),
    #[error("{0}")]
    Condition(#[from] InvalidCondition),
    #[error(
        "a batch cannot create a lease: create the lease first, and pass `lease` instead of \
         `ttl_ms`"
    )]
    TtlInBatch,
}

/// Why the fields of a registration are not a condition.
#[derive(Debug, thiserror::Error)]
pub enum InvalidCondition {
    #[error("{0}")]
    Token(IdentError),
    #[error("{0}")]
    IfMatch(IdentError),
    #[error("if_none_match takes * alone")]
    IfNoneMatch,
    #[error("takeover, token, if_match and if_none_match exclude one another")]
    Several,
}

/// The condition of a registration as it was given: in a URL and headers, in a batch, or as flags.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConditionFields<'a> {
    pub takeover: bool,
    pub token: Option<&'a str>,
    pub if_match: Option<IfMatch<'a>>,
    /// Only `*` is valid.
    pub if_none_match: Option<&'a str>,
}

/// The entry that a registration expects to find.
#[derive(Clone, Copy, Debug)]
pub enum IfMatch<'a> {
    /// `*`.
    Any,
    Revision(&'a str),
}

impl<'a> From<&'a str> for IfMatch<'a> {
    fn from(text: &'a str) -> Self {
        if text == "*" { Self::Any } else { Self::Revision(text) }
    }
}

impl ConditionFields<'_> {
    /// Returns the one condition that is given, or [`Condition::Free`] if there is none.
    pub fn parse(self, mode: Mode) -> Result<Condition, InvalidCondition> {
        let takeover = self.takeover.then_some(Condition::Takeover);
        let token = self
            .token
            .map(|text| Token::parse(mode, text))
            .transpose()
            .map_err(InvalidCondition::Token)?;
        let unchanged = match self.if_match {
            None => None,
            Some(IfMatch::Any) => Some(Condition::Present),
            Some(IfMatch::Revision(text)) => Some(Condition::Unchanged(
                Revision::parse(mode, text).map_err(InvalidCondition::IfMatch)?,
            )),
        };
        let absent = match self.if_none_match {
            None => None,
            Some("*") => Some(Condition::Absent),
            Some(_) => return Err(InvalidCondition::IfNoneMatch),
        };
        let mut conditions =
            [takeover, token.map(Condition::Token), unchanged, absent].into_iter().flatten();
        match (conditions.next(), conditions.next()) {
            (condition, None) => Ok(condition.unwrap_or(Condition::Free)),
            (_, Some(_)) => Err(InvalidCondition::Several),
        }
    }
}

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
    pub lease: Option<Cow<'a, str>>,
    /// Creates a lease with this ttl, and binds the entry to it. The response has the lease's id.
    /// Cannot be combined with `lease`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1_000, maximum = 86_400_000))]
    pub ttl_ms: Option<u64>,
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
    pub lease: Option<Cow<'a, str>>,
    /// Creates a lease with this ttl, and binds the entry to it. The response has the lease's id.
    /// Cannot be combined with `lease`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1_000, maximum = 86_400_000))]
    pub ttl_ms: Option<u64>,
}

impl RegisterBody<'_> {
    /// Checks the fields, and returns the registration of a name with them.
    pub fn action(self, name: Name, condition: Condition) -> Result<Action, InvalidCommand> {
        let owner = self.owner.parse()?;
        Ok(Action::Register {
            name,
            owner,
            meta: parse_meta(self.meta)?,
            lease: parse_lease(self.lease)?,
            condition,
        })
    }
}

impl JoinBody<'_> {
    /// Checks the fields, and returns the command to join a group with them.
    pub fn action(self, group: Group, member: Member) -> Result<Action, InvalidCommand> {
        Ok(Action::Join {
            group,
            member,
            meta: parse_meta(self.meta)?,
            lease: parse_lease(self.lease)?,
        })
    }
}

fn parse_meta(raw: Option<&RawValue>) -> Result<Meta, InvalidCommand> {
    raw.map_or_else(|| Ok(Meta::empty()), |raw| raw.get().parse().map_err(InvalidCommand::Meta))
}

fn parse_lease(text: Option<Cow<str>>) -> Result<Option<LeaseId>, IdentError> {
    text.map(|text| text.parse()).transpose()
}

// These types list the fields of the bodies again. With `serde(flatten)` a struct can neither
// refuse unknown fields nor keep a meta as it was sent.

/// One command of a batch: a single call with its path and parameters as fields.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum CommandBody<'a> {
    #[serde(borrow)]
    Register(RegisterCommand<'a>),
    #[serde(borrow)]
    Unregister(UnregisterCommand<'a>),
    #[serde(borrow)]
    Join(JoinCommand<'a>),
    #[serde(borrow)]
    Leave(LeaveCommand<'a>),
}

/// As `PUT names/{name}`. Conditions exclude one another.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RegisterCommand<'a> {
    #[serde(borrow)]
    pub name: Cow<'a, str>,
    #[serde(borrow)]
    pub owner: Cow<'a, str>,
    /// A JSON object of at most 16 KiB. `{}` unless given.
    #[serde(borrow, default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub meta: Option<&'a RawValue>,
    /// The lease to bind the entry to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<Cow<'a, str>>,
    /// Register even if somebody else holds the name.
    #[serde(default, skip_serializing_if = "is_false")]
    pub takeover: bool,
    /// Register only if this is still the current grant. With another owner or lease, the name is
    /// handed over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Cow<'a, str>>,
    /// A revision: only if the entry is unchanged since. `*`: only if there is an entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_match: Option<Cow<'a, str>>,
    /// `*`: only if there is no entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_none_match: Option<Cow<'a, str>>,
}

/// As `DELETE names/{name}`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct UnregisterCommand<'a> {
    #[serde(borrow)]
    pub name: Cow<'a, str>,
    /// The grant to end. Without a token: the current one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Cow<'a, str>>,
}

/// As `PUT groups/{group}/members/{member}`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct JoinCommand<'a> {
    #[serde(borrow)]
    pub group: Cow<'a, str>,
    #[serde(borrow)]
    pub member: Cow<'a, str>,
    /// A JSON object of at most 16 KiB. `{}` unless given.
    #[serde(borrow, default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub meta: Option<&'a RawValue>,
    /// The lease to bind the membership to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<Cow<'a, str>>,
}

/// As `DELETE groups/{group}/members/{member}`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LeaveCommand<'a> {
    #[serde(borrow)]
    pub group: Cow<'a, str>,
    #[serde(borrow)]
    pub member: Cow<'a, str>,
    /// The membership to end. Without a token: the current one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Cow<'a, str>>,
}

impl<'a> CommandBody<'a> {
    /// Checks the fields, as for a single call.
    pub(super) fn action(self, mode: Mode) -> Result<Action, InvalidCommand> {
        let parse_token =
            |text: Option<Cow<str>>| text.map(|text| Token::parse(mode, &text)).transpose();
        match self {
            Self::Register(RegisterCommand {
                name,
                owner,
                meta,
                lease,
                takeover,
                token,
                if_match,
                if_none_match,
            }) => {
                let condition = ConditionFields {
                    takeover,
                    token: token.as_deref(),
                    if_match: if_match.as_deref().map(IfMatch::from),
                    if_none_match: if_none_match.as_deref(),
                };
                let condition = condition.parse(mode)?;
                RegisterBody { owner, meta, lease, ttl_ms: None }.action(name.parse()?, condition)
            }
            Self::Unregister(UnregisterCommand { name, token }) => {
                Ok(Action::Unregister { name: name.parse()?, token: parse_token(token)? })
            }
            Self::Join(JoinCommand { group, member, meta, lease }) => {
                JoinBody { meta, lease, ttl_ms: None }.action(group.parse()?, member.parse()?)
            }
            Self::Leave(LeaveCommand { group, member, token }) => Ok(Action::Leave {
                group: group.parse()?,
                member: member.parse()?,
                token: parse_token(token)?,
            }),
        }
    }

    /// Returns the fields of a command. None if it is about a lease, which no batch takes.
    pub(super) fn of(action: &'a Action) -> Option<Self> {
        let text = |token: &Token| Cow::Owned(token.to_string());
        Some(match action {
            Action::Register { name, owner, meta, lease, condition } => {
                let mut command = RegisterCommand {
                    name: name.as_str().into(),
                    owner: owner.as_str().into(),
                    meta: Some(raw(meta)),
                    lease: lease.as_ref().map(|id| id.as_str().into()),
                    takeover: false,
                    token: None,
                    if_match: None,
                    if_none_match: None,
                };
                match condition {
                    Condition::Free => {}
                    Condition::Takeover => command.takeover = true,
                    Condition::Token(token) => command.token = Some(text(token)),
                    Condition::Unchanged(revision) => {
                        command.if_match = Some(revision.to_string().into())
                    }
                    Condition::Present => command.if_match = Some("*".into()),
                    Condition::Absent => command.if_none_match = Some("*".into()),
                }
                Self::Register(command)
            }
            Action::Unregister { name, token } => Self::Unregister(UnregisterCommand {
                name: name.as_str().into(),
                token: token.as_ref().map(text),
            }),
            Action::Join { group, member, meta, lease } => Self::Join(JoinCommand {
                group: group.as_str().into(),
                member: member.as_str().into(),
                meta: Some(raw(meta)),
                lease: lease.as_ref().map(|id| id.as_str().into()),
            }),
            Action::Leave { group, member, token } => {
                let group = group.as_str().into();
                let member = member.as_str().into();
                Self::Leave(LeaveCommand { group, member, token: token.as_ref().map(text) })
            }
            Action::CreateLease { .. } | Action::RevokeLease { .. } => return None,
        })
    }
}
