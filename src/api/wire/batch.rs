//! The JSON bodies of batches: many commands go in, and one result comes out for each.

use std::borrow::Cow;

use serde::de::{Error, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::{RawValue, to_raw_value};

use super::body::{EntryBody, ProblemBody};
use super::error::DecodeError;
use super::json::{NumberText, bytes, is_false, raw};
use super::read;
use super::status::{Certainty, outcome_status};
use super::write::Problem;
use crate::model::command::{Action, Condition};
use crate::model::ident::{IdentError, Meta, Mode, Revision, Token};
use crate::model::outcome::{EndTime, Outcome};

/// The request to apply a batch.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BatchBody<'a> {
    /// 1 to 1,000 commands, applied in this order. After a refused command the others go on; if one
    /// is malformed, none is applied.
    #[serde(borrow)]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<CommandBody<'a>>, min_items = 1, max_items = 1_000))]
    pub commands: Vec<&'a RawValue>,
}

/// One command of a batch.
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
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub token: Option<NumberText<'a>>,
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
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub token: Option<NumberText<'a>>,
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
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub token: Option<NumberText<'a>>,
}

/// The results of a batch.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BatchResultsBody<'a> {
    /// One result for each command, in their order. After 1 MiB of metas in `current`, the rest are
    /// `{}`.
    #[serde(borrow)]
    pub results: Vec<BatchResultBody<'a>>,
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub revision: NumberText<'a>,
}

/// The result of one command: with status 200 and 201 its `entry` or when it `ended`, otherwise a
/// problem.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(untagged)]
pub enum BatchResultBody<'a> {
    Granted(GrantedBody<'a>),
    Ended(EndedResultBody),
    Refused(ProblemBody<'a>),
}

impl<'de: 'a, 'a> Deserialize<'de> for BatchResultBody<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Kind {
            entry: Option<IgnoredAny>,
            ended: Option<IgnoredAny>,
        }
        // Two passes, as serde's untagged enums cannot hold raw values.
        let body = <&'de RawValue>::deserialize(deserializer)?.get();
        let read = || match serde_json::from_str(body)? {
            Kind { entry: Some(_), .. } => serde_json::from_str(body).map(Self::Granted),
            Kind { ended: Some(_), .. } => serde_json::from_str(body).map(Self::Ended),
            Kind { .. } => serde_json::from_str(body).map(Self::Refused),
        };
        read().map_err(D::Error::custom)
    }
}

/// A current grant.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GrantedBody<'a> {
    /// 201: a new grant. 200: the same owner and lease held it already.
    pub status: u16,
    #[serde(borrow)]
    pub entry: EntryBody<'a>,
}

/// A grant that has ended.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EndedResultBody {
    pub status: u16,
    /// `now`: ended by this command. `before`: had ended already.
    #[cfg_attr(feature = "openapi", schema(value_type = String, examples("now", "before")))]
    pub ended: EndTime,
}

/// Why an item of a batch is not a command.
#[derive(Debug, thiserror::Error)]
pub enum Malformed {
    #[error("{0}")]
    Json(#[from] serde_json::Error),
    #[error("{0}")]
    Ident(#[from] IdentError),
    #[error("takeover, token, if_match and if_none_match exclude one another")]
    Conditions,
    #[error("if_none_match takes * alone")]
    IfNoneMatch,
}

/// Reads one item of a batch.
pub fn read_command(mode: Mode, item: &RawValue) -> Result<Action, Malformed> {
    let token = |text: Option<NumberText>| text.map(|text| text.token(mode)).transpose();
    let lease = |text: Option<Cow<str>>| text.map(|text| text.parse()).transpose();
    Ok(match serde_json::from_str::<CommandBody>(item.get())? {
        CommandBody::Register(sent) => {
            let condition = condition(mode, &sent)?;
            let (meta, lease) = (meta(sent.meta)?, lease(sent.lease)?);
            Action::Register { name: sent.name.parse()?, owner: sent.owner.parse()?, meta, lease, condition }
        }
        CommandBody::Unregister(sent) => Action::Unregister { name: sent.name.parse()?, token: token(sent.token)? },
        CommandBody::Join(sent) => {
            let (meta, lease) = (meta(sent.meta)?, lease(sent.lease)?);
            Action::Join { group: sent.group.parse()?, member: sent.member.parse()?, meta, lease }
        }
        CommandBody::Leave(sent) => {
            Action::Leave { group: sent.group.parse()?, member: sent.member.parse()?, token: token(sent.token)? }
        }
    })
}

fn meta(raw: Option<&RawValue>) -> Result<Meta, IdentError> {
    raw.map_or_else(|| Ok(Meta::empty()), |raw| raw.get().parse())
}

fn condition(mode: Mode, sent: &RegisterCommand) -> Result<Condition, Malformed> {
    let takeover = sent.takeover.then_some(Condition::Takeover);
    let token = sent.token.as_ref().map(|text| text.token(mode)).transpose()?.map(Condition::Token);
    let unchanged = match sent.if_match.as_deref() {
        None => None,
        Some("*") => Some(Condition::Present),
        Some(revision) => Some(Condition::Unchanged(Revision::parse(mode, revision)?)),
    };
    let absent = match sent.if_none_match.as_deref() {
        None => None,
        Some("*") => Some(Condition::Absent),
        Some(_) => return Err(Malformed::IfNoneMatch),
    };
    let mut conditions = [takeover, token, unchanged, absent].into_iter().flatten();
    match (conditions.next(), conditions.next()) {
        (condition, None) => Ok(condition.unwrap_or(Condition::Free)),
        (_, Some(_)) => Err(Malformed::Conditions),
    }
}

/// Writes a batch of these commands. None if one of them is about a lease, which no batch takes.
pub fn commands(actions: &[Action]) -> Option<Vec<u8>> {
    let command = |action| CommandBody::of(action).map(|body| to_raw_value(&body).expect("a command is JSON"));
    let commands = actions.iter().map(command).collect::<Option<Vec<_>>>()?;
    Some(bytes(128 * (1 + actions.len()), &BatchBody { commands: commands.iter().map(AsRef::as_ref).collect() }))
}

impl<'a> CommandBody<'a> {
    fn of(action: &'a Action) -> Option<Self> {
        let token = |token: &'a Option<Token>| token.as_ref().map(NumberText::from);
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
                    Condition::Token(token) => command.token = Some(token.into()),
                    Condition::Unchanged(revision) => command.if_match = Some(revision.to_string().into()),
                    Condition::Present => command.if_match = Some("*".into()),
                    Condition::Absent => command.if_none_match = Some("*".into()),
                }
                Self::Register(command)
            }
            Action::Unregister { name, token: of } => {
                Self::Unregister(UnregisterCommand { name: name.as_str().into(), token: token(of) })
            }
            Action::Join { group, member, meta, lease } => Self::Join(JoinCommand {
                group: group.as_str().into(),
                member: member.as_str().into(),
                meta: Some(raw(meta)),
                lease: lease.as_ref().map(|id| id.as_str().into()),
            }),
            Action::Leave { group, member, token: of } => {
                let (group, member) = (group.as_str().into(), member.as_str().into());
                Self::Leave(LeaveCommand { group, member, token: token(of) })
            }
            Action::CreateLease { .. } | Action::RevokeLease { .. } => return None,
        })
    }
}

/// Writes the answer to a batch.
pub fn results(outcomes: &[Outcome], revision: &Revision) -> Vec<u8> {
    let mode = match revision {
        Revision::Cp(_) => Mode::Cp,
        Revision::Ap(_) => Mode::Ap,
    };
    let results = outcomes.iter().map(|outcome| BatchResultBody::of(mode, outcome)).collect();
    bytes(256 * (1 + outcomes.len()), &BatchResultsBody { results, revision: revision.into() })
}

impl<'a> BatchResultBody<'a> {
    fn of(mode: Mode, outcome: &'a Outcome) -> Self {
        let status = outcome_status(outcome);
        match outcome {
            Outcome::Granted { entry, hides } => {
                Self::Granted(GrantedBody { status, entry: EntryBody::granted(entry, hides.as_ref()) })
            }
            Outcome::Held { entry } => Self::Granted(GrantedBody { status, entry: entry.into() }),
            Outcome::Ended(ended) => Self::Ended(EndedResultBody { status, ended: *ended }),
            Outcome::Refused(refusal) => {
                Self::Refused((&Problem::refused(refusal, Some(Certainty::NotApplied)).of_mode(mode)).into())
            }
            Outcome::LeaseCreated { .. } | Outcome::LeaseHeld { .. } => {
                unreachable!("a batch holds no command of a lease")
            }
        }
    }
}

/// Reads the answer to a batch of these commands.
pub fn read_results(mode: Mode, actions: &[Action], body: &[u8]) -> Result<Vec<Outcome>, DecodeError> {
    let BatchResultsBody { results, .. } = serde_json::from_slice(body)?;
    if results.len() != actions.len() {
        return Err(DecodeError::Count { wanted: actions.len(), found: results.len() });
    }
    let outcome = |(action, result): (&Action, BatchResultBody)| {
        let is_grant = matches!(action, Action::Register { .. } | Action::Join { .. });
        match result {
            BatchResultBody::Granted(GrantedBody { status, entry }) if is_grant => read::granted(mode, status, &entry),
            BatchResultBody::Ended(EndedResultBody { status: 200, ended }) if !is_grant => Ok(Outcome::Ended(ended)),
            BatchResultBody::Refused(body) => {
                let status = body.status;
                let refusal = read::refusal(mode, &read::received(mode, body)?)?;
                refusal.map(Outcome::Refused).ok_or(DecodeError::Status(status))
            }
            BatchResultBody::Granted(GrantedBody { status, .. })
            | BatchResultBody::Ended(EndedResultBody { status, .. }) => Err(DecodeError::Status(status)),
        }
    };
    actions.iter().zip(results).map(outcome).collect()
}
