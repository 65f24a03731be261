//! The JSON of a watch, and its conversion to and from [`WatchMessage`].
//!
//! A watch is a stream of server-sent events. `event:` names the type, `id:` is the position from
//! which a client can resume, and `data:` is one line of JSON:
//!
//! ```text
//! event: change
//! id: 7-00000abc
//! data: {"revision":"7","changes":[{"kind":"joined","entry":{...}}]}
//! ```
//!
//! | `event:` | `data:` |
//! |---|---|
//! | `state` | [`StateBody`] |
//! | `rows` | the same in [`rows`], one line for each entry |
//! | `change` | [`ChangesBody`] |
//! | `heartbeat` | [`HeartbeatBody`], with which a client measures how far it lags |
//! | all others | [`PositionBody`] |
//!
//! The server writes an event with [`message`], and the client parses it with [`read_message`].
//! Heartbeats are not `WatchMessage`s, and both ends handle them separately.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::body::{self, EntryBody};
use super::cluster::ConflictBody;
use super::error::DecodeError;
use super::json::{NumberText, bytes};
use super::{rows, sse};
use crate::model::entry::Entry;
use crate::model::event::{Change, ChangeSet, EndReason, WatchEvent, WatchMessage};
use crate::model::history::{EndCause, EndKind};
use crate::model::ident::Mode;
use crate::model::token::Position;

/// `event: change`: all changes of one revision, or of one transaction.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChangesBody<'a> {
    /// The revision after the changes. In `ap` it is opaque, and several events may share it.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub revision: NumberText<'a>,
    /// The changes that match the watch, in the order in which to apply them.
    #[serde(borrow)]
    pub changes: Vec<ChangeBody<'a>>,
}

/// One change.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChangeBody<'a> {
    /// `registered`, `updated`, `ended`, `joined`, `left`, `lease_expired` or `conflict`.
    #[serde(borrow)]
    pub kind: Cow<'a, str>,
    /// With `ended`: `unregistered`, `lease_expired`, `lease_revoked` or `conflict`. With `left`:
    /// `left`, `lease_expired` or `lease_revoked`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Cow<'a, str>>,
    /// `cp`, with `ended` of a leased name: who ended it, as in the name's history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<EndKind>,
    /// With `cause`: the credential of the request that ended the name, if there was one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credential: Option<Cow<'a, str>>,
    /// With the reason `conflict`: the fencing token of the winning grant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub winner: Option<NumberText<'a>>,
    /// The entry after the change or, with `ended` and `left`, the deleted entry. Absent with
    /// `lease_expired` and `conflict`.
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    pub entry: Option<EntryBody<'a>>,
    /// With `registered` and `updated`: the entry before the change, if there was one.
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<EntryBody<'a>>,
    /// With `lease_expired`: the lease id. The lease's entries are deleted in the same event. `ap`
    /// splits a large lease into several events, each of which contains the id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<Cow<'a, str>>,
    /// With `conflict`: who lost a name to whom.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub record: Option<ConflictBody>,
}

/// `event: state`: one page of the entries that exist when the watch begins.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StateBody<'a> {
    /// Registrations and memberships that match the watch.
    #[serde(borrow)]
    pub entries: Vec<EntryBody<'a>>,
}

/// The data of the following events:
///
/// - `synced`: the initial state is complete.
/// - `progress`: all changes up to this point have been sent.
/// - `resync`: the server cannot resume from the position, so read the state again.
/// - `stalled` (`cp`): the server has lost contact with the leader, or cannot keep up.
/// - `sure` and `unsure` (`ap`): events after `unsure` may omit live entries, until `sure`.
/// - `overflow`: the client was too slow, and the stream ends.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PositionBody {
    /// The revision that the watch has reached, if known. To resume, use the `id` of the event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<String>,
    /// `cp`, with `progress`: whether the server can reach a majority of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quorum: Option<bool>,
}

/// `event: heartbeat`: every change that the server had `elapsed_ms - lag_ms` after the stream
/// began precedes this event.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HeartbeatBody {
    /// The time since the stream began, on the server's clock.
    pub elapsed_ms: u64,
    /// The age of the oldest change that the server has not sent yet, or 0.
    pub lag_ms: u64,
}

impl HeartbeatBody {
    /// The `event:` field of a heartbeat.
    pub const EVENT: &str = "heartbeat";
    /// The longest time between two heartbeats, unless the connection is congested.
    pub const PERIOD: Duration = Duration::from_secs(2);
}

/// Serialises one message as a server-sent event.
pub fn message(message: &WatchMessage) -> Vec<u8> {
    let position = message.position.as_ref();
    sse::event(
        event_name(&message.event),
        position,
        &DataBody::from_event(&message.event, position),
    )
}

/// Serialises only the `data:` field of a message.
pub fn data(event: &WatchEvent, position: Option<&Position>) -> Vec<u8> {
    bytes(512, &DataBody::from_event(event, position))
}

/// Returns the `event:` of a message.
pub fn event_name(event: &WatchEvent) -> &'static str {
    match event {
        WatchEvent::State(_) => "state",
        WatchEvent::Synced => "synced",
        WatchEvent::Change(_) => "change",
        WatchEvent::Progress { .. } => "progress",
        WatchEvent::Stalled => "stalled",
        WatchEvent::Sure => "sure",
        WatchEvent::Unsure => "unsure",
        WatchEvent::Resync => "resync",
        WatchEvent::Overflow => "overflow",
    }
}

/// The `data:` field of any event. It needs no tag, because the `event:` field names the type.
#[derive(Serialize)]
#[serde(untagged)]
enum DataBody<'a> {
    State(StateBody<'a>),
    Changes(ChangesBody<'a>),
    Position(PositionBody),
}

impl<'a> DataBody<'a> {
    fn from_event(event: &'a WatchEvent, position: Option<&Position>) -> Self {
        match event {
            WatchEvent::State(entries) => {
                Self::State(StateBody { entries: entries.iter().map(Into::into).collect() })
            }
            WatchEvent::Change(set) => Self::Changes(set.as_ref().into()),
            WatchEvent::Progress { quorum } => Self::from_position(position, *quorum),
            WatchEvent::Synced
            | WatchEvent::Stalled
            | WatchEvent::Sure
            | WatchEvent::Unsure
            | WatchEvent::Resync
            | WatchEvent::Overflow => Self::from_position(position, None),
        }
    }

    fn from_position(position: Option<&Position>, quorum: Option<bool>) -> Self {
        let revision = position.map(|position| position.revision.to_string());
        Self::Position(PositionBody { revision, quorum })
    }
}

impl<'a> From<&'a ChangeSet> for ChangesBody<'a> {
    fn from(ChangeSet { revision, changes }: &'a ChangeSet) -> Self {
        Self { revision: revision.into(), changes: changes.iter().map(ChangeBody::from).collect() }
    }
}

impl<'a> From<&'a Change> for ChangeBody<'a> {
    fn from(change: &'a Change) -> Self {
        let mut body = Self {
            kind: change_kind(change).into(),
            entry: change.entry().map(EntryBody::from),
            ..Self::default()
        };

        match change {
            Change::Registered { previous, .. } | Change::Updated { previous, .. } => {
                body.previous = previous.as_deref().map(EntryBody::from);
            }
            Change::Ended { reason, cause, .. } => {
                body.reason = Some(reason_text(reason, UNREGISTERED).into());
                if let Some(EndCause { kind, credential }) = cause.as_deref() {
                    body.cause = Some(*kind);
                    body.credential = credential.as_ref().map(|name| name.as_str().into());
                }
                if let EndReason::Conflict { winner } = reason {
                    body.winner = Some(winner.into());
                }
            }
            Change::Joined { .. } => {}
            Change::Left { reason, .. } => body.reason = Some(reason_text(reason, LEFT).into()),
            Change::LeaseExpired { lease } => body.lease = Some(lease.as_str().into()),
            Change::Conflict { record } => body.record = Some(ConflictBody::of(record)),
        }
        body
    }
}

/// Returns the `kind` of a change.
fn change_kind(change: &Change) -> &'static str {
    match change {
        Change::Registered { .. } => "registered",
        Change::Updated { .. } => "updated",
        Change::Ended { .. } => "ended",
        Change::Joined { .. } => "joined",
        Change::Left { .. } => "left",
        Change::LeaseExpired { .. } => "lease_expired",
        Change::Conflict { .. } => "conflict",
    }
}

// The values of `reason`.
const UNREGISTERED: &str = "unregistered";
const LEFT: &str = "left";
const LEASE_EXPIRED: &str = "lease_expired";
const LEASE_REVOKED: &str = "lease_revoked";
const CONFLICT: &str = "conflict";

/// Returns the text of a reason. `requested` is the text for a deletion that a client asked for,
/// which is "unregistered" for a name and "left" for a membership.
fn reason_text(reason: &EndReason, requested: &'static str) -> &'static str {
    match reason {
        EndReason::Given => requested,
        EndReason::LeaseExpired => LEASE_EXPIRED,
        EndReason::LeaseRevoked => LEASE_REVOKED,
        EndReason::Conflict { .. } => CONFLICT,
    }
}

/// Parses a message from the fields of its event. Returns `None` for an unknown event type, which a
/// later version may send.
pub fn read_message(
    mode: Mode,
    event: &str,
    id: Option<&str>,
    data: &str,
) -> Result<Option<WatchMessage>, DecodeError> {
    let event = match event {
        "state" => {
            let StateBody { entries } = serde_json::from_str(data)?;
            WatchEvent::State(body::entries(mode, &entries)?)
        }
        rows::EVENT => {
            let entries = data.split('\n').map(|row| rows::read_row(mode, row));
            WatchEvent::State(entries.collect::<Result<_, _>>()?)
        }
        "change" => {
            let ChangesBody { revision, changes } = serde_json::from_str(data)?;
            let changes = changes
                .into_iter()
                .map(|change| change.into_change(mode))
                .collect::<Result<_, _>>()?;
            WatchEvent::Change(Arc::new(ChangeSet { revision: revision.revision(mode)?, changes }))
        }
        "progress" => {
            WatchEvent::Progress { quorum: serde_json::from_str::<PositionBody>(data)?.quorum }
        }
        "synced" => WatchEvent::Synced,
        "stalled" => WatchEvent::Stalled,
        "sure" => WatchEvent::Sure,
        "unsure" => WatchEvent::Unsure,
        "resync" => WatchEvent::Resync,
        "overflow" => WatchEvent::Overflow,
        _ => return Ok(None),
    };

    let position = id.map(|id| Position::parse(mode, id)).transpose()?;
    Ok(Some(WatchMessage { event, position }))
}

impl ChangeBody<'_> {
    fn into_change(self, mode: Mode) -> Result<Change, DecodeError> {
        Ok(match self.kind.as_ref() {
            "registered" => Change::Registered {
                entry: self.parse_entry(mode)?,
                previous: self.parse_previous(mode)?,
            },
            "updated" => Change::Updated {
                entry: self.parse_entry(mode)?,
                previous: self.parse_previous(mode)?,
            },
            "ended" => {
                let credential = self.credential.as_ref().map(|name| name.parse()).transpose()?;
                Change::Ended {
                    entry: self.parse_entry(mode)?,
                    reason: self.parse_reason(mode)?,
                    cause: self.cause.map(|kind| Box::new(EndCause { kind, credential })),
                }
            }
            "joined" => Change::Joined { entry: self.parse_entry(mode)? },
            "left" => {
                Change::Left { entry: self.parse_entry(mode)?, reason: self.parse_reason(mode)? }
            }
            "lease_expired" => {
                let lease = self.lease.ok_or_else(|| DecodeError::Change("lease".to_owned()))?;
                Change::LeaseExpired { lease: lease.parse()? }
            }
            "conflict" => {
                let record = self.record.ok_or_else(|| DecodeError::Change("record".to_owned()))?;
                Change::Conflict { record: record.record(mode)? }
            }
            unknown => return Err(DecodeError::Change(unknown.to_owned())),
        })
    }

    fn parse_entry(&self, mode: Mode) -> Result<Entry, DecodeError> {
        let Some(entry) = &self.entry else { return Err(DecodeError::NoEntry) };
        entry.entry(mode)
    }

    fn parse_previous(&self, mode: Mode) -> Result<Option<Box<Entry>>, DecodeError> {
        let Some(previous) = &self.previous else { return Ok(None) };
        Ok(Some(Box::new(previous.entry(mode)?)))
    }

    fn parse_reason(&self, mode: Mode) -> Result<EndReason, DecodeError> {
        match (self.reason.as_deref(), &self.winner) {
            (Some(UNREGISTERED | LEFT), _) => Ok(EndReason::Given),
            (Some(LEASE_EXPIRED), _) => Ok(EndReason::LeaseExpired),
            (Some(LEASE_REVOKED), _) => Ok(EndReason::LeaseRevoked),
            (Some(CONFLICT), Some(winner)) => {
                Ok(EndReason::Conflict { winner: winner.token(mode)? })
            }
            (reason, _) => Err(DecodeError::Change(format!("reason {reason:?}"))),
        }
    }
}
