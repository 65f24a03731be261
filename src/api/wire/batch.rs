//! The JSON bodies of batches, and their conversion to and from the model.
//!
//! A batch sends many commands in one request. Unless it has guards, it is not a transaction: each
//! command has its own result, with the HTTP status that it would have had as a single request:
//!
//! ```text
//! {"commands": [{"register": {"name": "x", "owner": "alice"}},
//!               {"register": {"name": "x", "owner": "bob"}}]}
//!
//! {"results": [{"status": 201, "entry": {...}},
//!              {"status": 409, "code": "name_taken", "current": {...}, ...}],
//!  "revision": "7"}
//! ```
//!
//! The client writes the request with [`commands`], and the server parses each item with
//! [`read_command`]. The server responds with [`results`], which the client parses with
//! [`read_results`].

use serde::de::{Error, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::{RawValue, to_raw_value};

use super::body::{EntryBody, ProblemBody};
use super::command::{CommandBody, InvalidCommand};
use super::error::DecodeError;
use super::guard::GuardBody;
use super::json::{NumberText, bytes};
use super::outcome::outcome_status;
use super::read::{self, ReceivedProblem};
use super::status::FailureOutcome;
use super::write::Problem;
use crate::model::command::Action;
use crate::model::guard::Guard;
use crate::model::ident::Mode;
use crate::model::outcome::{DeleteOutcome, Outcome};
use crate::model::token::Revision;

/// The request to apply a batch.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BatchBody<'a> {
    /// 1 to 1,000 commands, applied in order. A rejected command does not stop the others. If any
    /// command is malformed, none is applied. With guards there may be none, to only check those.
    #[serde(borrow)]
    #[cfg_attr(
        feature = "openapi",
        schema(value_type = Vec<CommandBody<'a>>, max_items = 1_000)
    )]
    pub commands: Vec<&'a RawValue>,
    /// `cp`: with this field, even if it is empty, the batch is a transaction. If a guard does not
    /// hold, or a command is rejected, nothing is applied, and the response is that one problem.
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    pub guards: Option<Vec<GuardBody<'a>>>,
}

/// The results of a batch.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BatchResultsBody<'a> {
    /// One result for each command, in request order. Once the metadata in the `current` fields
    /// reaches 1 MiB, further metadata is replaced by `{}`.
    #[serde(borrow)]
    pub results: Vec<BatchResultBody<'a>>,
    /// The revision of the registry after the batch.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub revision: NumberText<'a>,
}

/// The result of one command. With status 200 or 201 it contains `entry` or `ended`. Otherwise it
/// is a problem object.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(untagged)]
#[allow(clippy::large_enum_variant, reason = "a body lives only while it is written or parsed")]
pub enum BatchResultBody<'a> {
    /// A registration or join succeeded.
    Granted(GrantedBody<'a>),
    /// The entry was deleted, by this command or earlier.
    Ended(EndedResultBody),
    /// The command was rejected.
    Rejected(ProblemBody<'a>),
}

impl<'de: 'a, 'a> Deserialize<'de> for BatchResultBody<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // serde's untagged enums cannot hold raw values, such as an entry's metadata.
        let json = <&'de RawValue>::deserialize(deserializer)?.get();
        Self::from_json(json).map_err(D::Error::custom)
    }
}

/// The result of a successful registration or join.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GrantedBody<'a> {
    /// 201 for a new grant, or 200 if the same owner and lease already held the entry.
    pub status: u16,
    /// The registration or membership after the command.
    #[serde(borrow)]
    pub entry: EntryBody<'a>,
}

/// The result of successfully unregistering a name or leaving a group.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EndedResultBody {
    /// The HTTP status that a single request would return: 200.
    pub status: u16,
    /// `now` if this command deleted the entry, or `before` if it had already been deleted.
    #[cfg_attr(feature = "openapi", schema(value_type = String, examples("now", "before")))]
    pub ended: DeleteOutcome,
}

/// Serialises a batch. Returns `None` if it contains a lease command, which batches do not support.
pub fn commands(actions: &[Action]) -> Option<Vec<u8>> {
    guarded_commands(actions, None)
}

/// Serialises a batch like [`commands`], with guards if it has any.
pub fn guarded_commands(actions: &[Action], guards: Option<&[Guard]>) -> Option<Vec<u8>> {
    let commands = actions.iter().map(command).collect::<Option<Vec<_>>>()?;
    let guards = guards.map(|guards| guards.iter().map(GuardBody::from).collect());
    let body = BatchBody { commands: commands.iter().map(AsRef::as_ref).collect(), guards };
    Some(bytes(128 * (1 + actions.len()), &body))
}

/// Serialises one item of a batch. Returns `None` for a lease command.
pub fn command(action: &Action) -> Option<Box<RawValue>> {
    Some(to_raw_value(&CommandBody::from_action(action)?).expect("a command is JSON"))
}

/// Reads one item of a batch.
pub fn read_command(mode: Mode, item: &RawValue) -> Result<Action, InvalidCommand> {
    match serde_json::from_str::<CommandBody>(item.get()) {
        Ok(command) => command.action(mode),
        // `ttl_ms` is valid in a single request, so "unknown field" would confuse the client.
        Err(error) if error.to_string().starts_with("unknown field `ttl_ms`") => {
            Err(InvalidCommand::TtlInBatch)
        }
        Err(error) => Err(error.into()),
    }
}

/// Serialises the response to a batch.
pub fn results(outcomes: &[Outcome], revision: &Revision) -> Vec<u8> {
    let mode = revision.mode();
    let results =
        outcomes.iter().map(|outcome| BatchResultBody::from_outcome(mode, outcome)).collect();
    bytes(256 * (1 + outcomes.len()), &BatchResultsBody { results, revision: revision.into() })
}

/// Parses the response to a batch of these commands.
pub fn read_results(
    mode: Mode,
    actions: &[Action],
    body: &[u8],
) -> Result<Vec<Outcome>, DecodeError> {
    let BatchResultsBody { results, .. } = serde_json::from_slice(body)?;
    if results.len() != actions.len() {
        return Err(DecodeError::Count { wanted: actions.len(), found: results.len() });
    }

    actions.iter().zip(results).map(|(action, result)| result.into_outcome(mode, action)).collect()
}

/// Splits the response to a batch, or to a lookup of several names, with `wanted` items. Returns
/// the status and the body that each item would have had as a single request.
pub fn split_results(body: &[u8], wanted: usize) -> Result<Vec<(u16, &[u8])>, DecodeError> {
    #[derive(Deserialize)]
    struct RawResults<'a> {
        #[serde(borrow)]
        results: Vec<&'a RawValue>,
    }

    #[derive(Deserialize)]
    struct RawResult<'a> {
        status: u16,
        #[serde(borrow)]
        entry: Option<&'a RawValue>,
    }

    let RawResults { results } = serde_json::from_slice(body)?;
    if results.len() != wanted {
        return Err(DecodeError::Count { wanted, found: results.len() });
    }

    let mut parts = Vec::with_capacity(wanted);
    for result in results {
        let RawResult { status, entry } = serde_json::from_str(result.get())?;
        parts.push((status, entry.unwrap_or(result).get().as_bytes()));
    }
    Ok(parts)
}

/// Splits the response to a batch with `wanted` commands into the responses to batches of one.
pub fn split_batches(body: &[u8], wanted: usize) -> Result<Vec<Vec<u8>>, DecodeError> {
    #[derive(Serialize, Deserialize)]
    struct RawResults<'a> {
        #[serde(borrow)]
        results: Vec<&'a RawValue>,
        revision: &'a RawValue,
    }

    let RawResults { results, revision } = serde_json::from_slice(body)?;
    if results.len() != wanted {
        return Err(DecodeError::Count { wanted, found: results.len() });
    }
    let alone =
        |result| bytes(2 * body.len() / wanted, &RawResults { results: vec![result], revision });
    Ok(results.into_iter().map(alone).collect())
}

impl<'a> BatchResultBody<'a> {
    fn from_outcome(mode: Mode, outcome: &'a Outcome) -> Self {
        let status = outcome_status(outcome);
        match outcome {
            Outcome::Granted { entry, hides } => {
                let entry = EntryBody::granted(entry, hides.as_ref());
                Self::Granted(GrantedBody { status, entry })
            }
            Outcome::Held { entry } => Self::Granted(GrantedBody { status, entry: entry.into() }),
            Outcome::Ended(ended) => Self::Ended(EndedResultBody { status, ended: *ended }),
            Outcome::Rejected(rejection) => {
                let problem = Problem::rejected(rejection, Some(FailureOutcome::NotApplied));
                Self::Rejected(ProblemBody::from(&problem.of_mode(mode)))
            }
            Outcome::LeaseCreated { .. } | Outcome::LeaseHeld { .. } => {
                unreachable!("a batch cannot contain lease commands")
            }
        }
    }

    /// Parses a result in two passes. The first pass finds the field that identifies the variant.
    fn from_json(json: &'a str) -> serde_json::Result<Self> {
        #[derive(Deserialize)]
        struct FieldsPresent {
            entry: Option<IgnoredAny>,
            ended: Option<IgnoredAny>,
        }

        match serde_json::from_str(json)? {
            FieldsPresent { entry: Some(_), .. } => serde_json::from_str(json).map(Self::Granted),
            FieldsPresent { ended: Some(_), .. } => serde_json::from_str(json).map(Self::Ended),
            FieldsPresent { .. } => serde_json::from_str(json).map(Self::Rejected),
        }
    }

    /// Converts this result back to the outcome of the command that it responds to.
    fn into_outcome(self, mode: Mode, action: &Action) -> Result<Outcome, DecodeError> {
        let asks_for_grant = matches!(action, Action::Register { .. } | Action::Join { .. });
        match self {
            Self::Granted(GrantedBody { status, entry }) if asks_for_grant => {
                read::granted(mode, status, &entry)
            }
            Self::Ended(EndedResultBody { status: 200, ended }) if !asks_for_grant => {
                Ok(Outcome::Ended(ended))
            }

            // The server reports a success that this command cannot have.
            Self::Granted(GrantedBody { status, .. })
            | Self::Ended(EndedResultBody { status, .. }) => Err(DecodeError::Status(status)),

            // Only the registry rejects an individual command. Any other problem concerns the whole
            // request, and is not valid here.
            Self::Rejected(body) => {
                let status = body.status;
                let problem = ReceivedProblem::from_body(mode, body)?;
                match read::rejection(mode, &problem)? {
                    Some(rejection) => Ok(Outcome::Rejected(rejection)),
                    None => Err(DecodeError::Status(status)),
                }
            }
        }
    }
}
