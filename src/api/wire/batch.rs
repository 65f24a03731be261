//! The JSON bodies of batches: many commands go in, and one result comes out for each.

use serde::de::{Error, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::{RawValue, to_raw_value};

use super::body::{EntryBody, ProblemBody};
use super::command::{CommandBody, InvalidCommand};
use super::error::DecodeError;
use super::json::{NumberText, bytes};
use super::read;
use super::status::{Certainty, outcome_status};
use super::write::Problem;
use crate::model::command::Action;
use crate::model::ident::{Mode, Revision};
use crate::model::outcome::{EndTime, Outcome};

/// The request to apply a batch.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BatchBody<'a> {
    /// 1 to 1,000 commands, applied in this order. After a refused command the others go on; if one
    /// is malformed, none is applied.
    #[serde(borrow)]
    #[cfg_attr(
        feature = "openapi",
        schema(value_type = Vec<CommandBody<'a>>, min_items = 1, max_items = 1_000)
    )]
    pub commands: Vec<&'a RawValue>,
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

/// Reads one item of a batch.
pub fn read_command(mode: Mode, item: &RawValue) -> Result<Action, InvalidCommand> {
    match serde_json::from_str::<CommandBody>(item.get()) {
        Ok(command) => command.action(mode),
        // Single requests have this field, so calling it unknown would mislead.
        Err(error) if error.to_string().starts_with("unknown field `ttl_ms`") => {
            Err(InvalidCommand::TtlInBatch)
        }
        Err(error) => Err(error.into()),
    }
}

/// Writes a batch of these commands. None if one of them is about a lease, which no batch takes.
pub fn commands(actions: &[Action]) -> Option<Vec<u8>> {
    let command = |action| {
        CommandBody::of(action).map(|body| to_raw_value(&body).expect("a command is JSON"))
    };
    let commands = actions.iter().map(command).collect::<Option<Vec<_>>>()?;
    Some(bytes(
        128 * (1 + actions.len()),
        &BatchBody { commands: commands.iter().map(AsRef::as_ref).collect() },
    ))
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
            Outcome::Granted { entry, hides } => Self::Granted(GrantedBody {
                status,
                entry: EntryBody::granted(entry, hides.as_ref()),
            }),
            Outcome::Held { entry } => Self::Granted(GrantedBody { status, entry: entry.into() }),
            Outcome::Ended(ended) => Self::Ended(EndedResultBody { status, ended: *ended }),
            Outcome::Refused(refusal) => Self::Refused(
                (&Problem::refused(refusal, Some(Certainty::NotApplied)).of_mode(mode)).into(),
            ),
            Outcome::LeaseCreated { .. } | Outcome::LeaseHeld { .. } => {
                unreachable!("a batch holds no command of a lease")
            }
        }
    }
}

/// Reads the answer to a batch of these commands.
pub fn read_results(
    mode: Mode,
    actions: &[Action],
    body: &[u8],
) -> Result<Vec<Outcome>, DecodeError> {
    let BatchResultsBody { results, .. } = serde_json::from_slice(body)?;
    if results.len() != actions.len() {
        return Err(DecodeError::Count { wanted: actions.len(), found: results.len() });
    }
    let outcome = |(action, result): (&Action, BatchResultBody)| {
        let is_grant = matches!(action, Action::Register { .. } | Action::Join { .. });
        match result {
            BatchResultBody::Granted(GrantedBody { status, entry }) if is_grant => {
                read::granted(mode, status, &entry)
            }
            BatchResultBody::Ended(EndedResultBody { status: 200, ended }) if !is_grant => {
                Ok(Outcome::Ended(ended))
            }
            BatchResultBody::Refused(body) => {
                let status = body.status;
                let refusal = read::refusal(mode, &read::received(mode, body)?)?;
                refusal.map(Outcome::Refused).ok_or(DecodeError::Status(status))
            }
            BatchResultBody::Granted(GrantedBody { status, .. })
            | BatchResultBody::Ended(EndedResultBody { status, .. }) => {
                Err(DecodeError::Status(status))
            }
        }
    };
    actions.iter().zip(results).map(outcome).collect()
}
