//! Commands as clients send them, individually or in a batch.
//!
//! A single request carries its key in the path, and its condition in parameters and headers. A
//! batch carries both as fields of the body. These two mean the same:
//!
//! ```text
//! PUT /v1/cp/names/x?token=7   {"owner": "bob"}              RegisterBody
//! {"register": {"name": "x", "owner": "bob", "token": "7"}}   CommandBody
//! ```
//!
//! In either case, the same functions validate the strings and build the [`Action`]:
//! [`ConditionFields::parse`], [`RegisterBody::action`] and [`JoinBody::action`]. The two `action`
//! methods ignore `ttl_ms` and `guards`, which concern the whole request, and are up to the caller.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::guard::GuardBody;
use super::json::{is_false, raw};
use crate::model::command::{Action, Condition};
use crate::model::ident::{
    Group, IdentError, LARGE_META_LEN_MAX, LeaseId, META_LEN_MAX, Member, Meta, Mode, Name,
};
use crate::model::token::{Revision, Token};

/// The reason why a request is not a valid command.
#[derive(Debug, thiserror::Error)]
pub enum InvalidCommand {
    /// The command is not JSON of the expected shape.
    #[error("{0}")]
    Json(#[from] serde_json::Error),
    /// A name, group, owner, member, lease id or fencing token is invalid.
    #[error("{0}")]
    Ident(#[from] IdentError),
    /// The metadata is too large, or is not a portable JSON object.
    #[error("{0}")]
    Meta(IdentError),
    /// The condition of a registration is invalid.
    #[error("{0}")]
    Condition(#[from] InvalidCondition),
    /// A command in a batch has `ttl_ms`, which only single requests accept.
    #[error(
        "a batch cannot create a lease: create the lease first, and pass `lease` instead of \
         `ttl_ms`"
    )]
    TtlInBatch,
}

/// The reason why the condition of a registration is invalid.
#[derive(Debug, thiserror::Error)]
pub enum InvalidCondition {
    /// `token` is not a fencing token of this mode.
    #[error("{0}")]
    Token(IdentError),
    /// `if_match` is neither `*` nor a revision of this mode.
    #[error("{0}")]
    IfMatch(IdentError),
    /// `if_none_match` is not `*`.
    #[error("if_none_match accepts only *")]
    IfNoneMatch,
    /// More than one condition was given.
    #[error("takeover, token, if_match and if_none_match are mutually exclusive")]
    Several,
}

/// The unparsed condition of a registration, from a URL and headers, a batch, or command-line
/// flags.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConditionFields<'a> {
    /// True to register the name even if another owner holds it.
    pub takeover: bool,
    /// The fencing token that the current grant must have.
    pub token: Option<&'a str>,
    /// The entry that must exist.
    pub if_match: Option<IfMatch<'a>>,
    /// The value of `If-None-Match`. Only `*` is valid, which requires that there is no entry.
    pub if_none_match: Option<&'a str>,
}

/// The entry that a registration expects to find.
#[derive(Clone, Copy, Debug)]
pub enum IfMatch<'a> {
    /// Any entry, written as `*`.
    Any,
    /// An entry that is unchanged since this revision.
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
        let takeover = if self.takeover { Some(Condition::Takeover) } else { None };

        let token = parse_token(mode, self.token).map_err(InvalidCondition::Token)?;
        let token = token.map(Condition::Token);

        let if_match = match self.if_match {
            None => None,
            Some(IfMatch::Any) => Some(Condition::Present),
            Some(IfMatch::Revision(text)) => {
                let revision = Revision::parse(mode, text).map_err(InvalidCondition::IfMatch)?;
                Some(Condition::Unchanged(revision))
            }
        };

        let if_none_match = match self.if_none_match {
            None => None,
            Some("*") => Some(Condition::Absent),
            Some(_) => return Err(InvalidCondition::IfNoneMatch),
        };

        let mut given = [takeover, token, if_match, if_none_match].into_iter().flatten();
        let condition = given.next().unwrap_or(Condition::Free);
        if given.next().is_some() {
            return Err(InvalidCondition::Several);
        }
        Ok(condition)
    }
}

/// The request to register a name.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RegisterBody<'a> {
    /// An opaque string of 1 to 512 bytes without control characters.
    #[serde(borrow)]
    pub owner: Cow<'a, str>,
    /// Metadata: a JSON object of at most 700 KiB in `cp`, and 16 KiB in `ap`. Defaults to `{}`.
    #[serde(borrow, default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub meta: Option<&'a RawValue>,
    /// The lease to bind the entry to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<Cow<'a, str>>,
    /// Creates a lease with this TTL and binds the entry to it. The response contains the lease id.
    /// Cannot be combined with `lease`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1_000, maximum = 86_400_000))]
    pub ttl_ms: Option<u64>,
    /// `cp`: the write is applied only if all of these hold.
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    pub guards: Option<Vec<GuardBody<'a>>>,
}

/// The optional body of a request to join a group.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct JoinBody<'a> {
    /// Metadata: a JSON object of at most 16 KiB. Defaults to `{}`.
    #[serde(borrow, default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub meta: Option<&'a RawValue>,
    /// The lease to bind the membership to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<Cow<'a, str>>,
    /// Creates a lease with this TTL and binds the entry to it. The response contains the lease id.
    /// Cannot be combined with `lease`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1_000, maximum = 86_400_000))]
    pub ttl_ms: Option<u64>,
    /// `cp`: the write is applied only if all of these hold.
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    pub guards: Option<Vec<GuardBody<'a>>>,
}

impl RegisterBody<'_> {
    /// Validates the fields, and returns the command that registers the name.
    pub fn action(
        self,
        mode: Mode,
        name: Name,
        condition: Condition,
    ) -> Result<Action, InvalidCommand> {
        let owner = self.owner.parse()?;
        let len_max = if mode == Mode::Cp { LARGE_META_LEN_MAX } else { META_LEN_MAX };
        Ok(Action::Register {
            name,
            owner,
            meta: parse_meta(self.meta, len_max)?,
            lease: parse_lease(self.lease)?,
            condition,
        })
    }
}

impl JoinBody<'_> {
    /// Validates the fields, and returns the command that joins the group.
    pub fn action(self, group: Group, member: Member) -> Result<Action, InvalidCommand> {
        Ok(Action::Join {
            group,
            member,
            meta: parse_meta(self.meta, META_LEN_MAX)?,
            lease: parse_lease(self.lease)?,
        })
    }
}

fn parse_meta(raw: Option<&RawValue>, len_max: usize) -> Result<Meta, InvalidCommand> {
    match raw {
        Some(raw) => Meta::from_json(raw, len_max).map_err(InvalidCommand::Meta),
        None => Ok(Meta::empty()),
    }
}

fn parse_token(mode: Mode, text: Option<&str>) -> Result<Option<Token>, IdentError> {
    text.map(|text| Token::parse(mode, text)).transpose()
}

fn parse_lease(text: Option<Cow<str>>) -> Result<Option<LeaseId>, IdentError> {
    text.map(|text| text.parse()).transpose()
}

// The batch commands below repeat the fields of `RegisterBody` and `JoinBody`, because with
// `serde(flatten)` a struct can neither reject unknown fields nor preserve metadata as it was sent.

/// One command of a batch: the equivalent of a single request, with its path and parameters as
/// fields.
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

/// Equivalent to `PUT names/{name}`. The conditions are mutually exclusive.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RegisterCommand<'a> {
    #[serde(borrow)]
    pub name: Cow<'a, str>,
    #[serde(borrow)]
    pub owner: Cow<'a, str>,
    /// Metadata: a JSON object of at most 700 KiB in `cp`, and 16 KiB in `ap`. Defaults to `{}`.
    #[serde(borrow, default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub meta: Option<&'a RawValue>,
    /// The lease to bind the entry to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<Cow<'a, str>>,
    /// Register even if somebody else holds the name.
    #[serde(default, skip_serializing_if = "is_false")]
    pub takeover: bool,
    /// Register only if the current grant has this fencing token. If the owner or lease differs,
    /// the name is handed over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Cow<'a, str>>,
    /// Register only if the entry has not changed since this revision or, with `*`, only if an
    /// entry exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_match: Option<Cow<'a, str>>,
    /// With `*`, register only if no entry exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_none_match: Option<Cow<'a, str>>,
}

/// Equivalent to `DELETE names/{name}`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct UnregisterCommand<'a> {
    #[serde(borrow)]
    pub name: Cow<'a, str>,
    /// The fencing token of the grant to delete. Defaults to the current grant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Cow<'a, str>>,
}

/// Equivalent to `PUT groups/{group}/members/{member}`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct JoinCommand<'a> {
    #[serde(borrow)]
    pub group: Cow<'a, str>,
    #[serde(borrow)]
    pub member: Cow<'a, str>,
    /// Metadata: a JSON object of at most 16 KiB. Defaults to `{}`.
    #[serde(borrow, default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub meta: Option<&'a RawValue>,
    /// The lease to bind the membership to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<Cow<'a, str>>,
}

/// Equivalent to `DELETE groups/{group}/members/{member}`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LeaveCommand<'a> {
    #[serde(borrow)]
    pub group: Cow<'a, str>,
    #[serde(borrow)]
    pub member: Cow<'a, str>,
    /// The fencing token of the membership to delete. Defaults to the current membership.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Cow<'a, str>>,
}

impl<'a> CommandBody<'a> {
    /// Validates the fields in the same way as for a single request.
    pub(super) fn action(self, mode: Mode) -> Result<Action, InvalidCommand> {
        match self {
            Self::Register(command) => command.action(mode),
            Self::Unregister(UnregisterCommand { name, token }) => Ok(Action::Unregister {
                name: name.parse()?,
                token: parse_token(mode, token.as_deref())?,
            }),
            Self::Join(JoinCommand { group, member, meta, lease }) => {
                let body = JoinBody { meta, lease, ..JoinBody::default() };
                body.action(group.parse()?, member.parse()?)
            }
            Self::Leave(LeaveCommand { group, member, token }) => Ok(Action::Leave {
                group: group.parse()?,
                member: member.parse()?,
                token: parse_token(mode, token.as_deref())?,
            }),
        }
    }

    /// Returns the fields of a command, or `None` for a lease command, which batches do not
    /// support.
    pub(super) fn from_action(action: &'a Action) -> Option<Self> {
        match action {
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
                command.set_condition(condition);
                Some(Self::Register(command))
            }

            Action::Unregister { name, token } => Some(Self::Unregister(UnregisterCommand {
                name: name.as_str().into(),
                token: token.map(|token| token.to_string().into()),
            })),

            Action::Join { group, member, meta, lease } => Some(Self::Join(JoinCommand {
                group: group.as_str().into(),
                member: member.as_str().into(),
                meta: Some(raw(meta)),
                lease: lease.as_ref().map(|id| id.as_str().into()),
            })),

            Action::Leave { group, member, token } => Some(Self::Leave(LeaveCommand {
                group: group.as_str().into(),
                member: member.as_str().into(),
                token: token.map(|token| token.to_string().into()),
            })),

            Action::CreateLease { .. } | Action::RevokeLease { .. } => None,
        }
    }
}

impl RegisterCommand<'_> {
    /// Splits the fields into the condition and the body of a single request, and validates both.
    fn action(self, mode: Mode) -> Result<Action, InvalidCommand> {
        let Self { name, owner, meta, lease, takeover, token, if_match, if_none_match } = self;

        let condition_fields = ConditionFields {
            takeover,
            token: token.as_deref(),
            if_match: if_match.as_deref().map(IfMatch::from),
            if_none_match: if_none_match.as_deref(),
        };
        let condition = condition_fields.parse(mode)?;

        let body = RegisterBody { owner, meta, lease, ttl_ms: None, guards: None };
        body.action(mode, name.parse()?, condition)
    }

    /// Sets the field that expresses a condition. This is the inverse of
    /// [`ConditionFields::parse`].
    fn set_condition(&mut self, condition: &Condition) {
        match condition {
            Condition::Free => {}
            Condition::Takeover => self.takeover = true,
            Condition::Token(token) => self.token = Some(token.to_string().into()),
            Condition::Unchanged(revision) => self.if_match = Some(revision.to_string().into()),
            Condition::Present => self.if_match = Some("*".into()),
            Condition::Absent => self.if_none_match = Some("*".into()),
        }
    }
}
